//! Looks for a firewall that closes the port of NVMe/TCP, or that of a pair's link.
//!
//! It is only reported, never opened: the operator knows the nodes' addresses, and nothing else should be admitted. The rules
//! are not evaluated, so neither verdict is a proof.

use std::net::IpAddr;

use super::{Outcome, ok, warning};
use crate::admission;
use crate::config::ServerConfig;

/// `rules` is the output of `nft list ruleset`, which includes those of firewalld, and of ufw unless it uses the legacy iptables.
pub(super) fn all(rules: &str, config: &ServerConfig) -> Vec<(&'static str, Outcome)> {
    let mut outcomes = vec![
        ("firewall", admits(rules, config.listen.port(), None)),
        ("admission", only_nodes(rules, config)),
    ];
    if let Some(pair) = &config.pair {
        outcomes.push(("link firewall", admits(rules, pair.link.port(), Some(pair.peer.ip()))));
        if !admission::is_link_closed(rules, config.listen.port()) {
            let unit = config.site().service_unit();
            outcomes.push((
                "link admission",
                warning(format!("any host can reach the link; see the log of {unit}")),
            ));
        }
    }
    outcomes
}

fn only_nodes(rules: &str, config: &ServerConfig) -> Outcome {
    match (config.only_nodes, admission::is_closed(rules, config.listen.port())) {
        (true, true) => ok("only the cluster's nodes can connect"),
        (true, false) => ok("any host can connect until the controllers name all nodes"),
        (false, _) => {
            warning("any host can connect, unless your firewall prevents it; set `only_nodes = true`")
        }
    }
}

/// Without a `peer`, the port is for the nodes.
fn admits(rules: &str, port: u16, peer: Option<IpAddr>) -> Outcome {
    let (callers, source, note) = match peer {
        Some(peer) => ("the other server", peer.to_string(), ""),
        None => ("the nodes", "NODES".to_owned(), ", with their network as NODES"),
    };
    let (family, protocol) =
        if peer.is_some_and(|peer| peer.is_ipv6()) { ("ipv6", "ip6") } else { ("ipv4", "ip") };
    let is_firewalld = rules.contains("table inet firewalld");
    let drops = rules.lines().any(|line| line.contains("hook input") && line.contains("policy drop"));
    if !is_firewalld && !drops {
        return ok(format!("none found in nftables; any other has to admit {callers} to port {port}"));
    }
    let names_port = |line: &str| {
        let ports = line.split_once("dport").map_or("", |(_, ports)| ports);
        line.contains("accept") && ports.split([' ', ',']).any(|word| word == port.to_string())
    };
    if rules.lines().any(names_port) {
        return ok(format!("a rule accepts port {port}; it has to cover {callers}"));
    }
    let remedy = if is_firewalld {
        format!(
            "run `firewall-cmd --permanent --add-rich-rule='rule family={family} source address={source} port port={port} \
             protocol=tcp accept'` and `firewall-cmd --reload`"
        )
    } else if rules.contains("chain ufw") {
        format!("run `ufw allow proto tcp from {source} to any port {port}`")
    } else {
        format!("add `{protocol} saddr {source} tcp dport {port} accept` to the input chain of nftables")
    };
    warning(format!("no rule accepts port {port}, so {callers} may be unable to connect; {remedy}{note}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Verdict;

    #[test]
    fn a_closed_port_gets_the_command_of_its_firewall() {
        const DROPS: &str = "type filter hook input priority filter; policy drop;\n";
        for (rules, verdict, words) in [
            ("type filter hook forward priority filter; policy drop;".to_owned(), Verdict::Ok, "none found"),
            (format!("{DROPS}tcp dport {{ 22, 4420 }} accept"), Verdict::Ok, "a rule accepts"),
            (format!("{DROPS}tcp dport 44200 accept\ntcp dport 4420 drop"), Verdict::Warning, "ip saddr"),
            (format!("{DROPS}chain ufw-user-input {{"), Verdict::Warning, "ufw allow"),
            ("table inet firewalld {".to_owned(), Verdict::Warning, "firewall-cmd"),
        ] {
            let found = admits(&rules, 4420, None).unwrap();
            assert!(found.0 == verdict && found.1.contains(words), "{rules}: {found:?}");
        }
    }
}
