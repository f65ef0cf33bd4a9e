//! The names of replicas that have left the membership.
//!
//! `ctl replicas replace ID` may be repeated after the new replica has replaced the dead one. The membership does not
//! have the dead ID any more; the name behind it tells which replica is the successor. `ctl replicas remove ID` may be
//! repeated too, and must fail for an ID that never was a member. Kept in memory: after a restart a repetition is refused.

use std::collections::VecDeque;

use storage::StoredMembership;

const MAX_REMEMBERED: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct PastMembers {
    seen: VecDeque<(u64, String)>,
}

impl PastMembers {
    pub(crate) fn record(&mut self, membership: &StoredMembership) {
        for (id, node) in membership.nodes() {
            if self.name(*id).is_some() {
                continue;
            }
            if self.seen.len() == MAX_REMEMBERED {
                self.seen.pop_front();
            }
            self.seen.push_back((*id, node.name.clone()));
        }
    }

    /// The name of the present or past member `id`.
    pub(crate) fn name(&self, id: u64) -> Option<&str> {
        self.seen.iter().find(|(seen, _)| *seen == id).map(|(_, name)| name.as_str())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use storage::{Membership, ReplicaNode};

    use super::*;

    fn record(members: &mut PastMembers, id: u64, name: &str) {
        let node = ReplicaNode { name: name.to_owned(), address: String::new() };
        let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, node)])).unwrap();
        members.record(&StoredMembership::new(None, membership));
    }

    #[test]
    fn past_members_are_remembered_up_to_a_limit() {
        let mut members = PastMembers::default();
        record(&mut members, 1, "a");
        record(&mut members, 2, "b");
        assert_eq!((members.name(1), members.name(2), members.name(3)), (Some("a"), Some("b"), None));
        for id in 3..3 + MAX_REMEMBERED as u64 - 1 {
            record(&mut members, id, "c");
        }
        assert_eq!((members.name(1), members.name(2)), (None, Some("b")));
        assert_eq!(members.seen.len(), MAX_REMEMBERED);
    }
}
