//! Who is connected to the NVMe/TCP port, by the kernel's table of sockets. The target closes a host's connections when its
//! keep-alive timer expires. It names its hosts only in debugfs, for which Debian's kernels are not built.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::{fs, io};

use crate::durable::at;

const ESTABLISHED: &str = "01";
const LISTENING: &str = "0A";
/// The digits of 32 bits. An address is printed as such words, each in the machine's byte order.
const WORD_DIGITS: usize = 8;

pub(crate) fn connected_to(listen: SocketAddr) -> io::Result<BTreeSet<IpAddr>> {
    let path = Path::new(if listen.is_ipv4() { "/proc/net/tcp" } else { "/proc/net/tcp6" });
    let (mut peers, mut is_listening) = (BTreeSet::new(), false);
    for line in fs::read_to_string(path).map_err(at(path))?.lines().skip(1) {
        let (local, remote, state) =
            parse(line).ok_or_else(|| at(path)(io::Error::other(format!("cannot parse {line:?}"))))?;
        let is_ours =
            local.port() == listen.port() && (listen.ip().is_unspecified() || local.ip() == listen.ip());
        is_listening |= is_ours && state == LISTENING;
        if is_ours && state == ESTABLISHED {
            peers.insert(remote.ip().to_canonical());
        }
    }
    // The table of another network namespace would make every host seem dead.
    is_listening.then_some(peers).ok_or_else(|| io::Error::other(format!("nothing listens on {listen}")))
}

fn parse(line: &str) -> Option<(SocketAddr, SocketAddr, &str)> {
    let mut fields = line.split_whitespace().skip(1);
    Some((socket_address(fields.next()?)?, socket_address(fields.next()?)?, fields.next()?))
}

fn socket_address(text: &str) -> Option<SocketAddr> {
    let (digits, port) = text.split_once(':')?;
    let word = |start: usize| {
        Some(u32::from_str_radix(digits.get(start..start + WORD_DIGITS)?, 16).ok()?.to_ne_bytes())
    };
    let bytes = (0..digits.len()).step_by(WORD_DIGITS).map(word).collect::<Option<Vec<_>>>()?.concat();
    let address = match <[u8; 4]>::try_from(bytes) {
        Ok(short) => IpAddr::from(short),
        Err(long) => IpAddr::from(<[u8; 16]>::try_from(long).ok()?),
    };
    Some(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_peer_is_listed_until_its_connection_is_closed_and_only_while_the_port_is_open() {
        let listener = TcpListener::bind("127.0.0.77:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        assert_eq!(connected_to(address).unwrap(), [client.local_addr().unwrap().ip()].into());
        accepted.shutdown(std::net::Shutdown::Both).unwrap();
        assert_eq!(connected_to(address).unwrap(), [].into());
        assert!(
            connected_to(client.local_addr().unwrap()).unwrap_err().to_string().contains("nothing listens")
        );
    }

    #[test]
    fn an_ipv6_socket_may_have_an_ipv4_peer() {
        let address = socket_address("0000000000000000FFFF00000B0200C0:1144").unwrap();
        assert_eq!(
            (address.ip().to_canonical(), address.port()),
            (Ipv4Addr::new(192, 0, 2, 11).into(), 4420)
        );
    }
}
