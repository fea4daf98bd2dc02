//! Tests of `export`, and of `import` into a running cluster.

use std::fs;
use std::time::Duration;

use quorate_backup::tree;
use quorate_harness::{Signal, Wait};
use serde_json::json;

use super::follow::Importer;
use super::{Ctl, keys, on, put, raise_index, value, watch_from};
use crate::support::assert_contains;
use crate::support::blocking::ask;
use crate::support::v3;

#[test]
fn an_export_imports_to_the_same_subtree() {
    let ctl = Ctl::new();
    let (source, target) = (ctl.serve("source"), ctl.serve("target"));
    let deep = format!("/app{}?value=deep", "/d".repeat(200));
    let queued = "/app/q/00000000000000777777";
    put(
        &source,
        &[
            "/app/_h/%ff%3F?value=%fe%00",
            "/app/empty?dir=true",
            queued,
            &deep,
            "/apple",
        ],
    );
    put(&source, &["/ttl?dir=true&ttl=900", "/ttl/key?ttl=600"]);
    for key in ["app", "ttl"] {
        ctl.run(&on(&source, &format!("export {key}/ --to-file={key}.json")));
        for flag in [" --dry-run", ""] {
            // `app` has an in-order key. The target is still unused, so its index may rise.
            ctl.run(&on(&target, &format!("import {key}.json{flag}")));
        }
    }
    let exported = fs::read_to_string(ctl.path("app.json")).expect("exported");
    assert!(exported.contains(r#""valueBase64":"/gA=""#) && !exported.contains("apple"));
    assert_eq!(ctl.run(&on(&target, "export /app")).0, exported);
    assert!((780..=900).contains(&keys(target.address, "GET", "/ttl").number("ttl")));
    assert!((480..=600).contains(&keys(target.address, "GET", "/ttl/key").number("ttl")));
    ctl.fails(&on(&source, "export /missing"), "does not exist");

    // The raised index survives a crash.
    drop(target);
    let target = ctl.serve("target");
    assert!(*keys(target.address, "POST", "/app/q").field("key") > *queued);
}

#[tokio::test]
async fn an_export_lists_the_keys_that_only_v3_can_see_separately() {
    let ctl = Ctl::new();
    let server = ctl.serve("data");
    let client = v3::connect(server.address);
    for key in ["plain", "/app/", "/app/a", "/app/a/b", "/apple//", "/ok/x"] {
        v3::put(&client, key, "value").await;
    }
    for (root, count) in [("/", Some(4)), ("/app", Some(2)), ("/ok", None)] {
        let export = ctl.json(&on(&server, &format!("export {root}")));
        assert_eq!(export["keys"].as_array().map(Vec::len), count, "{export}");
        assert!(export["nodes"][0].is_object(), "{export}");
    }
    assert_eq!(ctl.run(&on(&server, "export /ok")).1, "");
}

#[test]
fn existing_keys_change_only_on_request() {
    let ctl = Ctl::new();
    let server = ctl.serve("data");
    put(
        &server,
        &[
            "/a/dir/x",
            "/a/key?value=old",
            "/a/parent",
            "/a/extra?value=1",
            "/b?value=1",
        ],
    );
    let nodes = ["/a/dir", "/a/key", "/a/parent/_x"].map(|key| json!({"key": key, "value": "new"}));
    fs::write(ctl.path("file"), json!({ "nodes": nodes }).to_string()).expect("written");
    let index = || keys(server.address, "GET", "/").index();
    let before = index();
    ctl.fails(&on(&server, "import file"), "/a/dir, /a/key, /a/parent;");
    ctl.fails(
        &on(&server, "import file --prune --prefix=/b"),
        "no keys at /b",
    );
    ctl.fails(&on(&server, "import file --follow"), "cannot be used with");
    let plan = ctl.json(&on(&server, "import file --overwrite --dry-run"));
    assert_eq!(plan["delete"], json!(["/a/dir", "/a/parent"]));
    assert_eq!(index(), before);

    ctl.run(&on(&server, "import file --overwrite"));
    let values = || ["/a/dir", "/a/parent/_x", "/a/extra", "/b"].map(|key| value(&server, key));
    assert_eq!(values(), ["new", "new", "1", "1"]);

    let listing = ctl.json(&on(&server, "ls --recursive"));
    let listed = tree::parse(listing.to_string().as_bytes()).expect("etcdctl's JSON");
    assert_eq!(listed.len(), 6);

    // A guest can read the keys only through listings.
    ctl.run(&on(&server, "user add root:secret"));
    ctl.run(&on(&server, "--api=v2 auth enable"));
    let grant = "--api=v2 -u root:secret role grant guest --rw --path /*";
    ctl.run(&on(&server, grant));
    let before = index();
    ctl.run(&on(&server, "import file --prune --prefix=/a"));
    assert_eq!(values(), ["new", "new", "", "1"]);
    assert_eq!(index(), before + 1, "equal keys are not written again");
    let (_, warning) = ctl.run(&on(&server, "--api=v2 export"));
    assert_contains(&warning, "omits hidden keys");
}

#[test]
fn an_import_does_not_erase_the_history_of_a_cluster_in_use() {
    let ctl = Ctl::new();
    let (source, target) = (ctl.serve("source"), ctl.serve("target"));
    let first = keys(target.address, "PUT", "/own?value=1").index();
    put(&target, &["/own?value=2"]);
    raise_index(&source, 9000);
    keys(source.address, "POST", "/queue");
    ctl.run(&on(&source, "export / --to-file=file"));
    let live = format!("import --from={}", source.address);
    for line in ["import file", &live, &format!("{live} --follow")] {
        ctl.fails(&on(&target, line), "Pass --keep-index");
    }
    assert_eq!(keys(target.address, "GET", "/queue").status, 404);
    ctl.run(&on(&target, "import file --keep-index"));
    assert!(keys(target.address, "GET", "/queue").is_done());
    assert_eq!(
        watch_from(target.address, "/own", first).field("value"),
        "1"
    );
}

#[tokio::test]
async fn an_export_without_the_root_role_is_complete_or_fails() {
    let ctl = Ctl::new();
    let server = ctl.serve("data");
    put(
        &server,
        &[
            "/app/plain/binary?value=%fe%00",
            "/app/plain/_hidden?value=1",
            "/app/ttl/key?ttl=900",
            "/app/hidden-ttl/_key?ttl=900",
            "/app/empty/directory?dir=true",
        ],
    );
    v3::put(&v3::connect(server.address), "/app/plain//v3", "1").await;
    v3::enable_auth(server.address, "alice", ["READ", "/app/", "/app0"]).await;
    let export = |key: &str| on(&server, &format!("-u alice:secret export /app/{key}"));
    let (exported, _) = ctl.run(&export("plain"));
    for text in [r#""valueBase64":"/gA=""#, "/_hidden", "//v3"] {
        assert_contains(&exported, text);
    }
    for (key, lacking) in [
        ("ttl", "the v2 TTL of /app/ttl/key"),
        ("hidden-ttl", "the v2 TTL of /app/hidden-ttl/_key"),
        ("empty", "the empty directory /app/empty/directory"),
    ] {
        ctl.fails(&export(key), lacking);
        ctl.run(&format!("--api=v2 {}", export(key)));
    }
}

#[test]
fn json_is_read_in_common_encodings_and_mistakes_are_named() {
    let text = r#"{"action":"get","node":{"dir":true,"nodes":[{"key":"/é","value":"☃"}]}}"#;
    let expected = tree::parse(r#"{"nodes":[{"key":"é/","value":"☃"}]}"#.as_bytes());
    assert_eq!(expected.as_ref().expect("valid").len(), 1);
    let marked = format!("\u{feff}{text}\r\n");
    let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
    let files: [Vec<u8>; 3] = [
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
        marked.into(),
    ];
    for file in files {
        assert_eq!(tree::parse(&file), expected);
    }
    for (nodes, reason) in [
        (r#"{"key":"/a","vaule":""}"#, "unknown field `vaule`"),
        (r#"{"key":"/a"}"#, "/a needs either"),
        (r#"{"value":""}"#, "no \"key\""),
        (r#"{"key":"/../a","value":""}"#, "\"..\""),
        (r#"{"key":"/a","value":"","ttl":-1}"#, "negative"),
        (r#"{"key":"/a","value":""},{"key":"a","dir":true}"#, "twice"),
        (
            r#"{"key":"/a","value":""},{"key":"/a/b","value":""}"#,
            "cannot contain",
        ),
        (&r#"{"nodes":["#.repeat(10_000), "nested"),
    ] {
        let error = tree::parse(format!(r#"{{"nodes":[{nodes}]}}"#).as_bytes()).expect_err(nodes);
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn a_ttl_may_be_spelled_in_any_unambiguous_way() {
    let ttl = |spelling: &str| {
        let text = format!(r#"{{"nodes":[{{"key":"/a","value":"","ttl":{spelling}}}]}}"#);
        tree::parse(text.as_bytes()).map(|nodes| nodes.into_values().find_map(|it| it.ttl))
    };
    for number in ["3600", "3600.0", "3600.000", "3.6e3", "3.6E+03"] {
        for spelling in [
            number.into(),
            format!("\"{number}\""),
            format!("\" +{number} \""),
        ] {
            assert_eq!(ttl(&spelling), Ok(Some(3600)), "{spelling}");
        }
    }
    for absent in ["null", r#""""#] {
        assert_eq!(ttl(absent), Ok(None));
    }
    let texts = ["3,600", "3.600", "3.000", "1h", "NaN", "inf", "-1"].map(|it| format!("\"{it}\""));
    let others = ["0.5", "1e30", "true", "[1]", "-1.0"];
    for spelling in texts.iter().map(String::as_str).chain(others) {
        let error = ttl(spelling).expect_err(spelling);
        assert!(
            error.starts_with("/a has") && error.contains("ttl"),
            "{error}"
        );
    }
}

#[test]
fn follow_copies_changes_until_it_is_interrupted() {
    let ctl = Ctl::new();
    let (source, target) = (ctl.serve("source"), ctl.serve("target"));
    put(
        &source,
        &["/gone/x", "/a/_h/old", "/_unnamed?value=1", "/lock?ttl=600"],
    );
    put(&target, &["/own?value=1"]);
    let line = format!("import --from={} --hidden=/a/_h --follow", source.address);
    ctl.fails(&on(&source, &line), "the same cluster");
    let prune = format!("import --from={} --prefix=/own --prune", source.address);
    ctl.fails(&on(&target, &prune), "no keys at /own");
    // The target has history, which only its operator may give up.
    raise_index(&target, 200_000_000);
    let importer = Importer::start(&ctl, &on(&target, &line));
    let is_copied = |key: &str| {
        put(&source, &[&format!("{key}?value=1")]);
        let copy = || Some(value(&target, key)).filter(|it| !it.is_empty());
        let copy = Wait::up_to(Duration::from_secs(60)).blocking("a copy", copy);
        copy.is_ok_and(|value| value == "1")
    };
    let mut copied = vec![is_copied("/a/_h/live")];
    for directory in ["/gone?recursive=true", "/a?recursive=true"] {
        keys(source.address, "DELETE", directory);
    }
    copied.push(is_copied("/a/_h/new"));
    // This clears the source's history.
    raise_index(&source, 5_000_000_000);
    copied.push(is_copied("/after-gap"));
    // No watch reports a refresh.
    put(&source, &["/lock?ttl=9000&refresh=true"]);
    importer.cut_over();

    assert_eq!(copied, [true; 3]);
    // The first three were deleted. Listings omit `/_unnamed`, and `--hidden` does not name it.
    for key in ["/gone", "/a/_h/old", "/a/_h/live", "/_unnamed"] {
        assert_eq!(keys(target.address, "GET", key).status, 404, "{key}");
    }
    assert_eq!(value(&target, "/own"), "1");
    assert!((8800..=9002).contains(&keys(target.address, "GET", "/lock").number("ttl")));
    assert!(keys(target.address, "POST", "/queue").index() > 5_000_000_000);
}

#[test]
fn the_index_only_rises() {
    let ctl = Ctl::new();
    // Each clean stop writes a checkpoint, which the next start verifies.
    let server = ctl.serve("data");
    put(&server, &["/a", "/b?ttl=600"]);
    keys(server.address, "DELETE", "/a");
    server.signal_and_wait(Signal::TERM);
    let server = ctl.serve("data");
    assert_eq!(raise_index(&server, u64::MAX).status, 400);
    assert_eq!(raise_index(&server, 500).document()["index"], 500);
    put(&server, &["/a"]);
    assert_eq!(raise_index(&server, 20).document()["index"], 501);
    let quoted = ask(server.address, "PUT", "/admin/index", r#"{"index":"20.0"}"#);
    assert_eq!(quoted.expect("a response").status, 200);
    server.signal_and_wait(Signal::TERM);
    let server = ctl.serve("data");
    let watch = |index| watch_from(server.address, "/a", index);
    assert_eq!(watch(500).document()["errorCode"], 401);
    assert_eq!(watch(501).number("modifiedIndex"), 501);
}

#[test]
fn an_import_keeps_a_key_that_its_directory_hides() {
    let ctl = Ctl::new();
    let server = ctl.serve("data");
    for line in [
        "put /app/x 1",
        "put /app top",
        "export /app --to-file app.json",
        "del --prefix /app/",
        "import app.json --overwrite",
    ] {
        ctl.run(&on(&server, line));
    }
    let (found, _) = ctl.run(&on(&server, "get --prefix /app"));
    assert_eq!(found, "/app\ntop\n/app/x\n1\n");
}
