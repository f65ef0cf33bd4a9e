//! The addresses of a pair on this machine.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use anyhow::{Context, Result, ensure};

use super::system::tool;

pub(super) fn is_own(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// The interface whose network has the floating address.
pub(super) fn interface_for(floating: Ipv4Addr) -> Result<String> {
    interface_in(&tool("ip", &["-o", "-4", "addr", "show"]).run()?, floating)
}

fn interface_in(listing: &str, floating: Ipv4Addr) -> Result<String> {
    let parse = |line: &str| {
        let [_, interface, "inet", network, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let (address, prefix) = network.split_once('/')?;
        Some((interface.to_owned(), address.parse::<Ipv4Addr>().ok()?, prefix.parse::<u32>().ok()?))
    };
    let (same, others): (Vec<_>, Vec<_>) =
        listing.lines().filter_map(parse).partition(|(_, own, _)| *own == floating);
    ensure!(
        same.iter().all(|(.., prefix)| *prefix == 32),
        "the floating address {floating} is in this machine's network settings; give the machine another address there, \
         and keep the old one for now with `ip addr add {floating}/32 dev INTERFACE`"
    );
    let has = |(_, own, prefix): &(String, Ipv4Addr, u32)| {
        (own.to_bits() ^ floating.to_bits()).leading_zeros() >= *prefix
    };
    let (interface, _, prefix) = others.into_iter().find(has).with_context(|| {
        format!("the floating address {floating} is in no network of this machine; both servers have to be in its subnet")
    })?;
    let host_bits = u32::MAX.checked_shr(prefix).unwrap_or(0);
    ensure!(
        // A /31 has neither.
        prefix > 30 || ![0, host_bits].contains(&(floating.to_bits() & host_bits)),
        "the floating address {floating} is the network or broadcast address of {interface}; choose a free address of that subnet"
    );
    Ok(interface)
}

/// Asks the network, unless this machine has the address.
pub(super) fn refuse_taken(floating: Ipv4Addr, interface: &str) -> Result<()> {
    let ask = tool("arping", &["-D", "-q", "-c", "2", "-I", interface, &floating.to_string()]);
    ensure!(is_own(floating.into()) || ask.succeeds(), "another machine has the floating address {floating}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTING: &str = "1: lo    inet 127.0.0.1/8 scope host lo
2: eth0    inet 10.0.2.15/24 brd 10.0.2.255 scope global eth0
3: eth1    inet 10.0.0.1/24 scope global eth1
3: eth1    inet 10.0.0.8/32 scope global eth1";

    #[test]
    fn the_floating_address_needs_a_network_of_this_machine_and_must_not_be_its_own() {
        let find = |last: [u8; 2]| {
            interface_in(LISTING, [10, 0, last[0], last[1]].into()).map_err(|it| it.to_string())
        };
        assert_eq!(
            [find([0, 9]).unwrap(), find([0, 8]).unwrap(), find([2, 9]).unwrap()],
            ["eth1", "eth1", "eth0"]
        );
        assert!(find([0, 1]).unwrap_err().contains("is in this machine's network settings"));
        assert!(find([7, 9]).unwrap_err().contains("in no network"));
    }
}
