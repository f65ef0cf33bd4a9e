//! Compares the state of a node with the ledger and lists the inconsistencies. Without IO.

use std::fmt;
use std::path::{Path, PathBuf};

use types::VolumeId;

use super::WITHOUT_DEVICE_MS;
use super::facts::{ConnectionFact, NodeFacts, PathContent, PathFact};
use crate::fabric::DeviceId;
use crate::gateway::{Described, InLedger};

/// An inconsistency. The table of the parent module has the action for each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Finding {
    /// A connection under the driver's prefix whose name is not a volume ID.
    ForeignConnection { name: String },
    /// A connection to a volume that the ledger does not know.
    NotInLedger { volume: VolumeId },
    /// A connection without an attachment that is not mounted or published.
    IdleConnection { volume: VolumeId },
    /// A connection without an attachment that is mounted or published.
    UnattachedInUse { volume: VolumeId, uses: Vec<String> },
    /// An attached volume whose connection has had no device for [`WITHOUT_DEVICE_MS`].
    WithoutDevice { volume: VolumeId, state: String },
    /// A staging mount whose device is gone, and the other paths where that device is mounted.
    StaleStagingMount { volume: VolumeId, path: PathBuf, elsewhere: Vec<PathBuf> },
    /// A pod's mount whose device is gone.
    StaleTargetMount { volume: VolumeId, path: PathBuf },
    /// Another device than the volume's is mounted at its path.
    WrongDeviceMounted { volume: VolumeId, path: PathBuf, device: DeviceId },
    /// A pod's device node whose device is gone.
    StaleDeviceNode { volume: VolumeId, path: PathBuf },
    /// A pod's device node that opens another device than the volume's.
    WrongDeviceNode { volume: VolumeId, path: PathBuf, device: DeviceId },
    /// Links to block targets of a volume that is neither connected nor attached here.
    LeftoverLinks { volume: VolumeId, staging: PathBuf },
}

impl Finding {
    /// The kinds, as in metrics and logs.
    pub(crate) const KINDS: [&str; 11] = [
        "foreign_connection",
        "connection_not_in_ledger",
        "idle_connection",
        "connection_in_use_without_attachment",
        "connection_without_device",
        "dead_staging_mount",
        "dead_target_mount",
        "other_device_mounted",
        "dead_device_node",
        "other_device_node",
        "leftover_links",
    ];

    pub(crate) fn kind(&self) -> &'static str {
        let place = match self {
            Self::ForeignConnection { .. } => 0,
            Self::NotInLedger { .. } => 1,
            Self::IdleConnection { .. } => 2,
            Self::UnattachedInUse { .. } => 3,
            Self::WithoutDevice { .. } => 4,
            Self::StaleStagingMount { .. } => 5,
            Self::StaleTargetMount { .. } => 6,
            Self::WrongDeviceMounted { .. } => 7,
            Self::StaleDeviceNode { .. } => 8,
            Self::WrongDeviceNode { .. } => 9,
            Self::LeftoverLinks { .. } => 10,
        };
        Self::KINDS[place]
    }

    /// Whether both have the same kind and subject; details such as the uses may differ.
    pub(crate) fn is_about_the_same(&self, other: &Self) -> bool {
        self.kind() == other.kind() && self.subject() == other.subject()
    }

    /// The name of the volume or connection, and the path if there is one.
    fn subject(&self) -> (&str, Option<&Path>) {
        match self {
            Self::ForeignConnection { name } => (name, None),
            Self::NotInLedger { volume }
            | Self::IdleConnection { volume }
            | Self::UnattachedInUse { volume, .. }
            | Self::WithoutDevice { volume, .. } => (volume.as_str(), None),
            Self::StaleStagingMount { volume, path, .. }
            | Self::StaleTargetMount { volume, path }
            | Self::WrongDeviceMounted { volume, path, .. }
            | Self::StaleDeviceNode { volume, path }
            | Self::WrongDeviceNode { volume, path, .. }
            | Self::LeftoverLinks { volume, staging: path } => (volume.as_str(), Some(path)),
        }
    }

    pub(crate) fn is_stale_mount(&self) -> bool {
        matches!(self, Self::StaleStagingMount { .. } | Self::StaleTargetMount { .. })
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = Path::display;
        match self {
            Self::ForeignConnection { name } => write!(
                f,
                "{name} is connected but is not a volume; disconnect it manually if nothing needs it"
            ),
            Self::NotInLedger { volume } => {
                write!(
                    f,
                    "{volume} is connected but not in the ledger; disconnect it manually if nothing needs it"
                )
            }
            Self::IdleConnection { volume } => {
                write!(f, "{volume} is connected but neither attached to this node nor in use")
            }
            Self::UnattachedInUse { volume, uses } => write!(
                f,
                "{volume} is connected but not attached to this node, and still {}; stop what uses it",
                uses.join(", ")
            ),
            Self::WithoutDevice { volume, state } => {
                write!(f, "the connection of {volume} is {state}, without a device; check the server")
            }
            Self::StaleStagingMount { volume, path, elsewhere } if elsewhere.is_empty() => {
                write!(f, "{volume} is staged at {}, but its device is gone", shown(path))
            }
            Self::StaleStagingMount { volume, path, elsewhere } => write!(
                f,
                "{volume} is staged at {}, but its device is gone; restart its pods ({} other mounts)",
                shown(path),
                elsewhere.len()
            ),
            Self::StaleTargetMount { volume, path } => {
                write!(f, "{volume} is mounted at {}, but its device is gone; restart the pod", shown(path))
            }
            Self::WrongDeviceMounted { volume, path, device } => {
                write!(
                    f,
                    "{} belongs to {volume}, but has device {device} mounted; delete the pods that use it",
                    shown(path)
                )
            }
            Self::StaleDeviceNode { volume, path } => {
                write!(f, "{volume} is published at {}, but its device is gone; restart the pod", shown(path))
            }
            Self::WrongDeviceNode { volume, path, device } => {
                write!(f, "{} belongs to {volume}, but opens device {device}; restart the pod", shown(path))
            }
            Self::LeftoverLinks { volume, staging } => {
                write!(f, "{} has links to block targets, but {volume} is not connected", shown(staging))
            }
        }
    }
}

pub(crate) fn plan(facts: &NodeFacts, ledger: &Described) -> Vec<Finding> {
    let mut findings: Vec<_> =
        facts.foreign.iter().map(|name| Finding::ForeignConnection { name: name.clone() }).collect();
    findings.extend(facts.connections.iter().filter_map(|connection| of_connection(connection, ledger)));
    findings.extend(facts.paths.iter().filter_map(|path| of_path(path, facts, ledger)));
    findings
}

fn connection<'a>(facts: &'a NodeFacts, volume: &VolumeId) -> Option<&'a ConnectionFact> {
    facts.connections.iter().find(|connection| connection.volume == *volume)
}

fn of_connection(connection: &ConnectionFact, ledger: &Described) -> Option<Finding> {
    let volume = connection.volume.clone();
    match ledger.states.get(&volume)? {
        InLedger::Unknown => Some(Finding::NotInLedger { volume }),
        InLedger::Attached(_) if connection.without_device_ms >= WITHOUT_DEVICE_MS => {
            Some(Finding::WithoutDevice { volume, state: connection.state.clone() })
        }
        InLedger::Attached(_) => None,
        InLedger::NotAttached | InLedger::Revoking(_) if connection.uses.is_empty() => {
            Some(Finding::IdleConnection { volume })
        }
        InLedger::NotAttached | InLedger::Revoking(_) => {
            Some(Finding::UnattachedInUse { volume, uses: connection.uses.clone() })
        }
    }
}

fn of_path(fact: &PathFact, facts: &NodeFacts, ledger: &Described) -> Option<Finding> {
    let (volume, path) = (fact.volume.clone(), fact.path.clone());
    let connected = connection(facts, &volume);
    let own = connected.and_then(|connection| connection.device.as_ref());
    match &fact.content {
        PathContent::Mount { device, .. } | PathContent::DeviceNode { device, .. } if own == Some(device) => {
            None
        }
        PathContent::Mount { device, exists: true, .. } => {
            Some(Finding::WrongDeviceMounted { volume, path, device: device.clone() })
        }
        PathContent::Mount { staging: true, elsewhere, .. } => {
            Some(Finding::StaleStagingMount { volume, path, elsewhere: elsewhere.clone() })
        }
        PathContent::Mount { .. } => Some(Finding::StaleTargetMount { volume, path }),
        PathContent::DeviceNode { device, exists: true } => {
            Some(Finding::WrongDeviceNode { volume, path, device: device.clone() })
        }
        PathContent::DeviceNode { .. } => Some(Finding::StaleDeviceNode { volume, path }),
        PathContent::LeftoverLinks => {
            let standing = ledger.states.get(&volume)?;
            let is_left = connected.is_none() && !matches!(standing, InLedger::Attached(_));
            is_left.then_some(Finding::LeftoverLinks { volume, staging: path })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use types::Generation;

    const STATE: &str = "connecting";

    fn volume() -> VolumeId {
        VolumeId::parse("pvc-1").unwrap()
    }

    fn number(minor: u32) -> DeviceId {
        DeviceId::Number { major: 259, minor }
    }

    fn attached() -> InLedger {
        InLedger::Attached(Generation(1))
    }

    fn revoking() -> InLedger {
        InLedger::Revoking(Generation(1))
    }

    fn ledger(standing: InLedger) -> Described {
        Described { states: [(volume(), standing)].into(), ..Described::default() }
    }

    /// Connected as device 259:1, or without a device for this time.
    fn connected(without_device_ms: Option<u64>, uses: &[&str]) -> NodeFacts {
        let fact = ConnectionFact {
            volume: volume(),
            device: without_device_ms.is_none().then(|| number(1)),
            state: STATE.to_owned(),
            without_device_ms: without_device_ms.unwrap_or(0),
            uses: uses.iter().map(|text| (*text).to_owned()).collect(),
        };
        NodeFacts { connections: vec![fact], ..NodeFacts::default() }
    }

    #[test]
    fn each_connection_has_its_finding() {
        let (idle, not_in_ledger) =
            (Finding::IdleConnection { volume: volume() }, Finding::NotInLedger { volume: volume() });
        let used = Finding::UnattachedInUse { volume: volume(), uses: vec!["mounted at /a".to_owned()] };
        let lost = Finding::WithoutDevice { volume: volume(), state: STATE.to_owned() };
        let (mounted, long) = (&["mounted at /a"][..], WITHOUT_DEVICE_MS);
        let rows: [(_, &[&str], _, Option<&Finding>); 14] = [
            (None, &[], InLedger::Unknown, Some(&not_in_ledger)),
            (None, mounted, InLedger::Unknown, Some(&not_in_ledger)),
            (Some(long), &[], InLedger::Unknown, Some(&not_in_ledger)),
            (None, &[], InLedger::NotAttached, Some(&idle)),
            (None, &[], revoking(), Some(&idle)),
            (Some(0), &[], InLedger::NotAttached, Some(&idle)),
            (Some(long), &[], revoking(), Some(&idle)),
            (None, mounted, InLedger::NotAttached, Some(&used)),
            (None, mounted, revoking(), Some(&used)),
            (Some(0), mounted, revoking(), Some(&used)),
            (None, &[], attached(), None),
            (None, mounted, attached(), None),
            (Some(long - 1), &[], attached(), None),
            (Some(long), &[], attached(), Some(&lost)),
        ];
        for (without_device_ms, uses, standing, expected) in rows {
            let findings = plan(&connected(without_device_ms, uses), &ledger(standing));
            let expected: Vec<_> = expected.into_iter().cloned().collect();
            assert_eq!(findings, expected, "{without_device_ms:?} {uses:?} {standing:?}");
        }
    }

    #[test]
    fn volumes_missing_in_the_answer_have_no_finding() {
        assert_eq!(plan(&connected(None, &[]), &Described::default()), []);
        let links =
            PathFact { volume: volume(), path: "/staging".into(), content: PathContent::LeftoverLinks };
        let facts = NodeFacts { paths: vec![links], ..NodeFacts::default() };
        assert_eq!(plan(&facts, &Described::default()), []);
    }

    #[test]
    fn foreign_connections_are_reported() {
        let facts = NodeFacts { foreign: vec!["root disk".to_owned()], ..NodeFacts::default() };
        assert_eq!(
            plan(&facts, &Described::default()),
            [Finding::ForeignConnection { name: "root disk".to_owned() }]
        );
    }

    #[test]
    fn each_mount_has_its_finding() {
        let mount = |minor, exists, staging, elsewhere: &[&str]| PathContent::Mount {
            staging,
            device: number(minor),
            exists,
            elsewhere: elsewhere.iter().map(PathBuf::from).collect(),
        };
        let stale_staging = |elsewhere: &[&str]| Finding::StaleStagingMount {
            volume: volume(),
            path: "/path".into(),
            elsewhere: elsewhere.iter().map(PathBuf::from).collect(),
        };
        let stale_target = Finding::StaleTargetMount { volume: volume(), path: "/path".into() };
        let other = Finding::WrongDeviceMounted { volume: volume(), path: "/path".into(), device: number(2) };
        let rows = [
            (mount(1, true, true, &[]), true, None),
            (mount(1, true, false, &["/staging"]), true, None),
            (mount(2, false, true, &[]), true, Some(stale_staging(&[]))),
            (mount(2, false, true, &[]), false, Some(stale_staging(&[]))),
            (mount(2, false, true, &["/pod"]), false, Some(stale_staging(&["/pod"]))),
            (mount(2, false, false, &[]), true, Some(stale_target.clone())),
            (mount(2, false, false, &["/staging"]), false, Some(stale_target)),
            (mount(2, true, true, &[]), true, Some(other.clone())),
            (mount(2, true, false, &[]), false, Some(other)),
        ];
        for (content, is_connected, expected) in rows {
            assert_eq!(
                finding_for_path(content.clone(), is_connected, attached()),
                expected,
                "{content:?} {is_connected}"
            );
        }
    }

    #[test]
    fn each_device_node_and_link_has_its_finding() {
        let node = |minor, exists| PathContent::DeviceNode { device: number(minor), exists };
        let dead = Finding::StaleDeviceNode { volume: volume(), path: "/path".into() };
        let other = Finding::WrongDeviceNode { volume: volume(), path: "/path".into(), device: number(2) };
        let links = Finding::LeftoverLinks { volume: volume(), staging: "/path".into() };
        let rows = [
            (node(1, true), true, attached(), None),
            (node(2, false), true, attached(), Some(dead.clone())),
            (node(1, false), false, attached(), Some(dead)),
            (node(2, true), true, attached(), Some(other.clone())),
            (node(2, true), false, InLedger::NotAttached, Some(other)),
            (PathContent::LeftoverLinks, true, attached(), None),
            (PathContent::LeftoverLinks, false, attached(), None),
            (PathContent::LeftoverLinks, false, InLedger::NotAttached, Some(links.clone())),
            (PathContent::LeftoverLinks, false, InLedger::Unknown, Some(links)),
        ];
        for (content, is_connected, standing, expected) in rows {
            assert_eq!(
                finding_for_path(content.clone(), is_connected, standing),
                expected,
                "{content:?} {is_connected}"
            );
        }
    }

    /// The finding for this content at a path of the volume, which is connected as 259:1 or not at all.
    fn finding_for_path(content: PathContent, is_connected: bool, standing: InLedger) -> Option<Finding> {
        let mut facts = if is_connected { connected(None, &[]) } else { NodeFacts::default() };
        facts.paths.push(PathFact { volume: volume(), path: "/path".into(), content });
        let mut findings = plan(&facts, &ledger(standing));
        findings.retain(|finding| !matches!(finding, Finding::IdleConnection { .. }));
        assert!(findings.len() <= 1, "{findings:?}");
        findings.pop()
    }

    #[test]
    fn kinds_are_unique() {
        let mut names = Finding::KINDS.to_vec();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Finding::KINDS.len());
    }
}
