//! The part of the cluster from which volumes are reachable: CSI 1.12, "Topology" in "CreateVolume" and
//! "NodeGetInfo".
//!
//! Each appliance has one configured topology. Without it, its volumes are reachable from every node.
//! The topologies in requests are compared without validation, because the cluster may use labels that the
//! driver would not accept.

use std::collections::BTreeMap;

use proto::csi::v1;

use crate::parse::RequestError;

/// With segments of the greatest length the map stays below the specification's limit of 4 KiB.
const MAX_SEGMENTS: usize = 16;
/// For the prefix of a key, the name of a key, and a value.
const MAX_PART_BYTES: usize = 63;

/// Validated topology segments. Without any, volumes are reachable from every node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Topology {
    segments: BTreeMap<String, String>,
}

impl Topology {
    /// Validates the segments, and returns all mistakes together.
    pub fn parse(segments: &BTreeMap<String, String>) -> Result<Self, Vec<String>> {
        let mut mistakes = Vec::new();
        if segments.len() > MAX_SEGMENTS {
            mistakes.push(format!("has {} segments; {MAX_SEGMENTS} are allowed", segments.len()));
        }
        let mut prefixes = Vec::new();
        for (index, (key, value)) in segments.iter().enumerate() {
            let (prefix, name) = match key.split_once('/') {
                Some((prefix, name)) => (Some(prefix), name),
                None => (None, key.as_str()),
            };
            if prefix.is_some_and(|prefix| !is_domain_name(prefix)) {
                mistakes.push(format!(
                    "the prefix of the key {key:?} is not a lower-case domain name of at most \
                     {MAX_PART_BYTES} bytes"
                ));
            }
            if !is_part(name) {
                mistakes.push(format!("the key {key:?} {PART_RULE}"));
            }
            if !is_part(value) {
                mistakes.push(format!("the value {value:?} of {key:?} {PART_RULE}"));
            }
            if segments.keys().take(index).any(|other| other.eq_ignore_ascii_case(key)) {
                mistakes.push(format!(
                    "the key {key:?} is a duplicate; upper and lower case are not distinguished"
                ));
            }
            prefixes.extend(prefix);
        }
        prefixes.dedup();
        if let [first, second, ..] = prefixes.as_slice() {
            mistakes
                .push(format!("the keys have the prefixes {first:?} and {second:?}; all must have the same"));
        }
        if mistakes.is_empty() { Ok(Self { segments: segments.clone() }) } else { Err(mistakes) }
    }

    /// Whether volumes are reachable from every node.
    pub fn is_unrestricted(&self) -> bool {
        self.segments.is_empty()
    }

    /// `None` if volumes are reachable from every node.
    pub fn to_proto(&self) -> Option<v1::Topology> {
        (!self.is_unrestricted()).then(|| v1::Topology { segments: self.segments.clone() })
    }

    /// Whether volumes are reachable from `other`, because one topology contains the other. If each has a
    /// segment that the other lacks, the answer is no.
    pub fn is_reached_from(&self, other: &v1::Topology) -> bool {
        is_within(&other.segments, &self.segments) || is_within(&self.segments, &other.segments)
    }

    /// Checks that a volume would be reachable from one of the requisite topologies, if there are any.
    pub fn check(&self, requirement: Option<&v1::TopologyRequirement>) -> Result<(), RequestError> {
        let requisite = requirement.map(|requirement| requirement.requisite.as_slice()).unwrap_or_default();
        if requisite.is_empty() || requisite.iter().any(|topology| self.is_reached_from(topology)) {
            return Ok(());
        }
        let own = self.segments.iter().map(|(key, value)| format!("{key}={value}"));
        Err(RequestError::WrongTopology {
            field: "accessibility_requirements.requisite".to_owned(),
            problem: format!(
                "the pool is in {}, which is in none of the required topologies",
                own.collect::<Vec<_>>().join(",")
            ),
        })
    }
}

/// The rule of [`is_part`], for messages.
const PART_RULE: &str =
    "must have 1 to 63 letters, digits, '-', '_' or '.', and a letter or digit at both ends";

/// The name of a key, or a value.
fn is_part(text: &str) -> bool {
    (1..=MAX_PART_BYTES).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        && has_ends(text)
}

fn is_domain_name(text: &str) -> bool {
    let is_label = |label: &str| {
        has_ends(label) && label.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-')
    };
    text.len() <= MAX_PART_BYTES && text.split('.').all(is_label)
}

fn has_ends(text: &str) -> bool {
    let is_end = |c: char| c.is_ascii_alphanumeric();
    text.starts_with(is_end) && text.ends_with(is_end)
}

/// Whether `part` has all segments of `whole`.
fn is_within(part: &BTreeMap<String, String>, whole: &BTreeMap<String, String>) -> bool {
    let has = |key: &str, value: &str| {
        part.iter().any(|(own_key, own_value)| own_key.eq_ignore_ascii_case(key) && own_value == value)
    };
    whole.iter().all(|(key, value)| has(key, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    fn topology(pairs: &[(&str, &str)]) -> v1::Topology {
        v1::Topology { segments: map(pairs) }
    }

    const ZONE: &str = "topology.kubernetes.io/zone";
    const REGION: &str = "topology.kubernetes.io/region";

    #[test]
    fn segments_follow_the_specification() {
        let (name, prefix) = ("n".repeat(63), "p".repeat(63));
        for good in [
            map(&[]),
            map(&[(ZONE, "a")]),
            map(&[(ZONE, "rack-1.row_2"), (REGION, "EU")]),
            map(&[("zone", "1"), (REGION, "2")]),
            map(&[("Zone_1.x-y", "a")]),
            map(&[(&format!("{prefix}/{name}"), &name)]),
        ] {
            let parsed = Topology::parse(&good).unwrap();
            assert_eq!(parsed.to_proto().map(|proto| proto.segments).unwrap_or_default(), good);
            assert_eq!(parsed.is_unrestricted(), good.is_empty());
        }
        let longer = "x".repeat(64);
        for (key, value) in [
            ("", "a"),
            ("/", "a"),
            ("/zone", "a"),
            ("example.com/", "a"),
            ("example.com/a/b", "a"),
            ("-zone", "a"),
            ("zone-", "a"),
            ("zo ne", "a"),
            ("zöne", "a"),
            ("Example.com/zone", "a"),
            ("example_x.com/zone", "a"),
            ("example..com/zone", "a"),
            (".com/zone", "a"),
            ("-x.com/zone", "a"),
            ("x-.com/zone", "a"),
            ("zone", ""),
            ("zone", "-a"),
            ("zone", "a."),
            ("zone", "a b"),
            ("zone", "a/b"),
            ("zone", "a\n"),
            (&longer, "a"),
            (&format!("{longer}/zone"), "a"),
            ("zone", &longer),
        ] {
            assert!(Topology::parse(&map(&[(key, value)])).is_err(), "{key:?}={value:?}");
        }
    }

    #[test]
    fn all_mistakes_are_reported_together() {
        let mistakes = Topology::parse(&map(&[
            ("Zone", ""),
            ("zone", "a"),
            ("a.example/x", "a"),
            ("b.example/y", "a"),
            ("-", "a"),
        ]))
        .unwrap_err();
        for part in
            ["\"\" of \"Zone\"", "\"zone\" is a duplicate", "\"a.example\" and \"b.example\"", "key \"-\""]
        {
            assert!(mistakes.iter().any(|mistake| mistake.contains(part)), "{part} is not in {mistakes:#?}");
        }
        assert_eq!(mistakes.len(), 4, "{mistakes:#?}");
        let many = (0..=MAX_SEGMENTS).map(|n| (format!("k{n}"), "v".to_owned())).collect();
        assert!(Topology::parse(&many).unwrap_err()[0].contains("17 segments"));
    }

    #[test]
    fn a_topology_is_reached_if_one_contains_the_other() {
        let own = Topology::parse(&map(&[(REGION, "r1"), (ZONE, "z1")])).unwrap();
        for (other, reached) in [
            (topology(&[(REGION, "r1"), (ZONE, "z1")]), true),
            (topology(&[(REGION, "r1"), (ZONE, "z1"), ("rack", "7")]), true),
            (topology(&[(REGION, "r1")]), true),
            (topology(&[(&ZONE.to_uppercase(), "z1")]), true),
            (topology(&[]), true),
            (topology(&[(REGION, "r1"), (ZONE, "z2")]), false),
            (topology(&[(REGION, "R1")]), false),
            (topology(&[("rack", "7")]), false),
            (topology(&[(REGION, "r1"), ("rack", "7")]), false),
        ] {
            assert_eq!(own.is_reached_from(&other), reached, "{other:?}");
            assert!(Topology::default().is_reached_from(&other));
        }
    }

    #[test]
    fn one_requisite_topology_must_match_if_there_are_any() {
        let own = Topology::parse(&map(&[(ZONE, "z1")])).unwrap();
        let requirement = |requisite: &[&str], preferred: &[&str]| {
            let topologies = |zones: &[&str]| zones.iter().map(|zone| topology(&[(ZONE, zone)])).collect();
            v1::TopologyRequirement { requisite: topologies(requisite), preferred: topologies(preferred) }
        };
        assert_eq!(own.check(None), Ok(()));
        assert_eq!(own.check(Some(&requirement(&[], &["z2"]))), Ok(()));
        assert_eq!(own.check(Some(&requirement(&["z2", "z1"], &["z2"]))), Ok(()));
        assert_eq!(Topology::default().check(Some(&requirement(&["z2"], &[]))), Ok(()));
        let refused = own.check(Some(&requirement(&["z2", "z3"], &["z1"]))).unwrap_err();
        let status = tonic::Status::from(refused);
        assert_eq!(status.code(), tonic::Code::ResourceExhausted);
        assert!(status.message().contains("the pool is in topology.kubernetes.io/zone=z1"), "{status}");
    }
}
