//! Whether a volume on the appliance is an orphan, and whether it can be removed. The first rule that matches
//! decides.

use std::time::Duration;

/// The reason to keep an object whose file this driver did not name.
pub(crate) const FOREIGN_FILE_NAME: &str = "its file name does not have this driver's format";

/// Whether a volume has a PersistentVolume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PersistentVolume {
    /// It has one.
    Present,
    /// All PersistentVolumes have been listed, and there is none for it.
    Absent,
    /// The watch is broken or not complete.
    Unknown { why: String },
    /// Kubernetes is not watched.
    NotWatched,
}

/// The nodes that have a volume connected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeConnections {
    /// None, or the volume is not exported.
    None,
    /// By the last report of these nodes.
    On { nodes: String },
    /// There is no current report from a node that may have it connected.
    Unknown { why: String },
}

/// The facts about one object on the appliance.
#[derive(Debug, Clone)]
pub(crate) struct Facts {
    pub(crate) in_ledger: bool,
    pub(crate) persistent_volume: PersistentVolume,
    /// This ledger has a record of creating it, and no longer has the volume.
    pub(crate) created_here: bool,
    /// It is under a path that is declared exclusive to this installation.
    pub(crate) is_exclusive: bool,
    /// Its file has the name that this driver gives to a volume's file.
    pub(crate) has_driver_file_name: bool,
    /// There are no more orphans under exclusive paths than volumes in the ledger. Else the ledger may have
    /// lost volumes.
    pub(crate) is_ledger_complete: bool,
    pub(crate) connections: NodeConnections,
    /// For how long it has been seen in every pass.
    pub(crate) seen_for: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// In use: not an orphan.
    Needed,
    /// Possibly an orphan, but not removable.
    Kept { why: String },
    /// An orphan that can be removed.
    Removable { because: &'static str },
}

impl Verdict {
    fn kept(why: impl Into<String>) -> Self {
        Self::Kept { why: why.into() }
    }

    pub(crate) fn is_removable(&self) -> bool {
        matches!(self, Self::Removable { .. })
    }
}

pub(crate) fn decide(facts: &Facts, grace: Duration) -> Verdict {
    if facts.in_ledger || facts.persistent_volume == PersistentVolume::Present {
        return Verdict::Needed;
    }
    if !facts.has_driver_file_name {
        return Verdict::kept(FOREIGN_FILE_NAME);
    }
    if !facts.created_here && !facts.is_exclusive {
        return Verdict::kept(
            "this ledger did not create it, and its directory is not in orphans.exclusive_volume_paths: it \
             may belong to another installation",
        );
    }
    match &facts.persistent_volume {
        PersistentVolume::Unknown { why } => {
            return Verdict::kept(format!("cannot check whether it has a PersistentVolume: {why}"));
        }
        // A restored ledger lacks the volumes that were created after its backup; only their
        // PersistentVolumes show them.
        PersistentVolume::NotWatched => {
            return Verdict::kept(
                "cannot check whether it has a PersistentVolume: set kubernetes.enabled or remove it by hand",
            );
        }
        PersistentVolume::Absent | PersistentVolume::Present => {}
    }
    if !facts.created_here && !facts.is_ledger_complete {
        return Verdict::kept(
            "there are more orphans than volumes in the ledger, which may be incomplete: see docs/recover.md",
        );
    }
    match &facts.connections {
        NodeConnections::On { nodes } => return Verdict::kept(format!("connected on {nodes}")),
        NodeConnections::Unknown { why } => {
            return Verdict::kept(format!("cannot check whether a node has it connected: {why}"));
        }
        NodeConnections::None => {}
    }
    // Two passes have to see it, even without a grace period.
    if facts.seen_for < grace || facts.seen_for.is_zero() {
        return Verdict::kept(format!("seen for {} s of {} s", facts.seen_for.as_secs(), grace.as_secs()));
    }
    let because = if facts.created_here {
        "this ledger created it and no longer has it"
    } else {
        "its directory is declared exclusive, and neither the ledger nor a PersistentVolume has it"
    };
    Verdict::Removable { because }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(300);

    /// Removable by its record in the ledger and by its path.
    fn orphan() -> Facts {
        Facts {
            in_ledger: false,
            persistent_volume: PersistentVolume::Absent,
            created_here: true,
            is_exclusive: true,
            has_driver_file_name: true,
            is_ledger_complete: true,
            connections: NodeConnections::None,
            seen_for: GRACE,
        }
    }

    fn by_path() -> Facts {
        Facts { created_here: false, ..orphan() }
    }

    fn unknown() -> PersistentVolume {
        PersistentVolume::Unknown { why: "the watch is broken".to_owned() }
    }

    fn reason(facts: &Facts) -> String {
        match decide(facts, GRACE) {
            Verdict::Needed => "needed".to_owned(),
            Verdict::Kept { why } => why,
            Verdict::Removable { because } => format!("remove: {because}"),
        }
    }

    #[test]
    fn each_fact_has_its_verdict() {
        let seconds = Duration::from_secs;
        let on = NodeConnections::On { nodes: "node-a".to_owned() };
        let unknown_node = NodeConnections::Unknown { why: "node-b has no session".to_owned() };
        let present = PersistentVolume::Present;
        let rows = [
            ("the ledger has it", Facts { in_ledger: true, ..orphan() }, "needed"),
            ("a PV has it", Facts { persistent_volume: present.clone(), ..orphan() }, "needed"),
            ("a PV has it, by path", Facts { persistent_volume: present, ..by_path() }, "needed"),
            ("another file", Facts { has_driver_file_name: false, ..orphan() }, "file name"),
            ("of another installation", Facts { is_exclusive: false, ..by_path() }, "another installation"),
            ("PVs unknown", Facts { persistent_volume: unknown(), ..orphan() }, "watch is broken"),
            ("PVs unknown, by path", Facts { persistent_volume: unknown(), ..by_path() }, "watch is broken"),
            (
                "no Kubernetes, by path",
                Facts { persistent_volume: PersistentVolume::NotWatched, ..by_path() },
                "set kubernetes.enabled",
            ),
            (
                "no Kubernetes, created here",
                Facts { persistent_volume: PersistentVolume::NotWatched, ..orphan() },
                "set kubernetes.enabled",
            ),
            ("incomplete ledger", Facts { is_ledger_complete: false, ..by_path() }, "may be incomplete"),
            (
                "incomplete ledger, created here",
                Facts { is_ledger_complete: false, ..orphan() },
                "remove: this ledger",
            ),
            ("connected", Facts { connections: on, ..orphan() }, "connected on node-a"),
            ("perhaps connected", Facts { connections: unknown_node, ..by_path() }, "node-b has no session"),
            ("young", Facts { seen_for: seconds(299), ..orphan() }, "seen for 299 s of 300 s"),
            ("not exclusive", Facts { is_exclusive: false, ..orphan() }, "remove: this ledger"),
            ("by path", by_path(), "remove: its directory"),
            ("old", Facts { seen_for: seconds(9_999), ..orphan() }, "remove: this ledger"),
        ];
        let wrong: Vec<_> = rows
            .iter()
            .map(|(name, facts, expected)| (name, reason(facts), expected))
            .filter(|(_, reason, expected)| !reason.contains(*expected))
            .collect();
        assert!(wrong.is_empty(), "{wrong:#?}");
    }

    #[test]
    fn the_first_pass_removes_nothing_even_without_a_grace_period() {
        let facts = Facts { seen_for: Duration::ZERO, ..orphan() };
        assert!(!decide(&facts, Duration::ZERO).is_removable());
    }
}
