//! What is wrong with each pool, from this replica's measurement and the leader's findings.

use proto::operator::v1;
use replica::ReplicaStatus;
use state_machine::{Severity, State, Topic};

use crate::csi_service::tenant::held_bytes;
use crate::operator::view::outage_of;
use crate::pools::Appliance;

/// The last words that the comparison, the client, a failed login and the server put before an error.
const LAYER_ENDS: &[&str] = &[
    "the leader cannot compare the ledger with the appliance: ",
    "the appliance is unavailable: ",
    "Its output: rds-csi: ",
    "the server cannot write to its pool: ",
];

/// A pool that can promise no more than this share of its space is full.
const FULL_PERCENT: u64 = 5;

pub(crate) struct Pool {
    pub(crate) name: String,
    pub(crate) findings: Vec<v1::Finding>,
    pub(crate) outage: Option<Outage>,
    /// What new volumes can still get, if the pool is open and full.
    pub(crate) last_bytes: Option<u64>,
    /// What young entries of the trash hold.
    pub(crate) held_bytes: u64,
}

pub(crate) struct Outage {
    pub(super) cause: String,
    /// The controller that cannot use the pool.
    pub(super) seen_by: String,
}

impl Pool {
    pub(super) fn new(
        own: &Appliance,
        measured: Option<&v1::Appliance>,
        findings: &[v1::Finding],
        status: &ReplicaStatus,
        ledger: &State,
    ) -> Self {
        let name = own.name.to_string();
        let findings = Vec::from_iter(findings.iter().filter(|found| found.appliance == name).cloned());
        let of_leader = outage_of(own, ledger).map(|error| (error, "the leader"));
        let failed = measured.filter(|measured| measured.space.is_none());
        let of_replica = failed.map(|measured| (measured.problem.clone(), status.name.as_str()));
        let of_executor = (status.leader == Some(status.id) && own.metrics.is_unreached())
            .then(|| (format!("the server does not answer{}", own.note()), "the leader"));
        // The pair's finding says why the floating address does not answer.
        let of_pair = findings.iter().find(|found| is_error(found) && found.subject == Topic::Pair.kind());
        let outage = of_leader.or(of_replica).or(of_executor).map(|(error, seen_by)| Outage {
            cause: cause_of(of_pair.map_or(error.as_str(), |found| found.message.as_str())).to_owned(),
            seen_by: seen_by.to_owned(),
        });
        let capacity = own.capacity(ledger).or(own.monitor.capacity());
        let full =
            capacity.filter(|found| !own.settings.closed && is_full(found.free_bytes, found.total_bytes));
        Self {
            name,
            findings,
            outage,
            last_bytes: full.map(|found| found.free_bytes),
            held_bytes: capacity.map_or(0, held_bytes),
        }
    }
}

pub(crate) fn is_full(free_bytes: u64, total_bytes: u64) -> bool {
    free_bytes <= total_bytes / 100 * FULL_PERCENT
}

pub(crate) fn is_error(finding: &v1::Finding) -> bool {
    finding.severity == Severity::Error.name()
}

/// An appliance's error without what the layers between have put before it.
pub(crate) fn cause_of(error: &str) -> &str {
    LAYER_ENDS.iter().fold(error, |rest, end| rest.split_once(end).map_or(rest, |(_, inner)| inner))
}
