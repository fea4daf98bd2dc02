//! The HTML diagram of a run.

use quorate_core::{Index, LogId, Term};
use quorate_sim::options::{Options, Profile, Run};
use quorate_sim::report::diagram::page;
use quorate_sim::run::{Instrumentation, Report, run_with};
use quorate_sim::trace::timeline::{Span, Timeline};
use serde_json::{Value, json};

fn report(seed: u64, until: u64) -> (Options, Report) {
    let profile = Profile::Swarm;
    let options = Options::new(Run::new(profile, seed));
    let instrumentation = Instrumentation {
        until: Some(until),
        timeline: Some(Span::default()),
        ..Instrumentation::default()
    };
    (options.clone(), run_with(options, instrumentation))
}

fn data_in(page: &str) -> Value {
    let (_, rest) = page
        .split_once("id=\"data\">")
        .expect("the page has a data element");
    let (data, _) = rest
        .split_once("</script>")
        .expect("the data element is closed");
    serde_json::from_str(data).expect("JSON")
}

#[test]
fn a_page_is_self_contained() {
    let (options, report) = report(3, 6_000);
    let page = page(&options, &report, "again");
    let data = data_in(&page);
    assert_eq!(data["members"], json!(options.members));
    assert_eq!(data["replay"], json!("again"));
    for name in [
        "messages",
        "standings",
        "progress",
        "writings",
        "operations",
    ] {
        let items = data[name].as_array().expect("the items are an array");
        assert!(items.len() > 10, "{name}: {}", items.len());
    }
    for external_reference in [
        "http:", "https:", "src=", "href=", "url(", "import", "fetch",
    ] {
        assert!(!page.contains(external_reference), "{external_reference}");
    }
    assert!(!page.contains("<!--"), "a placeholder remains");
}

#[test]
fn no_value_can_close_the_script_element() {
    let (options, mut report) = report(3, 500);
    let markup = "</script><script>alert(1)</script><!--data-->\u{2028}\"\\";
    let Timeline::On(recording) = &mut report.timeline else {
        panic!("no timeline was recorded");
    };
    let (index, term) = (Index(1), Term(1));
    let entry = (markup.to_owned(), String::new());
    recording.entries.insert(LogId { index, term }, entry);
    let page = page(&options, &report, markup);
    assert_eq!(page.matches("</script").count(), 2);
    assert_eq!(page.matches("<script").count(), 2);
    let data = data_in(&page);
    assert_eq!(data["replay"], json!(markup));
    let strings = data["words"].as_array().expect("words");
    assert!(strings.contains(&json!(markup)));
}

#[test]
fn a_seed_always_gives_the_same_page() {
    let page = || {
        let (options, report) = report(5, 4_000);
        page(&options, &report, "again")
    };
    assert_eq!(page(), page());
}
