//! Compares results with the files in `testdata`. `UPDATE_EXPECT=1 cargo test --test it`
//! rewrites the files instead; review the diff.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

use crate::tidy::root;

pub(crate) fn testdata(name: &str) -> PathBuf {
    root().join("core/testdata").join(name)
}

#[track_caller]
pub(crate) fn assert_golden(file: &Path, actual: &str) {
    if env::var_os("UPDATE_EXPECT").is_some() {
        fs::write(file, actual).unwrap();
    }
    let expected = fs::read_to_string(file).unwrap();
    let hint = "run with UPDATE_EXPECT=1 to accept the new output";
    for (number, (actual, expected)) in (1..).zip(actual.lines().zip(expected.lines())) {
        assert_eq!(actual, expected, "{}:{number}: {hint}", file.display());
    }
    assert_eq!(actual, expected, "{}: {hint}", file.display());
}

/// Runs the script in `file`, and asserts that it produces the output recorded there.
///
/// A script is a list of blocks, separated by empty lines. A block has commands, a line `---`, and
/// the output of those commands. Lines that start with `#` are comments.
pub(crate) fn assert_script(file: &Path, mut run_command: impl FnMut(&str) -> String) {
    let script = fs::read_to_string(file).unwrap();
    let mut blocks = Vec::new();
    for block in script.trim_end().split("\n\n") {
        let lines: Vec<_> = block.lines().take_while(|line| *line != "---").collect();
        let commands = lines.iter().filter(|line| !line.starts_with('#'));
        let outputs: Vec<_> = commands.map(|command| run_command(command)).collect();
        let mut actual = lines.join("\n") + "\n";
        if !outputs.is_empty() {
            write!(actual, "---\n{}", outputs.concat()).unwrap();
        }
        blocks.push(actual);
    }
    assert_golden(file, &blocks.join("\n"));
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
