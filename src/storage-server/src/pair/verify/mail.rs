//! How one server asks the other about its copy. They have no connection but DRBD's, so each report has a letter, which the
//! leader passes on unread. A letter is repeated until its question is withdrawn, so a lost one does no harm.
//!
//! The asker may be an operator's command. It reaches the pair's service through two transient files.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::compare::{BLOCK, CHUNK, MAX_SUMS, Sum, units};
use super::reader::Reader;
use crate::pair::background::Job;
use crate::pair::{Files, Item, Mark, Server};
use crate::system::Hold;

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
    pub(super) fn send(&self, files: &dyn Files) -> io::Result<Hold> {
        files.post_question(&serde_json::to_vec(self)?)
    }

    pub(super) fn answer(&self, files: &dyn Files) -> Option<Answer> {
        let letter: Letter = serde_json::from_slice(&files.read(Item::Inbox).ok()?).ok()?;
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
pub(super) fn silence(files: &dyn Files) -> Duration {
    files.modified_at(Item::Inbox).map_or(Duration::MAX, super::age_of)
}

/// The service's part. It never waits for a disk.
pub(in crate::pair) struct Mailbox {
    server: Arc<Server>,
    /// The other server's present question. Dropping the guard ends the reading.
    asked: Option<(u64, DropGuard)>,
    reading: Option<Job<Answer>>,
    answer: Option<Answer>,
}

impl Mailbox {
    pub(in crate::pair) fn new(server: Arc<Server>) -> Self {
        Self { server, asked: None, reading: None, answer: None }
    }

    /// `bytes` is empty if the leader has no letter of the other server.
    pub(in crate::pair) fn receive(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Ok(Letter { question, has_unsaved_differences, .. }) = serde_json::from_slice(bytes) else {
            return Ok(());
        };
        self.server.files.write(Item::Inbox, bytes)?;
        if let Some(holds) = has_unsaved_differences {
            self.server.files.set_mark(Mark::UnsavedDifferences, holds)?;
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
            let server = self.server.clone();
            self.reading = Some(Job::start(move || {
                if !question.is_within_limits() {
                    return Err(io::Error::other("the question is too large"));
                }
                let go_on =
                    || if withdrawn.is_cancelled() { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) };
                Reader::new(&server.pair).answer(&*server.disk, &question, go_on)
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
        let has_pool = self.server.files.is_marked(Mark::Exporting);
        let has_unsaved_differences = has_pool.then(|| self.server.files.is_marked(Mark::UnsavedDifferences));
        let letter =
            Letter { question: self.own_question(), answer: self.answer.clone(), has_unsaved_differences };
        serde_json::to_vec(&letter).unwrap_or_default()
    }

    fn own_question(&self) -> Option<Question> {
        serde_json::from_str(&self.server.files.posted_question()?).ok()
    }
}
