//! Tests that quoratectl refuses endless input files, and still reads large ones.

use std::fs;
use std::io::Write as _;
use std::process::Stdio;

use serde_json::json;

use super::{Ctl, on, value};
use crate::support::assert_contains;

/// Pipes `start` and then up to `mebibytes` of `filler` into a command. Returns whether it
/// succeeded, and standard error.
fn pipe(ctl: &Ctl, line: &str, start: &[u8], filler: u8, mebibytes: usize) -> (bool, String) {
    let mut command = ctl.command(line);
    let command = command.stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.stdout(Stdio::null()).spawn().expect("it runs");
    let (mut input, chunk) = (child.stdin.take().expect("piped"), vec![filler; 1 << 20]);
    let mut chunks = std::iter::once(start).chain(std::iter::repeat_n(&*chunk, mebibytes));
    let has_read_all = chunks.all(|chunk| input.write_all(chunk).is_ok());
    drop(input);
    let output = child.wait_with_output().expect("it ends");
    assert_eq!(has_read_all, output.status.success(), "{line}: {output:?}");
    (has_read_all, String::from_utf8_lossy(&output.stderr).into())
}

#[test]
fn endless_input_is_refused_before_it_ends() {
    let ctl = Ctl::new();
    let server = ctl.serve("data");
    ctl.run(&on(&server, "--api=v2 snapshot save backup"));
    let backup = fs::read(ctl.path("backup")).expect("saved");
    let restore = "snapshot restore - --data-dir=new";
    for (line, start, filler, mebibytes, reason) in [
        ("import -", &b""[..], 0, 8, "not a JSON object"),
        ("import /dev/stdin", b"", b'[', 8, "not a JSON object"),
        ("import -", b"{", b' ', 1100, "at most 1 GiB"),
        (restore, b"", 0, 8, "not a quorate backup"),
        (restore, &backup, 0, 8, "data follows the checksum"),
        (
            "snapshot status /dev/stdin",
            b"",
            0,
            8,
            "not a quorate backup",
        ),
        (
            "backup list --from=. --identity=/dev/stdin",
            b"",
            0,
            8,
            "1 MiB",
        ),
    ] {
        let (_, stderr) = pipe(&ctl, line, start, filler, mebibytes);
        assert_contains(&stderr, reason);
    }
    assert!(pipe(&ctl, restore, &backup, 0, 0).0);
}

#[test]
fn an_import_longer_than_the_first_read_is_complete() {
    let ctl = Ctl::new();
    let server = ctl.serve("data");
    let large = "v".repeat(200_000);
    let text = |key| json!({"nodes": [{"key": key, "value": large}]}).to_string();
    let file = format!("\u{feff}\r\n{}", text("/file"));
    fs::write(ctl.path("file"), file).expect("written");
    ctl.run(&on(&server, "import file"));
    let line = on(&server, "import -");
    assert!(pipe(&ctl, &line, text("/pipe").as_bytes(), b' ', 2).0);
    assert!(value(&server, "/file") == large && value(&server, "/pipe") == large);
}
