//! How one server asks the other about its copy. They have no connection but DRBD's, so each report has a letter, which the
//! leader passes on unread. A letter is repeated until its question is withdrawn, so a lost one does no harm.
//!
//! The asker may be an operator's command. It reaches the pair's service through two transient files.

use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::compare::{BLOCK, CHUNK, MAX_SUMS, Sum, units};
use super::reader::Reader;
use crate::pair::background::Job;
use crate::pair::files::Mark;
use crate::pair::{PairConfig, PairFiles};

/// This server's question, which counts while its asker has the file locked.
const QUESTION: &str = "question";
/// The other server's last letter.
const INBOX: &str = "inbox";
/// The most blocks whose data one answer has.
pub(super) const MAX_DATA_BLOCKS: usize = 32;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Letter {
    question: Option<Question>,
    answer: Option<Answer>,
    /// From the server that has the pool. The standby has to know it after that server's death.
    has_unsaved_differences: Option<bool>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Question {
    pub(super) id: u64,
    pub(super) ranges: Vec<Range<u64>>,
    pub(super) unit_bytes: u64,
    pub(super) wants_data: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Answer {
    pub(super) id: u64,
    pub(super) sums: Vec<Sum>,
    /// In Base64.
    pub(super) data: Vec<String>,
    pub(super) error: Option<String>,
}

impl Question {
    /// Until the result is dropped.
    pub(super) fn send(&self, files: &PairFiles) -> io::Result<File> {
        let file = replace(&files.transient(QUESTION), &serde_json::to_vec(self)?)?;
        file.lock().map(|()| file)
    }

    pub(super) fn answer(&self, files: &PairFiles) -> Option<Answer> {
        let letter: Letter = serde_json::from_slice(&fs::read(files.transient(INBOX)).ok()?).ok()?;
        letter.answer.filter(|answer| answer.id == self.id)
    }

    fn is_within_limits(&self) -> bool {
        let most = match (self.unit_bytes, self.wants_data) {
            (BLOCK, true) => MAX_DATA_BLOCKS,
            (BLOCK | CHUNK, false) => MAX_SUMS,
            _ => return false,
        };
        units(&self.ranges, self.unit_bytes).nth(most).is_none()
    }
}

/// The time since the other server's last letter.
pub(super) fn silence(files: &PairFiles) -> Duration {
    super::age_of_file(&files.transient(INBOX)).unwrap_or(Duration::MAX)
}

/// The service's part. It never waits for a disk.
pub(in crate::pair) struct Mailbox {
    pair: PairConfig,
    files: PairFiles,
    /// The other server's present question. Dropping the guard ends the reading.
    asked: Option<(u64, DropGuard)>,
    reading: Option<Job<Answer>>,
    answer: Option<Answer>,
}

impl Mailbox {
    pub(in crate::pair) fn new(pair: PairConfig, files: PairFiles) -> Self {
        Self { pair, files, asked: None, reading: None, answer: None }
    }

    /// `bytes` is empty if the leader has no letter of the other server.
    pub(in crate::pair) fn receive(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Ok(Letter { question, has_unsaved_differences, .. }) = serde_json::from_slice(bytes) else {
            return Ok(());
        };
        replace(&self.files.transient(INBOX), bytes)?;
        if let Some(holds) = has_unsaved_differences {
            self.files.set_mark(Mark::UnsavedDifferences, holds)?;
        }
        if question.as_ref().map(|it| it.id) == self.asked.as_ref().map(|(id, _)| *id) {
            return Ok(());
        }
        self.asked = None;
        self.answer = None;
        // One thread at most waits for a disk that hangs.
        self.reading.take_if(|job| job.has_ended());
        if let (Some(question), None) = (question, &self.reading) {
            let withdrawn = CancellationToken::new();
            let asked = (question.id, withdrawn.clone().drop_guard());
            let mut reader = Reader::new(&self.pair);
            self.reading = Some(Job::start(move || {
                if !question.is_within_limits() {
                    return Err(io::Error::other("the question is too large"));
                }
                let go_on =
                    || if withdrawn.is_cancelled() { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) };
                reader.answer(&question, go_on)
            })?);
            self.asked = Some(asked);
        }
        Ok(())
    }

    /// For the next report.
    pub(in crate::pair) fn letter(&mut self) -> Vec<u8> {
        if let Some((id, _)) = self.asked
            && let Some(job) = self.reading.take_if(|job| job.has_ended())
        {
            let failed =
                |error: io::Error| Answer { id, error: Some(error.to_string()), ..Answer::default() };
            self.answer = Some(job.result().unwrap_or_else(failed));
        }
        let has_pool = self.files.is_marked(Mark::Exporting);
        let has_unsaved_differences = has_pool.then(|| self.files.is_marked(Mark::UnsavedDifferences));
        let letter =
            Letter { question: self.own_question(), answer: self.answer.clone(), has_unsaved_differences };
        serde_json::to_vec(&letter).unwrap_or_default()
    }

    fn own_question(&self) -> Option<Question> {
        let file = File::open(self.files.transient(QUESTION)).ok()?;
        if file.try_lock_shared().is_ok() {
            return None;
        }
        serde_json::from_str(&io::read_to_string(file).ok()?).ok()
    }
}

/// In one step, for the other process.
fn replace(path: &Path, content: &[u8]) -> io::Result<File> {
    let mut file = NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    file.write_all(content)?;
    Ok(file.persist(path)?)
}
