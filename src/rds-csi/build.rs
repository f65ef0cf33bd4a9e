//! Gives the program its version, as `BUILD_VERSION`. The script of `kubectl-rds` calls this one.
//!
//! `deploy/build` and `deploy/release` name their builds in `RDS_CSI_VERSION`. Any other build is named after its sources,
//! so that it passes neither for the release nor for a build of other sources.

use std::error::Error;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

const VARIABLE: &str = "RDS_CSI_VERSION";
/// The version becomes an image's tag and the value of a Kubernetes label.
const MAX_VERSION_BYTES: usize = 63;
/// What the driver is compiled from, beside the packages in `src`.
const SOURCES: [&str; 5] = ["Cargo.toml", "Cargo.lock", "proto", "storage/src", "deploy/server"];

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    let release = env::var("CARGO_PKG_VERSION")?;
    let version = match env::var(VARIABLE).unwrap_or_default() {
        given if given.is_empty() => format!("{release}-dev.src{:012x}", hash_of_sources()? >> 16),
        given if is_version_of(&release, &given) => given,
        given => {
            return Err(format!(
                "{VARIABLE}={given} is not valid; use {release}, or {release}-dev. and letters, digits and dots"
            )
            .into());
        }
    };
    println!("cargo::rustc-env=BUILD_VERSION={version}");
    Ok(())
}

fn is_version_of(release: &str, version: &str) -> bool {
    let is_word = |word: &str| !word.is_empty() && word.chars().all(|one| one.is_ascii_alphanumeric());
    let build = version.strip_prefix(&format!("{release}-dev."));
    version == release
        || (version.len() <= MAX_VERSION_BYTES && build.is_some_and(|build| build.split('.').all(is_word)))
}

fn hash_of_sources() -> io::Result<u64> {
    // Cargo runs this in the package's directory, which is in `src`.
    let root = Path::new("../..");
    let mut sources = Vec::from(SOURCES.map(|source| root.join(source)));
    for package in entries(&root.join("src"))?.into_iter().filter(|entry| entry.is_dir()) {
        sources.extend([package.join("Cargo.toml"), package.join("src")]);
    }
    let mut hasher = DefaultHasher::new();
    for source in sources {
        println!("cargo::rerun-if-changed={}", source.display());
        add(&source, &mut hasher)
            .map_err(|error| io::Error::other(format!("cannot read {}: {error}", source.display())))?;
    }
    Ok(hasher.finish())
}

fn add(path: &Path, hasher: &mut DefaultHasher) -> io::Result<()> {
    if path.is_dir() {
        return entries(path)?.iter().try_for_each(|entry| add(entry, hasher));
    }
    (path, fs::read(path)?).hash(hasher);
    Ok(())
}

/// Sorted, and without the hidden files of editors.
pub(crate) fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().starts_with(b".") {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}
