//! Keeps tests from passing against the wrong program: cargo does not rebuild one package's program for the tests of
//! another package, and the gate tests a program that cargo has not built here.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

const REMEDY: &str = "run `cargo build --workspace`, or tests/build-program-of-image for the image's program";

/// A file of the release that `tests/gate` is testing, by the name that `tests/unpack-release` gives it.
pub fn file_of_release(name: &str) -> Option<PathBuf> {
    let directory = std::env::var_os("RELEASE_FILES").filter(|directory| !directory.is_empty())?;
    Some(Path::new(&directory).join(name))
}

/// The program in that release's package and image.
pub fn program_of_release() -> Option<PathBuf> {
    file_of_release("rds-csi-of-package")
}

/// The directory of the programs that cargo builds with `test`, which is `DIRECTORY/build/PACKAGE/HASH/out/NAME`. `None` if the
/// file is no test.
pub fn programs_of(test: &Path) -> Option<&Path> {
    let [_, out, _, _, build, programs] = *test.ancestors().collect::<Vec<_>>().first_chunk()?;
    (out.ends_with("out") && build.ends_with("build")).then_some(programs)
}

/// Fails if a source file is newer than the program. Cargo writes the list of sources in make's format.
pub fn ensure_current(program: &Path) -> Result<()> {
    let list = program.with_extension("d");
    let text =
        fs::read_to_string(&list).with_context(|| format!("cannot read {}: {REMEDY}", list.display()))?;
    let (_, sources) =
        text.split_once(": ").with_context(|| format!("{} lists no sources", list.display()))?;
    let built = fs::metadata(program)?.modified()?;
    // Spaces in names are escaped.
    for source in sources.replace("\\ ", "\0").split_whitespace() {
        let source = source.replace('\0', " ");
        let changed =
            fs::metadata(&source).with_context(|| format!("cannot read {source}: {REMEDY}"))?.modified()?;
        ensure!(changed <= built, "{} is older than {source}: {REMEDY}", program.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn a_test_is_told_from_a_program() {
        let test = std::env::current_exe().unwrap();
        let programs = programs_of(&test).expect("cargo has another layout");
        assert!(programs.join(".cargo-lock").is_file(), "{}", programs.display());
        assert_eq!(programs_of(&programs.join("rds-csi")), None);
    }

    #[test]
    fn a_program_that_is_older_than_a_source_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let (program, source) = (directory.path().join("program"), directory.path().join("a b.rs"));
        let list = format!("{}: {}\n", program.display(), source.display().to_string().replace(' ', "\\ "));
        fs::write(program.with_extension("d"), list).unwrap();
        let write = |path: &Path, second| {
            File::create(path)
                .unwrap()
                .set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(second))
                .unwrap();
        };
        write(&source, 1);
        write(&program, 2);
        ensure_current(&program).unwrap();
        write(&source, 3);
        assert!(ensure_current(&program).unwrap_err().to_string().contains("is older than"));
    }
}
