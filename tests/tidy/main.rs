//! Checks the repository's manifests, sources and documents without running the driver.
//!
//! - `edges`: the dependencies between packages, and which of them may use openraft, sled and the Kubernetes
//!   client
//! - `sources`: unfinished work, and text that must not be in the repository
//! - `bounds`: each parser of a controller has a bound on its memory
//! - `core`: the state machine has no IO, clock or randomness
//! - `documents`: the paths in ARCHITECTURE.md and docs/design.md exist
//! - `links`: the pages and headings that documents, messages and the chart refer to exist

mod bounds;
mod circles;
mod core;
mod documents;
mod edges;
mod links;
mod sources;

use std::path::{Path, PathBuf};
use std::process::Command;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests lies in the workspace").to_owned()
}

/// Runs `program` in `directory`, and returns its output.
fn output_of(program: &str, arguments: &[&str], directory: &Path) -> String {
    let output = Command::new(program).args(arguments).current_dir(directory).output();
    let output = output.unwrap_or_else(|error| panic!("cannot start {program}: {error}"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?} failed: {stderr}");
    String::from_utf8(output.stdout).unwrap_or_else(|error| panic!("{program} {arguments:?}: {error}"))
}

/// The part of a Rust source before its tests.
fn before_tests(source: &str) -> &str {
    match source.find("\n#[cfg(test)]\nmod tests {") {
        Some(end) => source.get(..=end).unwrap_or(source),
        None => source,
    }
}

/// Fails with all `mistakes`, one per line.
fn expect_none(rule: &str, mistakes: &[String]) {
    assert!(mistakes.is_empty(), "{rule}:\n  {}", mistakes.join("\n  "));
}
