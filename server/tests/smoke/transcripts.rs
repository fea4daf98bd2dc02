//! Replays each transcript in `testdata/v2` against a fresh server.
//!
//! ```text
//! > PUT /v2/keys/a?prevExist=false value=1     a request: method, target, form
//! + Idempotency-Key: x                         a header of the request above
//! < 201 X-Etcd-Index: 1                        its response: status and selected headers
//! < {"action":"create",…}                      the body
//! >w GET /v2/keys/a?wait=true                  a request on a connection called w, left open
//! .w                                           reads the next chunk from it
//! < {"action":"set",…}
//! flags: --history-events=10                   for the server; anywhere in the file
//! ```
//!
//! Everything else is a comment. `UPDATE_EXPECT=1 cargo test` rewrites the responses.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use crate::support::client::{Client, Response};
use crate::support::files::testdata;
use crate::support::harness::TestServer;

const SHOWN: &[&str] = &[
    "X-Etcd-Index",
    "Allow",
    "Location",
    "Retry-After",
    "X-Quorate-Age-Ms",
    "X-Quorate-Reason",
];

#[tokio::test]
async fn responses_match_the_transcripts() {
    let directory = testdata("v2");
    let entries = std::fs::read_dir(&directory).expect("testdata");
    let mut files: Vec<_> = entries.map(|e| e.expect("an entry").path()).collect();
    files.sort();
    assert!(files.len() >= 8, "transcripts are missing: {files:?}");
    let mut wrong = Vec::new();
    for file in files {
        let expected = std::fs::read_to_string(&file).expect("a transcript");
        let actual = replay(&expected).await;
        if expected == actual {
            continue;
        }
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            std::fs::write(&file, actual).expect("a transcript can be written");
        } else {
            wrong.push(format!(
                "{}:\n{}",
                file.display(),
                difference(&expected, &actual)
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

async fn replay(transcript: &str) -> String {
    let flags: Vec<_> = transcript
        .lines()
        .filter_map(|line| line.strip_prefix("flags: "))
        .flat_map(str::split_whitespace)
        .collect();
    let server = TestServer::start(&flags).await;
    let mut open = BTreeMap::new();
    let mut actual = String::new();
    let mut lines = transcript
        .lines()
        .filter(|line| !line.starts_with('<'))
        .peekable();
    while let Some(line) = lines.next() {
        let _ = writeln!(actual, "{line}");
        let mut headers = Vec::new();
        while let Some(header) = lines.next_if(|line| line.starts_with("+ ")) {
            let _ = writeln!(actual, "{header}");
            headers.push(header[2..].split_once(": ").expect("a name and a value"));
        }
        if let Some(request) = line.strip_prefix("> ") {
            let (method, target, form) = split(request);
            let mut client = server.client().await;
            let response = client.ask_with(method, target, &headers, form).await;
            show(&mut actual, &response);
        } else if let Some(rest) = line.strip_prefix('>') {
            let (name, request) = rest.split_once(' ').expect("a name and a request");
            let (_, target, _) = split(request);
            let mut client = server.client().await;
            show(&mut actual, &client.open(target).await);
            open.insert(name, client);
        } else if let Some(name) = line.strip_prefix('.') {
            let client: &mut Client = open.get_mut(name).expect("a connection that was opened");
            match client.piece().await {
                Some(piece) => show_body(&mut actual, &piece),
                None => actual.push_str("< (the end)\n"),
            }
        }
    }
    server.stop().await;
    actual
}

fn split(request: &str) -> (&str, &str, &str) {
    let mut words = request.splitn(3, ' ');
    let mut word = || words.next().unwrap_or_default();
    (word(), word(), word())
}

fn show(actual: &mut String, response: &Response) {
    let _ = write!(actual, "< {}", response.status);
    for name in SHOWN {
        if let Some(value) = response.header(name) {
            let _ = write!(actual, " {name}: {value}");
        }
    }
    let kind = response.header("Content-Type");
    if let Some(kind) = kind.filter(|&kind| kind != "application/json") {
        let _ = write!(actual, " {kind}");
    }
    actual.push('\n');
    show_body(actual, &response.body);
}

fn show_body(actual: &mut String, body: &str) {
    for line in masked(body).lines() {
        let _ = writeln!(actual, "< {line}");
    }
}

/// Masks the values that differ between runs: dates, durations and IDs.
fn masked(body: &str) -> String {
    let mut out = body.to_owned();
    for (field, mask) in [
        ("expiration", "<date>"),
        ("startTime", "<date>"),
        ("uptime", "<time>"),
        ("id", "<id>"),
        ("leader", "<id>"),
    ] {
        let begin = format!("\"{field}\":\"");
        let mut from = 0;
        while let Some(at) = out[from..].find(&begin) {
            let start = from + at + begin.len();
            let end = start + out[start..].find('"').expect("a string ends");
            out.replace_range(start..end, mask);
            from = start;
        }
    }
    out
}

fn difference(expected: &str, actual: &str) -> String {
    let mut text = String::new();
    let (mut old, mut new) = (expected.lines(), actual.lines());
    loop {
        match (old.next(), new.next()) {
            (None, None) => return text,
            (old, new) if old == new => {}
            (old, new) => {
                let _ = writeln!(text, "- {}", old.unwrap_or_default());
                let _ = writeln!(text, "+ {}", new.unwrap_or_default());
            }
        }
    }
}
