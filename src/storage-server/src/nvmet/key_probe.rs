//! Finds out on which queues the running kernel checks a key. Its version does not tell, as distributions pick single fixes.
//!
//! The probe is a subsystem without a namespace, on a port of its own on the loopback address. It touches no volume.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;

use super::Nvmet;
use super::hosts::{ALLOWED, KEY};
use super::queue::{AUTHENTICATION_REQUIRED, INVALID_NAMESPACE, Queue, SUCCESS};
use crate::error::Result;

/// Its subsystem and its host have one name: this, and the number of the port.
const PREFIX: &str = "nqn.2014-08.org.nvmexpress:rds-csi-probe-";

/// Where the kernel asks for the key of a host that has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyCheck {
    EachQueue,
    /// Anyone who knows both NQNs can add an I/O queue to the host's connection.
    AdminQueue,
    /// Anyone who knows both NQNs can connect.
    Nowhere,
}

impl Nvmet {
    pub(crate) fn probe_keys(&self) -> Result<KeyCheck> {
        let _only_probe = self.configfs.lock(&self.root.join("ports"))?;
        // Also those of a process that was killed.
        self.remove_probes()?;
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let (name, key) = (format!("{PREFIX}{}", address.port()), rand::random());
        let found =
            self.make_probe(&name, address, &key).and_then(|()| Ok(try_queues(address, &name, &key)?));
        self.remove_probes()?;
        found
    }

    fn make_probe(&self, name: &str, address: SocketAddr, key: &[u8; 32]) -> Result<()> {
        let (host, subsystem, port) = self.groups_of_probe(name);
        if self.exists(&port) {
            return Err(io::Error::from(io::ErrorKind::AddrInUse).into());
        }
        // First, as leftovers are found by it.
        self.configfs.create_group(&host)?;
        self.write(&host.join(KEY), super::hosts::key_text(key).as_str())?;
        self.configfs.create_group(&subsystem)?;
        self.configfs.link(&host, &subsystem.join(ALLOWED).join(name))?;
        self.configfs.create_group(&port)?;
        for (attribute, value) in super::port_settings(address) {
            self.write(&port.join(attribute), &value)?;
        }
        Ok(self.configfs.link(&subsystem, &port.join("subsystems").join(name))?)
    }

    fn remove_probes(&self) -> Result<()> {
        for name in
            self.configfs.names(&self.root.join("hosts"))?.iter().filter(|name| name.starts_with(PREFIX))
        {
            let (host, subsystem, port) = self.groups_of_probe(name);
            self.configfs.unlink(&port.join("subsystems").join(name))?;
            // After a kill, another program may have taken the number.
            if !self.configfs.has_names(&port.join("subsystems"))? {
                self.remove_group(&port)?;
            }
            self.allow_no_host(&subsystem)?;
            self.remove_group(&subsystem)?;
            self.remove_group(&host)?;
        }
        Ok(())
    }

    /// The host, the subsystem and the port.
    fn groups_of_probe(&self, name: &str) -> (PathBuf, PathBuf, PathBuf) {
        let port = name.trim_prefix(PREFIX);
        (self.host_group(name), self.root.join("subsystems").join(name), self.root.join("ports").join(port))
    }
}

fn try_queues(address: SocketAddr, name: &str, key: &[u8; 32]) -> io::Result<KeyCheck> {
    let (mut admin, controller) = Queue::connect(address, name, None)?;
    let needs_key = admin.enable()? == AUTHENTICATION_REQUIRED;
    if needs_key {
        admin.authenticate(name, key)?;
    }
    let unexpected =
        |what: &str, status: u16| io::Error::other(format!("{what} ended with the status {status:#x}"));
    match admin.enable()? {
        SUCCESS => {}
        status => return Err(unexpected("enabling the controller", status)),
    }
    let (mut stranger, _) = Queue::connect(address, name, Some(controller))?;
    match stranger.flush()? {
        AUTHENTICATION_REQUIRED => Ok(KeyCheck::EachQueue),
        // The kernel has looked for the data.
        INVALID_NAMESPACE if needs_key => Ok(KeyCheck::AdminQueue),
        INVALID_NAMESPACE => Ok(KeyCheck::Nowhere),
        status => Err(unexpected("a command without a key", status)),
    }
}
