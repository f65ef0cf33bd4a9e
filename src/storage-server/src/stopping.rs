//! Ends all exports of a single server, so that nodes wait. It needs only the kernel's target: the pool may have failed.

use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use appliance::Remedy;

use crate::config::ServerConfig;
use crate::error::{PoolError, Result};
use crate::file_system::is_shut_down;
use crate::nvmet::Nvmet;
use crate::records::Records;
use crate::system::{Hold, System};
use crate::witness::Witness;

/// How long a stop waits for the pool's running changes.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Without the pool's lock, a running change can add an export during a pass.
const MAX_PASSES: usize = 5;

/// Removes all exports from the kernel, so that the pool can be unmounted. Nodes wait for [`Pool::restore`](crate::Pool::restore).
pub fn stop(config: &ServerConfig) -> Result<()> {
    let system = System::of(config);
    let nvmet = Nvmet::open(config, &system)?;
    let request = request_lock(config.clone())?;
    let lock = request.recv_timeout(LOCK_TIMEOUT);
    if let Ok(Err(error)) = &lock {
        tracing::warn!(%error, "cannot read the pool; stopping its exports anyway");
    }
    let is_changing = lock.is_err();
    // A lock that comes late stays in the channel, and keeps further changes out.
    mark_and_withdraw(&Witness::of(config, &system), &nvmet, (lock, request))?;
    if is_changing {
        return Err(PoolError::Failed(
            "the exports are removed, but a change of the pool still waits for the disk, and may create one; repeat the \
             stop until it succeeds before you unmount or copy the pool"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Whether the kernel has the pool's port. It does not read the pool.
pub fn is_serving(config: &ServerConfig) -> bool {
    Nvmet::open(config, &System::of(config)).is_ok_and(|nvmet| nvmet.has_port())
}

/// The target would fail each request to a file system that has shut down, and its open files would prevent a new mount.
pub(crate) fn withdraw_if_shut_down(config: &ServerConfig) -> Result<()> {
    if !is_shut_down(&config.directory) {
        return Ok(());
    }
    let nvmet = Nvmet::open(config, &System::of(config))?;
    if nvmet.subsystems_of_pool()?.is_empty() {
        return Ok(());
    }
    nvmet.refuse_shared_port()?;
    tracing::error!(
        "the pool's file system has shut down, so its exports are removed and I/O waits; see the kernel's log, unmount and \
         mount the pool, and run {}",
        config.command(Remedy::RestartExports)
    );
    withdraw(&nvmet, ())
}

/// `lock` keeps the pool's changes out.
pub(crate) fn mark_and_withdraw(witness: &Witness, nvmet: &Nvmet, lock: impl Sized) -> Result<()> {
    nvmet.refuse_shared_port()?;
    if let Err(error) = witness.set_stopped(true) {
        tracing::warn!(%error, "cannot write to state_directory; stop the pool's service before you unmount the pool");
    }
    withdraw(nvmet, lock)
}

fn withdraw(nvmet: &Nvmet, lock: impl Sized) -> Result<()> {
    nvmet.with_hosts_timing_out(|| {
        // Released before the wait for the hosts.
        let _lock = lock;
        nvmet.with_port_blocked(|| {
            for _ in 0..MAX_PASSES {
                // Only their link to the port shows that these are the pool's.
                for failing in nvmet.subsystems_of_pool()?.iter().filter(|subsystem| subsystem.is_failing()) {
                    nvmet.withdraw(&failing.nqn)?;
                }
                // Then all hosts at once, as the end of one export can wait for the disk.
                let disconnected = nvmet.disconnect_all()?;
                disconnected.iter().try_for_each(|subsystem| nvmet.withdraw(&subsystem.nqn))?;
                nvmet.remove_port()?;
                if nvmet.subsystems_of_pool()?.is_empty() {
                    return Ok(());
                }
            }
            Err(PoolError::Failed(
                "another process keeps creating exports; stop the pool's service".to_owned(),
            ))
        })?
    })?
}

/// In a thread, as the disk may hang.
fn request_lock(config: ServerConfig) -> Result<Receiver<Result<Hold>>> {
    let (sender, receiver) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        let lock = Records::open(&config, &System::of(&config)).and_then(|records| records.lock());
        // The stop may be over.
        let _ = sender.send(lock);
    })?;
    Ok(receiver)
}
