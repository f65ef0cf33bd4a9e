//! Holds back new connections while many exports come or go.
//!
//! The kernel listens as soon as one subsystem is linked to the port, and refuses hosts that ask for another one. Linux 6.12
//! takes that refusal as final and fails all I/O to the volume. A connection attempt without an answer is just repeated.

use std::io;
use std::process::Command;

const TABLE: &str = "inet rds_csi";

/// Runs `work` while attempts to connect to the port are dropped. Established connections are not affected. If the process is
/// killed meanwhile, the next call removes the rule.
pub(crate) fn with_port_blocked<T>(port: u16, work: impl FnOnce() -> T) -> io::Result<T> {
    nft(&[&rules(port)])?;
    let result = work();
    nft(&[&format!("delete table {TABLE}_{port}")])?;
    Ok(result)
}

/// Checks that the port can be blocked, without doing so.
pub(crate) fn check(port: u16) -> io::Result<()> {
    nft(&["--check", &rules(port)])
}

fn rules(port: u16) -> String {
    format!(
        "add table {TABLE}_{port}; add chain {TABLE}_{port} input {{ type filter hook input priority filter; }}; \
         add rule {TABLE}_{port} input tcp dport {port} tcp flags & (syn | ack) == syn drop"
    )
}

fn nft(arguments: &[&str]) -> io::Result<()> {
    let output = Command::new("nft").args(arguments).output();
    let output =
        output.map_err(|error| io::Error::other(format!("cannot run nft: {error}; install nftables")))?;
    if output.status.success() {
        return Ok(());
    }
    let printed = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("nft failed: {}", printed.lines().next().unwrap_or_default())))
}
