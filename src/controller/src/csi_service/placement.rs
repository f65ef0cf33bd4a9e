//! Which appliance gets a new volume (`docs/pools.md`). The choice is part of the command, so the ledger has it before anything
//! is created, and refuses a second one. The figures are the servers' own, and the chosen server has the last word.

mod candidates;
mod class;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use backend::Capacity;
use csi::parse;
use proto::csi::v1;
use replica::ReplicaStatus;
use state_machine::{Refusal, Source, State, Topic};
use tasks::Instant;
use text::units;
use tonic::Status;

use super::ControllerService;
use super::snapshots::CANNOT_COPY;
use super::tenant::{held_bytes, offered_bytes, urgent_room_bytes};
use crate::csi_service::status;
use crate::pools::appliance::OPTIONAL_READ_TIMEOUT;
use crate::pools::choices::{Choice, Chooser};
use crate::pools::{Appliance, join, roster};
use candidates::Candidates;
pub(super) use class::Class;

/// The leader's errors that concern a whole appliance.
const DISABLING: [Topic; 4] = [Topic::Pair, Topic::Identity, Topic::Exports, Topic::Comparison];
/// Time between two looks while an appliance is being measured.
const MEASUREMENT_POLL: Duration = Duration::from_millis(20);
const COPY_STAYS: &str = "a copy stays in the pool of its source: put a golden image into this pool too, or use CDI's strategy `copy`";

impl Appliance {
    /// Whether the leader has found an error for which the pool can get no volume.
    pub(crate) fn is_disabled(&self, ledger: &State) -> bool {
        self.error_about(ledger, &DISABLING).is_some()
    }
}

/// The least one wins. If the volume fits nowhere, the pool with the most room gives the refusal.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_too_small: bool,
    has_refused: bool,
    /// The position among the preferred topologies.
    place: usize,
    is_risky: bool,
    takes_held_entries: bool,
    takes_entries: bool,
    room_bytes: Reverse<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Need {
    bytes: u64,
    is_preallocated: bool,
    is_urgent: bool,
}

impl Need {
    fn fits(self, capacity: Capacity) -> bool {
        self.bytes <= capacity.room_bytes(self.is_preallocated)
            || self.is_urgent && self.bytes <= urgent_room_bytes(capacity, self.is_preallocated)
    }
}

impl Rank {
    fn of(capacity: Capacity, need: Need, place: usize, has_refused: bool) -> Self {
        let Need { bytes, is_preallocated, .. } = need;
        let fits = need.fits(capacity);
        let beside_trash = capacity.room_beside_trash_bytes(is_preallocated);
        let beside_held = capacity.room_bytes(is_preallocated);
        // So the refusal comes from a pool in which a purge would help, and names its entries.
        let without_trash = urgent_room_bytes(capacity, is_preallocated);
        let room_bytes =
            [beside_trash, beside_held].into_iter().find(|room| bytes <= *room).unwrap_or(without_trash);
        Self {
            is_too_small: !fits,
            has_refused: fits && has_refused,
            place: if fits { place } else { 0 },
            is_risky: fits && capacity.is_risky_for(bytes),
            takes_held_entries: bytes > beside_held,
            takes_entries: bytes > beside_trash,
            room_bytes: Reverse(room_bytes),
        }
    }
}

impl ControllerService {
    /// At least one, whatever their space. It does not matter with which appliance's defaults `wanted` was parsed.
    pub(super) async fn candidates(
        &self,
        class: &Class<'_>,
        wanted: &parse::CreateVolume,
        requirement: Option<&v1::TopologyRequirement>,
        deadline: Instant,
    ) -> Result<Candidates<'_>, Status> {
        // An appliance that has failed before it had anything of the volume need not be the one.
        let earlier = self.replica.read_local(|state| {
            let kept = state.volume(&wanted.volume).filter(|it| !it.is_unstarted() || it.problem.is_none());
            class.get(&kept?.appliance)
        });
        let (mut pools, is_read_only) = (Candidates::new(&self.appliances), wanted.parameters.is_read_only);
        let why = if is_read_only { "without the snapshot" } else { "not in the class" };
        pools.keep(why, |one| class.get(&one.name).is_some());
        if let Some(earlier) = earlier {
            pools.keep("an earlier request has chosen", |one| one.name == earlier.name);
            pools.is_decided = true;
        } else if let Some(source) = &wanted.source {
            let beside = self.beside(source, class, wanted, deadline).await?;
            pools.keep(COPY_STAYS, |one| one.name == beside.name);
        }
        let version = self.replica.read_local(State::cluster_version);
        pools.narrow("no Linux server", |one| check_abilities(one, wanted, version))?;
        // Such a class has always meant its Linux servers, if it has any.
        let has_whole_trash = |one: &Appliance| one.backend().trash_for(None).is_some();
        if wanted.parameters.trash_seconds > Some(0) && pools.left.iter().any(|one| has_whole_trash(one)) {
            pools.keep("no Linux server", has_whole_trash);
        }
        pools.narrow("not reached from the claim's node", |one| Ok(one.topology.check(requirement)?))?;
        if earlier.is_none() {
            // A backup tool reads snapshots through such volumes, and they take no space.
            pools.narrow("closed", |one| if is_read_only { Ok(()) } else { check_is_open(one) })?;
            let status = self.replica.status();
            pools.narrow("not in the settings of all replicas", |one| self.check_is_listed(one, &status))?;
        }
        Ok(pools)
    }

    /// The best of the candidates. Its space is taken for as long as the [`Choice`] lives.
    pub(super) async fn choose<'a>(
        &'a self,
        pools: &Candidates<'a>,
        wanted: &parse::CreateVolume,
        requirement: Option<&v1::TopologyRequirement>,
        deadline: Instant,
    ) -> Result<(&'a Arc<Appliance>, Choice<'a>), Status> {
        if pools.left.len() > 1 {
            self.await_measurements(pools, deadline).await;
        }
        let preferred = requirement.map(|requirement| &requirement.preferred[..]).unwrap_or_default();
        let takes_space = !(wanted.parameters.is_read_only || pools.is_decided);
        let bytes = if takes_space { wanted.size.required.bytes() } else { 0 };
        let need =
            Need { bytes, is_preallocated: wanted.parameters.is_preallocated, is_urgent: pools.is_urgent };
        let chooser = self.appliances.choices.lock();
        if let Some(same) = pools.left.iter().find(|one| chooser.has_chosen(&wanted.volume, &one.name)) {
            return Ok((same, chooser.choose(&wanted.volume, &same.name, 0)));
        }
        let rank = |one: &Appliance, ledger: &State| {
            let place = preferred.iter().take_while(|it| !one.topology.is_reached_from(it)).count();
            let has_refused = ledger.has_abandoned_creation(&wanted.volume, &one.name);
            Some(Rank::of(capacity(one, ledger, &chooser)?, need, place, has_refused))
        };
        let best = match pools.left[..] {
            [only] => Some(only),
            _ => self.replica.read_local(|ledger| {
                let ranked = pools.left.iter().filter_map(|one| Some((rank(one, ledger)?, *one)));
                ranked.min_by(|one, other| one.0.cmp(&other.0)).map(|(_, one)| one)
            }),
        };
        let Some(best) = best else {
            let names = join(pools.left.iter().copied());
            let why = format!("none of the pools {names} answers and is in order; see `kubectl rds status`");
            return Err(pools.explain(None, &Status::unavailable(why)));
        };
        Ok((best, chooser.choose(&wanted.volume, &best.name, bytes)))
    }

    /// After a refusal: keeps the other candidates that have room for the volume, and returns whether there is one.
    pub(super) async fn has_alternative(
        &self,
        pools: &mut Candidates<'_>,
        refused_by: &Appliance,
        wanted: &parse::CreateVolume,
        deadline: Instant,
    ) -> bool {
        pools.keep("has refused, too", |one| one.name != refused_by.name);
        self.await_measurements(pools, deadline).await;
        let is_preallocated = wanted.parameters.is_preallocated;
        let need = Need { bytes: wanted.size.required.bytes(), is_preallocated, is_urgent: pools.is_urgent };
        for one in pools.left.clone() {
            let why = match self.present_capacity(one) {
                Some(capacity) if need.fits(capacity) => continue,
                Some(capacity) => describe_room(capacity, is_preallocated),
                None => "no answer, or an error in `kubectl rds status`".to_owned(),
            };
            pools.keep(&why, |other| other.name != one.name);
        }
        !pools.left.is_empty()
    }

    /// After a start, the pool that answers first would otherwise get all claims that have waited.
    async fn await_measurements(&self, pools: &Candidates<'_>, deadline: Instant) {
        let until = tasks::now() + OPTIONAL_READ_TIMEOUT.min(tasks::until(deadline) / 2);
        let is_awaited = |ledger: &State| {
            pools.left.iter().any(|one| one.monitor.is_awaited() && !one.is_disabled(ledger))
        };
        while tasks::now() < until && self.replica.read_local(is_awaited) {
            tasks::sleep(MEASUREMENT_POLL).await;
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

    pub(super) fn check_is_listed(
        &self,
        appliance: &Appliance,
        status: &ReplicaStatus,
    ) -> Result<(), Status> {
        let unlisted =
            self.replica.read_local(|ledger| roster::why_unlisted(status, ledger, &appliance.name));
        unlisted.map_or(Ok(()), |why| Err(Status::unavailable(why)))
    }

    /// What `GetCapacity` reports of the pool, if that is known.
    pub(super) fn offered_bytes(&self, appliance: &Appliance, is_preallocated: bool) -> Option<u64> {
        Some(offered_bytes(self.present_capacity(appliance)?, is_preallocated))
    }

    fn present_capacity(&self, appliance: &Appliance) -> Option<Capacity> {
        let chooser = self.appliances.choices.lock();
        self.replica.read_local(|ledger| capacity(appliance, ledger, &chooser))
    }
}

fn describe_room(capacity: Capacity, is_preallocated: bool) -> String {
    let room = units::rounded_size(capacity.room_bytes(is_preallocated));
    match held_bytes(capacity) {
        0 => format!("room for {room}"),
        held => format!(
            "room for {room}; the trash holds {}, see `kubectl rds trash` and `purge`",
            units::rounded_size(held)
        ),
    }
}

/// `None` unless the appliance answers this replica, and the leader finds it in order.
fn capacity(appliance: &Appliance, ledger: &State, chooser: &Chooser<'_>) -> Option<Capacity> {
    let capacity = appliance.capacity(ledger).filter(|_| !appliance.is_disabled(ledger))?;
    Some(capacity.less(chooser.unrecorded_bytes(ledger, &appliance.name)))
}

fn check_is_open(appliance: &Appliance) -> Result<(), Status> {
    if !appliance.settings.closed {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "appliances.{}.closed: this pool gets no new volumes; use a StorageClass with another pool. A clone or a \
         restore stays in this pool, so copy its source instead (docs/pools.md)",
        appliance.name
    )))
}

fn check_abilities(appliance: &Appliance, wanted: &parse::CreateVolume, version: u32) -> Result<(), Status> {
    let backend = appliance.backend();
    if wanted.source.is_some() && backend.copies.is_none() {
        let why = appliance.about(CANNOT_COPY.to_owned());
        return Err(Status::invalid_argument(format!("volume_content_source: is not supported: {why}")));
    }
    if wanted.parameters.trash_seconds > Some(0) {
        let Some(trash) = &backend.trash else {
            return Err(Status::invalid_argument(
                "parameters[trashSeconds]: the pool has no trash, and deletes at once",
            ));
        };
        // A leader of release 0.4.0 would delete the volume at once.
        if trash.is_optional() && version < state_machine::REPLACEMENT_VERSION {
            return Err(Status::failed_precondition(
                "parameters[trashSeconds]: on RouterOS, it needs the upgrade of all controllers to be finished",
            ));
        }
    }
    if wanted.parameters.is_preallocated && !backend.is_thin {
        return Err(Status::invalid_argument("parameters[preallocated]: needs a Linux server"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(free_bytes: u64, writable_bytes: u64) -> Capacity {
        let preallocatable_bytes = free_bytes.min(writable_bytes);
        Capacity { writable_bytes, preallocatable_bytes, ..Capacity::allocated(1_000, free_bytes) }
    }

    #[test]
    fn overcommitment_wins_only_while_the_data_has_room() {
        for (writable, bytes, is_preallocated, wins) in
            [(800, 10, false, true), (60, 10, false, false), (300, 400, false, false), (800, 10, true, false)]
        {
            let rank =
                |capacity| Rank::of(capacity, Need { bytes, is_preallocated, is_urgent: false }, 0, false);
            assert_eq!(rank(pool(2_000, writable)) < rank(pool(980, 1_000)), wins, "{writable} {bytes}");
        }
    }

    #[test]
    fn a_pool_that_has_refused_comes_after_those_with_room_and_before_the_others() {
        let rank = |free, has_refused| Rank::of(pool(free, 1_000), need(false), 0, has_refused);
        assert!([rank(100, false), rank(900, true), rank(99, true), rank(98, false)].is_sorted());
    }

    fn need(is_urgent: bool) -> Need {
        Need { bytes: 100, is_preallocated: false, is_urgent }
    }

    #[test]
    fn room_beside_the_trash_comes_first_and_only_an_urgent_volume_fits_into_held_entries() {
        let with_trash = |free, bytes, held_bytes| {
            let trash = Some(backend::TrashTotals { bytes, held_bytes, ..Default::default() });
            Capacity { trash, ..pool(free, 1_000) }
        };
        let (beside, old, held, small) =
            (pool(100, 1_000), with_trash(900, 850, 0), with_trash(0, 950, 950), pool(99, 1_000));
        for is_urgent in [false, true] {
            let ranks =
                [beside, old, held, small].map(|capacity| Rank::of(capacity, need(is_urgent), 0, false));
            assert!(ranks.is_sorted(), "{ranks:#?}");
            assert_eq!(ranks.map(|rank| rank.is_too_small), [false, false, !is_urgent, true]);
        }
    }
}
