//! Saves the simulated appliance, so that it survives the end of its process.
//!
//! A small appliance is one JSON file, which is easy to inspect. A large one appends each script's changes as a line to a
//! journal beside it, and rewrites the file only when the journal has grown as large.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::contents::{Change, Contents, Saved};

/// Up to this number of files there is no journal.
const FEW_FILES: usize = 256;

pub(crate) struct StateFile {
    path: Option<PathBuf>,
    journal_lines: usize,
    /// The journal may lack changes, or end within a line.
    has_failed: bool,
}

impl StateFile {
    /// Without a file, the appliance is empty.
    pub(crate) fn open(path: Option<PathBuf>) -> io::Result<(Self, Contents)> {
        let contents = path.as_deref().map(load).transpose()?.unwrap_or_default();
        Ok((Self { path, journal_lines: 0, has_failed: false }, contents))
    }

    pub(crate) fn save(&mut self, contents: &mut Contents) -> io::Result<()> {
        let (changes, files) = (contents.take_unsaved(), contents.get().files.len());
        let Some(path) = &self.path else { return Ok(()) };
        let has_failed = std::mem::replace(&mut self.has_failed, true);
        // Also just before a rewrite: if the journal outlives that, it has to lead to the same state.
        if !has_failed && (files > FEW_FILES || self.journal_lines > 0) {
            let line = serde_json::to_string(&changes)? + "\n";
            OpenOptions::new()
                .create(true)
                .append(true)
                .open(journal_of(path))?
                .write_all(line.as_bytes())?;
            self.journal_lines += 1;
        }
        if has_failed || files <= FEW_FILES || self.journal_lines > files {
            rewrite(path, contents.get())?;
            self.journal_lines = 0;
        }
        self.has_failed = false;
        Ok(())
    }
}

fn load(path: &Path) -> io::Result<Contents> {
    let saved: Option<Saved> =
        if_present(fs::read(path))?.map(|bytes| serde_json::from_slice(&bytes)).transpose()?;
    let mut contents = Contents::from(saved.unwrap_or_default());
    if let Some(journal) = if_present(fs::read(journal_of(path)))? {
        // The script of an incomplete line was never answered.
        for line in journal.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n")) {
            serde_json::from_slice::<Vec<Change>>(line)?
                .into_iter()
                .for_each(|change| contents.apply(change));
        }
        rewrite(path, contents.get())?;
    }
    Ok(contents)
}

fn rewrite(path: &Path, saved: &Saved) -> io::Result<()> {
    let next = path.with_extension("next");
    fs::write(&next, serde_json::to_vec_pretty(saved)?)?;
    fs::rename(next, path)?;
    if_present(fs::remove_file(journal_of(path))).map(drop)
}

fn journal_of(path: &Path) -> PathBuf {
    path.with_added_extension("journal")
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_appliance_writes_only_its_changes_and_survives_a_torn_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state.json");
        let (mut file, mut contents) = StateFile::open(Some(path.clone())).unwrap();
        let mut set = |number: usize, bytes: Option<u64>| {
            contents.change(Change::File(format!("pool/{number}"), bytes));
            file.save(&mut contents).unwrap();
        };
        (0..FEW_FILES).for_each(|number| set(number, Some(1)));
        let small = fs::read(&path).unwrap();
        (FEW_FILES..FEW_FILES + 2).for_each(|number| set(number, Some(1)));
        assert_eq!(fs::read(&path).unwrap(), small);
        (0..FEW_FILES + 2).for_each(|number| set(number, Some(2)));
        assert_ne!(fs::read(&path).unwrap(), small, "the journal grows without a limit");
        set(0, None);

        OpenOptions::new().append(true).open(journal_of(&path)).unwrap().write_all(b"[{\"File").unwrap();
        for _ in 0..2 {
            let (_, loaded) = StateFile::open(Some(path.clone())).unwrap();
            assert_eq!(loaded.get(), contents.get());
            assert_eq!(loaded.bytes_in(|directory| directory == "pool/"), 2 * (FEW_FILES as u64 + 1));
        }
    }
}
