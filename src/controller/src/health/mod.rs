//! The one list of problems behind `ctl status`, the status page, `explain`, and the metric `rds_csi_problems` with its alerts.

mod pools;
mod problems;

use std::time::UNIX_EPOCH;

use proto::operator::v1;
use replica::ReplicaStatus;
use state_machine::{State, VolumeId};

use crate::operator::messages::findings;
use crate::operator::view::{Answers, View};
pub(crate) use pools::{Pool, cause_of, is_error, is_full};
use problems::Problems;

/// `measured` is a result of [`View::appliances`]. If it is empty, the measurements of the background count.
pub(crate) fn pools(
    view: &View,
    status: &ReplicaStatus,
    ledger: &State,
    measured: &[v1::Appliance],
) -> Vec<Pool> {
    let found = findings(&view.appliances, status, ledger);
    let own = view.appliances.iter().enumerate();
    own.map(|(index, one)| Pool::new(one, measured.get(index), &found, status, ledger)).collect()
}

/// It waits for no other machine.
pub(crate) fn problems(view: &View, measured: &[v1::Appliance]) -> Vec<v1::Problem> {
    let status = view.replica.status();
    let ledger = view.replica.read_local(State::clone);
    let name_of = |volume: &VolumeId| {
        let claim = view.observer.index().claim(volume).known();
        claim.map_or_else(|| volume.to_string(), |claim| claim.to_string())
    };
    let mut problems = Problems::default();
    problems.add_controllers(&status);
    problems.add_hold(view.hold.reason());
    problems.add_pools(&pools(view, &status, &ledger, measured));
    for pool in view.appliances.iter() {
        let (count, names) = pool.early_removals();
        problems.add_early_removals(pool.name.as_str(), count, names);
    }
    let schedules = view.observer.index().schedules(UNIX_EPOCH + tasks::since_1970());
    for schedule in schedules {
        problems.add_schedule(&schedule.name, schedule.problem.as_deref());
    }
    problems.add_nodes(&view.nodes(&ledger, &Answers::new()));
    for node in ledger.nodes().keys() {
        let paths = view.sessions.paths_of(node);
        problems.add_open_port(node, &paths.open_port);
        problems.add_lacks(node, &paths.lacks);
        for volume in &paths.stalled {
            // A node that was cut off may still try to connect.
            if ledger.volume(volume).is_some_and(|volume| volume.attachments.contains_key(node)) {
                problems.add_stall(node, volume, name_of(volume));
            }
        }
    }
    problems.add_findings(&findings(&view.appliances, &status, &ledger));
    for volume in ledger.volumes().unsettled() {
        problems.add_volume(volume, &name_of(&volume.id));
    }
    problems.into_list()
}
