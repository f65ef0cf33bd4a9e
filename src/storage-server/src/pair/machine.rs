//! The facts and the actions of a pair's member on this machine.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use appliance::pair::{Action, Disk, Facts, Link, Machine, Note, Reading, Writing};
use tasks::now;
use tokio::time::Instant;
use types::Incarnation;

use super::background::Job;
use super::files::{Item, Mark};
use super::parts::Parts;
use super::reading::{Progress, Proof};
use super::server::{PoolService, Server};
use super::writing::{Waits, WriteClock};
use crate::durable::at;

/// A job that takes longer goes on in the background, so that the server keeps reporting.
const JOB_WAIT: Duration = Duration::from_millis(400);
/// A job that takes longer than these is a problem. A mount may have gigabytes of log to replay.
const EXPORT_LIMIT: Duration = Duration::from_secs(900);
const RELEASE_LIMIT: Duration = Duration::from_secs(60);
/// The pause between two announcements of the floating address doubles up to the second value. They never end: one may be lost, a
/// node may be away, and a former primary that wakes up may draw the neighbours to itself.
const FIRST_ANNOUNCEMENTS: Duration = Duration::from_millis(500);
const LATER_ANNOUNCEMENTS: Duration = Duration::from_secs(3);

pub(super) struct ThisMachine {
    pub(super) server: Arc<Server>,
    parts: Parts,
    is_open: Option<bool>,
    /// The last announcement, and the pause after it.
    announced: (Instant, Duration),
    /// A request that began after this cannot have got stuck in a suspension that this process has seen or caused.
    resumed_at: Instant,
    /// Since when a deposed primary waits for its disk.
    holding_since: Option<Instant>,
    /// Work on the file system. It has its own thread, as it stands still while I/O is suspended, and only a later action ends that.
    job: Option<(Action, Job<()>)>,
    clock: WriteClock,
    proof: Option<Proof>,
}

impl ThisMachine {
    pub(super) fn new(server: Arc<Server>, service: Arc<dyn PoolService>) -> io::Result<Self> {
        let Server { drbd, files, network, .. } = &*server;
        network.prepare_closing()?;
        drbd.install_handler()?;
        // An earlier process may have mounted the pool.
        if files.is_marked(Mark::Exporting) && !files.is_marked(Mark::Abandoning) {
            service.allow();
        }
        let now = now();
        Ok(Self {
            parts: Parts { server: server.clone(), service },
            server,
            is_open: None,
            announced: (now, LATER_ANNOUNCEMENTS),
            resumed_at: now,
            holding_since: None,
            job: None,
            clock: WriteClock::new(now),
            proof: None,
        })
    }

    /// Announces the floating address while this server serves, and keeps it away while it does not.
    pub(super) fn guard_address(&mut self, facts: &Facts) -> io::Result<()> {
        let (announced_at, pause) = self.announced;
        let since = now() - announced_at;
        if since < pause {
            return Ok(());
        }
        self.announced = (now(), LATER_ANNOUNCEMENTS.min(2 * pause));
        // A machine that has stood still needs this pause to notice a takeover.
        if facts.is_serving() && since < 2 * LATER_ANNOUNCEMENTS {
            self.server.network.announce_address();
        } else if self.is_open == Some(false) && self.server.network.has_address() {
            tracing::warn!(
                "another program has added the floating address; remove it from this machine's network settings"
            );
            return self.server.network.give_up_address();
        }
        Ok(())
    }

    /// Reads the whole disk if that `is_needed`. Returns the place of a block that is unreadable.
    pub(super) fn prove_readable(&mut self, facts: &Facts, is_needed: bool) -> Option<u64> {
        self.proof.take_if(|proof| {
            proof.has_expired() || !facts.is_primary || facts.link == Link::Copying || facts.is_mirroring()
        });
        if is_needed && self.proof.is_none() {
            self.proof = Proof::begin(&self.server, self.server.drbd.driver.mirrored_bytes()?).ok();
        }
        match self.proof.as_ref()?.progress() {
            Progress::UnreadableAt(offset) => Some(offset),
            Progress::Reading | Progress::Done(_) => None,
        }
    }

    /// After one failed flush, a standby's DRBD goes on without flushes, and reports no error. So its copy is replaced.
    pub(super) fn check_flushes(&self, facts: &Facts) -> io::Result<()> {
        if facts.has_cache && facts.peer_is_primary && facts.is_mirroring() && !self.server.drbd.flushes()? {
            tracing::error!("the disk has failed a flush, so this copy is given up");
            return self.server.drbd.forget();
        }
        Ok(())
    }

    /// DRBD learns of a cache only when it attaches or connects. Until then, the kernel drops each flush of the pool.
    pub(super) fn has_refused_cache(&self, facts: &Facts) -> bool {
        facts.has_cache && self.server.disk.has_refused_cache()
    }

    pub(super) fn has_running_job(&self) -> bool {
        self.job.as_ref().is_some_and(|(_, job)| !job.has_ended())
    }

    /// Returns false if the work goes on in the background, or waits for that of another action.
    fn run_job(&mut self, action: Action, work: fn(&Parts) -> io::Result<()>) -> io::Result<bool> {
        self.job.take_if(|(earlier, job)| *earlier != action && job.has_ended());
        if self.job.is_none() {
            let parts = self.parts.clone();
            self.job = Some((action, Job::start(move || work(&parts))?));
        }
        match self.job.take_if(|(_, job)| job.ends_within(JOB_WAIT)) {
            Some((ended, job)) if ended == action => job.result().map(|()| true),
            Some(_) => Ok(false),
            None => self.check_job().map(|()| false),
        }
    }

    /// Fails if the job is not expected to end.
    fn check_job(&self) -> io::Result<()> {
        // The job may be waiting for it.
        self.server.drbd.refuse_stuck()?;
        let (what, limit, job) = match &self.job {
            Some((Action::Export, job)) => ("mounted", EXPORT_LIMIT, job),
            Some((_, job)) => ("unmounted", RELEASE_LIMIT, job),
            None => return Ok(()),
        };
        if job.age().min(now() - self.resumed_at) < limit {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "the pool was not {what} within {limit:?}; see the kernel's log, and if that lasts, reset the server"
        )))
    }

    /// Completions of suspended writes must not reach a node or a controller: the port is closed, and their connections end first.
    fn abandon(&mut self) -> io::Result<()> {
        let server = self.server.clone();
        let Server { drbd, files, mount, .. } = &*server;
        let since = *self.holding_since.get_or_insert_with(now);
        self.proof = None;
        // A disconnection waits for the metadata's disk, with a lock that the machine's other pairs need.
        if drbd.facts()?.is_some_and(|facts| facts.is_suspended) {
            drbd.hold_io(since)?;
        }
        drbd.disconnect()?;
        if drbd.facts()?.is_some_and(|facts| facts.is_primary) {
            self.parts.service.close();
            mount.kill_users()?;
            files.set_mark(Mark::Abandoning, true)?;
            drbd.hold_io(since)?;
            self.release_failed_pool()?;
            drbd.demote()?;
        }
        self.holding_since = None;
        drbd.down()?;
        files.set_mark(Mark::Abandoning, false)
    }

    fn release_failed_pool(&mut self) -> io::Result<()> {
        if !matches!(self.job, Some((Action::Abandon, _))) {
            let withdrawal = self.parts.fail_io()?;
            let parts = self.parts.clone();
            let earlier = self.job.take().map(|(_, job)| job);
            let release = move || {
                // Both may have failed with the I/O, and the next step repeats what matters.
                earlier.into_iter().chain([withdrawal]).for_each(|job| drop(job.result()));
                parts.release_pool()
            };
            self.job = Some((Action::Abandon, Job::start(release)?));
        }
        while !self.run_job(Action::Abandon, Parts::release_pool)? {}
        Ok(())
    }

    fn set_open(&mut self, is_open: bool) -> io::Result<()> {
        self.is_open = None;
        if is_open {
            self.server.files.set_mark(Mark::Closed, false)?;
            self.server.network.open_port()?;
            self.server.network.take_address()?;
            self.announced = (now(), FIRST_ANNOUNCEMENTS);
        } else {
            // Either one keeps nodes away if the other fails.
            self.server.network.close_port().and(self.server.network.give_up_address())?;
        }
        self.is_open = Some(is_open);
        Ok(())
    }

    fn writing(&mut self, facts: &Facts) -> Writing {
        let Server { drbd, files, mount, .. } = &*self.server;
        if files.is_marked(Mark::Exporting) && self.job.is_none() && mount.is_shut_down() {
            return Writing::ShutDown;
        }
        // A takeover would mount a pool that is half repaired.
        let waits = (facts.is_source() && !files.is_marked(Mark::Maintenance)).then(|| {
            let requests = drbd.oldest_requests();
            let oldest = |is_done_here| {
                requests.iter().filter(|it| it.is_done_here == is_done_here).map(|it| it.age).max()
            };
            let probe = self.parts.service.probing_since().map(|since| now() - since);
            Waits {
                own: oldest(false).max(probe).unwrap_or_default(),
                for_standby: oldest(true).unwrap_or_default(),
            }
        });
        self.clock.judge(now(), waits)
    }

    /// DRBD completes a write without the local disk only after it has sent that write to a copy that is up to date.
    fn has_failed_alone(&self, facts: &Facts, sent_before: Option<u64>) -> io::Result<bool> {
        let is_unlinked = facts.is_primary && !facts.link.is_up();
        let noted = self.server.files.read_number(Item::SentWhileAlone);
        if facts.disk != Disk::Failed {
            let sent = if is_unlinked { sent_before } else { None };
            return if sent == noted { Ok(false) } else { self.note_sent(sent).map(|()| false) };
        }
        let has_sent_nothing = is_unlinked && noted.is_some() && noted == self.server.drbd.sent()?;
        Ok(facts.is_suspended && (has_sent_nothing || facts.peer_disk == Disk::Incomplete))
    }

    fn note_sent(&self, sent: Option<u64>) -> io::Result<()> {
        self.server.files.remove(Item::SentWhileAlone)?;
        if let Some(sent) = sent {
            // Without the file, a failure of the disk waits for an operator.
            let _ = self.server.files.write(Item::SentWhileAlone, sent.to_string().as_bytes());
        }
        Ok(())
    }

    /// Returns false if the action goes on in the background.
    fn perform(&mut self, action: Action) -> io::Result<bool> {
        let parts = self.parts.clone();
        let Server { drbd, files, disk, mount, .. } = &*parts.server;
        match action {
            Action::Attach => {
                if files.is_marked(Mark::Abandoning) {
                    self.abandon()?;
                }
                parts.attach()?;
            }
            Action::Forget => drbd.forget()?,
            Action::Connect { gives_way } => {
                self.note_sent(None)?;
                drbd.connect(gives_way)?;
            }
            Action::Disconnect => drbd.disconnect().map(|()| self.resumed_at = now())?,
            Action::Flush => disk.flush()?,
            Action::Promote { is_alone, is_forced } => drbd.promote(is_alone, is_forced)?,
            Action::Distrust => mount.distrust_exports()?,
            Action::Resume => drbd.resume().map(|()| self.resumed_at = now())?,
            Action::Export => return self.run_job(action, Parts::export),
            Action::Open => self.set_open(true)?,
            Action::Close => self.set_open(false)?,
            Action::Unexport | Action::Retire if !self.run_job(action, Parts::unexport)? => return Ok(false),
            Action::Unexport => files.set_mark(Mark::Unmounted, files.is_marked(Mark::Maintenance))?,
            Action::Retire => drbd.demote()?,
            Action::Abandon => self.abandon().and_then(|()| parts.end_bypass())?,
            Action::Bypass => files.set_mark(Mark::Bypassing, true).and_then(|()| self.abandon())?,
        }
        Ok(true)
    }
}

impl Machine for ThisMachine {
    fn facts(&mut self) -> io::Result<Facts> {
        let server = self.server.clone();
        let Server { drbd, files, disk, .. } = &*server;
        // DRBD's handler or a network manager may have removed the address.
        let is_open = self.is_open.filter(|is_open| {
            !is_open || self.server.network.has_address() && !files.is_marked(Mark::Closed)
        });
        let is_read = self.proof.as_ref().is_some_and(|proof| matches!(proof.progress(), Progress::Done(_)));
        let reading = if is_read { Reading::Readable } else { Reading::Unproven };
        let sent = drbd.sent()?;
        let facts = match drbd.facts()? {
            Some(facts) if !files.is_marked(Mark::Abandoning) => facts,
            Some(_) | None => return Ok(Facts { is_open, reading, ..Facts::default() }),
        };
        let number = String::from_utf8_lossy(&files.read(Item::Incarnation)?).parse();
        let damaged = |error| at(&files.path(Item::Incarnation))(io::Error::other(error));
        Ok(Facts {
            incarnation: Some(Incarnation(number.map_err(damaged)?)),
            is_exporting: self.job.is_none() && files.is_marked(Mark::Exporting),
            is_open,
            has_cache: disk.has_cache(),
            has_stuck_request: drbd.has_stuck_request(self.resumed_at)?,
            writing: self.writing(&facts),
            reading,
            maintenance: server.maintenance(),
            is_busy: self.has_running_job() && self.check_job().is_ok(),
            has_failed_alone: self.has_failed_alone(&facts, sent)?,
            is_bypassing: files.is_marked(Mark::Bypassing),
            ..facts
        })
    }

    fn act(&mut self, action: Action) -> io::Result<()> {
        let earlier = self.job.as_ref().filter(|(of, _)| *of == action).map(|(_, job)| job.age());
        let begun = now();
        let result = self.perform(action);
        match (action, &result) {
            (Action::Export | Action::Open, Err(_)) => self.clock.failed_to_serve(begun),
            (Action::Open | Action::Unexport, Ok(true)) => self.clock.forget_failures(),
            // The bypass goes on, so that the pool is served again.
            (Action::Unexport, Err(_)) => self.proof = None,
            (Action::Abandon, _) => self.clock.deposed(),
            _ => {}
        }
        if result? && action != Action::Flush {
            tracing::info!(
                ?action,
                took_ms = (earlier.unwrap_or_default() + (now() - begun)).as_millis(),
                "done"
            );
        }
        Ok(())
    }

    fn store(&mut self, note: &Note) -> io::Result<()> {
        if note.pair.is_some_and(|pair| pair.primary != self.server.pair.side) {
            self.server.clear_maintenance()?;
        }
        self.server.files.store_note(note)?;
        tracing::info!(?note, "stored");
        Ok(())
    }
}
