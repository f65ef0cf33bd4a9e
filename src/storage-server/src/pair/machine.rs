//! The actions of a pair's member on this machine.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use appliance::pair::{Action, Facts, Machine, Note};
use state_machine::Incarnation;

use super::address::FloatingAddress;
use super::config::PairConfig;
use super::drbd::Drbd;
use super::files::PairFiles;
use super::{cache, disk, mount, refuse_stuck};
use crate::config::ServerConfig;
use crate::durable::{at, if_there};
use crate::file_system::is_mount_point;
use crate::firewall;
use crate::nvmet::Nvmet;
use crate::owner::Owner;
use crate::platform::Platform;
use crate::pool::Pool;
use crate::witness::Witness;

/// Names of transient files.
const INCARNATION: &str = "incarnation";
/// The disk was detached on purpose, and has not failed.
const ABANDONING: &str = "abandoning";
pub(super) const EXPORTING: &str = "exporting";

const JOB_POLL: Duration = Duration::from_millis(10);
/// How long the changes that are running may take when the pool is released.
const CHANGES_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a deposed primary waits for its connections to be shut down. Its port is closed in any case.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A former primary that wakes up may draw the neighbours to itself until it has noticed.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(3);

/// What the jobs share.
struct Parts {
    owner: Arc<Owner>,
    config: ServerConfig,
    pair: PairConfig,
    files: PairFiles,
    drbd: Drbd,
}

pub(super) struct ThisMachine {
    parts: Arc<Parts>,
    address: FloatingAddress,
    is_open: Option<bool>,
    announced_at: Instant,
    /// A request that began after this cannot have got stuck in a suspension that this process has seen or caused.
    resumed_at: Instant,
    /// Since when a deposed primary waits for its disk.
    holding_since: Option<Instant>,
    /// Work on the file system. It has its own thread, as it stands still while I/O is suspended, and only a later action ends that.
    job: Option<JoinHandle<io::Result<()>>>,
}

impl ThisMachine {
    pub(super) fn new(owner: Arc<Owner>, pair: PairConfig) -> io::Result<Self> {
        let config = owner.config().clone();
        let files = PairFiles::of(&config);
        let drbd = Drbd::new(pair.clone(), files.clone(), config.listen.port());
        drbd.install_handler()?;
        let address = FloatingAddress::of(&pair);
        // An earlier process may have mounted the pool.
        if files.transient(EXPORTING).exists() && !files.transient(ABANDONING).exists() {
            owner.allow();
        }
        let parts = Arc::new(Parts { owner, config, pair, files, drbd });
        let now = Instant::now();
        Ok(Self {
            parts,
            address,
            is_open: None,
            announced_at: now,
            resumed_at: now,
            holding_since: None,
            job: None,
        })
    }

    /// For a primary that serves without a link to the other server.
    pub(super) fn announce_again(&mut self) {
        if self.announced_at.elapsed() >= ANNOUNCE_INTERVAL {
            self.announced_at = Instant::now();
            self.address.announce();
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

    /// Returns false if I/O is suspended, and the work goes on in the background or has not begun.
    fn run_job(&mut self, work: fn(&Parts) -> io::Result<()>) -> io::Result<bool> {
        if !self.await_job()? {
            return Ok(false);
        }
        let parts = self.parts.clone();
        self.job = Some(thread::Builder::new().name("pool".to_owned()).spawn(move || work(&parts))?);
        self.await_job()
    }

    fn await_job(&mut self) -> io::Result<bool> {
        while self.job.as_ref().is_some_and(|job| !job.is_finished()) {
            if self.parts.drbd.facts()?.is_some_and(|facts| facts.is_suspended) {
                return Ok(false);
            }
            // The job may be waiting for it.
            refuse_stuck(self.parts.config.listen.port())?;
            sleep(JOB_POLL);
        }
        self.job.take().map_or(Ok(()), join).map(|()| true)
    }

    /// Completions of suspended writes must not reach a node or a controller: the port is closed, and their connections end first.
    fn abandon(&mut self) -> io::Result<()> {
        let parts = self.parts.clone();
        parts.drbd.disconnect()?;
        if parts.drbd.facts()?.is_some_and(|facts| facts.is_primary) {
            parts.owner.close();
            mount::kill_users(&parts.files)?;
            parts.files.open_transient(ABANDONING)?;
            parts.drbd.hold_io(*self.holding_since.get_or_insert_with(Instant::now))?;
            self.holding_since = None;
            let withdrawal = parts.fail_io()?;
            // Both may have failed with the I/O, and the next step repeats what matters.
            self.job.take().into_iter().chain([withdrawal]).for_each(|thread| drop(join(thread)));
            parts.release_pool()?;
            parts.drbd.demote()?;
        }
        parts.drbd.down()?;
        if_there(fs::remove_file(parts.files.transient(ABANDONING))).map(drop)
    }

    fn set_open(&mut self, is_open: bool) -> io::Result<()> {
        let port = self.parts.config.listen.port();
        self.is_open = None;
        if is_open {
            firewall::open_after_takeover(port)?;
            self.address.take()?;
            self.announced_at = Instant::now();
        } else {
            // Either one keeps nodes away if the other fails.
            firewall::close(port).and(self.address.give_up())?;
        }
        self.is_open = Some(is_open);
        Ok(())
    }
}

fn join(thread: JoinHandle<io::Result<()>>) -> io::Result<()> {
    thread.join().unwrap_or_else(|_| Err(io::Error::other("a thread has panicked")))
}

impl Parts {
    fn has_cache(&self) -> bool {
        cache::volatile_cache(&self.pair.disk).is_some()
    }

    fn attach(&self) -> io::Result<()> {
        let disk = &self.pair.disk;
        disk::check(&self.pair, &self.files)?;
        cache::check(disk, &self.files)?;
        // A single server's pool has just become a pair's. Or somebody has mounted the disk, and DRBD does not know what has changed.
        if is_mount_point(&self.config.directory) {
            if fs::metadata(&self.config.directory)?.dev() != fs::metadata(disk)?.rdev() {
                return Err(io::Error::other(format!(
                    "another file system is mounted at {}; unmount it",
                    self.config.directory.display()
                )));
            }
            self.files.remove_metadata()?;
            self.release_pool()?;
        }
        self.set_exporting(false)?;
        fs::write(self.files.transient(INCARNATION), rand::random::<u64>().to_string())?;
        self.drbd.attach()
    }

    fn nvmet(&self) -> io::Result<Nvmet> {
        Ok(Nvmet::open(&self.config, &Platform::of(&self.config))?)
    }

    fn witness(&self) -> Witness {
        Witness::of(&self.config, &Platform::of(&self.config))
    }

    /// Disconnects the nodes, and fails their I/O. Returns the thread that then ends their exports.
    fn fail_io(&self) -> io::Result<JoinHandle<io::Result<()>>> {
        let (nvmet, withdrawing) = (self.nvmet()?, self.nvmet()?);
        // The end of an export waits for its requests with the target's lock, which the machine's other pools need too.
        let (go_on, may_go_on) = mpsc::channel();
        let withdraw =
            move || Ok(withdrawing.withdraw_all_after(|| Ok(may_go_on.recv().map_err(io::Error::other)?))?);
        let withdrawal = thread::Builder::new().spawn(withdraw)?;
        let deadline = Instant::now() + DISCONNECT_TIMEOUT;
        while nvmet.is_listening()? && Instant::now() < deadline {
            sleep(JOB_POLL);
        }
        self.drbd.fail_io()?;
        refuse_stuck(self.config.listen.port())?;
        // The thread may have failed already.
        let _ = go_on.send(());
        Ok(withdrawal)
    }

    fn export(&self) -> io::Result<()> {
        mount::mount(&self.drbd.device(), &self.config.directory, self.has_cache())?;
        let pool = Pool::open(self.config.clone())?;
        let restored = pool.restore_after_promotion()?;
        tracing::info!(
            exports = restored.exports,
            is_held_back = restored.is_held_back,
            "restored the exports"
        );
        for problem in restored.problems {
            tracing::warn!(problem, "an export is missing");
        }

        self.set_exporting(true).map(|()| self.owner.allow())
    }

    fn release_pool(&self) -> io::Result<()> {
        self.set_exporting(false)?;
        self.owner.close();
        // For processes of earlier releases, whose guards would only log errors without this.
        let _ = self.witness().set_stopped(true);
        mount::kill_users(&self.files)?;
        self.owner.await_closed(CHANGES_TIMEOUT)?;
        self.nvmet()?.withdraw_all()?;
        mount::unmount(&self.config.directory, &self.files)
    }

    fn set_exporting(&self, is_exporting: bool) -> io::Result<()> {
        if is_exporting {
            return self.files.open_transient(EXPORTING).map(drop);
        }
        if_there(fs::remove_file(self.files.transient(EXPORTING))).map(drop)
    }
}

impl Machine for ThisMachine {
    fn facts(&mut self) -> io::Result<Facts> {
        let Parts { files, drbd, .. } = &*self.parts;
        // A network manager may have removed the address.
        let is_open = self.is_open.filter(|is_open| !is_open || self.address.may_be_here());
        let Some(facts) = drbd.facts()?.filter(|_| !files.transient(ABANDONING).exists()) else {
            return Ok(Facts { is_open, ..Facts::default() });
        };
        let path = files.transient(INCARNATION);
        let number = fs::read_to_string(&path).and_then(|text| text.parse().map_err(io::Error::other));
        Ok(Facts {
            incarnation: Some(Incarnation(number.map_err(at(&path))?)),
            is_exporting: self.job.is_none() && files.transient(EXPORTING).exists(),
            is_open,
            has_cache: self.parts.has_cache(),
            has_stuck_request: drbd.has_stuck_request(self.resumed_at)?,
            ..facts
        })
    }

    fn act(&mut self, action: Action) -> io::Result<()> {
        let (parts, begun) = (self.parts.clone(), Instant::now());
        match action {
            Action::Attach => {
                if parts.files.transient(ABANDONING).exists() {
                    self.abandon()?;
                }
                parts.attach()?;
            }
            Action::Forget => parts.drbd.forget()?,
            Action::Connect { gives_way } => parts.drbd.connect(gives_way)?,
            Action::Disconnect => parts.drbd.disconnect().map(|()| self.resumed_at = Instant::now())?,
            Action::Flush => {
                let disk = &parts.pair.disk;
                return File::open(disk).and_then(|disk| disk.sync_data()).map_err(at(disk));
            }
            Action::Promote { is_alone, is_forced } => parts.drbd.promote(is_alone, is_forced)?,
            Action::Distrust => parts.witness().vouch_for_none()?,
            Action::Resume => parts.drbd.resume().map(|()| self.resumed_at = Instant::now())?,
            Action::Export => drop(self.run_job(Parts::export)?),
            Action::Open => self.set_open(true)?,
            Action::Close => self.set_open(false)?,
            Action::Retire => {
                if self.run_job(Parts::release_pool)? {
                    parts.drbd.demote()?;
                }
            }
            Action::Abandon => self.abandon()?,
        }
        tracing::info!(?action, took_ms = begun.elapsed().as_millis(), "done");
        Ok(())
    }

    fn store(&mut self, note: &Note) -> io::Result<()> {
        self.parts.files.store_note(note)?;
        tracing::info!(?note, "stored");
        Ok(())
    }
}
