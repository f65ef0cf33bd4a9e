//! Which appliance gets a new volume (`docs/pools.md`). The choice is part of the command, so the ledger has it before anything
//! is created, and refuses a second one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use csi::parse::{self, Pools};
use csi::status;
use proto::csi::v1;
use replica::ReplicaStatus;
use state_machine::{ApplianceName, Refusal, Source, State, Topic};
use tonic::Status;

use super::ControllerService;
use super::snapshots::CANNOT_COPY;
use crate::appliance::OPTIONAL_READ_TIMEOUT;
use crate::appliances::{Appliance, join, roster};
use crate::platform::Platform;

/// The parameters whose value fits one appliance only.
const ENDPOINT_KEYS: [&str; 2] = ["nvmeAddress", "nvmePort"];
/// The leader's errors that concern a whole appliance.
const DISABLING: [Topic; 4] = [Topic::Pair, Topic::Identity, Topic::Exports, Topic::Comparison];
/// Time between two looks while no appliance is measured yet.
const MEASUREMENT_POLL: Duration = Duration::from_millis(20);

/// The appliances that a StorageClass may use: at least one.
pub(super) struct Class<'a> {
    pub(super) first: &'a Arc<Appliance>,
    pub(super) all: Vec<&'a Arc<Appliance>>,
}

impl<'a> Class<'a> {
    pub(super) fn get(&self, name: &ApplianceName) -> Option<&'a Arc<Appliance>> {
        self.all.iter().copied().find(|one| one.name == *name)
    }
}

/// Keeps the candidates that `check` accepts; fails with the first refusal if that leaves none.
fn narrow(
    candidates: &mut Vec<&Arc<Appliance>>,
    check: impl Fn(&Appliance) -> Result<(), Status>,
) -> Result<(), Status> {
    let mut first = None;
    candidates.retain(|one| check(one).map_err(|refusal| first.get_or_insert(refusal).code()).is_ok());
    first.filter(|_| candidates.is_empty()).map_or(Ok(()), Err)
}

impl<P: Platform> ControllerService<P> {
    pub(super) fn class(&self, parameters: &BTreeMap<String, String>) -> Result<Class<'_>, Status> {
        let (pools, known) = (Pools::parse(parameters)?, &self.appliances);
        let refuse = |problem: &str| {
            Status::invalid_argument(format!("{}: {problem}; the pools are {}", pools.field(), known.names()))
        };
        let all: Vec<_> = match &pools {
            Pools::Unset => {
                known.get(&ApplianceName::default()).map_or_else(|| known.iter().collect(), |it| vec![it])
            }
            Pools::Named(names) => {
                let find = |name| known.get(name).ok_or_else(|| refuse(&format!("there is no pool {name}")));
                names.iter().map(find).collect::<Result<_, _>>()?
            }
            Pools::Labelled(labels) => {
                let has_all = |one: &&Arc<Appliance>| {
                    labels.iter().all(|(key, value)| one.settings.labels.get(key) == Some(value))
                };
                known.iter().filter(has_all).collect()
            }
        };
        let first = *all.first().ok_or_else(|| refuse("no pool has these labels"))?;
        if let Some(key) = ENDPOINT_KEYS.iter().find(|key| all.len() > 1 && parameters.contains_key(**key)) {
            return Err(Status::invalid_argument(format!(
                "parameters[{key}]: fits one pool, but the class has {}; remove it, or name one in `pools`",
                join(all)
            )));
        }
        Ok(Class { first, all })
    }

    /// The appliance for a volume that `wanted` describes, whichever defaults it was parsed with.
    pub(super) async fn place<'a>(
        &self,
        class: &Class<'a>,
        wanted: &parse::CreateVolume,
        requirement: Option<&v1::TopologyRequirement>,
        deadline: Instant,
    ) -> Result<&'a Arc<Appliance>, Status> {
        // An appliance that has failed before it had anything of the volume need not be the one.
        let earlier = self.replica.read_local(|state| {
            let kept = state.volume(&wanted.volume).filter(|it| !it.is_unstarted() || it.problem.is_none());
            class.get(&kept?.appliance)
        });
        let mut candidates = match (earlier, &wanted.source) {
            (Some(earlier), _) => vec![earlier],
            (None, Some(source)) => vec![self.beside(source, class, wanted, deadline).await?],
            (None, None) => class.all.clone(),
        };
        narrow(&mut candidates, |one| check_abilities(one, wanted))?;
        narrow(&mut candidates, |one| Ok(one.topology.check(requirement)?))?;
        if earlier.is_none() {
            let status = self.replica.status();
            // A backup tool reads snapshots through such volumes, and they take no space.
            let is_exempt = wanted.parameters.is_read_only;
            narrow(&mut candidates, |one| self.check_is_open(one, &status, is_exempt))?;
        }
        if let [only] = candidates[..] {
            return Ok(only);
        }
        let preferred = requirement.map(|requirement| &requirement.preferred[..]).unwrap_or_default();
        let until = deadline.min(P::now() + OPTIONAL_READ_TIMEOUT);
        loop {
            let rooms = self.rooms(&candidates);
            if let Some(best) = roomiest(&rooms, preferred, wanted.size.required.bytes()) {
                return Ok(best);
            }
            if P::now() >= until {
                return Err(Status::unavailable(format!(
                    "none of the pools {} answers and is in order; see `kubectl rds status`",
                    join(candidates)
                )));
            }
            P::sleep(MEASUREMENT_POLL).await;
        }
    }

    /// The appliance of a copy. The ledger answers a request whose source does not exist.
    async fn beside<'a>(
        &self,
        source: &Source,
        class: &Class<'a>,
        wanted: &parse::CreateVolume,
        deadline: Instant,
    ) -> Result<&'a Arc<Appliance>, Status> {
        let find = |state: &State| {
            let existing = state.volume(&wanted.volume).map(|volume| &volume.appliance);
            state.appliance_of(source).or(existing).cloned()
        };
        let Some(appliance) = self.read(deadline, find).await? else { return Ok(class.first) };
        class.get(&appliance).ok_or_else(|| {
            let refusal = Refusal::SourceElsewhere { of: source.clone(), appliance };
            Status::invalid_argument(format!(
                "volume_content_source: {}",
                status::of_refusal(&refusal).message()
            ))
        })
    }

    pub(super) fn check_is_open(
        &self,
        appliance: &Appliance,
        status: &ReplicaStatus,
        may_be_closed: bool,
    ) -> Result<(), Status> {
        let name = &appliance.name;
        if appliance.settings.closed && !may_be_closed {
            return Err(Status::resource_exhausted(format!(
                "appliances.{name}.closed: this pool gets no new volumes; use a StorageClass with another pool. A clone or a \
                 restore stays in this pool, so copy its source instead (docs/pools.md)"
            )));
        }
        let unlisted = self.replica.read_local(|ledger| roster::why_unlisted(status, ledger, name));
        unlisted.map_or(Ok(()), |why| Err(Status::unavailable(why)))
    }

    /// The free bytes of those appliances that answer this replica, and that the leader finds in order.
    pub(super) fn rooms<'a>(&self, appliances: &[&'a Arc<Appliance>]) -> Vec<(&'a Arc<Appliance>, u64)> {
        self.replica.read_local(|ledger| {
            let is_usable = |one: &&&Arc<Appliance>| one.error_about(ledger, &DISABLING).is_none();
            appliances
                .iter()
                .filter(is_usable)
                .filter_map(|one| Some((*one, one.free_bytes(ledger)?)))
                .collect()
        })
    }
}

fn check_abilities(appliance: &Appliance, wanted: &parse::CreateVolume) -> Result<(), Status> {
    let backend = appliance.backend();
    if wanted.source.is_some() && backend.copies.is_none() {
        let why = appliance.about(CANNOT_COPY.to_owned());
        return Err(Status::invalid_argument(format!("volume_content_source: is not supported: {why}")));
    }
    if wanted.parameters.is_preallocated && !backend.is_thin {
        return Err(Status::invalid_argument(
            "parameters[preallocated]: needs a Linux server as the appliance",
        ));
    }
    Ok(())
}

/// The one with the most room in the first preferred topology in which the volume fits. If it fits nowhere, the appliance with the
/// most room gives the refusal.
fn roomiest<'a>(
    rooms: &[(&'a Arc<Appliance>, u64)],
    preferred: &[v1::Topology],
    size_bytes: u64,
) -> Option<&'a Arc<Appliance>> {
    let rank = |(one, free_bytes): &&(&Arc<Appliance>, u64)| {
        let place = preferred.iter().position(|topology| one.topology.is_reached_from(topology));
        let place = if *free_bytes < size_bytes { usize::MAX } else { place.unwrap_or(preferred.len()) };
        (place, Reverse(*free_bytes))
    };
    rooms.iter().min_by_key(rank).map(|(one, _)| *one)
}
