//! Checks of a replica's directory before openraft starts on it: whether it is this replica's, and whether it was rolled
//! back ([`crate::rollback::promises`]).
//!
//! The other replicas are asked once. A rolled-back disk is abandoned, and the replica starts as a new one. If no replica
//! answers, as when all start at once, openraft starts without taking part, and `bootstrap` goes on asking.

use std::time::Duration;

use planted::Bug;
use proto::peer::v1::IdentifyRequest;

use crate::config::Settings;
use crate::error::StartError;
use crate::host::{Directory, Host, Identity, ReplicaTypes};
use crate::membership::bootstrap::{JoinDecision, ask_all, decide};
use crate::membership::report::Report;
use crate::rollback::disk_state::{DiskState, Participation, check_disk};
use crate::rollback::promises::{Promise, Promises};

/// How long the others may take to answer before openraft starts. If all start at once, none of them answers.
const OPENING_TIMEOUT: Duration = Duration::from_millis(500);

/// A directory that openraft can start on.
pub(crate) struct Opened<C: ReplicaTypes> {
    pub(crate) directory: Directory<C>,
    /// What the others remember.
    pub(crate) promises: Promises,
    pub(crate) participation: Participation,
}

/// Opens the directory and checks it.
pub(crate) async fn open<C: ReplicaTypes>(
    host: &C::Host,
    settings: &Settings,
) -> Result<Opened<C>, StartError> {
    let mut directory = host.open().await?;
    if let Some(error) = directory.foreign.take().filter(|_| !planted::is(Bug::ForeignDirectory)) {
        return Err(error.into());
    }
    let (name, data_dir) = (settings.name.clone(), directory.path.clone());
    if directory.identity.is_removed() {
        return Err(StartError::Removed { replica_id: directory.identity.replica_id(), name, data_dir });
    }
    let own = Report::before_start(settings, &directory);
    let reports =
        ask_all::<C>(host, settings, &directory.membership, IdentifyRequest::default(), OPENING_TIMEOUT)
            .await;
    let mut promises = Promises::default();
    promises.learn(&own, reports.values().flatten());
    let held = Promise::held_in::<C>(&directory.log, &directory.machine);
    let disk = check_disk(&own, held, &promises, reports.values().flatten());
    let why = match (decide(&own, false, &reports), disk) {
        (JoinDecision::Foreign(why), _) => return Err(StartError::Foreign { name, data_dir, why }),
        (JoinDecision::Superseded(why), _) | (_, DiskState::RolledBack { why, replaceable: true, .. }) => why,
        (_, disk) => {
            if disk != DiskState::Unknown {
                directory.identity.set_lost(disk.lost().map(Promise::into_record))?;
            }
            return Ok(Opened { directory, promises, participation: disk.participation() });
        }
    };
    tracing::error!(name, "{why}; abandoning its data, and starting as a new replica");
    directory.identity.abandon(&why)?;
    drop(directory);
    Ok(Opened { directory: host.open().await?, promises, participation: Participation::Full })
}
