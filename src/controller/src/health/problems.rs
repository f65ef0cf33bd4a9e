//! Collects problems: each cause once, followed by what it affects.

use proto::operator::v1;
use proto::problem::Code;
use replica::ReplicaStatus;
use state_machine::{AttachmentPhase, MigrationPhase, NodeId, Problem, ProblemKind, Topic, Volume, VolumeId};
use text::units;

use super::pools::{Outage, Pool, cause_of, is_error};
use crate::operator::messages::IMPORT;
use crate::operator::not_ready_reason;

/// For each code, so that many problems of one kind hide no other kind.
const MAX_CAUSES: usize = 200;
/// Further effects of a cause are only counted.
const MAX_NAMED_EFFECTS: usize = 4;
const MORE: &str =
    "there are more problems of this kind; see `kubectl rds volumes`, `nodes` and `status -o json`";

#[derive(Default)]
pub(super) struct Problems(Vec<v1::Problem>);

impl Problems {
    pub(super) fn add_controllers(&mut self, status: &ReplicaStatus) {
        for member in status.members.iter().filter(|member| member.answering == Some(false)) {
            let name = &member.name;
            self.add(Code::ControllerUnreachable, name, &format!("{name} does not answer the leader"));
        }
        if let Some(reason) = not_ready_reason(status) {
            self.add(Code::NoQuorum, "", &reason);
        }
    }

    pub(super) fn add_hold(&mut self, reason: Option<String>) {
        if let Some(why) = reason {
            self.add(Code::ImportUnfinished, "", &format!("nothing is created, attached or detached: {why}"));
        }
    }

    pub(super) fn add_pools(&mut self, pools: &[Pool]) {
        for Pool { name, outage, last_bytes, held_bytes, .. } in pools {
            if let Some(Outage { cause, seen_by }) = outage {
                affect(
                    self.add(Code::PoolUnavailable, name, cause),
                    format!("pool {name} is unavailable to {seen_by}"),
                );
            } else if let Some(left) = last_bytes.map(units::rounded_size) {
                let mut cause = format!(
                    "pool {name} is full: {left} left for new volumes; add space, or delete volumes or snapshots"
                );
                if *held_bytes > 0 {
                    let held = units::rounded_size(*held_bytes);
                    cause = format!(
                        "{cause}. The trash holds {held}: `kubectl rds trash` lists its entries, and `purge` removes one"
                    );
                }
                self.add(Code::PoolFull, name, &cause);
            }
        }
    }

    /// `names` may have fewer than `count`.
    pub(super) fn add_early_removals(&mut self, pool: &str, count: u64, names: Vec<String>) {
        if count == 0 {
            return;
        }
        let cause = format!(
            "the trash of pool {pool} has removed deleted data before its time; `kubectl rds trash` says why, and `purge` \
             acknowledges each entry"
        );
        let problem = self.add(Code::TrashRemovedEarly, pool, &cause);
        names.into_iter().for_each(|name| affect(problem, name));
    }

    pub(super) fn add_schedule(&mut self, name: &str, problem: Option<&str>) {
        if let Some(cause) = problem {
            affect(self.add(Code::ScheduleFailed, name, cause), format!("schedule {name}"));
        }
    }

    pub(super) fn add_nodes(&mut self, nodes: &[v1::Node]) {
        for node in nodes {
            let v1::Node { id, problem, recovery, .. } = node;
            if !problem.is_empty() {
                affect(self.add(Code::NodeDuplicate, id, problem), format!("node {id}"));
            }
            if node.is_lost() {
                let next = if recovery.is_empty() { "check the node and its plugin" } else { recovery };
                self.add(
                    Code::NodeSilent,
                    id,
                    &format!("node {id} has volumes, but does not report; {next}"),
                );
            } else if !recovery.is_empty() {
                self.add(Code::NodeRecovery, id, &format!("node {id}: {recovery}"));
            }
        }
    }

    /// `why` is empty if the port is closed.
    pub(super) fn add_open_port(&mut self, node: &NodeId, why: &str) {
        if !why.is_empty() {
            self.add(
                Code::StoragePortOpen,
                node.as_str(),
                &format!("pods on node {node} may reach the storage port: {why}"),
            );
        }
    }

    pub(super) fn add_lacks(&mut self, node: &NodeId, lacks: &str) {
        if !lacks.is_empty() {
            self.add(Code::NodeUnfit, node.as_str(), &format!("on node {node}, {lacks}"));
        }
    }

    pub(super) fn add_stall(&mut self, node: &NodeId, volume: &VolumeId, name: String) {
        let cause =
            format!("I/O on node {node} has made no progress for a minute; check the server and the network");
        let problem = self.add(Code::IoStalled, node.as_str(), &cause);
        problem.volume_ids.push(volume.to_string());
        affect(problem, name);
    }

    /// Call it after [`Self::add_pools`].
    pub(super) fn add_findings(&mut self, findings: &[v1::Finding]) {
        for found in findings {
            let v1::Finding { severity, subject, message, appliance } = found;
            let is_outage =
                is_error(found) && [Topic::Comparison.kind(), Topic::Pair.kind()].contains(&subject.as_str());
            if is_outage && self.find(Code::PoolUnavailable, appliance).is_some() {
                continue;
            }
            let code = match subject.as_str() {
                IMPORT => Code::ImportUnfinished,
                _ if is_error(found) => Code::PoolError,
                _ => Code::PoolWarning,
            };
            let place = if appliance.is_empty() { String::new() } else { format!(" of pool {appliance}") };
            affect(self.add(code, appliance, message), format!("{severity}: {subject}{place}"));
        }
    }

    /// Call it last, so that a volume that waits for a pool or a node is an effect of that problem.
    pub(super) fn add_volume(&mut self, volume: &Volume, name: &str) {
        let pool = volume.appliance.as_str();
        match &volume.problem {
            Some(failure) if volume.replacement.is_some() => self.add_stuck_rollback(volume, failure, name),
            Some(failure) => self.add_failure(pool, failure, name.to_owned()),
            None => {}
        }
        for (node, attachment) in &volume.attachments {
            if let Some(failure) = &attachment.problem {
                self.add_failure(pool, failure, format!("{name} on {node}"));
            } else if attachment.phase == AttachmentPhase::Revoking {
                let problem = match self.find(Code::NodeSilent, node.as_str()) {
                    Some(silence) => silence,
                    None => self.add(
                        Code::VolumeWaits,
                        pool,
                        &format!("there is no proof yet that {node} is disconnected"),
                    ),
                };
                affect(problem, format!("{name} waits to be detached"));
            }
        }
        if volume.migration.as_ref().is_some_and(|migration| migration.phase != MigrationPhase::Active) {
            affect(self.add(Code::MigrationOverdue, "", "a migration is overdue"), name.to_owned());
        }
    }

    /// Errors first.
    pub(super) fn into_list(mut self) -> Vec<v1::Problem> {
        self.0.sort_by_key(|problem| !problem.is_error());
        self.0
    }

    fn add_stuck_rollback(&mut self, volume: &Volume, failure: &Problem, name: &str) {
        let cause = format!(
            "a rollback waits, and none of its volumes can be attached: {}. It goes on by itself; `kubectl rds ctl rollback \
             --give-up VOLUME` ends it",
            cause_of(&failure.message)
        );
        affect(self.add(Code::RollbackWaits, volume.appliance.as_str(), &cause), name.to_owned());
    }

    fn add_failure(&mut self, pool: &str, failure: &Problem, effect: String) {
        let problem = match self.find(Code::PoolUnavailable, pool) {
            Some(outage) if failure.kind == ProblemKind::Unavailable => outage,
            Some(_) | None => self.add(Code::VolumeWaits, pool, cause_of(&failure.message)),
        };
        affect(problem, effect);
    }

    fn find(&mut self, code: Code, subject: &str) -> Option<&mut v1::Problem> {
        self.0.iter_mut().find(|one| one.is(code) && one.subject == subject)
    }

    /// Unless it is listed already.
    fn add(&mut self, code: Code, subject: &str, cause: &str) -> &mut v1::Problem {
        let is_same = |one: &v1::Problem| one.is(code) && one.subject == subject && one.cause == cause;
        if let Some(index) = self.0.iter().position(is_same) {
            return &mut self.0[index];
        }
        if cause != MORE && self.0.iter().filter(|one| one.is(code)).count() >= MAX_CAUSES {
            return self.add(code, "", MORE);
        }
        let index = self.0.len();
        self.0.push(v1::Problem {
            code: code.name().to_owned(),
            severity: code.severity().to_owned(),
            subject: subject.to_owned(),
            cause: cause.to_owned(),
            ..v1::Problem::default()
        });
        &mut self.0[index]
    }
}

fn affect(problem: &mut v1::Problem, effect: String) {
    if problem.effects.len() < MAX_NAMED_EFFECTS {
        problem.effects.push(effect);
    } else {
        problem.unnamed_effects += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_listed_once_and_many_warnings_hide_no_error() {
        let mut problems = Problems::default();
        for number in 0..3_000 {
            affect(problems.add(Code::VolumeWaits, "", "the disk is full"), format!("v{number}"));
            problems.add(Code::VolumeWaits, "", &format!("cause {number}"));
        }
        problems.add(Code::NoQuorum, "", "no quorum");
        let lines = Vec::from_iter(problems.into_list().iter().map(v1::Problem::line));
        assert_eq!(lines[..3], ["no quorum", "the disk is full (v0; v1; v2; v3; and 2996 more)", "cause 0"]);
        assert_eq!(lines.len(), MAX_CAUSES + 2);
    }

    #[test]
    fn only_a_failed_schedule_and_a_listed_removal_are_problems() {
        let mut problems = Problems::default();
        problems.add_schedule("hourly", None);
        problems.add_schedule("daily", Some("its last run was refused"));
        problems.add_early_removals("fast", 0, Vec::new());
        problems.add_early_removals("slow", 1, vec!["shop/db".to_owned()]);
        let [schedule, removal] = &problems.into_list()[..] else { panic!("not two problems") };
        assert!(schedule.is(Code::ScheduleFailed) && schedule.subject == "daily", "{schedule:?}");
        assert!(removal.is(Code::TrashRemovedEarly) && removal.line().ends_with("(shop/db)"), "{removal:?}");
    }
}
