//! The replicas' lists of appliances (`docs/design.md`, Several appliances). Each replica writes its own into the ledger. A new
//! appliance is used once all have it, so whoever leads can serve each volume.

use std::collections::BTreeSet;
use std::time::Duration;

use replica::{Replica, ReplicaStatus};
use state_machine::{ApplianceName, Command, Finding, Severity, State};

use super::Appliances;
use crate::leading::Duty;

/// The kind of the findings of [`mistakes`].
pub(crate) const SETTINGS: &str = "settings";

/// Time between two looks at the ledger.
const INTERVAL: Duration = Duration::from_secs(2);
/// The same while the ledger does not have this replica's list.
const RETRY: Duration = Duration::from_millis(100);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) fn describe_missing(name: &ApplianceName) -> String {
    format!(
        "appliances.{name}: is missing from this replica's settings, but the ledger has volumes or snapshots there; add it \
         again, close it, and remove it once it is empty"
    )
}

/// Why an appliance cannot be taken into use yet.
pub(crate) fn why_unlisted(status: &ReplicaStatus, ledger: &State, name: &ApplianceName) -> Option<String> {
    let lacking = status.members.iter().find(|member| !ledger.is_listed_by(&member.name, name))?;
    Some(format!(
        "appliances.{name}: is not in the settings of replica {}, so it gets no new volumes; start all replicas with the same \
         pools and this version of the driver",
        lacking.name
    ))
}

/// The appliances that are in use, and not in this replica's settings.
pub(crate) fn missing<'a>(own: &'a Appliances, ledger: &'a State) -> impl Iterator<Item = &'a ApplianceName> {
    not_in_settings(own, ledger).filter(|name| ledger.is_in_use(name))
}

/// Without the default appliance that each ledger has, unless something is known about it.
fn not_in_settings<'a>(own: &'a Appliances, ledger: &'a State) -> impl Iterator<Item = &'a ApplianceName> {
    let others = ledger.appliances().filter(|(name, _)| own.get(name).is_none());
    let known = others.filter(|(name, known)| {
        !name.is_default() || **known != Default::default() || ledger.volumes().totals(name).count > 0
    });
    known.map(|(name, _)| name)
}

/// What is wrong with the lists, as this replica sees it.
pub(crate) fn mistakes(
    own: &Appliances,
    status: &ReplicaStatus,
    ledger: &State,
) -> Vec<(ApplianceName, Finding)> {
    let missing = BTreeSet::from_iter(missing(own, ledger).cloned());
    let mut names =
        BTreeSet::from_iter(status.members.iter().flat_map(|member| ledger.list_of(&member.name)));
    names.extend(own.iter().map(|one| one.name.clone()).chain(missing.clone()));
    let mistake = |name: ApplianceName| {
        let message = if missing.contains(&name) {
            describe_missing(&name)
        } else if ledger.appliance(&name).pair.is_some()
            && own.get(&name).is_some_and(|one| one.pair.is_none())
        {
            format!(
                "appliances.{name}: is a mirrored pair, but this replica's settings lack `pair`, so I/O would stop at the loss of either server; add it. If it is one server again, run `rds-csi ctl pair forget --pool {name}`"
            )
        } else {
            why_unlisted(status, ledger, &name)?
        };
        Some((name, Finding { severity: Severity::Error, message }))
    };
    names.into_iter().filter_map(mistake).collect()
}

fn names_of(own: &Appliances) -> BTreeSet<ApplianceName> {
    own.iter().map(|one| one.name.clone()).collect()
}

/// Keeps this replica's list in the ledger. Never returns.
pub(crate) async fn keep_listed(replica: Replica, own: Appliances) {
    let (names, name) = (names_of(&own), replica.status().name);
    loop {
        if replica.read_local(|ledger| ledger.list_of(&name)) == names {
            tasks::sleep(INTERVAL).await;
            continue;
        }
        let command = Command::ListAppliances { replica: name.clone(), names: names.clone() };
        if replica.read_local(State::cluster_version) >= command.since_version() {
            // The next look shows whether it has worked.
            let _ = replica.propose(command, tasks::now() + ANSWER_TIMEOUT).await;
        }
        tasks::sleep(RETRY).await;
    }
}

/// Looks for appliances of the ledger that are not in the leader's settings.
pub(crate) struct Strangers {
    pub(crate) replica: Replica,
    pub(crate) own: Appliances,
}

#[tonic::async_trait]
impl Duty<u64> for Strangers {
    async fn run(&self, _: u64) {
        let Self { replica, own } = self;
        loop {
            tasks::sleep(INTERVAL).await;
            let status = replica.status();
            let is_listed = replica.read_local(|ledger| ledger.list_of(&status.name)) == names_of(own);
            if is_listed && own.leading().has_quorum(&status) {
                for name in replica.read_local(|ledger| Vec::from_iter(not_in_settings(own, ledger).cloned()))
                {
                    settle(replica, &status, name).await;
                }
            }
        }
    }
}

/// What a leader does about an appliance of the ledger that is not in its settings.
async fn settle(replica: &Replica, status: &ReplicaStatus, appliance: ApplianceName) {
    let ledger = replica.read_local(State::clone);
    let others = status.members.iter().filter(|member| member.id != status.id);
    let (listing, lacking): (Vec<_>, Vec<_>) =
        others.partition(|member| ledger.is_listed_by(&member.name, &appliance));
    if ledger.is_in_use(&appliance) {
        tracing::error!("{}", describe_missing(&appliance));
        // Only if each successor can serve it: leadership would go round in circles otherwise.
        if lacking.is_empty()
            && !listing.is_empty()
            && let Err(error) = replica.hand_over(ANSWER_TIMEOUT).await
        {
            tracing::warn!(error, "cannot leave the leadership to a replica that has all pools");
        }
    } else if listing.is_empty() {
        let forget = Command::ForgetAppliance { appliance: appliance.clone() };
        if replica.propose_as_leader(status.term, forget).await.is_ok_and(|it| it.into_result().is_ok()) {
            tracing::info!(%appliance, "removed an empty pool from the ledger");
        }
    }
}
