//! One server of a pair, and all that it asks of its machine. `linux` is that machine, and `chaos/pair-model` has a model of it.
//! Time and threads come from `tasks`.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use appliance::pair::Note;
use tokio::time::Instant;

use super::config::PairConfig;
use super::drbd::Drbd;
use super::files::{Item, Mark};
use super::verify::BlockOwner;
use crate::config::ServerConfig;
use crate::system::Hold;

/// What the service and the operator's commands share.
pub struct Server {
    pub(super) config: ServerConfig,
    pub(super) pair: PairConfig,
    pub(super) drbd: Drbd,
    pub(super) files: Arc<dyn Files>,
    pub(super) disk: Arc<dyn LocalDisk>,
    pub(super) network: Arc<dyn Network>,
    pub(super) mount: Arc<dyn Mount>,
}

impl Server {
    pub fn new(
        config: ServerConfig,
        files: Arc<dyn Files>,
        machine: Arc<impl DrbdDriver + LocalDisk + Network + Mount + 'static>,
    ) -> io::Result<Arc<Self>> {
        let pair = config.require_pair()?.clone();
        let drbd = Drbd::new(pair.clone(), config.listen.port(), files.clone(), machine.clone());
        Ok(Arc::new(Self {
            config,
            pair,
            drbd,
            files,
            disk: machine.clone(),
            network: machine.clone(),
            mount: machine,
        }))
    }
}

/// Contents by their first bytes.
pub type Blocks = BTreeMap<u64, Vec<u8>>;

/// DRBD's module, its tools and its metadata.
pub trait DrbdDriver: Send + Sync {
    /// The text of /proc/drbd.
    fn status(&self) -> io::Result<String>;

    /// The text of the device's `oldest_requests`; `None` without debugfs.
    fn oldest_requests(&self) -> Option<String>;

    /// The device's size; `None` while DRBD does not have the disk.
    fn mirrored_bytes(&self) -> Option<u64>;

    /// Runs drbdsetup.
    fn setup(&self, arguments: &[&str]) -> io::Result<()>;

    /// Makes the kernel call `deploy/server/drbd-handler`.
    fn install_handler(&self) -> io::Result<()>;

    /// Authenticates the link.
    fn secret(&self) -> io::Result<String>;

    /// Readies the disk for an attachment. Returns the file system's size if the metadata will be new, and the disk has more room.
    fn prepare_disk(&self) -> io::Result<Option<u64>>;

    /// Makes the metadata ready, and calls `attach` with its device and its kind.
    fn open_metadata(&self, attach: &dyn Fn(&str, &str) -> io::Result<()>) -> io::Result<()>;

    /// The next attachment then takes the copy for incomplete.
    fn remove_metadata(&self) -> io::Result<()>;

    /// Follows a disk that was enlarged while DRBD has it.
    fn fit_to_disk(&self) -> io::Result<()>;

    /// Whether a program or a mount has the device for itself.
    fn is_device_in_use(&self) -> bool;

    /// Takes the device for itself, and durably writes the blocks that `choose` then returns. Returns their number.
    fn write_device(&self, choose: &mut dyn FnMut() -> io::Result<Blocks>) -> io::Result<usize>;
}

/// The disk with this server's copy, past DRBD.
pub trait LocalDisk: Send + Sync {
    /// Fails if it is not the disk that the metadata is about, or has a cache that is refused.
    fn check(&self) -> io::Result<()>;

    /// Whether a power cut may lose a completed write.
    fn has_cache(&self) -> bool;

    /// Whether it shows a cache that [`LocalDisk::check`] refuses.
    fn has_refused_cache(&self) -> bool;

    fn flush(&self) -> io::Result<()>;

    /// Whole blocks, past the page cache.
    fn read(&self, offset: u64, bytes: usize) -> io::Result<Vec<u8>>;
}

/// The storage port, the floating address and the link's port.
pub trait Network: Send + Sync {
    /// Leaves DRBD's handler what it needs to close the port, give up the address, and set [`Mark::Closed`].
    fn prepare_closing(&self) -> io::Result<()>;

    fn open_port(&self) -> io::Result<()>;

    /// Drops the port's packets in both directions.
    fn close_port(&self) -> io::Result<()>;

    /// True in doubt.
    fn has_address(&self) -> bool;

    /// Also announces it.
    fn take_address(&self) -> io::Result<()>;

    fn give_up_address(&self) -> io::Result<()>;

    /// Never waits.
    fn announce_address(&self);

    /// Whether another machine answers for the address.
    fn is_address_answered(&self) -> io::Result<bool>;

    /// Closes the link's port to other hosts.
    fn admit_only_peer(&self) -> io::Result<()>;
}

/// The pool's file system and its exports.
pub trait Mount: Send + Sync {
    /// Why this server could not serve.
    fn obstacle(&self) -> Option<String>;

    fn is_mounted(&self) -> bool;

    /// Whether what is mounted is the disk itself.
    fn is_disk_mounted(&self) -> io::Result<bool>;

    fn is_shut_down(&self) -> bool;

    /// Does nothing if the pool is mounted.
    fn mount(&self, device: &str, has_cache: bool) -> io::Result<()>;

    /// Through a loop device, which lasts as long as the mount.
    fn mount_past_drbd(&self) -> io::Result<()>;

    /// One that has the disk.
    fn loop_device(&self) -> io::Result<Option<String>>;

    /// Does nothing if the file system is not frozen.
    fn thaw(&self);

    /// Kills the other processes of this program that have opened the pool.
    fn kill_users(&self) -> io::Result<()>;

    /// Does nothing if the pool is not mounted.
    fn unmount(&self) -> io::Result<()>;

    /// Makes the exports wait until a leader has compared them with the ledger.
    fn distrust_exports(&self) -> io::Result<()>;

    fn restore_exports(&self) -> io::Result<()>;

    /// Whether hosts can connect to an export.
    fn is_listening(&self) -> io::Result<bool>;

    /// Disconnects the hosts, calls `go_on` with the number of exports, and ends them if that succeeds. The end of an export waits
    /// for its requests.
    fn withdraw_exports(&self, go_on: &mut dyn FnMut(usize) -> io::Result<()>) -> io::Result<()>;

    /// For processes of earlier releases, whose guards would only log errors without this.
    fn note_stop(&self);

    /// The files that have the blocks with these first bytes. Ends early if `go_on` fails.
    fn owners(
        &self,
        blocks: &[u64],
        go_on: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<BTreeMap<u64, Vec<BlockOwner>>>;
}

/// The pair's small files.
pub trait Files: Send + Sync {
    fn is_marked(&self, mark: Mark) -> bool;

    fn set_mark(&self, mark: Mark, holds: bool) -> io::Result<()>;

    /// Returns when the note is durable.
    fn store_note(&self, note: &Note) -> io::Result<()>;

    /// For messages.
    fn path(&self, item: Item<'_>) -> PathBuf;

    fn read(&self, item: Item<'_>) -> io::Result<Vec<u8>>;

    /// Durable, unless the item is transient.
    fn write(&self, item: Item<'_>, content: &[u8]) -> io::Result<()>;

    /// Succeeds if the item does not exist. Not durable.
    fn remove(&self, item: Item<'_>) -> io::Result<()>;

    fn modified_at(&self, item: Item<'_>) -> Option<SystemTime>;

    /// The lock of a verification or a repair; `None` if another one has it.
    fn try_lock_verification(&self) -> io::Result<Option<Hold>>;

    /// Shows the service a question for the other server, until the result is dropped.
    fn post_question(&self, question: &[u8]) -> io::Result<Hold>;

    fn posted_question(&self) -> Option<String>;
}

impl dyn Files {
    /// `None` if the item is missing or damaged.
    pub(super) fn read_number(&self, item: Item<'_>) -> Option<u64> {
        String::from_utf8(self.read(item).ok()?).ok()?.parse().ok()
    }
}

/// The pool's service, which runs in the member's process.
pub trait PoolService: Send + Sync {
    /// This server has the pool now.
    fn allow(&self);

    /// From now on no request begins, and no caller gets an answer. It never waits for the disk.
    fn close(&self);

    /// Waits for the changes that were running at [`PoolService::close`].
    fn await_closed(&self, limit: Duration) -> io::Result<()>;

    /// When the pool's own write began that has not completed yet.
    fn probing_since(&self) -> Option<Instant>;
}
