//! Finds free ports on this machine.
//!
//! They are below the range that Linux uses for outgoing connections. The port of a killed replica could
//! otherwise be taken by any new connection, and a peer that connects to it could even reach itself.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

use rand::RngExt;

/// Linux uses ports from 32768 upwards for outgoing connections.
const PORTS: Range<u16> = 20_000..30_000;
const MAX_ATTEMPTS: usize = 1_000;

/// A free port that no other cluster takes, also while nothing listens on it: before a replica's first start
/// and after it was killed.
///
/// A TCP port cannot be reserved for another process, so this is the UDP port with the same number.
#[derive(Debug)]
pub(crate) struct Reserved {
    pub(crate) port: u16,
    _socket: UdpSocket,
}

/// Reserves `port`. Fails if a program listens on it, or another cluster has reserved it.
pub(crate) fn reserve(port: u16) -> io::Result<Reserved> {
    let reserved = Reserved { port, _socket: UdpSocket::bind(address(port))? };
    TcpListener::bind(address(port))?;
    Ok(reserved)
}

pub(crate) fn reserve_any() -> io::Result<Reserved> {
    let mut random = rand::rng();
    let found = (0..MAX_ATTEMPTS).find_map(|_| reserve(random.random_range(PORTS)).ok());
    found.ok_or_else(|| {
        let reason = format!("cannot find a free port between {} and {}", PORTS.start, PORTS.end);
        io::Error::new(io::ErrorKind::AddrInUse, reason)
    })
}

/// `port` on the loopback interface.
pub(crate) fn address(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::dev::tests::TURN;

    #[test]
    fn a_port_is_reserved_once_and_in_range() {
        let _turn = TURN.blocking_lock();
        let reserved: Vec<Reserved> = (0..50).map(|_| reserve_any().unwrap()).collect();
        let distinct: BTreeSet<u16> = reserved.iter().map(|one| one.port).collect();
        assert_eq!(distinct.len(), 50);
        assert!(distinct.iter().all(|port| PORTS.contains(port)));

        let port = reserved[0].port;
        assert!(reserve(port).is_err(), "reserved twice, as nothing listens on it");
        drop(reserved);
        assert!(reserve(port).is_ok());
    }

    #[test]
    fn a_port_with_a_listener_is_not_free() {
        let _turn = TURN.blocking_lock();
        let port = reserve_any().unwrap().port;
        let listener = TcpListener::bind(address(port)).unwrap();
        assert!(reserve(port).is_err());
        drop(listener);
        assert!(reserve(port).is_ok());
    }
}
