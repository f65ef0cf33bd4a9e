//! A Linux server. The shipped pool and the shipped client run on models of its file system (`files`, `images`), of the kernel's
//! target (`target`) and of a login (`login`). `watch` judges what the pool does to them. `pair` moves the pool between two servers.

mod files;
mod images;
mod login;
mod pair;
mod process;
mod target;
mod trash;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard};

use backend::ExportId;
use invariants::history::{DataEvent, Rollback};
use state_machine::{NodeId, VolumeId};
use storage_server::system::System;
use storage_server::{Pool, PoolError, ServerConfig};

pub(crate) use self::files::BLOCK_BYTES;
use self::files::Files;
pub(crate) use self::pair::PairLink;
use self::process::Process;
use self::target::Target;
use crate::recorder::situations::Situation;
use crate::replica::hosts::start_process;
use crate::runtime::{ProcessId, kill, now_micros, run_thread, sleep_ms, spawn_in};
use crate::world::{World, lock};

const POOL: &str = "/srv/rds-csi";
/// The directory of the volumes.
const VOLUMES: &str = "/srv/rds-csi/csi";
const RECORDS: &str = "/srv/rds-csi/.rds-csi";
const IDENTITY: &str = "identity.json";
/// Until systemd starts the service again, and between two looks whether it may, in ms.
const RESTART_MS: u64 = 1_000;
const POLL_MS: u64 = 100;

#[derive(Default)]
pub(crate) struct Server {
    pool: Files,
    overcommit_percent: u32,
    trash_hold_seconds: u32,
    pub(super) capacity_bytes: Option<u64>,
    /// Of each server of a pair.
    system_disks: [Files; 2],
    /// The server that has the pool.
    side: usize,
    target: Target,
    is_on: bool,
    /// The exports are not restored yet.
    is_booting: bool,
    /// What the state of a pair prevents: writes, connections to its address, and a start of the service.
    is_suspended: bool,
    is_closed: bool,
    is_held_down: bool,
    process: Option<ProcessId>,
    /// Once the process has opened it.
    service: Option<Arc<Pool>>,
    logins: tokio::sync::watch::Sender<()>,
    /// The volumes and snapshots at the last commit, and whether each has its record.
    objects: BTreeSet<(String, bool)>,
    /// The number of the last change of each.
    fence_numbers: BTreeMap<String, u64>,
    /// The requests for which a cut may have to wait.
    delays: u32,
    /// In microseconds: when a cut last had a reason to wait, when the guard last could not work, and the last piece of a
    /// preallocation.
    delayed_at: u64,
    unguarded_at: u64,
    preallocated_at: Option<u64>,
    notes: trash::Notes,
    /// A copy of the pool waits to replace it.
    is_rollback_pending: bool,
    /// Until then, in microseconds, a new record has room only while the pool has given up a piece of its ballast.
    full_until: u64,
    has_freed_ballast: bool,
}

impl Server {
    pub(super) fn new(size_bytes: u64, overcommit_percent: u32, trash_hold_seconds: u32) -> Self {
        let system_disks = [system_disk(), system_disk()];
        Self {
            pool: Files::new(POOL, size_bytes),
            overcommit_percent,
            trash_hold_seconds,
            system_disks,
            ..Self::default()
        }
    }

    fn is_small(&self) -> bool {
        self.capacity_bytes.unwrap_or(self.pool.space.size_bytes()) < super::TOTAL_BYTES
    }

    fn config(&self) -> ServerConfig {
        let Self { overcommit_percent, trash_hold_seconds, capacity_bytes, .. } = *self;
        ServerConfig {
            directory: POOL.into(),
            overcommit_percent,
            trash_hold_seconds,
            capacity_bytes,
            // The pool's checks would otherwise report on the machine that runs the simulator.
            simulated_nvmet: Some(target::ROOT.into()),
            state_directory: Some("/var/lib/rds-csi".into()),
            ..ServerConfig::default()
        }
    }

    /// Puts a file into the pool's directory by hand.
    pub(super) fn plant_file(&mut self, path: &str, bytes: &[u8], size_bytes: u64) {
        let (path, file) = (format!("{POOL}{path}"), self.pool.new_file(bytes, size_bytes));
        self.pool.make_directories(files::parent_of(&path));
        self.pool.replace(&path, files::Entry::File(file)).expect("its directory exists");
    }

    pub(super) fn is_serving(&self) -> bool {
        self.service.is_some()
    }
}

fn system_disk() -> Files {
    Files::new("/var/lib", 0)
}

/// The pool at one moment.
pub(crate) struct PoolCopy {
    at: u64,
    files: Files,
}

impl World {
    pub(super) fn server(&self, on: usize) -> MutexGuard<'_, Server> {
        lock(&self.appliances[on].server)
    }

    /// Before the server starts: a pool without overcommitment, in place of the one that the seed has drawn.
    pub(crate) fn use_empty_pool(&self, on: usize, size_bytes: u64, trash_hold_seconds: u32) {
        *self.server(on) = Server::new(size_bytes, 0, trash_hold_seconds);
    }

    /// Starts the service whenever it does not run, as long as the server is on.
    pub(crate) async fn supervise_server(self: Arc<Self>, on: usize) {
        if self.appliances[on].pair.is_some() {
            self.start_pair(on);
        } else {
            self.boot_server(on);
        }
        loop {
            while !self.may_start(on) {
                sleep_ms(POLL_MS).await;
            }
            let (id, ended) = start_process(0);
            self.server(on).process = Some(id);
            let world = self.clone();
            let start = move || {
                if let Err(error) = world.open_pool(on, &Process::system(world.clone(), on, id)) {
                    world.log_event(|| format!("appliance {on}: cannot open the pool: {error}"));
                    kill(id);
                }
            };
            spawn_in(id, run_thread(start));
            let _ = ended.await;
            self.forget_service(on);
            self.log_event(|| format!("appliance {on}: the service has ended"));
            sleep_ms(RESTART_MS).await;
        }
    }

    fn may_start(&self, on: usize) -> bool {
        let server = self.server(on);
        server.is_on && !server.is_held_down
    }

    fn open_pool(&self, on: usize, system: &System) -> Result<(), PoolError> {
        let config = self.server(on).config();
        Pool::init_on(system, &config)?;
        let pool = Arc::new(Pool::open_on(system, config)?.auditing());
        let is_booting = self.server(on).is_booting;
        if is_booting {
            let is_pair = self.appliances[on].pair.is_some();
            let restored = if is_pair { pool.restore_after_promotion() } else { pool.restore() }?;
            self.log_event(|| format!("appliance {on}: has booted; {restored:?}"));
            if restored.is_held_back {
                self.count(Situation::ExportsHeldBack);
            } else if restored.exports > 0 {
                self.count(Situation::ExportsRestored);
            }
        }
        pool.start_background()?;
        // The process may have been killed meanwhile.
        system.store.usage()?;
        let mut server = self.server(on);
        (server.is_booting, server.service) = (false, Some(pool));
        server.logins.send_replace(());
        Ok(())
    }

    pub(crate) fn forget_service(&self, on: usize) {
        let mut server = self.server(on);
        let pool = server.service.take();
        (server.process, server.unguarded_at) = (None, now_micros());
        server.logins.send_replace(());
        drop(server);
        drop(pool);
    }

    /// Returns whether it ran.
    pub(crate) fn kill_service(&self, on: usize) -> bool {
        let process = self.server(on).process;
        process.map(kill).is_some()
    }

    /// The appliance whose service this is.
    pub(crate) fn server_of(&self, process: ProcessId) -> Option<usize> {
        self.servers().find(|on| self.server(*on).process == Some(process))
    }

    fn is_disk_hung(&self, on: usize) -> bool {
        self.appliances[on].faults().hangs || self.server(on).is_suspended
    }

    /// Cuts the power.
    pub(super) fn stop_server(&self, on: usize) {
        self.kill_service(on);
        self.withdraw_all_exports(on);
        {
            let server = &mut *self.server(on);
            (server.is_on, server.target) = (false, Target::default());
            server.pool.lose_power();
            server.system_disks[server.side].lose_power();
        }
        self.observe_pool(on);
    }

    pub(super) fn boot_server(&self, on: usize) {
        let mut server = self.server(on);
        (server.is_on, server.is_booting) = (true, true);
    }

    /// Moves the pool's disk into a new machine, which holds the exports back until a leader has confirmed them.
    pub(crate) fn replace_machine(&self, on: usize) {
        self.stop_appliance(on);
        self.server(on).system_disks[0] = system_disk();
        self.heal_appliance(on);
    }

    /// Leaves no room for new records during the next `ms`. The images' blocks are not affected.
    pub(crate) fn fill_pool_for(&self, on: usize, ms: u64) {
        self.server(on).full_until = now_micros() + 1_000 * ms;
    }

    /// `storage-server cut`, if the service runs.
    pub(crate) fn cut_by_hand(&self, on: usize, volume: VolumeId, node: NodeId) {
        let server = self.server(on);
        let exports = server.recorded_exports().into_iter().filter(|export| export.volume == volume);
        let Some((process, pool)) = server.process.zip(server.service.clone()) else { return };
        drop(server);
        self.records().revoked.extend(exports.map(|export| export.generation));
        self.log_event(|| format!("the operator cuts {volume} from {node} on appliance {on}"));
        spawn_in(process, run_thread(move || drop(pool.cut_by_operator(&volume, &node))));
    }

    pub(crate) fn has_record_of(&self, on: usize, export: &ExportId) -> bool {
        self.server(on).recorded_exports().contains(export)
    }

    /// Returns whether the kernel had any.
    pub(crate) fn withdraw_all_exports(&self, on: usize) -> bool {
        let exports = self.server(on).target.remove_subsystems();
        exports.iter().for_each(|export| _ = self.export_ends(export));
        !exports.is_empty()
    }

    /// None for a pair, and while another copy waits for [`Self::roll_back_pool`].
    pub(crate) fn copy_pool(&self, on: usize) -> Option<PoolCopy> {
        let mut server = self.server(on);
        if self.appliances[on].pair.is_some() || std::mem::replace(&mut server.is_rollback_pending, true) {
            return None;
        }
        Some(PoolCopy { at: now_micros(), files: server.pool.copy() })
    }

    /// Stops the server, and replaces its pool. Returns false for a copy that a lost cluster owns: it would need another rebuild.
    pub(crate) fn roll_back_pool(&self, on: usize, copy: PoolCopy) -> bool {
        let owner =
            copy.files.file(&format!("{RECORDS}/{IDENTITY}")).ok().map(|file| file.content().bytes.clone());
        self.server(on).is_rollback_pending = false;
        if owner != self.record_in_pool(on, IDENTITY) {
            return false;
        }
        self.stop_appliance(on);
        let mut server = self.server(on);
        let exports = server.recorded_exports();
        server.pool = copy.files;
        (server.objects, server.fence_numbers) = (server.present_objects(), BTreeMap::new());
        let has_cut_export = !server.recorded_exports().is_subset(&exports);
        drop(server);
        if has_cut_export {
            self.count(Situation::CutExportInPool);
        }
        self.forgive_losses_on(on);
        let history = &mut self.records().history;
        history.rollbacks.push(Rollback { on, copied_at: copy.at, at: now_micros() });
        history.data.push(DataEvent::RolledBack);
        true
    }
}
