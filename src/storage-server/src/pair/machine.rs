//! The facts and the actions of a pair's member on this machine.

use std::fs::{self, File};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use appliance::pair::{Action, Disk, Facts, Link, Machine, Note, Reading, Writing};
use state_machine::Incarnation;

use super::address::FloatingAddress;
use super::background::Job;
use super::config::PairConfig;
use super::drbd::{Drbd, mirrored_bytes};
use super::files::{Mark, PairFiles};
use super::parts::{INCARNATION, Parts};
use super::reading::{Progress, Proof};
use super::writing::{Waits, WriteClock};
use super::{cache, maintenance, mount, refuse_stuck, requests};
use crate::durable::{self, at, if_there};
use crate::file_system::is_shut_down;
use crate::firewall;
use crate::owner::Owner;

/// A transient file with what DRBD had sent at the last look at a working disk, if there was no link then.
const SENT_WHILE_ALONE: &str = "sent-while-alone";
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
    pub(super) parts: Arc<Parts>,
    address: FloatingAddress,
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
    pub(super) fn new(owner: Arc<Owner>, pair: PairConfig) -> io::Result<Self> {
        let config = owner.config().clone();
        let (files, drbd, address) = (PairFiles::of(&config), Drbd::of(&config)?, FloatingAddress::of(&pair));
        write_closing_script(&files, config.listen.port(), &address)?;
        drbd.install_handler()?;
        // An earlier process may have mounted the pool.
        if files.is_marked(Mark::Exporting) && !files.is_marked(Mark::Abandoning) {
            owner.allow();
        }
        let now = Instant::now();
        Ok(Self {
            parts: Arc::new(Parts { owner, config, pair, files, drbd }),
            address,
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
        let (since, pause) = (self.announced.0.elapsed(), self.announced.1);
        if since < pause {
            return Ok(());
        }
        self.announced = (Instant::now(), LATER_ANNOUNCEMENTS.min(2 * pause));
        // A machine that has stood still needs this pause to notice a takeover.
        if facts.is_serving() && since < 2 * LATER_ANNOUNCEMENTS {
            self.address.announce();
        } else if self.is_open == Some(false) && self.address.is_here() {
            tracing::warn!(
                "another program has added the floating address; remove it from this machine's network settings"
            );
            return self.address.give_up();
        }
        Ok(())
    }

    /// Reads the whole disk if that `is_needed`. Returns the place of a block that is unreadable.
    pub(super) fn prove_readable(&mut self, facts: &Facts, is_needed: bool) -> Option<u64> {
        self.proof.take_if(|proof| {
            proof.has_expired() || !facts.is_primary || facts.link == Link::Copying || facts.is_mirroring()
        });
        if is_needed && self.proof.is_none() {
            self.proof =
                Proof::begin(&self.parts.pair, mirrored_bytes(self.parts.config.listen.port())?).ok();
        }
        match self.proof.as_ref()?.progress() {
            Progress::UnreadableAt(offset) => Some(offset),
            Progress::Reading | Progress::Done(_) => None,
        }
    }

    /// After one failed flush, a standby's DRBD goes on without flushes, and reports no error. So its copy is replaced.
    pub(super) fn check_flushes(&self, facts: &Facts) -> io::Result<()> {
        if facts.has_cache && facts.peer_is_primary && facts.is_mirroring() && !self.parts.drbd.flushes()? {
            tracing::error!("the disk has failed a flush, so this copy is given up");
            return self.parts.drbd.forget();
        }
        Ok(())
    }

    /// DRBD learns of a cache only when it attaches or connects. Until then, the kernel drops each flush of the pool.
    pub(super) fn has_refused_cache(&self, facts: &Facts) -> bool {
        facts.has_cache && cache::has_come_on(&self.parts.pair.disk, &self.parts.files)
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
        refuse_stuck(self.parts.config.listen.port())?;
        let (what, limit, job) = match &self.job {
            Some((Action::Export, job)) => ("mounted", EXPORT_LIMIT, job),
            Some((_, job)) => ("unmounted", RELEASE_LIMIT, job),
            None => return Ok(()),
        };
        if job.age().min(self.resumed_at.elapsed()) < limit {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "the pool was not {what} within {limit:?}; see the kernel's log, and if that lasts, reset the server"
        )))
    }

    /// Completions of suspended writes must not reach a node or a controller: the port is closed, and their connections end first.
    fn abandon(&mut self) -> io::Result<()> {
        let (parts, since) = (self.parts.clone(), *self.holding_since.get_or_insert_with(Instant::now));
        self.proof = None;
        // A disconnection waits for the metadata's disk, with a lock that the machine's other pairs need.
        if parts.drbd.facts()?.is_some_and(|facts| facts.is_suspended) {
            parts.drbd.hold_io(since)?;
        }
        parts.drbd.disconnect()?;
        if parts.drbd.facts()?.is_some_and(|facts| facts.is_primary) {
            parts.owner.close();
            mount::kill_users(&parts.files)?;
            parts.files.set_mark(Mark::Abandoning, true)?;
            parts.drbd.hold_io(since)?;
            self.release_failed_pool()?;
            parts.drbd.demote()?;
        }
        self.holding_since = None;
        parts.drbd.down()?;
        parts.files.set_mark(Mark::Abandoning, false)
    }

    fn release_failed_pool(&mut self) -> io::Result<()> {
        if !matches!(self.job, Some((Action::Abandon, _))) {
            let (withdrawal, parts) = (self.parts.fail_io()?, self.parts.clone());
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
        let port = self.parts.config.listen.port();
        self.is_open = None;
        if is_open {
            self.parts.files.set_mark(Mark::Closed, false)?;
            firewall::open_after_takeover(port)?;
            self.address.take()?;
            self.announced = (Instant::now(), FIRST_ANNOUNCEMENTS);
        } else {
            // Either one keeps nodes away if the other fails.
            firewall::close(port).and(self.address.give_up())?;
        }
        self.is_open = Some(is_open);
        Ok(())
    }

    fn writing(&mut self, facts: &Facts) -> Writing {
        let Parts { owner, config, files, .. } = &*self.parts;
        if files.is_marked(Mark::Exporting) && self.job.is_none() && is_shut_down(&config.directory) {
            return Writing::ShutDown;
        }
        // A takeover would mount a pool that is half repaired.
        let waits = (facts.is_source() && !files.is_marked(Mark::Maintenance)).then(|| {
            let requests = requests::oldest(config.listen.port());
            let oldest = |is_done_here| {
                requests.iter().filter(|it| it.is_done_here == is_done_here).map(|it| it.age).max()
            };
            let probe = owner.probing_since().map(|since| since.elapsed());
            Waits {
                own: oldest(false).max(probe).unwrap_or_default(),
                for_standby: oldest(true).unwrap_or_default(),
            }
        });
        self.clock.judge(Instant::now(), waits)
    }

    /// DRBD completes a write without the local disk only after it has sent that write to a copy that is up to date.
    fn has_failed_alone(&self, facts: &Facts, sent_before: Option<u64>) -> io::Result<bool> {
        let is_unlinked = facts.is_primary && !facts.link.is_up();
        let noted = fs::read_to_string(self.parts.files.transient(SENT_WHILE_ALONE))
            .ok()
            .and_then(|it| it.parse().ok());
        if facts.disk != Disk::Failed {
            let sent = sent_before.filter(|_| is_unlinked);
            return if sent == noted { Ok(false) } else { self.note_sent(sent).map(|()| false) };
        }
        let has_sent_nothing = is_unlinked && noted.is_some() && noted == self.parts.drbd.sent()?;
        Ok(facts.is_suspended && (has_sent_nothing || facts.peer_disk == Disk::Incomplete))
    }

    fn note_sent(&self, sent: Option<u64>) -> io::Result<()> {
        let path = self.parts.files.transient(SENT_WHILE_ALONE);
        if_there(fs::remove_file(&path))?;
        if let Some(sent) = sent {
            // Without the file, a failure of the disk waits for an operator.
            let _ = fs::write(&path, sent.to_string());
        }
        Ok(())
    }

    /// Returns false if the action goes on in the background.
    fn perform(&mut self, action: Action) -> io::Result<bool> {
        let parts = self.parts.clone();
        match action {
            Action::Attach => {
                if parts.files.is_marked(Mark::Abandoning) {
                    self.abandon()?;
                }
                parts.attach()?;
            }
            Action::Forget => parts.drbd.forget()?,
            Action::Connect { gives_way } => {
                self.note_sent(None)?;
                parts.drbd.connect(gives_way)?;
            }
            Action::Disconnect => parts.drbd.disconnect().map(|()| self.resumed_at = Instant::now())?,
            Action::Flush => {
                let disk = &parts.pair.disk;
                File::open(disk).and_then(|disk| disk.sync_data()).map_err(at(disk))?;
            }
            Action::Promote { is_alone, is_forced } => parts.drbd.promote(is_alone, is_forced)?,
            Action::Distrust => parts.witness().vouch_for_none()?,
            Action::Resume => parts.drbd.resume().map(|()| self.resumed_at = Instant::now())?,
            Action::Export => return self.run_job(action, Parts::export),
            Action::Open => self.set_open(true)?,
            Action::Close => self.set_open(false)?,
            Action::Unexport | Action::Retire if !self.run_job(action, Parts::unexport)? => return Ok(false),
            Action::Unexport => {
                parts.files.set_mark(Mark::Unmounted, parts.files.is_marked(Mark::Maintenance))?
            }
            Action::Retire => parts.drbd.demote()?,
            Action::Abandon => self.abandon().and_then(|()| parts.end_bypass())?,
            Action::Bypass => parts.files.set_mark(Mark::Bypassing, true).and_then(|()| self.abandon())?,
        }
        Ok(true)
    }
}

/// For `deploy/server/drbd-handler`. The mark comes last, so that a member which opens the port at the same time does so again.
fn write_closing_script(files: &PairFiles, port: u16, address: &FloatingAddress) -> io::Result<()> {
    let (rules, remove, mark) =
        (firewall::closing_rules(port), address.removing_command(), files.transient(Mark::Closed.name()));
    // The kernel gives its handler a shorter path than this process has.
    let path = std::env::var("PATH").unwrap_or_default().replace('\'', "");
    // It also calls the handler after a failed attempt to connect, while a primary that is alone goes on.
    let only_if_suspended = format!("grep -q '^ *{port}: .* s.....$' /proc/drbd || exit");
    let script =
        format!("PATH=$PATH:'{path}'\n{only_if_suspended}\nnft '{rules}'\n{remove}\n: >{}\n", mark.display());
    durable::replace(&files.transient("close"), script.as_bytes())
}

impl Machine for ThisMachine {
    fn facts(&mut self) -> io::Result<Facts> {
        let parts = self.parts.clone();
        let Parts { files, drbd, .. } = &*parts;
        // DRBD's handler or a network manager may have removed the address.
        let is_open = self
            .is_open
            .filter(|is_open| !is_open || self.address.is_here() && !files.is_marked(Mark::Closed));
        let is_read = self.proof.as_ref().is_some_and(|proof| matches!(proof.progress(), Progress::Done(_)));
        let (reading, sent) = (if is_read { Reading::Readable } else { Reading::Unproven }, drbd.sent()?);
        let Some(facts) = drbd.facts()?.filter(|_| !files.is_marked(Mark::Abandoning)) else {
            return Ok(Facts { is_open, reading, ..Facts::default() });
        };
        let path = files.transient(INCARNATION);
        let number = fs::read_to_string(&path).and_then(|text| text.parse().map_err(io::Error::other));
        Ok(Facts {
            incarnation: Some(Incarnation(number.map_err(at(&path))?)),
            is_exporting: self.job.is_none() && files.is_marked(Mark::Exporting),
            is_open,
            has_cache: parts.has_cache(),
            has_stuck_request: drbd.has_stuck_request(self.resumed_at)?,
            writing: self.writing(&facts),
            reading,
            maintenance: maintenance::state(files),
            is_busy: self.has_running_job() && self.check_job().is_ok(),
            has_failed_alone: self.has_failed_alone(&facts, sent)?,
            is_bypassing: files.is_marked(Mark::Bypassing),
            ..facts
        })
    }

    fn act(&mut self, action: Action) -> io::Result<()> {
        let earlier = self.job.as_ref().filter(|(of, _)| *of == action).map(|(_, job)| job.age());
        let begun = Instant::now();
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
                took_ms = (earlier.unwrap_or_default() + begun.elapsed()).as_millis(),
                "done"
            );
        }
        Ok(())
    }

    fn store(&mut self, note: &Note) -> io::Result<()> {
        if note.pair.is_some_and(|pair| pair.primary != self.parts.pair.side) {
            maintenance::clear(&self.parts.files)?;
        }
        self.parts.files.store_note(note)?;
        tracing::info!(?note, "stored");
        Ok(())
    }
}
