//! Files depend on each other in one direction, so each can be read without those above it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::{before_tests, expect_none, output_of, root};

/// The paths that the shipped part of a file imports from its package.
fn imports(text: &str) -> Vec<String> {
    let paths = text.lines().filter_map(|line| line.strip_prefix("use crate::"));
    paths.map(|path| path.trim_end_matches(';').to_owned()).collect()
}

/// The modules that each file imports: of each path, the longest start that is a module.
fn imported_modules(sources: &BTreeMap<String, String>) -> BTreeMap<String, BTreeSet<String>> {
    let module_of = |path: &String| {
        let starts = sources.keys().filter(|module| format!("{path}::").starts_with(&format!("{module}::")));
        starts.max_by_key(|module| module.len()).cloned()
    };
    let of_file = |text: &str| imports(text).iter().filter_map(module_of).collect();
    sources.iter().map(|(module, text)| (module.clone(), of_file(text))).collect()
}

/// The shipped part of each file below `directory`, by its module's path.
fn sources(directory: &str) -> BTreeMap<String, String> {
    let directory = root().join(directory);
    let listed =
        output_of("git", &["ls-files", "--cached", "--others", "--exclude-standard", "*.rs"], &directory);
    let mut sources = BTreeMap::new();
    for file in listed.lines() {
        let module = file.trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::");
        let text = fs::read_to_string(directory.join(file)).expect("a file");
        sources.insert(module, before_tests(&text).to_owned());
    }
    sources
}

/// The modules that are part of a circle, or import one that is.
fn in_circles(mut modules: BTreeMap<String, BTreeSet<String>>) -> Vec<String> {
    loop {
        let left: BTreeSet<String> = modules.keys().cloned().collect();
        modules.retain(|_, imported| !imported.is_disjoint(&left));
        if modules.len() == left.len() {
            return left.into_iter().collect();
        }
    }
}

#[test]
fn the_files_of_the_replica_form_no_circle() {
    let modules = imported_modules(&sources("src/replica/src"));
    assert!(modules["parts"].contains("leader::clock"), "imports are not recognised");
    expect_none("modules in or above a circle of imports", &in_circles(modules));
}

#[test]
fn a_circle_is_detected() {
    let files = [
        ("a", "use crate::c::b::B;\nuse crate::c;"),
        ("c::b", "use crate::a::{A, Z};"),
        ("c", "use std::fs;"),
    ];
    let sources = files.map(|(name, text)| (name.to_owned(), text.to_owned()));
    assert_eq!(in_circles(imported_modules(&sources.into())), ["a", "c::b"]);
}
