//! Reads a mirrored pair in the output of `ctl status`.

use proto::operator::v1::{Appliance, Pair, PairServer};
use text::units;

/// The subject of the leader's finding that repeats a pair's `problem`.
pub(crate) const FINDING: &str = "pair";

/// `None` unless one of `appliances` has this name, and is a pair.
pub(crate) fn find<'a>(appliances: &'a [Appliance], name: &str) -> Option<&'a Pair> {
    appliances.iter().find(|one| one.name == name)?.pair.as_ref()
}

pub(crate) fn is_served(pair: &Pair) -> bool {
    pair.servers.iter().any(|server| server.is_serving)
}

pub(crate) fn answers(server: &PairServer) -> bool {
    !server.link.is_empty()
}

/// What is wrong with the pool, and the leader's remedy. `None` while it is served from two current copies, without a problem.
pub(crate) fn trouble(pair: &Pair) -> Option<String> {
    let state = match (is_served(pair), pair.current_copies) {
        (true, 2) if pair.problem.is_empty() => return None,
        (true, 2) => "both copies are current, but the pool is at risk",
        (true, 1) => "the pool has only one current copy",
        (true, _) => "no copy of the pool is known to be current",
        (false, _) => "no server is known to serve the pool",
    };
    Some(match pair.problem.as_str() {
        "" => state.to_owned(),
        problem => format!("{state}: {problem}"),
    })
}

/// One server in one line.
pub(crate) fn side(server: &PairServer) -> String {
    let mut parts = vec![format!("role {}", server.role), format!("copy {}", server.copy)];
    parts.push(if answers(server) { format!("link {}", server.link) } else { "does not answer".to_owned() });
    parts.extend(server.is_serving.then(|| "serves".to_owned()));
    let left = server.differing_bytes;
    parts.extend((left > 0).then(|| format!("{} to copy", units::rounded_size(left))));
    let line = format!("{}: {}", server.address, parts.join(", "));
    match server.problem.as_str() {
        "" => line,
        problem => format!("{line}: {problem}"),
    }
}

#[cfg(test)]
pub(crate) mod examples {
    use proto::operator::v1::Pair;
    use serde_json::json;

    use crate::json::typed;

    pub(crate) fn mirrored() -> Pair {
        let server = |address: &str, role: &str| {
            json!({"address": address, "role": role, "copy": "current", "link": "connected",
                   "is_serving": role == "primary", "differing_bytes": 0, "problem": ""})
        };
        typed!({"current_copies": 2, "problem": "",
               "servers": [server("192.0.2.3", "primary"), server("192.0.2.4", "standby")]})
    }

    pub(crate) fn resynchronizing() -> Pair {
        let mut pair = mirrored();
        pair.current_copies = 1;
        pair.problem = "the standby is being resynchronized".to_owned();
        pair.servers[1].copy = "resynchronizing".to_owned();
        pair.servers[1].link = "copying".to_owned();
        pair.servers[1].differing_bytes = 3 << 30;
        pair
    }

    pub(crate) fn without_primary() -> Pair {
        let mut pair = mirrored();
        pair.current_copies = 1;
        pair.problem = "I/O waits; take over".to_owned();
        pair.servers[0] = typed!({"address": "192.0.2.3", "role": "primary", "copy": "unknown", "link": "",
                                    "is_serving": false, "problem": "timed out"});
        pair
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_shown_also_with_two_current_copies() {
        let mut pair = examples::mirrored();
        assert_eq!(trouble(&pair), None);
        pair.problem = "the disk has a cache".into();
        assert!(trouble(&pair).unwrap().ends_with("at risk: the disk has a cache"));
    }
}
