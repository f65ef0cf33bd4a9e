//! The two copies, as one of their servers reaches them.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use tasks::{block_for, now};
use tokio::time::Instant;
use types::Side;

use super::compare::{BLOCK, Copies, Sum};
use super::mail::{self, Answer, Question};
use super::reader::Reader;
use crate::pair::{Mark, Server};

const POLL: Duration = Duration::from_millis(100);
/// Longer than an election and a new login.
const MAX_SILENCE: Duration = Duration::from_secs(30);

pub(super) struct Servers<'a> {
    own: &'a Server,
    /// Whether this server had the pool at the start.
    pub(super) has_pool: bool,
    /// For reads during which I/O waits.
    pub(super) deadline: Option<Instant>,
}

/// The error of work that can simply be resumed.
pub(super) fn interrupted(why: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::Interrupted, why.to_string())
}

pub(super) fn no_answer() -> io::Error {
    interrupted(
        "the other server does not answer through the controllers; all of them have to run 0.5.0 or later",
    )
}

impl<'a> Servers<'a> {
    pub(super) fn new(own: &'a Server) -> Self {
        Self { own, has_pool: own.files.is_marked(Mark::Exporting), deadline: None }
    }

    /// Fails once the copies need not be equal, or the pool is being unmounted.
    pub(super) fn check(&self) -> io::Result<()> {
        if self.has_pool && !self.own.files.is_marked(Mark::Exporting) {
            return Err(interrupted("this server has stopped serving the pool"));
        }
        if self.deadline.is_some_and(|deadline| now() > deadline) {
            return Err(io::Error::other(
                "the disks are too slow, so nothing was repaired; select fewer blocks with --block",
            ));
        }
        self.own.drbd.require_mirror().map(drop).map_err(interrupted)
    }

    /// The content of the blocks on the first and the second side. That of an unreadable block is empty.
    pub(super) fn contents(&self, blocks: &[Range<u64>]) -> io::Result<Vec<[Vec<u8>; 2]>> {
        let [first, second] = self.ask(blocks, BLOCK, true)?;
        let decode = |text: &String| BASE64_STANDARD.decode(text).map_err(io::Error::other);
        first
            .data
            .iter()
            .zip(&second.data)
            .map(|(first, second)| Ok([decode(first)?, decode(second)?]))
            .collect()
    }

    /// Both servers read at the same time.
    fn ask(&self, ranges: &[Range<u64>], unit_bytes: u64, wants_data: bool) -> io::Result<[Answer; 2]> {
        let question = Question { id: tasks::random(), ranges: ranges.to_vec(), unit_bytes, wants_data };
        let _sent = question.send(&*self.own.files)?;
        let begun = now();
        let own = Reader::new(&self.own.pair).answer(&*self.own.disk, &question, || self.check())?;
        let other = loop {
            self.check()?;
            if let Some(answer) = question.answer(&*self.own.files) {
                break answer;
            }
            if mail::silence(&*self.own.files).min(now() - begun) > MAX_SILENCE {
                return Err(no_answer());
            }
            block_for(POLL);
        };
        if other.error.is_some() || other.sums.len() != own.sums.len() || other.data.len() != own.data.len() {
            let why = other.error.as_deref().unwrap_or("its answer is incomplete");
            return Err(io::Error::other(format!("the other server cannot read its copy: {why}")));
        }
        Ok(if self.own.pair.side == Side::First { [own, other] } else { [other, own] })
    }
}

impl Copies for Servers<'_> {
    fn sums(&mut self, ranges: &[Range<u64>], unit_bytes: u64) -> io::Result<Vec<[Sum; 2]>> {
        let [first, second] = self.ask(ranges, unit_bytes, false)?;
        Ok(first.sums.into_iter().zip(second.sums).map(Into::into).collect())
    }

    fn wait(&mut self, time: Duration) {
        block_for(time);
    }
}
