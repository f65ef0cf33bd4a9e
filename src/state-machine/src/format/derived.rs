//! The fields that the released layouts lack, computed from what they have: the history and its texts.
//!
//! The rules read only the fields. Below cluster version 7 a snapshot does not keep them, and a replica of a release forgets
//! a fact with its record. So they are computed here after every change, and every replica has the same ones when the version
//! is raised. From then on only the rules set them.

use std::collections::VecDeque;

use types::NodeId;

use crate::departures::Departures;
use crate::history::{BY_UNPUBLISH, DetachCause, Fact, MOVED_TO, PROVEN_OFF, Record};
use crate::state::{RestoreProgress, State};
use crate::version::NAMED_VERSION;
use crate::volume::{Attachment, ForceDetachCause, ProblemKind, Republish, Volume, VolumePhase};

impl State {
    /// Below cluster version 7, computes the fields of the ledger and of the volumes that have changed.
    pub(crate) fn derive_fields(&mut self) {
        if self.cluster_version < NAMED_VERSION {
            self.volumes.update_changed(Volume::derive_fields);
            self.restore = self.volumes.first().map(restore_progress).unwrap_or_default();
        }
    }
}

impl Volume {
    pub(crate) fn derive_fields(&mut self) {
        self.is_pristine = is_pristine(self);
        for (node, cause) in &mut self.force_detached {
            *cause = force_detach_cause(&self.history, node);
        }
        for (node, attachment) in &mut self.attachments {
            attachment.republish = republish(&self.history, node, attachment);
            if let Some(cut) = &mut attachment.cut {
                cut.cause = detach_cause(&cut.by, &cut.evidence);
            }
        }
        self.departures = Departures::default();
        for record in &mut self.history {
            if let Fact::Detached { cause, by, evidence, .. } = &mut record.fact {
                *cause = detach_cause(by, evidence);
            }
            self.departures.note(&record.fact);
        }
    }
}

fn restore_progress(first: &Volume) -> RestoreProgress {
    if let Some(problem) = first.problem.as_ref().filter(|problem| problem.kind == ProblemKind::Restoring) {
        return RestoreProgress::Running { backup: problem.message.clone() };
    }
    let complete = first.history.iter().rev().find_map(|record| {
        let Fact::Imported { from } = &record.fact else { return None };
        Some(RestoreProgress::Complete { backup: from.clone() })
    });
    complete.unwrap_or_default()
}

/// False if the oldest records are gone.
fn is_pristine(volume: &Volume) -> bool {
    let was_created = matches!(volume.phase, VolumePhase::Creating { .. })
        || volume.history.front().is_some_and(|first| matches!(first.fact, Fact::Created { .. }));
    let had_node = |record: &Record| matches!(record.fact, Fact::Attached { .. } | Fact::Imported { .. });
    was_created && !volume.history.iter().any(had_node)
}

fn force_detach_cause(history: &VecDeque<Record>, marked: &NodeId) -> ForceDetachCause {
    let why = history.iter().rev().find_map(|record| {
        let Fact::Revoked { node, why } = &record.fact else { return None };
        (node == marked).then_some(why)
    });
    if why.is_some_and(|why| why.starts_with(MOVED_TO)) {
        ForceDetachCause::Moved
    } else {
        ForceDetachCause::Fault
    }
}

fn republish(history: &VecDeque<Record>, node: &NodeId, attachment: &Attachment) -> Republish {
    let mut records = history.iter().enumerate();
    let import = records.clone().find(|(_, record)| matches!(record.fact, Fact::Imported { .. }));
    let Some((imported, _)) = import.filter(|(_, record)| attachment.since <= record.at) else {
        return Republish::NotNeeded;
    };
    let grant = Fact::Attached { node: node.clone(), generation: attachment.generation };
    match records.find(|(_, record)| record.fact == grant) {
        None => Republish::Needed,
        Some((granted, record)) if imported < granted => Republish::Answered { at: record.at },
        Some(_) => Republish::NotNeeded,
    }
}

fn detach_cause(by: &str, evidence: &str) -> DetachCause {
    match (by, evidence) {
        (BY_UNPUBLISH, PROVEN_OFF) => DetachCause::Reported,
        (BY_UNPUBLISH, _) => DetachCause::Unpublished,
        _ => DetachCause::Forced,
    }
}
