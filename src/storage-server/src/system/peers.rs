//! Who is connected to the NVMe/TCP port, and when each host last sent something, by the kernel's list of sockets (`sock_diag(7)`).
//! The target itself closes a dead host's connections only after two of its keep-alive periods. It names its hosts only in debugfs,
//! for which Debian's kernels are not built.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Socket, Type};

const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const IPPROTO_TCP: u8 = 6;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST_DUMP: u16 = 0x301;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const INET_DIAG_INFO: u16 = 2;
const TCP_ESTABLISHED: u8 = 1;
const TCP_LISTEN: u8 = 10;
/// Sizes in bytes: of `nlmsghdr`, of it with `inet_diag_req_v2`, of `inet_diag_msg`, and of `rtattr`.
const HEADER: usize = 16;
const REQUEST: usize = 72;
const SOCKET: usize = 72;
const ATTRIBUTE_HEADER: usize = 4;
/// Offset of `tcpi_last_data_recv` in `tcp_info`.
const LAST_DATA_RECEIVED: usize = 52;
/// The kernel sends no larger datagram.
const DATAGRAM: usize = 32 << 10;

struct Listed {
    state: u8,
    local: SocketAddr,
    remote: IpAddr,
    silence: Duration,
}

/// Each peer, with the time since it last sent data on any of its connections.
pub(crate) fn connected_to(listen: SocketAddr) -> io::Result<BTreeMap<IpAddr, Duration>> {
    let sockets = list(listen).map_err(|error| {
        io::Error::other(format!(
            "cannot list the TCP sockets, which needs the kernel module tcp_diag: {error}"
        ))
    })?;
    let is_ours = |local: SocketAddr| {
        local.port() == listen.port() && (listen.ip().is_unspecified() || local.ip() == listen.ip())
    };
    let (mut peers, mut is_listening) = (BTreeMap::new(), false);
    for socket in sockets.iter().filter(|socket| is_ours(socket.local)) {
        is_listening |= socket.state == TCP_LISTEN;
        if socket.state == TCP_ESTABLISHED {
            let least = peers.entry(socket.remote.to_canonical()).or_insert(socket.silence);
            *least = socket.silence.min(*least);
        }
    }
    // The list of another network namespace would make every host seem dead.
    is_listening.then_some(peers).ok_or_else(|| io::Error::other(format!("nothing listens on {listen}")))
}

/// The listening and the established sockets of the family of `listen`.
fn list(listen: SocketAddr) -> io::Result<Vec<Listed>> {
    let mut kernel = Socket::new(AF_NETLINK.into(), Type::DGRAM, Some(NETLINK_SOCK_DIAG.into()))?;
    let mut request = [0; REQUEST];
    request[..4].copy_from_slice(&(REQUEST as u32).to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&NLM_F_REQUEST_DUMP.to_ne_bytes());
    let family = i32::from(Domain::for_address(listen)) as u8;
    request[16..19].copy_from_slice(&[family, IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1)]);
    request[20..24].copy_from_slice(&(1_u32 << TCP_ESTABLISHED | 1 << TCP_LISTEN).to_ne_bytes());
    kernel.send(&request)?;

    let (mut sockets, mut datagram) = (Vec::new(), vec![0; DATAGRAM]);
    loop {
        let length = kernel.read(&mut datagram)?;
        let mut rest = &datagram[..length];
        while !rest.is_empty() {
            let length = u32::from_ne_bytes(field(rest, 0)?) as usize;
            let body = rest.get(HEADER..length).ok_or_else(malformed)?;
            match u16::from_ne_bytes(field(rest, 4)?) {
                NLMSG_DONE | NLMSG_ERROR => {
                    let status = i32::from_ne_bytes(field(body, 0)?);
                    return if status == 0 {
                        Ok(sockets)
                    } else {
                        Err(io::Error::from_raw_os_error(-status))
                    };
                }
                _ => sockets.push(parse(body, listen.is_ipv4())?),
            }
            rest = after(rest, length);
        }
    }
}

fn parse(body: &[u8], is_ipv4: bool) -> io::Result<Listed> {
    let address = |offset: usize| {
        if is_ipv4 {
            field::<4>(body, offset).map(IpAddr::from)
        } else {
            field::<16>(body, offset).map(IpAddr::from)
        }
    };
    let mut attributes = after(body, SOCKET);
    while u16::from_ne_bytes(field(attributes, 2)?) != INET_DIAG_INFO {
        attributes =
            after(attributes, usize::from(u16::from_ne_bytes(field(attributes, 0)?)).max(ATTRIBUTE_HEADER));
    }
    let silence_ms = u32::from_ne_bytes(field(attributes, ATTRIBUTE_HEADER + LAST_DATA_RECEIVED)?);
    let [state] = field(body, 1)?;
    Ok(Listed {
        state,
        local: SocketAddr::new(address(8)?, u16::from_be_bytes(field(body, 4)?)),
        remote: address(24)?,
        silence: Duration::from_millis(silence_ms.into()),
    })
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> io::Result<[u8; N]> {
    bytes.get(offset..).and_then(<[u8]>::first_chunk).copied().ok_or_else(malformed)
}

/// What follows an item of this length and its padding.
fn after(bytes: &[u8], length: usize) -> &[u8] {
    bytes.get(length.next_multiple_of(4)..).unwrap_or_default()
}

fn malformed() -> io::Error {
    io::Error::other("the kernel's answer is incomplete")
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
    use std::time::Instant;

    use super::*;

    /// The kernel counts in ticks of at most 10 ms.
    const TICKS: Duration = Duration::from_millis(20);

    #[test]
    fn a_peer_is_listed_until_its_connection_is_closed_and_only_while_the_port_is_open() {
        let listener = TcpListener::bind("127.0.0.77:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        assert!(connected_to(address).unwrap().into_keys().eq([client.local_addr().unwrap().ip()]));
        accepted.shutdown(Shutdown::Both).unwrap();
        assert_eq!(connected_to(address).unwrap(), [].into());
        assert!(
            connected_to(client.local_addr().unwrap()).unwrap_err().to_string().contains("nothing listens")
        );
    }

    #[test]
    fn the_silence_grows_while_only_the_server_sends_and_data_on_one_connection_ends_it() {
        let listener = TcpListener::bind("127.0.0.77:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut pairs =
            [(); 2].map(|()| (TcpStream::connect(address).unwrap(), listener.accept().unwrap().0));
        let silence = || connected_to(address).unwrap().into_values().next().unwrap();
        for (client, accepted) in &mut pairs {
            std::thread::sleep(10 * TICKS);
            accepted.write_all(b"?").unwrap();
            client.read_exact(&mut [0]).unwrap();
            assert!(silence() >= 9 * TICKS);
            let sent_at = Instant::now();
            client.write_all(b"!").unwrap();
            accepted.read_exact(&mut [0]).unwrap();
            assert!(silence() <= sent_at.elapsed() + TICKS);
        }
    }

    #[test]
    fn an_ipv6_socket_may_have_an_ipv4_peer() {
        let listener = TcpListener::bind("[::ffff:127.0.0.1]:0").unwrap();
        let address = listener.local_addr().unwrap();
        let _pair =
            (TcpStream::connect((Ipv4Addr::LOCALHOST, address.port())).unwrap(), listener.accept().unwrap());
        assert!(connected_to(address).unwrap().into_keys().eq([Ipv4Addr::LOCALHOST]));
    }
}
