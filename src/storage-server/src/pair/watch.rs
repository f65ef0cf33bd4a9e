//! The checks and chores that run beside the member.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use appliance::pair::{Checks, Disk, Report};

use super::address::FloatingAddress;
use super::background::Repeated;
use super::files::Mark;
use super::parts::Parts;
use super::{disk, readiness, verify};
use crate::admission;

const ADDRESS_PAUSE: Duration = Duration::from_secs(2);
/// So many requests in a row have to go unanswered.
const MISSES: u32 = 2;
const CHORES_PAUSE: Duration = Duration::from_secs(5);
/// Before a verification is resumed.
const VERIFICATION_PAUSE: Duration = Duration::from_secs(60);
/// How soon the link's rule is back after a flush.
const LINK_PAUSE: Duration = Duration::from_secs(60);

pub(super) struct Watch {
    parts: Arc<Parts>,
    asking: Repeated<bool>,
    misses: u32,
    examining: Repeated<Option<String>>,
    obstacle: Option<String>,
    remembering: Repeated<verify::Known>,
    verified: verify::Known,
    verifying: Repeated<()>,
    /// Why the last scheduled verification has failed, unless it was only interrupted.
    verification_failure: Option<String>,
    fitting: Repeated<()>,
    has_failed_to_fit: bool,
    closing_link: Repeated<()>,
}

impl Watch {
    pub(super) fn new(parts: Arc<Parts>) -> Self {
        Self {
            parts,
            asking: Repeated::with_pause(ADDRESS_PAUSE),
            misses: 0,
            examining: Repeated::with_pause(CHORES_PAUSE),
            obstacle: None,
            remembering: Repeated::with_pause(CHORES_PAUSE),
            verified: verify::Known::default(),
            verification_failure: None,
            verifying: Repeated::with_pause(VERIFICATION_PAUSE),
            fitting: Repeated::with_pause(CHORES_PAUSE),
            has_failed_to_fit: false,
            closing_link: Repeated::with_pause(LINK_PAUSE),
        }
    }

    /// Never waits.
    pub(super) fn look(&mut self, report: &Report) -> Checks {
        self.fit_metadata(report);
        self.close_link();
        self.verify(report);
        Checks {
            obstacle: self.obstacle(report),
            misses_primary: self.misses_primary(report),
            unreadable_at: None,
            verification: self.verified.last,
            verification_problem: self
                .verified
                .differences
                .clone()
                .or_else(|| self.verification_failure.clone()),
            has_unsaved_differences: self.parts.files.is_marked(Mark::UnsavedDifferences),
            standby_has_bad_sectors: self.verified.standby_has_bad_sectors,
            letter: Vec::new(),
        }
    }

    fn close_link(&mut self) {
        let parts = self.parts.clone();
        let close = move || admission::admit_only_peer(parts.config.listen.port(), &parts.pair);
        if let Some(Err(error)) = self.closing_link.poll(true, close) {
            tracing::warn!(%error, "cannot close the link to other hosts");
        }
    }

    fn misses_primary(&mut self, report: &Report) -> bool {
        let (address, has_primary) = (FloatingAddress::of(&self.parts.pair), report.facts.peer_is_primary);
        self.misses = match self.asking.poll(has_primary, move || address.is_answered()) {
            Some(Ok(false)) if has_primary => self.misses.saturating_add(1),
            None if has_primary => self.misses,
            Some(_) | None => 0,
        };
        self.misses >= MISSES
    }

    fn obstacle(&mut self, report: &Report) -> Option<String> {
        let (parts, is_standby) =
            (self.parts.clone(), !report.facts.is_primary && report.facts.incarnation.is_some());
        match self.examining.poll(is_standby, move || Ok(readiness::obstacle(&parts.config, &parts.pair))) {
            _ if !is_standby => self.obstacle = None,
            Some(Ok(found)) if found != self.obstacle => {
                found.iter().for_each(|obstacle| tracing::error!(obstacle, "this server could not serve"));
                self.obstacle = found;
            }
            Some(_) | None => {}
        }
        self.obstacle.clone()
    }

    /// Begins or resumes a verification that is due.
    fn verify(&mut self, Report { facts, note, .. }: &Report) {
        let parts = self.parts.clone();
        if let Some(Ok(known)) = self.remembering.poll(true, move || verify::known(&parts.config)) {
            self.verified = known;
        }
        let is_whole = facts.is_serving()
            && facts.is_mirroring()
            && note.pair.is_some_and(|pair| pair.standby.is_some());
        let parts = self.parts.clone();
        let verify = move || verify::resume_if_due(&parts.config);
        if let Some(Err(error)) = self.verifying.poll(self.verified.is_due && is_whole, verify) {
            tracing::warn!(%error, "cannot verify the copies; retrying");
            let is_interrupted = error.kind() == ErrorKind::Interrupted;
            self.verification_failure =
                (!is_interrupted).then(|| format!("the copies cannot be verified: {error}"));
        }
        if !self.verified.is_due {
            self.verification_failure = None;
        }
    }

    fn fit_metadata(&mut self, report: &Report) {
        let (parts, has_disk) = (
            self.parts.clone(),
            matches!(report.facts.disk, Disk::Incomplete | Disk::Consistent | Disk::UpToDate),
        );
        // An encrypted disk that has grown offers discards again.
        let fit = move || disk::refuse_discards_on_luks(&parts.pair.disk).and(parts.drbd.metadata().fit());
        let Some(result) = self.fitting.poll(has_disk, fit) else { return };
        if let (false, Err(error)) = (std::mem::replace(&mut self.has_failed_to_fit, result.is_err()), result)
        {
            tracing::warn!(%error, "cannot fit DRBD's metadata and limits to the disk");
        }
    }
}
