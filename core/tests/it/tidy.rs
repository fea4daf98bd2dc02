//! Repository rules that the compiler does not check.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("core/testing is in the project")
        .to_owned()
}

/// All files that git tracks or, without git, all files outside `target`.
pub(crate) fn files() -> Vec<PathBuf> {
    let listed = Command::new("git")
        .args(["ls-files"])
        .current_dir(root())
        .output();
    match listed {
        Ok(output) if output.status.success() && !output.stdout.is_empty() => {
            let names = String::from_utf8(output.stdout).expect("file names are UTF-8");
            names
                .lines()
                .map(|name| root().join(name))
                .filter(|path| path.exists())
                .collect()
        }
        _ => walk(&root()),
    }
}

fn walk(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("a readable directory") {
        let path = entry.expect("a readable entry").path();
        let name = path.file_name().unwrap_or_default();
        if path.is_dir() {
            if name != "target" && name != ".git" {
                found.extend(walk(&path));
            }
        } else {
            found.push(path);
        }
    }
    found
}

pub(crate) fn sources() -> impl Iterator<Item = (PathBuf, String)> {
    let rust = files()
        .into_iter()
        .filter(|path| path.extension().is_some_and(|e| e == "rs"));
    rust.map(|path| {
        let text = fs::read_to_string(&path).expect("sources are UTF-8");
        (path, text)
    })
}

#[test]
fn lines_are_short_and_without_tabs() {
    let mut bad = Vec::new();
    for (path, text) in sources() {
        for (number, line) in text.lines().enumerate() {
            if line.chars().count() > 100 || line.contains('\t') {
                bad.push(format!("{}:{}", path.display(), number + 1));
            }
        }
    }
    assert!(
        bad.is_empty(),
        "longer than 100 columns, or with a tab: {bad:#?}"
    );
}

#[test]
fn sources_have_no_markers_of_unfinished_work() {
    let marks = [
        concat!("FIX", "ME"),
        concat!("TO", "DO"),
        concat!("XX", "X"),
    ];
    for (path, text) in sources() {
        for mark in marks {
            assert!(!text.contains(mark), "{}: {mark}", path.display());
        }
    }
}

#[test]
fn core_does_not_use_the_standard_library() {
    let core = root().join("core/src");
    for (path, text) in sources().filter(|(path, _)| path.starts_with(&core)) {
        // Unit tests come last in a file and may use `std`.
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        for line in code
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"))
        {
            assert!(!line.contains("std::"), "{}: {line}", path.display());
        }
    }
}

#[test]
fn unsafe_code_is_forbidden_in_every_crate() {
    for (path, text) in sources() {
        let name = path.file_name().unwrap_or_default();
        let in_src = path.parent().is_some_and(|parent| parent.ends_with("src"));
        if in_src && (name == "lib.rs" || name == "main.rs") {
            assert!(
                text.contains("#![forbid(unsafe_code)]"),
                "{}",
                path.display()
            );
        }
    }
}

#[test]
fn every_source_file_is_in_the_module_tree() {
    let all: Vec<_> = sources().collect();
    let lines = all.iter().flat_map(|(_, text)| text.lines());
    let declared: BTreeSet<_> = lines.filter_map(declared_module).collect();
    for (path, _) in &all {
        let name = path
            .file_stem()
            .and_then(|stem| stem.to_str())
            .unwrap_or_default();
        let in_src = path.ancestors().any(|part| part.ends_with("src"));
        if !in_src
            || matches!(name, "lib" | "main" | "mod")
            || path.parent().is_some_and(|p| p.ends_with("bin"))
        {
            continue;
        }
        assert!(
            declared.contains(name),
            "{} belongs to no module",
            path.display()
        );
    }
}

/// The name in a line such as `pub mod name;`.
fn declared_module(line: &str) -> Option<&str> {
    let (visibility, rest) = line.trim_start().split_once("mod ")?;
    let is_declaration = matches!(visibility, "" | "pub " | "pub(crate) " | "pub(super) ");
    is_declaration.then_some(rest)?.strip_suffix(';')
}

/// The manifests set `test = false` for these, so a test there would never run.
#[test]
fn targets_without_a_test_program_have_no_tests() {
    let untested = [
        "benches",
        "core/testing",
        "server/proto",
        "server/src/main.rs",
        "server/testing/harness",
        "server/testing/src",
        "sim/process-faults/src",
        "sim/src/cli",
        "sim/src/main.rs",
    ];
    let untested = untested.map(|part| root().join(part));
    for (path, text) in sources() {
        let has_tests = text.contains("#[test]") || text.contains("#[tokio::test");
        assert!(
            !has_tests || !untested.iter().any(|part| path.starts_with(part)),
            "{} has tests; remove `test = false` from its manifest",
            path.display()
        );
    }
}

#[test]
fn the_readme_maps_every_crate() {
    let readme = fs::read_to_string(root().join("README.md")).expect("a README");
    for member in ["core", "runtime", "sim", "server", "fuzz", "benches"] {
        assert!(
            readme.contains(&format!("`{member}/`")),
            "{member}/ is not in the code map"
        );
    }
}
