//! Reads a mirrored pair in the output of `ctl status`.

use serde_json::Value;
use text::units;

use crate::json::Fields;

/// The subject of the leader's finding that repeats a pair's `problem`.
pub(crate) const FINDING: &str = "pair";

/// `None` unless one of `appliances` has this name, and is a pair.
pub(crate) fn find<'a>(appliances: &'a [Value], name: &str) -> Option<&'a Value> {
    appliances.iter().find(|one| one["name"] == name)?.get("pair").filter(|pair| pair.is_object())
}

pub(crate) fn is_served(pair: &Value) -> bool {
    pair.list("/servers").iter().any(|server| server["is_serving"] == true)
}

pub(crate) fn answers(server: &Value) -> bool {
    !server.text("/link").is_empty()
}

/// What is wrong with the pool, and the leader's remedy. `None` while it is served from two current copies, without a problem.
pub(crate) fn trouble(pair: &Value) -> Option<String> {
    let state = match (is_served(pair), pair.number("/current_copies")) {
        (true, 2) if pair.text("/problem").is_empty() => return None,
        (true, 2) => "both copies are current, but the pool is at risk",
        (true, 1) => "the pool has only one current copy",
        (true, _) => "no copy of the pool is known to be current",
        (false, _) => "no server is known to serve the pool",
    };
    Some(match pair.text("/problem") {
        "" => state.to_owned(),
        problem => format!("{state}: {problem}"),
    })
}

/// One server in one line.
pub(crate) fn side(server: &Value) -> String {
    let mut parts = vec![format!("role {}", server.text("/role")), format!("copy {}", server.text("/copy"))];
    parts.push(if answers(server) {
        format!("link {}", server.text("/link"))
    } else {
        "does not answer".to_owned()
    });
    parts.extend((server["is_serving"] == true).then(|| "serves".to_owned()));
    let left = server.number("/differing_bytes");
    parts.extend((left > 0).then(|| format!("{} to copy", units::rounded_size(left))));
    let line = format!("{}: {}", server.text("/address"), parts.join(", "));
    match server.text("/problem") {
        "" => line,
        problem => format!("{line}: {problem}"),
    }
}

#[cfg(test)]
pub(crate) mod examples {
    use serde_json::{Value, json};

    pub(crate) fn mirrored() -> Value {
        let server = |address: &str, role: &str| {
            json!({"address": address, "role": role, "copy": "current", "link": "connected",
                   "is_serving": role == "primary", "differing_bytes": 0, "problem": ""})
        };
        json!({"current_copies": 2, "problem": "",
               "servers": [server("192.0.2.3", "primary"), server("192.0.2.4", "standby")]})
    }

    pub(crate) fn resynchronizing() -> Value {
        let mut pair = mirrored();
        pair["current_copies"] = json!(1);
        pair["problem"] = json!("the standby is being resynchronized");
        pair["servers"][1]["copy"] = json!("resynchronizing");
        pair["servers"][1]["link"] = json!("copying");
        pair["servers"][1]["differing_bytes"] = json!(3_u64 << 30);
        pair
    }

    pub(crate) fn without_primary() -> Value {
        let mut pair = mirrored();
        pair["current_copies"] = json!(1);
        pair["problem"] = json!("I/O waits; take over");
        pair["servers"][0] = json!({"address": "192.0.2.3", "role": "primary", "copy": "unknown", "link": "",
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
        pair["problem"] = "the disk has a cache".into();
        assert!(trouble(&pair).unwrap().ends_with("at risk: the disk has a cache"));
    }
}
