//! Looks for a firewall that closes the port.
//!
//! It is only reported, never opened: the operator knows the nodes' addresses, and nothing else should be admitted. The rules
//! are not evaluated, so neither verdict is a proof.

use super::{Outcome, ok, warning};

/// `rules` is the output of `nft list ruleset`, which includes those of firewalld, and of ufw unless it uses the legacy iptables.
pub(super) fn admits(rules: &str, port: u16) -> Outcome {
    let is_firewalld = rules.contains("table inet firewalld");
    let drops = rules.lines().any(|line| line.contains("hook input") && line.contains("policy drop"));
    if !is_firewalld && !drops {
        return ok(format!("none found in nftables; any other has to admit the nodes to port {port}"));
    }
    let names_port = |line: &str| {
        let ports = line.split_once("dport").map_or("", |(_, ports)| ports);
        line.contains("accept") && ports.split([' ', ',']).any(|word| word == port.to_string())
    };
    if rules.lines().any(names_port) {
        return ok(format!("a rule accepts port {port}; it has to cover all nodes"));
    }
    let remedy = if is_firewalld {
        format!(
            "run `firewall-cmd --permanent --add-rich-rule='rule family=ipv4 source address=NODES port port={port} \
             protocol=tcp accept'` and `firewall-cmd --reload`"
        )
    } else if rules.contains("chain ufw") {
        format!("run `ufw allow proto tcp from NODES to any port {port}`")
    } else {
        format!("add `ip saddr NODES tcp dport {port} accept` to the input chain of nftables")
    };
    warning(format!(
        "no rule accepts port {port}, so nodes may be unable to connect; {remedy}, with their network as NODES"
    ))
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
            let found = admits(&rules, 4420).unwrap();
            assert!(found.0 == verdict && found.1.contains(words), "{rules}: {found:?}");
        }
    }
}
