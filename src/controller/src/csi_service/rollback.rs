//! Rollbacks, for operators. The ledger decides and the leader carries them out; `checks` asks the pools first, so that a dry
//! run fails as the real request would.

mod checks;

use std::collections::BTreeMap;

use proto::operator::v1;
use replica::Decided;
use state_machine::{
    Command, Entry, Generation, MAX_REPLACED_VOLUMES, NewData, OperationStatus, ProblemKind, Refusal,
    ReplacementNeed, Response, SnapshotId, State, Volume, VolumeId, WantedData,
};
use tasks::Instant;
use tonic::Status;

use super::ControllerService;
use super::wait::{accepted, wait_for};
use crate::csi_service::status;
use crate::operator::field;

/// One volume of a request.
struct Part<'a> {
    volume: &'a Volume,
    wanted: WantedData,
    need: ReplacementNeed,
    /// Of a source that was checked: its size in bytes, and its time in ms since 1970.
    found: Option<(u64, u64)>,
}

impl ControllerService {
    pub async fn rollback(
        &self,
        asked: &v1::RollbackRequest,
        by: &str,
        deadline: Instant,
    ) -> Result<v1::RollbackReply, Status> {
        self.require_replacements(deadline).await?;
        let ledger = self.read(deadline, State::clone).await?;
        if let Some(refusal) = ledger.unfinished_import() {
            return Err(status::of_refusal(&refusal));
        }
        let mut volumes = if asked.give_up {
            self.give_up(asked, &ledger, by, deadline).await?
        } else {
            self.replace(asked, &ledger, by, deadline).await?
        };
        for row in &mut volumes {
            let Ok(id) = VolumeId::parse(&row.volume_id) else { continue };
            let names = self.observer.names_of(&[&id]).pop().flatten();
            row.names =
                names.map(|(claim, vms)| v1::Names { namespace: claim.namespace, claim: claim.name, vms });
        }
        Ok(v1::RollbackReply { applied: asked.apply, volumes })
    }

    async fn replace(
        &self,
        asked: &v1::RollbackRequest,
        ledger: &State,
        by: &str,
        deadline: Instant,
    ) -> Result<Vec<v1::RolledBack>, Status> {
        if let Some(rows) = earlier_answer(asked, ledger) {
            return Ok(rows);
        }
        let seed = asked.request_id.unwrap_or_else(tasks::random);
        let parts = tasks::timeout_at(deadline, self.checked_parts(asked, ledger, deadline)).await;
        let parts =
            parts.map_err(|_| Status::unavailable("a server has not answered in time; try again"))??;
        let entry = Entry { at: ledger.clock(), command: command_of(&parts, seed) };
        if storage::check_entry_size(&entry).is_err() {
            return Err(Status::invalid_argument("volumes: are too many for one rollback; name fewer"));
        }
        if !asked.apply {
            return Ok(parts.iter().map(Part::planned).collect());
        }
        let Decided { response, index, .. } = self.propose(entry.command, deadline).await?;
        if let Response::Refused(refusal) = &response {
            // An earlier attempt may have ended since the ledger was read.
            let answer = self.read(deadline, |state| earlier_answer(asked, state)).await?;
            return answer.ok_or_else(|| status::of_refusal(refusal));
        }
        let mut generation = None;
        if let Response::Pending { generation: running } = response {
            let volumes = Vec::from_iter(
                parts.iter().map(|part| format!("{} to {}", part.volume.id, part.wanted.source)),
            );
            tracing::warn!(by, generation = running.0, volumes = volumes.join(", "), "rolling volumes back");
            generation = Some(running);
        }
        let after = self.await_replacement(generation, index, deadline).await?;
        parts.iter().map(|part| part.ended(&after, generation)).collect()
    }

    async fn checked_parts<'a>(
        &self,
        asked: &v1::RollbackRequest,
        ledger: &'a State,
        deadline: Instant,
    ) -> Result<Vec<Part<'a>>, Status> {
        let mut parts = parts_of(asked, ledger)?;
        self.confirm_met(ledger, &mut parts).await?;
        let verdict = ledger.clone().apply(Entry { at: ledger.clock(), command: command_of(&parts, 0) });
        match verdict.into_result() {
            Err(Refusal::StillAttached { .. }) if asked.assume_detached => {}
            verdict => verdict.map_err(|refusal| status::of_refusal(&refusal))?,
        }
        self.check_not_half_done(&parts).await?;
        self.check_in_pools(ledger, &mut parts, deadline).await?;
        Ok(parts)
    }

    async fn give_up(
        &self,
        asked: &v1::RollbackRequest,
        ledger: &State,
        by: &str,
        deadline: Instant,
    ) -> Result<Vec<v1::RolledBack>, Status> {
        let ([target], true) = (&asked.volumes[..], asked.apply) else {
            return Err(Status::invalid_argument("give_up: needs apply, and exactly one volume"));
        };
        let volume = volume_of(target, ledger)?;
        let (id, generation) = (volume.id.clone(), volume.generation);
        if volume.replacement.is_none() {
            return Err(Status::failed_precondition(format!(
                "volume {id} has no running rollback; `kubectl rds volume {id} --history` shows how its last one ended"
            )));
        }
        let command = Command::GiveUpReplacement { volume: id.clone(), generation, by: by.to_owned() };
        let Decided { index, .. } = accepted(self.propose(command, deadline).await?)?;
        tracing::warn!(by, volume = %id, generation = generation.0, "giving a rollback up");
        // The usual reason to give up is a pool that does not answer, so its volumes must not delay the list.
        let has_tried_all = |state: &State| {
            state.replaced_together(generation).all(|held| held.problem.is_some()).then_some(())
        };
        wait_for(&self.replica, index, deadline - tasks::until(deadline) / 4, has_tried_all).await?;
        Ok(self.replica.read_local(|after| given_up_rows(ledger, after, generation)))
    }

    /// The first state from the log entry `index` on in which the replacement holds no volume.
    async fn await_replacement(
        &self,
        generation: Option<Generation>,
        index: u64,
        deadline: Instant,
    ) -> Result<State, Status> {
        let is_running =
            |state: &State| generation.is_some_and(|it| state.replaced_together(it).next().is_some());
        let ended = |state: &State| (!is_running(state)).then(|| state.clone());
        if let Some(state) = wait_for(&self.replica, index, deadline, ended).await? {
            return Ok(state);
        }
        let cause = self.replica.read_local(|state| {
            let mut held = state.replaced_together(generation?);
            held.find_map(|volume| Some(format!(" ({}: {})", volume.id, volume.problem.as_ref()?.message)))
        });
        Err(Status::unavailable(format!(
            "the rollback has not ended yet{}; the controllers go on with it, and none of its volumes is attached until \
             then. Repeat the command to wait for it",
            cause.unwrap_or_default()
        )))
    }
}

fn given_up_rows(before: &State, after: &State, generation: Generation) -> Vec<v1::RolledBack> {
    let describe = |held: &Volume| {
        let running = held.replacement.as_deref()?;
        let (state, kept) = match after.replacement_status(&held.id, generation) {
            OperationStatus::Succeeded => ("done", Some(&running.kept)),
            OperationStatus::Running | OperationStatus::Retrying(_) => ("unknown", None),
            OperationStatus::Abandoned(_) | OperationStatus::Overtaken | OperationStatus::Gone => {
                ("abandoned", None)
            }
        };
        Some(row(held, &running.wanted, state, kept))
    };
    before.replaced_together(generation).filter_map(describe).collect()
}

/// If an attempt of this very request has succeeded. A waiting pod attaches the volumes at once, and the ledger would take the
/// retry for a new rollback.
fn earlier_answer(asked: &v1::RollbackRequest, ledger: &State) -> Option<Vec<v1::RolledBack>> {
    let request = asked.request_id?;
    let (mut rows, mut is_done) = (Vec::new(), false);
    for target in &asked.volumes {
        let volume = volume_of(target, ledger).ok()?;
        let last = volume.last_replacement.as_deref()?;
        is_done |= last.request == request;
        let state = if last.request == request { "done" } else { "unchanged" };
        rows.push(row(volume, &last.wanted, state, Some(&last.kept)));
    }
    is_done.then_some(rows)
}

impl Part<'_> {
    fn planned(&self) -> v1::RolledBack {
        let kept = |replacement: &Option<Box<state_machine::Replacement>>| {
            replacement.as_ref().map(|it| it.kept.clone())
        };
        let (state, kept) = match self.need {
            ReplacementNeed::New => ("planned", None),
            ReplacementNeed::Running(_) => ("running", kept(&self.volume.replacement)),
            ReplacementNeed::Met => ("unchanged", kept(&self.volume.last_replacement)),
        };
        self.row(state, kept.as_ref())
    }

    /// `generation` is that of the replacement which the request has begun or joined.
    fn ended(&self, after: &State, generation: Option<Generation>) -> Result<v1::RolledBack, Status> {
        let id = &self.volume.id;
        let last = after.volume(id).and_then(|volume| volume.last_replacement.as_deref());
        let status = generation.map(|generation| after.replacement_status(id, generation));
        match (status, last.filter(|last| last.wanted.source == self.wanted.source)) {
            (Some(OperationStatus::Succeeded), Some(last)) => Ok(self.row("done", Some(&last.kept))),
            (Some(OperationStatus::Abandoned(problem)), _) => Err(match problem.kind {
                ProblemKind::Superseded => {
                    Status::aborted(format!("volume {id} was not rolled back: {}", problem.message))
                }
                ProblemKind::Full => {
                    Status::resource_exhausted(format!("nothing was changed: {}", problem.message))
                }
                ProblemKind::Conflict
                | ProblemKind::Rejected
                | ProblemKind::Unavailable
                | ProblemKind::Restoring => {
                    Status::failed_precondition(format!("nothing was changed: {}", problem.message))
                }
            }),
            (None, Some(last)) => Ok(self.row("unchanged", Some(&last.kept))),
            (Some(_), Some(last)) if self.need != ReplacementNeed::New || !last.was_attached => {
                Ok(self.row("unchanged", Some(&last.kept)))
            }
            _ => Err(Status::aborted(format!(
                "volume {id} has changed again during this request; see `kubectl rds volume {id} --history`"
            ))),
        }
    }

    fn row(&self, state: &str, kept: Option<&VolumeId>) -> v1::RolledBack {
        v1::RolledBack {
            source_unix_ms: self.found.map(|(_, time)| time),
            grows: self.found.is_some_and(|(bytes, _)| bytes < self.volume.size.bytes()),
            ..row(self.volume, &self.wanted, state, kept)
        }
    }
}

fn row(volume: &Volume, wanted: &WantedData, state: &str, kept: Option<&VolumeId>) -> v1::RolledBack {
    v1::RolledBack {
        volume_id: volume.id.to_string(),
        appliance: volume.appliance.to_string(),
        source: wanted.source.to_string(),
        state: state.to_owned(),
        kept_entry_id: kept.map(ToString::to_string).unwrap_or_default(),
        node_ids: volume.attachments.keys().map(ToString::to_string).collect(),
        ..v1::RolledBack::default()
    }
}

fn command_of(parts: &[Part<'_>], seed: u64) -> Command {
    let volumes = BTreeMap::from_iter(parts.iter().map(|part| (part.volume.id.clone(), part.wanted.clone())));
    Command::BeginReplacement { volumes, seed }
}

fn parts_of<'a>(asked: &v1::RollbackRequest, ledger: &'a State) -> Result<Vec<Part<'a>>, Status> {
    if !(1..=MAX_REPLACED_VOLUMES).contains(&asked.volumes.len()) {
        return Err(Status::invalid_argument(format!(
            "volumes: must have 1 to {MAX_REPLACED_VOLUMES} entries"
        )));
    }
    if asked.apply && asked.assume_detached {
        return Err(Status::invalid_argument("assume_detached: is only for a dry run"));
    }
    let mut parts = Vec::<Part<'_>>::new();
    for target in &asked.volumes {
        let volume = volume_of(target, ledger)?;
        if parts.iter().any(|part| part.volume.id == volume.id) {
            return Err(Status::invalid_argument(format!("volumes: has {} twice", volume.id)));
        }
        let wanted = wanted_by(target, volume)?;
        let need =
            ledger.replacement_need(&volume.id, &wanted).map_err(|refusal| status::of_refusal(&refusal))?;
        parts.push(Part { volume, wanted, need, found: None });
    }
    Ok(parts)
}

fn volume_of<'a>(target: &v1::RollbackTarget, ledger: &'a State) -> Result<&'a Volume, Status> {
    let volume = field("volume_id", VolumeId::parse(&target.volume_id))?;
    ledger.volume(&volume).ok_or_else(|| status::of_refusal(&Refusal::VolumeNotFound { volume }))
}

fn wanted_by(target: &v1::RollbackTarget, volume: &Volume) -> Result<WantedData, Status> {
    let source = match (target.snapshot_id.as_str(), target.entry_id.as_str(), target.undo) {
        ("", "", true) => return undo_of(volume),
        (snapshot, "", false) if !snapshot.is_empty() => {
            NewData::Snapshot(field("snapshot_id", SnapshotId::parse(snapshot))?)
        }
        ("", entry, _) if !entry.is_empty() => NewData::Entry(field("entry_id", VolumeId::parse(entry))?),
        _ => {
            let id = &volume.id;
            return Err(Status::invalid_argument(format!(
                "volume {id}: give one of snapshot_id, entry_id and undo"
            )));
        }
    };
    Ok(WantedData { is_undo: target.undo, of_any_volume: target.of_any_volume, ..source.into() })
}

/// A repeated undo means the same entry. Otherwise it would undo itself.
fn undo_of(volume: &Volume) -> Result<WantedData, Status> {
    let id = &volume.id;
    match (volume.replacement.as_deref(), volume.last_replacement.as_deref()) {
        (Some(running), _) if running.wanted.is_undo => Ok(running.wanted.clone()),
        (Some(_), _) => Err(Status::failed_precondition(format!(
            "the rollback of volume {id} is still running; complete it first, and then undo it"
        ))),
        (None, Some(last)) if last.wanted.is_undo && !last.was_attached => Ok(last.wanted.clone()),
        (None, Some(last)) => Ok(WantedData { is_undo: true, ..NewData::Entry(last.kept.clone()).into() }),
        (None, None) => Err(Status::failed_precondition(format!(
            "the ledger knows no rollback of volume {id}; if `kubectl rds trash` lists its replaced data, name that entry"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use state_machine::*;

    use super::*;

    fn id(text: &str) -> VolumeId {
        VolumeId::parse(text).unwrap()
    }

    fn apply(ledger: &mut State, command: Command) -> Response {
        ledger.apply(Entry { at: LedgerTime(0), command })
    }

    fn ledger() -> State {
        let (path, address) = (AppliancePath::parse("/pool").unwrap(), HostAddress::parse("rds").unwrap());
        let parameters = VolumeParameters::with_defaults(path, address, 4420);
        let volume =
            Volume::new(id("pvc-1"), id("pvc-1").to_name(), ByteSize::at_least(1).unwrap(), parameters);
        let mut ledger = State::default();
        for command in [
            Command::SetClusterVersion { version: CLUSTER_VERSION },
            Command::SetApplianceCuts { enabled: true, appliance: ApplianceName::default() },
            Command::AdoptVolume { volume: Box::new(volume), from: String::new() },
        ] {
            apply(&mut ledger, command).into_result().unwrap();
        }
        ledger
    }

    fn target(entry_id: &str, undo: bool) -> v1::RollbackTarget {
        v1::RollbackTarget {
            volume_id: "pvc-1".to_owned(),
            entry_id: entry_id.to_owned(),
            undo,
            ..Default::default()
        }
    }

    /// As the service, with a server that ends the replacement with these results.
    fn run(
        ledger: &mut State,
        target: v1::RollbackTarget,
        results: &[ReplacementResult],
    ) -> Result<v1::RolledBack, Status> {
        let before = ledger.clone();
        let parts = parts_of(&v1::RollbackRequest { volumes: vec![target], ..Default::default() }, &before)?;
        let Response::Pending { generation } = apply(ledger, command_of(&parts, 7)) else {
            return parts[0].ended(ledger, None);
        };
        for result in results.iter().cloned() {
            apply(ledger, Command::ReplacementStepped { volume: id("pvc-1"), generation, result });
        }
        parts[0].ended(ledger, Some(generation))
    }

    #[test]
    fn a_repeated_rollback_or_undo_leaves_the_replaced_data_where_it_is() {
        let (mut ledger, success) = (ledger(), [ReplacementResult::Prepared, ReplacementResult::Finished]);
        let mut run = |entry: &str| run(&mut ledger, target(entry, entry.is_empty()), &success);
        assert!(run("").unwrap_err().message().contains("knows no rollback"));
        let [first, repeated, undo, repeated_undo] =
            ["pvc-2", "pvc-2", "", ""].map(|entry| run(entry).unwrap());
        assert_eq!(
            [&first.state, &repeated.state, &undo.state, &repeated_undo.state],
            ["done", "unchanged", "done", "unchanged"]
        );
        assert_eq!(repeated.kept_entry_id, first.kept_entry_id);
        assert_eq!([&undo.source, &repeated_undo.source], [&format!("entry {}", first.kept_entry_id); 2]);
    }

    #[test]
    fn an_undo_by_a_named_entry_is_not_undone_by_its_repetition() {
        let (mut ledger, success) = (ledger(), [ReplacementResult::Prepared, ReplacementResult::Finished]);
        run(&mut ledger, target("pvc-2", true), &success).unwrap();
        assert_eq!(run(&mut ledger, target("", true), &success).unwrap().state, "unchanged");
    }

    #[test]
    fn only_a_retry_of_the_same_request_gets_its_earlier_answer() {
        let mut ledger = ledger();
        run(&mut ledger, target("pvc-2", false), &[ReplacementResult::Prepared, ReplacementResult::Finished])
            .unwrap();
        for (request_id, expected) in [(Some(7), Some("done")), (Some(8), None), (None, None)] {
            let asked = v1::RollbackRequest {
                volumes: vec![target("pvc-2", false)],
                request_id,
                ..Default::default()
            };
            assert_eq!(
                earlier_answer(&asked, &ledger).map(|mut rows| rows.remove(0).state).as_deref(),
                expected
            );
        }
    }

    #[test]
    fn giving_up_claims_nothing_about_a_volume_whose_pool_has_not_answered() {
        let mut ledger = ledger();
        assert!(run(&mut ledger, target("pvc-2", false), &[ReplacementResult::Prepared]).is_err());
        let (before, volume) = (ledger.clone(), id("pvc-1"));
        let generation = before.volumes()[&volume].generation;
        apply(
            &mut ledger,
            Command::GiveUpReplacement { volume: volume.clone(), generation, by: "ann".to_owned() },
        );
        assert_eq!(given_up_rows(&before, &ledger, generation)[0].state, "unknown");
        apply(
            &mut ledger,
            Command::ReplacementStepped { volume, generation, result: ReplacementResult::Abandoned },
        );
        assert_eq!(given_up_rows(&before, &ledger, generation)[0].state, "abandoned");
    }

    #[test]
    fn an_abandoned_rollback_fails_with_the_reason_of_the_server() {
        let full = Problem { kind: ProblemKind::Full, message: "1 GiB is left".to_owned() };
        let results = [ReplacementResult::Refused(full), ReplacementResult::Abandoned];
        let refusal = run(&mut ledger(), target("pvc-2", false), &results).unwrap_err();
        assert_eq!(refusal.code(), tonic::Code::ResourceExhausted);
        assert_eq!(refusal.message(), "nothing was changed: volume pvc-1: 1 GiB is left");
    }

    #[test]
    fn a_malformed_request_names_its_field() {
        for (volumes, name) in [
            (vec![], "volumes"),
            (vec![target("pvc-2", false), target("pvc-3", false)], "twice"),
            (vec![target("", false)], "give one of"),
            (vec![v1::RollbackTarget { snapshot_id: "s".to_owned(), ..target("", true) }], "give one of"),
            (vec![target("../x", false)], "entry_id"),
        ] {
            let refusal =
                parts_of(&v1::RollbackRequest { volumes, ..Default::default() }, &ledger()).err().unwrap();
            assert!(
                refusal.code() == tonic::Code::InvalidArgument && refusal.message().contains(name),
                "{refusal}"
            );
        }
    }
}
