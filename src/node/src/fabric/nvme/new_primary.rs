//! Takes connections to a pair's new primary, without the wait for `keep_alive_tmo` and `reconnect_delay`.
//!
//! After the leader's notice, each connection keeps asking its server whether it still serves. One that has stepped down resets the
//! admin queue's TCP connection, and a dead one lets the question time out. The kernel then closes the other queues itself, so no
//! program gets SIGPIPE. `reset_controller` would wait a minute for the silent server.
//!
//! The notice may be late or wrong, and the next connection may reach the same server while its disk holds a write. So only
//! connections to an export with the reconnect barrier take part.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::thread::sleep;
use std::time::{Duration, Instant};

use linux::own_thread;
use rustix::io::Errno;
use types::ApplianceName;

use super::queues::write;
use super::timeout::has_barrier;
use super::tree::{NvmeController, Tree, read_attribute};
use super::{Machine, NvmeFabric};
use crate::fabric::sysfs::is_gone;

const DELAY: &str = "reconnect_delay";
const LOSS_LIMIT: &str = "ctrl_loss_tmo";
const FAILURE_LIMIT: &str = "fast_io_fail_tmo";
/// These limits count from the end of the connection, which now comes earlier. A shorter one could run out because of that.
const SHORTEST_LIMIT_SECONDS: u32 = 60;
const QUESTION_INTERVAL: Duration = Duration::from_millis(100);
const STATE_INTERVAL: Duration = Duration::from_millis(500);

impl NvmeFabric {
    pub(super) fn follow_all(&self, pair: &ApplianceName) -> io::Result<()> {
        let until = Instant::now() + self.timeouts.step_down;
        let mut controllers = self.machine.tree.controllers()?;
        controllers
            .retain(|one| self.machine.host_nqn.appliance_of_host(&one.host_nqn).as_ref() == Some(pair));
        for controller in controllers {
            let Some(volume) = self.machine.volume_of(&controller) else { continue };
            let Some(under_way) = self.following.begin(volume.clone()) else { continue };
            let machine = self.machine.clone();
            let work = move || {
                if let Some(error) = machine.follow(&controller, until).err().filter(|errno| !is_gone(*errno))
                {
                    tracing::warn!(%volume, %error, "cannot change the connection's {DELAY}");
                }
                drop(under_way);
            };
            own_thread::start("nvme-follow", work, drop).map(drop).map_err(io::Error::other)?;
        }
        Ok(())
    }
}

impl Machine {
    /// If the plugin is killed meanwhile, the connection keeps the short delay.
    fn follow(&self, controller: &NvmeController, until: Instant) -> rustix::io::Result<()> {
        let directory = Tree::open_controller(&self.tree.directory_of(controller), controller)?;
        let (loss, failure) = (seconds(&directory, LOSS_LIMIT)?, seconds(&directory, FAILURE_LIMIT)?);
        if !has_barrier(&directory)
            || loss.into_iter().chain(failure).any(|limit| limit < SHORTEST_LIMIT_SECONDS)
        {
            return Ok(());
        }
        let delay = seconds(&directory, DELAY)?.ok_or(Errno::INVAL)?;
        let set =
            |name, value: Option<u32>| value.map_or(Ok(()), |it| write(&directory, name, &it.to_string()));
        // The kernel keeps the limit as a number of attempts. In this order, they never cover less time than before.
        set(LOSS_LIMIT, loss.map(|loss| loss.saturating_mul(delay)))?;
        // The least that the kernel accepts.
        set(DELAY, Some(1))?;
        let waited = self.await_next_connection(controller, &directory, until);
        set(DELAY, Some(delay)).and_then(|()| set(LOSS_LIMIT, loss)).and(waited)
    }

    /// Also returns if the present connection lasts `until` then.
    fn await_next_connection(
        &self,
        controller: &NvmeController,
        directory: &OwnedFd,
        until: Instant,
    ) -> rustix::io::Result<()> {
        // If the directory still exists after this, the name was not that of another NVMe controller.
        let device = File::open(self.tree.dev.join(&controller.name));
        while Instant::now() < until {
            let turn = self.occupied.begin(controller.name.clone());
            if read_attribute(directory, "state")? != "live" {
                break;
            }
            if let (Some(_turn), Ok(device)) = (turn, &device) {
                // The state shows the outcome.
                let _ = self.kernel.ask_if_serving(device);
            }
            sleep(QUESTION_INTERVAL);
        }
        drop(device);
        while matches!(read_attribute(directory, "state")?.as_str(), "resetting" | "connecting") {
            sleep(STATE_INTERVAL);
        }
        Ok(())
    }
}

/// `None` if the setting is off.
fn seconds(directory: &OwnedFd, name: &str) -> rustix::io::Result<Option<u32>> {
    match read_attribute(directory, name)?.as_str() {
        "off" => Ok(None),
        text => text.parse().map(Some).map_err(|_| Errno::INVAL),
    }
}
