//! What a volume remembers of the nodes that have lost it, for the leader's decisions about connections and exports that may
//! have outlived their attachments.

use serde::{Deserialize, Serialize};
use types::{NodeId, is_default};

use crate::history::{DetachCause, Fact};

/// The most nodes in each list.
const MAX_NODES: usize = 8;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Departures {
    /// Oldest first.
    #[serde(default, skip_serializing_if = "is_default")]
    unreported: Vec<NodeId>,
    /// The nodes that have lost the volume since its import or restore. `None` without one, and once they are too many.
    #[serde(default, skip_serializing_if = "is_default")]
    since_import: Option<Vec<NodeId>>,
}

impl Departures {
    /// The latest nodes whose last attachment ended without their own report that they had disconnected.
    pub fn unreported(&self) -> &[NodeId] {
        &self.unreported
    }

    /// Whether an earlier ledger may have left an export to this node; `None` is a node that is not known. A detachment ends
    /// all of the volume's exports to its node.
    pub fn may_have_earlier_export(&self, node: Option<&NodeId>) -> bool {
        self.since_import.as_ref().is_some_and(|detached| node.is_none_or(|node| !detached.contains(node)))
    }

    /// Whether this ledger has detached the node since it imported the volume, and so has cut each earlier export to it.
    pub fn has_left_since_import(&self, node: &NodeId) -> bool {
        self.since_import.as_ref().is_some_and(|detached| detached.contains(node))
    }

    pub(crate) fn note(&mut self, fact: &Fact) {
        if let Fact::Imported { .. } = fact {
            self.since_import = Some(Vec::new());
        }
        let Fact::Detached { node, cause, .. } = fact else { return };
        self.unreported.retain(|other| other != node);
        if *cause != DetachCause::Reported {
            self.unreported.push(node.clone());
        }
        if self.unreported.len() > MAX_NODES {
            self.unreported.remove(0);
        }
        if let Some(detached) = self.since_import.as_mut().filter(|detached| !detached.contains(node)) {
            detached.push(node.clone());
        }
        self.since_import.take_if(|detached| detached.len() > MAX_NODES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: usize) -> NodeId {
        NodeId::parse(&format!("node-{number}")).unwrap()
    }

    fn detached(number: usize, cause: DetachCause) -> Fact {
        Fact::Detached { node: node(number), cause, by: String::new(), evidence: String::new() }
    }

    #[test]
    fn a_node_is_unreported_until_it_reports_or_others_take_its_place() {
        let mut departures = Departures::default();
        departures.note(&detached(0, DetachCause::Forced));
        departures.note(&detached(1, DetachCause::Unpublished));
        assert_eq!(departures.unreported(), [node(0), node(1)]);
        departures.note(&detached(0, DetachCause::Reported));
        assert_eq!(departures.unreported(), [node(1)]);
        (2..2 + MAX_NODES).for_each(|number| departures.note(&detached(number, DetachCause::Forced)));
        assert_eq!(departures.unreported(), (2..2 + MAX_NODES).map(node).collect::<Vec<_>>());
    }

    #[test]
    fn after_an_import_each_node_may_have_an_earlier_export_until_it_is_detached() {
        let mut departures = Departures::default();
        let may_have = |departures: &Departures| {
            [Some(&node(0)), Some(&node(99)), None].map(|node| departures.may_have_earlier_export(node))
        };
        departures.note(&detached(0, DetachCause::Reported));
        assert_eq!(may_have(&departures), [false; 3]);
        departures.note(&Fact::Imported { from: String::new() });
        assert_eq!(may_have(&departures), [true; 3]);
        (0..100).for_each(|_| departures.note(&detached(0, DetachCause::Reported)));
        assert_eq!(may_have(&departures), [false, true, true]);
        (1..=MAX_NODES).for_each(|number| departures.note(&detached(number, DetachCause::Reported)));
        assert_eq!(may_have(&departures), [false; 3]);
    }
}
