//! Devices of the fake fabric and the simulated processes that use them, which are files in the node's state
//! directory.

use std::fs;
use std::io;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use rustix::fs::{FlockOperation, flock};

use super::cluster::Cluster;
use super::layout::STORAGE_SERVER;

/// The simulated process that has a device open.
const HOLDER: &str = "4711 (qemu-kvm)";

impl Cluster {
    fn fake_file(&self, node: &str, kind: &str, volume: &str) -> PathBuf {
        self.state_directory(node).join(kind).join(volume)
    }

    pub fn is_connected(&self, node: &str, volume: &str) -> bool {
        self.fake_file(node, "connected", volume).exists()
    }

    /// Lets a simulated process open the volume's device on the node; fails if the volume is not connected
    /// there.
    pub fn open_device(&self, node: &str, volume: &str) -> anyhow::Result<()> {
        let file = self.fake_file(node, "held", volume);
        let directory = file.parent().context("the file has no directory")?;
        // The node plugin holds the same lock while it checks for holders and disconnects.
        let lock =
            fs::File::open(directory).with_context(|| format!("cannot open {}", directory.display()))?;
        flock(&lock, FlockOperation::LockExclusive).context("cannot lock the fake devices")?;
        ensure!(self.is_connected(node, volume), "{volume} is not connected on {node}");
        fs::write(&file, HOLDER).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Sets the simulated I/O counters of the volume's device, in the format of a block device's `stat`.
    pub fn set_stat(&self, node: &str, volume: &str, stat: &str) -> anyhow::Result<()> {
        let file = self.fake_file(node, "stat", volume);
        let next = file.with_extension("next");
        fs::create_dir_all(file.parent().context("the file has no directory")?)?;
        // The node plugin must not read half of it.
        let written = fs::write(&next, stat).and_then(|()| fs::rename(&next, &file));
        written.with_context(|| format!("cannot write {}", file.display()))
    }

    /// Sets whether the simulated target of a Linux server has a connection from the node.
    pub fn set_peer(&self, node: &str, is_connected: bool) -> io::Result<()> {
        let peer = self.fake_file(STORAGE_SERVER, "peers", node);
        if is_connected { fs::create_dir_all(peer) } else { fs::remove_dir(peer) }
    }

    /// Closes the device again, if it was open.
    pub fn close_device(&self, node: &str, volume: &str) -> anyhow::Result<()> {
        let file = self.fake_file(node, "held", volume);
        match fs::remove_file(&file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot remove {}", file.display()))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }
}
