//! The files of `src/replica` depend on each other in one direction, so each can be read without those above it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::{expect_none, root};

/// The modules that the shipped part of a file imports.
fn imports(text: &str) -> BTreeSet<String> {
    let paths = text.lines().filter_map(|line| line.strip_prefix("use crate::"));
    paths.filter_map(|path| path.split([':', ';']).next()).map(str::to_owned).collect()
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
    let mut modules = BTreeMap::new();
    for entry in fs::read_dir(root().join("src/replica/src")).expect("readable") {
        let path = entry.expect("readable").path();
        let name = path.file_stem().expect("a name").to_string_lossy().into_owned();
        modules.insert(name, imports(&fs::read_to_string(&path).expect("a file")));
    }
    assert!(modules["replica"].contains("parts"), "imports are not recognised");
    expect_none("modules in or above a circle of imports", &in_circles(modules));
}

#[test]
fn a_circle_is_detected() {
    let files =
        [("a", "use crate::b::B;\nuse crate::c;"), ("b", "use crate::a::{A, Z};"), ("c", "use std::fs;")];
    let modules = files.map(|(name, text)| (name.to_owned(), imports(text)));
    assert_eq!(in_circles(modules.into()), ["a", "b"]);
}
