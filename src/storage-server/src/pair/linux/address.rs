//! The floating address.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::thread;

use crate::pair::config::PairConfig;
use crate::tool::{ask_tool, tool};

/// `help` is the output of `arping -h`. Debian's package `arping` has a program of that name whose flags mean other things than
/// those of iputils and BusyBox.
pub fn check_arping(help: &str) -> io::Result<()> {
    if help.starts_with("ARPing") {
        return Err(io::Error::other(
            "this machine's arping is not that of iputils; replace it, as with `apt-get install iputils-arping`",
        ));
    }
    Ok(())
}

#[derive(Debug, Clone)]
pub(super) struct FloatingAddress {
    address: Ipv4Addr,
    interface: String,
}

impl FloatingAddress {
    pub(super) fn of(config: &PairConfig) -> Self {
        Self { address: config.floating_address, interface: config.interface.clone() }
    }

    /// Starts no process. In doubt, the address is here.
    pub(super) fn is_here(&self) -> bool {
        if UdpSocket::bind((self.address, 0))
            .is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
        {
            return false;
        }
        let binds_any =
            fs::read_to_string("/proc/sys/net/ipv4/ip_nonlocal_bind").is_ok_and(|it| it.trim() != "0");
        !binds_any
            || fs::read_to_string("/proc/net/fib_trie").map_or(true, |routes| is_local(&routes, self.address))
    }

    pub(super) fn take(&self) -> io::Result<()> {
        tool("ip", &["addr", "replace", &format!("{}/32", self.address), "dev", &self.interface])?;
        self.announce();
        Ok(())
    }

    /// Also if a network manager has added the address, with a prefix of its own.
    pub(super) fn give_up(&self) -> io::Result<()> {
        if !self.is_here() {
            return Ok(());
        }
        for line in tool("ip", &["-o", "-4", "addr", "show"])?.lines() {
            if let [_, interface, "inet", entry, ..] = Vec::from_iter(line.split_whitespace())[..]
                && let Some(prefix) = entry.strip_prefix(&format!("{}/", self.address))
            {
                if prefix != "32" {
                    // Otherwise the machine's own address would go too, if it was added later.
                    fs::write(format!("/proc/sys/net/ipv4/conf/{interface}/promote_secondaries"), "1")?;
                }
                // DRBD's handler may have been faster.
                tool("ip", &["addr", "del", entry, "dev", interface])
                    .map(drop)
                    .or_else(|error| if self.is_here() { Err(error) } else { Ok(()) })?;
            }
        }
        Ok(())
    }

    /// Undoes [`Self::take`] in a shell.
    pub(super) fn removing_command(&self) -> String {
        format!("ip addr del {}/32 dev {}", self.address, self.interface)
    }

    /// Whether another machine answers for the address. No packet filter for IP gets in the way of that.
    pub(super) fn is_answered(&self) -> io::Result<bool> {
        ask_tool("arping", &["-q", "-f", "-w", "2", "-I", &self.interface, &self.address.to_string()])
    }

    /// Tells the neighbours where the address is. In the background, because the tool waits a second for replies.
    pub(super) fn announce(&self) {
        let (address, interface) = (self.address.to_string(), self.interface.clone());
        thread::spawn(move || {
            if let Err(error) =
                tool("arping", &["-U", "-q", "-c", "1", "-I", &interface, "-s", &address, &address])
            {
                tracing::warn!(%error, "cannot announce the floating address; nodes find it only after a timeout");
            }
        });
    }
}

/// In /proc/net/fib_trie, each address has its routes in the lines below it.
fn is_local(routes: &str, address: Ipv4Addr) -> bool {
    routes
        .split("-- ")
        .any(|leaf| leaf.starts_with(&format!("{address}\n")) && leaf.contains("/32 host LOCAL"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_routes_show_the_own_addresses() {
        let routes = fs::read_to_string("/proc/net/fib_trie").unwrap();
        assert!(
            is_local(&routes, Ipv4Addr::LOCALHOST) && !is_local(&routes, Ipv4Addr::new(127, 255, 255, 255))
        );
    }
}
