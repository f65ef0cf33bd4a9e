//! Holds back packets on the NVMe/TCP port. The kernel's target has no pause of its own, and hosts simply wait for TCP.

use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use proto::STILL_SERVING;

use crate::tool::tool;

pub(crate) const TABLE: &str = "inet rds_csi";

/// The header of a command without data, and its opcode.
const KEEP_ALIVE_CAPSULE: &str = "0x040048004800000018";

/// Linux's shortest retransmission timeout.
const FIRST_RETRANSMISSION: Duration = Duration::from_millis(200);

/// The kernel's timeouts may end up to one timer tick early.
const TIMER_TICKS: Duration = Duration::from_millis(20);

/// A host with the default `keepAliveTmo` of 5 s gives up a silent connection within twice that time.
const HOST_TIMEOUT: Duration = Duration::from_secs(12);

/// Long enough for systemd to restart a unit, which then completes the work.
const BRIEF_BLOCK: Duration = Duration::from_secs(20);

/// Runs `work` while no host learns that a command has completed; `None` if it took longer than `limit`.
///
/// A write that depends on another one is sent only after that one has completed. So copies that are made meanwhile, one after
/// the other, are what a power cut could have left. The kernel ends the pause after `limit`, even if this process is killed.
pub(crate) fn with_replies_held<T>(
    port: u16,
    limit: Duration,
    work: impl FnOnce() -> T,
) -> io::Result<Option<T>> {
    let (table, timeout_ms) = (format!("{TABLE}_pause_{port}"), (limit + TIMER_TICKS).as_millis());
    let begun = Instant::now();
    nft(&[&format!(
        "add table {table}; delete table {table}; add table {table}; \
         add set {table} ports {{ type inet_service; flags timeout; }}; \
         add chain {table} output {{ type filter hook output priority filter; }}; \
         add rule {table} output tcp sport @ports drop; add element {table} ports {{ {port} timeout {timeout_ms}ms }}"
    )])?;
    let result = work();
    let took = begun.elapsed();
    // This fails if another program has flushed the rules meanwhile.
    nft(&[&format!("delete table {table}")])?;
    // TCP doubles its delay at each attempt. Every connection has to get one through before the next pause.
    sleep(begun.elapsed().min(limit) + FIRST_RETRANSMISSION);
    Ok((took < limit).then_some(result))
}

/// Runs `work` while attempts to connect to the port are dropped. Established connections are not affected. If the process is
/// killed meanwhile, the next call removes the rule.
///
/// The kernel listens as soon as one subsystem is linked to the port, and refuses hosts that ask for another one. Linux 6.12
/// takes that refusal as final and fails all I/O to the volume. A connection attempt without an answer is just repeated.
pub(crate) fn with_port_blocked<T>(port: u16, work: impl FnOnce() -> T) -> io::Result<T> {
    nft(&[&rules(port)])?;
    let result = work();
    nft(&[&format!("delete table {TABLE}_{port}")])?;
    Ok(result)
}

/// [`with_port_blocked`] for a port that is in use. If this process is killed, the kernel opens it after [`BRIEF_BLOCK`].
pub(crate) fn with_port_blocked_briefly<T>(port: u16, work: impl FnOnce() -> T) -> io::Result<T> {
    let (table, timeout_ms) = (format!("{TABLE}_brief_{port}"), BRIEF_BLOCK.as_millis());
    let remove = format!("add table {table}; delete table {table}");
    nft(&[&format!(
        "{remove}; add table {table}; add set {table} ports {{ type inet_service; flags timeout; }}; \
         add chain {table} input {{ type filter hook input priority filter; }}; \
         add rule {table} input tcp dport @ports tcp flags & (syn | ack) == syn drop; \
         add element {table} ports {{ {port} timeout {timeout_ms}ms }}"
    )])?;
    let result = work();
    nft(&[&remove])?;
    Ok(result)
}

/// Runs `work` while the port's packets are dropped in both directions, and returns once the hosts have timed out.
///
/// Linux's host sends in the context of the program that does the I/O, and that program gets SIGPIPE if the server has closed
/// the connection. The wait cannot be left to the rule: a shutdown flushes it, and the next boot resets what is still open.
/// The kernel ends the silence even if this process is killed.
pub(crate) fn with_port_silent<T>(port: u16, work: impl FnOnce() -> T) -> io::Result<T> {
    let (table, timeout_ms) = (format!("{TABLE}_stop_{port}"), HOST_TIMEOUT.as_millis());
    let remove = format!("add table {table}; delete table {table}");
    nft(&[&format!(
        "{remove}; add table {table}; add set {table} ports {{ type inet_service; flags timeout; }}; \
         add chain {table} input {{ type filter hook input priority filter; }}; \
         add chain {table} output {{ type filter hook output priority filter; }}; \
         add rule {table} input tcp dport @ports drop; add rule {table} output tcp sport @ports drop; \
         add element {table} ports {{ {port} timeout {timeout_ms}ms }}"
    )])?;
    let begun = Instant::now();
    let result = work();
    sleep(HOST_TIMEOUT.saturating_sub(begun.elapsed()));
    nft(&[&remove])?;
    Ok(result)
}

/// Drops the port's packets in both directions until [`open_after_takeover`].
pub(crate) fn close(port: u16) -> io::Result<()> {
    let rules = closing_rules(port);
    nft(&[&format!("{rules}; {}", answering_rules(port))]).or_else(|error| {
        tracing::warn!(%error, "cannot answer the nodes at the closed port, so they reconnect a second later");
        nft(&[&rules])
    })
}

/// Resets a connection on which a node asks [`STILL_SERVING`]. That is an admin queue's, on which no program of a pod sends.
///
/// The question comes for an address that this server has given up, so the rule is before the routing. The reset of a socket
/// that is closed here has the flag ACK, and is still dropped.
fn answering_rules(port: u16) -> String {
    let (table, question) = (format!("{TABLE}_pair_{port}"), u64::from_be_bytes(STILL_SERVING));
    format!(
        "add chain {table} questions {{ type filter hook prerouting priority filter; }}; \
         add rule {table} questions tcp dport {port} @ih,0,72 {KEEP_ALIVE_CAPSULE} @ih,128,64 {question:#x} reject with tcp reset; \
         insert rule {table} output tcp sport {port} tcp flags & (rst | ack) == rst accept"
    )
}

pub(crate) fn closing_rules(port: u16) -> String {
    let table = format!("{TABLE}_pair_{port}");
    format!(
        "add table {table}; delete table {table}; add table {table}; \
         add chain {table} input {{ type filter hook input priority filter; }}; \
         add chain {table} output {{ type filter hook output priority filter; }}; \
         add rule {table} input tcp dport {port} drop; add rule {table} output tcp sport {port} drop"
    )
}

/// Opens the port, but lets the connections to the former primary time out: a reset would cause the SIGPIPE that
/// [`with_port_silent`] avoids.
pub(crate) fn open_after_takeover(port: u16) -> io::Result<()> {
    let (table, timeout_ms) = (format!("{TABLE}_pair_{port}"), HOST_TIMEOUT.as_millis());
    nft(&[&format!(
        "add table {table}; delete table {table}; add table {table}; \
         add set {table} ports {{ type inet_service; flags timeout; }}; \
         add chain {table} output {{ type filter hook output priority filter; }}; \
         add rule {table} output tcp sport @ports tcp flags & rst == rst drop; \
         add element {table} ports {{ {port} timeout {timeout_ms}ms }}"
    )])
}

/// Clears the bit "do not retry" in the target's answer "controller busy" to a Connect command. The rule stays.
///
/// That answer is a packet of exactly 24 bytes: the header of a response capsule, and a completion of the admin queue.
pub(crate) fn let_hosts_retry_when_busy(port: u16) -> io::Result<()> {
    let table = format!("{TABLE}_barrier_{port}");
    let response = format!("add rule {table} output tcp sport {port} @ih,0,64 0x0500180018000000");
    nft(&[&format!(
        "add table {table}; add chain {table} output {{ type filter hook output priority filter; }}; \
         flush chain {table} output; {response} @ih,192,8 <= 0xff return; \
         {response} @ih,144,16 0 @ih,176,16 0x0283 counter @ih,176,16 set 0x0203"
    )])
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

/// The rules of all programs.
pub(crate) fn ruleset() -> io::Result<String> {
    output_of_nft(&["list", "ruleset"])
}

pub(crate) fn nft(arguments: &[&str]) -> io::Result<()> {
    output_of_nft(arguments).map(drop)
}

fn output_of_nft(arguments: &[&str]) -> io::Result<String> {
    tool("nft", arguments).map_err(|error| {
        let remedy = if error.kind() == io::ErrorKind::NotFound { "; install nftables" } else { "" };
        io::Error::other(format!("{error}{remedy}"))
    })
}
