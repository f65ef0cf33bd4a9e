//! Text that no file of the repository may contain.

use std::fs;

use crate::{expect_none, output_of, root};

/// A lock file contains the registry's URL in every entry.
const LOCK_FILE: &str = "Cargo.lock";

/// Marks of unfinished work. Split, so that this file does not contain them.
const UNFINISHED: &[&str] = &[concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")];

/// Macros for unfinished work.
const UNFINISHED_MACROS: &[&str] = &[concat!("to", "do!"), concat!("unimpl", "emented!")];

/// Hosts of package registries, which each machine configures itself.
const REGISTRY_HOSTS: &[&str] = &[
    concat!("crates", ".io"),
    concat!("proxy.", "golang.org"),
    concat!("sum.", "golang.org"),
    concat!("registry.", "npmjs.org"),
    concat!("pypi", ".org"),
    concat!("deb.", "debian.org"),
];

/// Directories with paths that are specific to one machine.
const MACHINE_PATHS: &[&str] = &[concat!("/wo", "rk/"), concat!("/ho", "me/"), concat!("/ro", "ot/")];

/// Part of the first line of a PEM private key.
const PRIVATE_KEY: &str = concat!("PRIVATE ", "KEY-----");

struct Source {
    path: String,
    text: String,
}

/// All text files that git tracks or does not ignore, sorted by path.
fn sources() -> Vec<Source> {
    let listed = output_of(
        "git",
        &["ls-files", "--cached", "--others", "--exclude-standard", "--deduplicate", "-z"],
        &root(),
    );
    let mut paths: Vec<_> = listed.split('\0').filter(|path| !path.is_empty()).collect();
    paths.sort_unstable();
    assert!(paths.len() > 50, "git lists only {} files", paths.len());
    let read = |path: &&str| {
        // Binary files and deleted files that are still in the index are skipped.
        let text = fs::read(root().join(path)).ok().and_then(|bytes| String::from_utf8(bytes).ok())?;
        Some(Source { path: (*path).to_owned(), text })
    };
    paths.iter().filter_map(read).collect()
}

/// The lines for which `is_wrong` is true, with file and line number.
fn wrong_lines(sources: &[Source], is_wrong: impl Fn(&str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| !source.path.ends_with(LOCK_FILE)) {
        for (index, line) in source.text.lines().enumerate().filter(|(_, line)| is_wrong(line)) {
            found.push(format!("{}:{}: {}", source.path, index + 1, line.trim()));
        }
    }
    found
}

/// Whether `line` contains `word` as a whole word.
fn has_word(line: &str, word: &str) -> bool {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(word).any(|(start, _)| {
        let before = line.get(..start).and_then(|text| text.chars().next_back());
        let after = line.get(start + word.len()..).and_then(|text| text.chars().next());
        !before.is_some_and(is_word) && !after.is_some_and(is_word)
    })
}

fn is_unfinished(line: &str) -> bool {
    UNFINISHED.iter().any(|word| has_word(line, word))
        || UNFINISHED_MACROS.iter().any(|name| line.contains(name))
}

fn has_registry_host(line: &str) -> bool {
    REGISTRY_HOSTS.iter().any(|host| line.contains(host))
}

fn has_machine_path(line: &str) -> bool {
    MACHINE_PATHS.iter().any(|path| {
        line.match_indices(path).any(|(start, _)| {
            // After another path segment or a variable, it is not an absolute path.
            let before = line.get(..start).and_then(|text| text.chars().next_back());
            !before.is_some_and(|c| c.is_alphanumeric() || "_-.}>".contains(c))
        })
    })
}

#[test]
fn no_unfinished_work() {
    expect_none("unfinished work", &wrong_lines(&sources(), is_unfinished));
}

/// `tests/all` includes ignored tests. Plain `cargo test` has to say so for each of them.
#[test]
fn an_ignored_test_says_what_runs_it() {
    let is_silent = |line: &str| {
        line.trim_start().starts_with("#[ignore")
            && ![": tests/all runs it", ": tests/long runs it"].iter().any(|reason| line.contains(reason))
    };
    expect_none("ignored tests without a reason", &wrong_lines(&sources(), is_silent));
}

#[test]
fn no_registry_hosts() {
    expect_none("hosts of package registries", &wrong_lines(&sources(), has_registry_host));
}

#[test]
fn no_machine_specific_paths() {
    expect_none("absolute paths of one machine", &wrong_lines(&sources(), has_machine_path));
}

#[test]
fn no_private_keys() {
    expect_none("private keys", &wrong_lines(&sources(), |line| line.contains(PRIVATE_KEY)));
}

#[test]
fn the_lock_file_is_tracked() {
    let listed = output_of("git", &["ls-files", LOCK_FILE], &root());
    assert_eq!(
        listed.trim(),
        LOCK_FILE,
        "without a lock file, a build may use other versions than the tests"
    );
}

#[test]
fn forbidden_text_is_detected() {
    let source = |text: String| vec![Source { path: "a.rs".to_owned(), text }];
    let [word, ..] = UNFINISHED else { panic!("no words") };
    let unfinished = source(format!("fine\n    // {word}: later\nA{word} and _{word} are names\n"));
    assert_eq!(wrong_lines(&unfinished, is_unfinished), [format!("a.rs:2: // {word}: later")]);

    let [path, ..] = MACHINE_PATHS else { panic!("no paths") };
    let paths = source(format!("cd {path}main\n\"{path}x\"\n$HERE{path}x is relative\n"));
    assert_eq!(wrong_lines(&paths, has_machine_path).len(), 2);

    let [host, ..] = REGISTRY_HOSTS else { panic!("no hosts") };
    assert_eq!(wrong_lines(&source(format!("see https://{host}/x\n")), has_registry_host).len(), 1);
    let lock = vec![Source { path: format!("a/{LOCK_FILE}"), text: format!("{host}\n") }];
    assert!(wrong_lines(&lock, has_registry_host).is_empty());
}
