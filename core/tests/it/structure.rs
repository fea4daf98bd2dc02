//! Checks the repository's structure: module layering, and references to documents.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::tidy::{files, root, sources};

type Imports = BTreeMap<String, BTreeSet<String>>;

fn identifier(text: &str) -> &str {
    let mut words = text
        .trim_start()
        .split(|c: char| !c.is_alphanumeric() && c != '_');
    words.next().unwrap_or_default()
}

/// Returns the first segment of each path that follows `prefix`, including those in `{...}`.
fn segments_after<'a>(code: &'a str, prefix: &str) -> Vec<&'a str> {
    let mut names = Vec::new();
    for rest in code.split(prefix).skip(1) {
        if !rest.starts_with('{') {
            names.push(identifier(rest));
            continue;
        }
        let mut depth = 0;
        for (at, c) in rest.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (0, _) => break,
                (1, '{' | ',') => names.push(identifier(&rest[at + 1..])),
                _ => {}
            }
        }
    }
    names.retain(|name| !name.is_empty());
    names
}

/// Maps each top-level module of a crate to the root-level names that its non-test code uses.
fn imports(package: &str) -> Imports {
    let src = root().join(package).join("src");
    let mut imports = Imports::new();
    for (path, text) in sources() {
        let Ok(path) = path.strip_prefix(&src) else {
            continue;
        };
        let path = path.with_extension("");
        let parts: Vec<_> = path
            .iter()
            .filter_map(|part| part.to_str())
            .filter(|part| *part != "mod")
            .collect();
        if parts.contains(&"tests") || matches!(parts[0], "lib" | "main" | "testing") {
            continue;
        }
        let lines = text
            .lines()
            .take_while(|line| !line.ends_with("mod tests {"));
        let code: String = lines
            .filter(|line| !line.trim_start().starts_with("//"))
            .collect();
        let mut names = segments_after(&code, "crate::");
        names.extend(segments_after(&code, &"super::".repeat(parts.len())));
        names.retain(|name| *name != parts[0]);
        imports
            .entry(parts[0].to_owned())
            .or_default()
            .extend(names.into_iter().map(str::to_owned));
    }
    imports
}

/// Searches depth-first from module `next`, which was reached through `path`.
fn find_cycle<'a>(imports: &'a Imports, path: &[&'a str], next: &'a str) -> Option<String> {
    if let Some(start) = path.iter().position(|module| *module == next) {
        return Some(format!("{} -> {next}", path[start..].join(" -> ")));
    }
    let path = [path, &[next]].concat();
    imports
        .get(next)?
        .iter()
        .find_map(|name| find_cycle(imports, &path, name))
}

#[test]
fn the_cycle_check_sees_grouped_imports() {
    let modules = [("a", "use crate::{c::{X, Y}, b};"), ("b", "crate::a::f()")];
    let imports = Imports::from(modules.map(|(name, code)| {
        let used = segments_after(code, "crate::")
            .into_iter()
            .map(str::to_owned);
        (name.to_owned(), used.collect())
    }));
    assert_eq!(
        find_cycle(&imports, &[], "a").as_deref(),
        Some("a -> b -> a")
    );
}

#[test]
fn top_level_modules_have_no_import_cycles() {
    let mut problems = BTreeSet::new();
    for package in [
        "server",
        "server/ctl",
        "server/health",
        "server/load",
        "server/backup",
        "server/client",
        "runtime",
        "runtime/storage",
        "runtime/tls",
        "core",
        "sim",
    ] {
        let imports = imports(package);
        assert!(imports.len() > 1, "no modules found in {package}");
        for (module, names) in &imports {
            problems.extend(
                find_cycle(&imports, &[], module).map(|cycle| format!("{package}: {cycle}")),
            );
            // An import through a re-export at the crate root could hide a cycle.
            for name in names.iter().filter(|name| !imports.contains_key(*name)) {
                problems.insert(format!(
                    "{package}: {module} must import {name} from its module"
                ));
            }
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}

fn prose(page: &str) -> impl Iterator<Item = &str> {
    page.split("```").step_by(2).flat_map(str::lines)
}

fn has_anchor(page: &str, anchor: &str) -> bool {
    prose(page)
        .filter(|line| line.starts_with('#'))
        .any(|heading| {
            let mut slug = heading
                .trim_start_matches('#')
                .trim()
                .to_lowercase()
                .replace(' ', "-");
            slug.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
            slug == anchor
        })
}

#[test]
fn links_in_the_manual_resolve() {
    let mut broken = Vec::new();
    for path in files()
        .iter()
        .filter(|path| path.extension().is_some_and(|e| e == "md"))
    {
        let page = fs::read_to_string(path).expect("pages are UTF-8");
        let links = prose(&page)
            .flat_map(|line| line.split("](").skip(1))
            .filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() {
                path.clone()
            } else {
                path.with_file_name(file)
            };
            let resolves = match anchor {
                "" => target.exists(),
                _ => fs::read_to_string(target).is_ok_and(|page| has_anchor(&page, anchor)),
            };
            if !resolves {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn cited_documents_are_in_the_repository() {
    let files = files();
    let mut missing = Vec::new();
    for path in files
        .iter()
        .filter(|path| !path.starts_with(root().join("fuzz/corpus")))
    {
        let text = fs::read_to_string(path).unwrap_or_default();
        let lines = text.lines().filter(|line| line.contains(".md"));
        for word in
            lines.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && !"-_.".contains(c)))
        {
            let name = word.trim_matches('.');
            if name.ends_with(".md") && !files.iter().any(|file| file.ends_with(name)) {
                missing.push(format!("{}: {name}", path.display()));
            }
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
}

/// Each guarantee cites simulator properties as `<sup>ID</sup>`, or a test in a footnote.
#[test]
fn guarantees_name_properties_and_tests_that_exist() {
    let read = |path| fs::read_to_string(root().join(path)).expect("a file");
    let page = read("docs/guarantees.md");
    let promises = read("sim/src/check/promises.txt");
    let sources: Vec<_> = sources().collect();
    let occurs_in = |directory: &str, text: &str| {
        let mut files = sources
            .iter()
            .filter(|(path, _)| path.starts_with(root().join(directory)));
        files.any(|(_, source)| source.contains(text))
    };
    let listed: BTreeSet<_> = promises
        .lines()
        .flat_map(|it| it.split(' ').next())
        .collect();
    let tags = page
        .split("<sup>")
        .skip(1)
        .filter_map(|rest| rest.split("</sup>").next());
    let ids: BTreeSet<_> = tags.flat_map(str::split_whitespace).collect();
    assert!(ids.len() > 40, "only {ids:?} are named");
    for id in ids {
        assert!(listed.contains(id), "promises.txt does not list {id}");
        assert!(
            occurs_in("sim/src", &format!("\"{id}\"")),
            "no checker reports {id}"
        );
    }
    for label in page
        .split("[^")
        .skip(1)
        .filter_map(|rest| rest.split(']').next())
    {
        let note = page.split(&format!("\n[^{label}]: `")).nth(1);
        let test = identifier(note.unwrap_or_else(|| panic!("no footnote {label}")));
        assert!(occurs_in("", &format!("fn {test}()")), "no test {test}");
    }
}
