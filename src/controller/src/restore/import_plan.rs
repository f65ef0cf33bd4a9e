//! The verdicts on one appliance, as rows for the operator and commands for the ledger.

use backend::{Backend, BackendError, Inventory, Presence};
use proto::operator::v1::TakeInRow;
use state_machine::{ApplianceName, Command};

use super::import_rules::{Facts, NO_OBJECT, Row, Verdict, evaluate};
use super::since_backup::{Correction, corrections, deleted_snapshots, deleted_volumes};

#[derive(Debug)]
pub(super) struct Planned {
    /// As a dry run shows it.
    pub(super) row: TakeInRow,
    /// Its verdict once all commands are accepted.
    pub(super) done: &'static str,
    pub(super) commands: Vec<Command>,
}

pub(super) struct Planner<'a> {
    pub(super) facts: Facts<'a>,
    pub(super) appliance: &'a ApplianceName,
    pub(super) inventory: Option<&'a Inventory>,
    /// The source of the import, for the volumes' histories.
    pub(super) from: &'a str,
    pub(super) drop_deleted: bool,
}

impl Planner<'_> {
    /// For the appliance's disks and the PersistentVolumes.
    pub(super) fn volumes(&self) -> Vec<Planned> {
        let mut corrections = corrections(&self.facts, self.drop_deleted);
        let of_row = |row: Row| {
            let id = state_machine::VolumeId::parse(&row.id).ok().filter(|_| self.facts.rebuild);
            self.volume(row, id.and_then(|id| corrections.remove(&id)))
        };
        evaluate(&self.facts).into_iter().map(of_row).collect()
    }

    fn volume(&self, row: Row, correction: Option<Correction>) -> Planned {
        let Row { id, verdict, size_bytes, nodes, reasons, mut warnings } = row;
        let (planned, done, command) = match verdict {
            Verdict::Known if correction.is_some() => ("update", "updated", None),
            Verdict::Known => ("known", "known", None),
            Verdict::Refused => ("refused", "refused", None),
            Verdict::Adopt(mut volume) => {
                volume.appliance = self.appliance.clone();
                ("adopt", "adopted", Some(Command::AdoptVolume { volume, from: self.from.to_owned() }))
            }
            Verdict::Update { volume, generation, size, nvme_address } => {
                ("update", "updated", Some(Command::UpdateVolume { volume, generation, size, nvme_address }))
            }
        };
        let (first, description) = correction.map(|it| (it.command, it.description)).unzip();
        warnings.extend(description);
        let node_ids = nodes.iter().map(ToString::to_string).collect();
        let has_no_object = reasons.iter().any(|why| why == NO_OBJECT);
        let row =
            TakeInRow { node_ids, reasons, warnings, has_no_object, ..self.row(id, planned, size_bytes) };
        Planned { row, done, commands: first.into_iter().chain(command).collect() }
    }

    /// For what only the ledger has. The appliance has to have the ledger's own pool.
    pub(super) async fn deleted(&self, backend: &Backend) -> Result<Vec<Planned>, BackendError> {
        let mut planned = Vec::new();
        for volume in deleted_volumes(&self.facts, self.appliance) {
            let (id, generation) = (volume.id.clone(), volume.generation);
            match backend.volumes.presence(&id, &volume.parameters.volume_path).await {
                Ok(Presence::Absent) => {}
                Err(BackendError::Conflict { .. }) if is_in_trash(backend, &id).await? => {}
                Ok(Presence::FileOnly | Presence::Disk(_))
                | Err(BackendError::Conflict { .. } | BackendError::Rejected { .. }) => continue,
                Err(error) => return Err(error),
            }
            let name = id.to_string();
            planned.push(self.dropping(
                name,
                volume.size.bytes(),
                Command::ForgetVolume { volume: id, generation },
            ));
        }
        let Some(inventory) = self.inventory else { return Ok(planned) };
        for snapshot in deleted_snapshots(self.facts.state, self.appliance, inventory, self.facts.objects) {
            let size_bytes =
                snapshot.members().map(|member| member.size.bytes()).fold(0, u64::saturating_add);
            let command =
                Command::ForgetSnapshot { id: snapshot.id.clone(), generation: snapshot.generation };
            planned.push(self.dropping(snapshot.id.to_string(), size_bytes, command));
        }
        Ok(planned)
    }

    fn dropping(&self, id: String, size_bytes: u64, command: Command) -> Planned {
        if self.drop_deleted {
            return Planned {
                row: self.row(id, "drop", size_bytes),
                done: "dropped",
                commands: vec![command],
            };
        }
        let warnings = vec!["only the ledger has it; --drop-deleted drops it".to_owned()];
        Planned {
            row: TakeInRow { warnings, ..self.row(id, "deleted", size_bytes) },
            done: "deleted",
            commands: Vec::new(),
        }
    }

    fn row(&self, volume_id: String, verdict: &str, size_bytes: u64) -> TakeInRow {
        let (verdict, appliance) = (verdict.to_owned(), self.appliance.to_string());
        TakeInRow { volume_id, verdict, size_bytes, appliance, ..TakeInRow::default() }
    }
}

/// On RouterOS, an entry has the ID of its volume.
async fn is_in_trash(backend: &Backend, id: &state_machine::VolumeId) -> Result<bool, BackendError> {
    let Some(trash) = backend.trash.as_ref().filter(|trash| trash.is_optional()) else { return Ok(false) };
    Ok(trash.entries(Some(id)).await?.iter().any(|entry| entry.left.is_some()))
}
