//! Imports volumes into the ledger: `ctl adopt` and `ctl rebuild`. Collects the facts and applies the
//! verdicts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use backend::{BackendError, Disk, Inventory, StoredSnapshot};
use proto::operator::v1::{TakeInPart, TakeInReply, TakeInRow};
use state_machine::{ApplianceName, Command, NodeId, Refusal, SnapshotId, State, VolumeId, truncate};
use tonic::{Code, Status, Streaming};

use super::import_plan::{Planned, Planner};
use super::import_rules::{Facts, NodeReports};
use super::objects::{Objects, PersistentVolume};
use super::{Recovery, collect, unreached};
use crate::appliances::Appliance;

/// What was read from one appliance.
struct Survey {
    appliance: Arc<Appliance>,
    foreign_term: Option<u64>,
    other_identity: Option<String>,
    disks: Vec<Disk>,
    /// Of a Linux server.
    inventory: Option<Inventory>,
}

impl Survey {
    /// Whether the pool is or was another cluster's, and nothing shows that this cluster is the successor.
    fn may_be_in_other_use(&self, objects: &Objects) -> bool {
        let handles = BTreeSet::from_iter(
            objects.volumes.iter().filter_map(|volume| Some(volume.csi()?.volume_handle.as_str())),
        );
        (self.other_identity.is_some() || self.foreign_term.is_some())
            && !self.disks.iter().any(|disk| handles.contains(disk.volume.as_str()))
    }
}

impl Recovery {
    /// Evaluates all volumes, and imports the accepted ones if the first part has `apply`. Can be repeated
    /// safely.
    pub(crate) async fn import(
        &self,
        mut parts: Streaming<TakeInPart>,
        operator: &str,
        deadline: Instant,
    ) -> Result<TakeInReply, Status> {
        let first = parts
            .message()
            .await?
            .ok_or_else(|| Status::invalid_argument("the request has no Kubernetes objects"))?;
        let (apply, rebuild, drop_deleted) = (first.apply, first.rebuild, first.drop_deleted);
        let chosen = self.chosen(&first.appliance)?;
        let file = collect(&mut parts, first.data, |part| part.data).await?;
        let objects = Objects::parse(&file, csi::DRIVER_NAME);
        let objects =
            objects.map_err(|why| Status::invalid_argument(format!("the Kubernetes objects: {why}")))?;
        let takes_over = apply && rebuild;
        let state =
            if takes_over { self.state_for_takeover(deadline).await? } else { self.state(deadline).await? };
        let mut surveys = Vec::new();
        for appliance in chosen {
            surveys.push(self.survey(appliance, &state).await?);
        }
        let mut reply = TakeInReply { applied: apply, ..TakeInReply::default() };
        if rebuild && surveys.len() > 1 {
            for Survey { appliance, .. } in
                surveys.extract_if(.., |survey| survey.may_be_in_other_use(&objects))
            {
                let name = &appliance.name;
                reply.warnings.push(format!(
"appliances.{name}: is left alone, as its pool is not this ledger's and has none of the PersistentVolumes; \
                     check its address. To take it over, repeat this with `--appliance {name}`"
));
            }
        }
        let from = truncate(format!("the appliance and Kubernetes, requested by {operator}"));
        let mut planned = Vec::new();
        for Survey { appliance, disks, inventory, other_identity, .. } in &surveys {
            let is_here = |volume: &&PersistentVolume| {
                self.place_of(volume, &state, &surveys).as_ref() == Some(&appliance.name)
            };
            let objects = Objects {
                volumes: objects.volumes.iter().filter(is_here).cloned().collect(),
                attachments: objects.attachments.clone(),
                snapshot_handles: objects.snapshot_handles.clone(),
            };
            // What another pool lacks was not deleted.
            let is_own_pool = other_identity.is_none();
            let facts = Facts {
                disks,
                exports: inventory.as_ref().map(|inventory| &inventory.exports),
                objects: &objects,
                reports: &self.node_reports(&objects, disks, rebuild, deadline).await?,
                state: &state,
                nqn_prefix: &appliance.reader.nqn_prefix,
                defaults: &appliance.defaults,
                rebuild,
            };
            let (inventory, drop_deleted) = (inventory.as_ref(), drop_deleted && is_own_pool);
            let planner = Planner { facts, appliance: &appliance.name, inventory, from: &from, drop_deleted };
            planned.extend(planner.volumes());
            if rebuild && is_own_pool {
                planned.extend(
                    planner
                        .deleted(appliance.backend())
                        .await
                        .map_err(|error| unreached(appliance, &error))?,
                );
            }
        }
        if apply {
            self.take_over(&surveys, &state, rebuild, deadline).await?;
        }
        for one in planned {
            reply.rows.push(if apply { self.apply(one, deadline).await? } else { one.row });
        }
        let mut deleted_members = Vec::new();
        for Survey { appliance, foreign_term, other_identity, .. } in &surveys {
            // The fence admits one cluster to a pool, so all snapshots there are of the cluster that has it.
            if rebuild || foreign_term.is_none() {
                reply.rows.extend(
                    self.import_snapshots(appliance, &state, apply, &mut deleted_members, deadline).await?,
                );
            }
            let found = other_identity
                .clone()
                .filter(|_| !takes_over)
                .into_iter()
                .chain(warnings(*foreign_term, rebuild));
            reply.warnings.extend(found.map(|warning| appliance.about(warning)));
        }
        if takes_over
            && let Some(unfinished) =
                self.end_rebuild(&surveys, &state, &mut reply.warnings, deadline).await?
        {
            reply.warnings.push(unfinished.to_string());
            return Ok(reply);
        }
        for id in deleted_members {
            self.propose(Command::DeleteSnapshot { id }, deadline).await?;
        }
        Ok(reply)
    }

    /// Returns why the ledger is still suspended, if an interrupted rebuild had further appliances. One that has left the
    /// settings or does not answer is not waited for, as it would stop all others.
    async fn end_rebuild(
        &self,
        surveys: &[Survey],
        before: &State,
        warnings: &mut Vec<String>,
        deadline: Instant,
    ) -> Result<Option<Refusal>, Status> {
        let mut appliances = names_of(surveys);
        if let Some(Refusal::Rebuilding { appliances: unfinished }) = before.unfinished_import() {
            for name in &unfinished - &appliances {
                if let Some(other) = self.appliances.get(&name)
                    && other.backend().identity().await.is_ok()
                {
                    continue;
                }
                warnings.push(format!(
                    "appliances.{name}: an interrupted rebuild has not imported it, and it does not answer; once it does, \
                     repeat this with `--appliance {name}`"
                ));
                appliances.insert(name);
            }
        }
        self.propose(Command::EndRebuild { appliances }, deadline).await?;
        Ok(self.state(deadline).await?.unfinished_import())
    }

    /// The appliance with this name, or all for an empty one.
    fn chosen(&self, name: &str) -> Result<Vec<Arc<Appliance>>, Status> {
        let chosen = Vec::from_iter(
            self.appliances.iter().filter(|one| name.is_empty() || one.name.as_str() == name).cloned(),
        );
        if chosen.is_empty() {
            let (name, known) = (truncate(name.to_owned()), self.appliances.names());
            return Err(Status::invalid_argument(format!(
                "--appliance: there is no {name:?}; the appliances are {known}"
            )));
        }
        Ok(chosen)
    }

    async fn survey(&self, appliance: Arc<Appliance>, state: &State) -> Result<Survey, Status> {
        let inventory = match &appliance.backend().inspection {
            None => None,
            Some(inspection) => match inspection.inventory().await {
                // A server of 0.2.0 has none.
                Err(BackendError::Rejected { .. }) => None,
                read => Some(read.map_err(|error| unreached(&appliance, &error))?),
            },
        };
        Ok(Survey {
            inventory,
            foreign_term: self.foreign_term(&appliance, state).await?,
            other_identity: self.other_identity(&appliance, state).await?,
            disks: appliance.backend().volumes.list().await.map_err(|error| unreached(&appliance, &error))?,
            appliance,
        })
    }

    /// The appliance that the ledger names for a volume, or else its PersistentVolume. If that name is not in the settings, the
    /// appliance may have got another one: then it is the only one with the volume's disk.
    fn place_of(
        &self,
        volume: &PersistentVolume,
        state: &State,
        surveys: &[Survey],
    ) -> Option<ApplianceName> {
        let csi = volume.csi()?;
        let known = VolumeId::parse(&csi.volume_handle).ok().and_then(|id| state.volume(&id));
        let named = known
            .map(|known| known.appliance.clone())
            .or_else(|| csi::context::pool_of(&csi.volume_attributes));
        if let Some(name) = named.filter(|name| self.appliances.get(name).is_some()) {
            return Some(name);
        }
        let has_disk =
            |survey: &&Survey| survey.disks.iter().any(|disk| disk.volume.as_str() == csi.volume_handle);
        match Vec::from_iter(surveys.iter().filter(has_disk))[..] {
            // There it gets its refusal.
            [] => self.appliances.main().map(|main| main.name.clone()),
            [only] if known.is_none() => Some(only.appliance.name.clone()),
            // Each of them lists its disk as refused.
            _ => None,
        }
    }

    async fn take_over(
        &self,
        surveys: &[Survey],
        state: &State,
        rebuild: bool,
        deadline: Instant,
    ) -> Result<(), Status> {
        for survey in surveys {
            self.record_capabilities(&survey.appliance).await?;
        }
        if rebuild {
            for survey in surveys {
                self.check_name_of(&survey.appliance, state).await?;
            }
            self.propose(Command::BeginRebuild { appliances: names_of(surveys) }, deadline).await?;
            let highest = surveys.iter().filter_map(|survey| survey.foreign_term).max();
            self.fence_off_lost_cluster(state, highest, deadline).await?;
            for survey in surveys {
                self.take_pool(&survey.appliance, state, deadline).await?;
            }
        }
        Ok(())
    }

    /// Adds to `deleted_members` what the ledger has to delete, once it decides again.
    async fn import_snapshots(
        &self,
        on: &Appliance,
        state: &State,
        apply: bool,
        deleted_members: &mut Vec<SnapshotId>,
        deadline: Instant,
    ) -> Result<Vec<TakeInRow>, Status> {
        let mut rows = Vec::new();
        for stored in on.backend().snapshots().await.map_err(|error| unreached(on, &error))? {
            let deleted = stored.deleted_members();
            let StoredSnapshot { id, content, .. } = stored;
            let is_same = state
                .snapshots()
                .get(&id)
                .is_none_or(|known| known.content == content && known.appliance == on.name);
            let size_bytes = content.sizes.values().map(|size| size.bytes()).fold(0, u64::saturating_add);
            let verdict = if state.snapshots().contains_key(&id) {
                "known"
            } else if apply {
                self.propose(
                    Command::AdoptSnapshot { id: id.clone(), content, appliance: on.name.clone() },
                    deadline,
                )
                .await?;
                "adopted"
            } else {
                "adopt"
            };
            // Also of a known group: its import may have been interrupted, or it is from an older backup.
            deleted_members.extend(deleted.into_iter().filter(|_| apply && is_same));
            rows.push(TakeInRow {
                volume_id: id.into(),
                verdict: verdict.to_owned(),
                size_bytes,
                appliance: on.name.to_string(),
                ..TakeInRow::default()
            });
        }
        Ok(rows)
    }

    /// Raises the epoch above the terms of the lost cluster. In epoch 0 this is done even if the appliance
    /// has no higher term: both clusters may use the same terms, which the appliance cannot tell apart.
    async fn fence_off_lost_cluster(
        &self,
        state: &State,
        foreign: Option<u64>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let own = state.epoch().saturating_add(self.leader.replica.term());
        let above = match foreign {
            Some(highest) => highest.max(own),
            None if state.epoch() == 0 => own,
            None => return Ok(()),
        };
        tracing::warn!(above, "raising the epoch to take over the appliance from a lost cluster");
        self.raise_epoch(above, deadline).await
    }

    async fn apply(
        &self,
        Planned { mut row, done, commands }: Planned,
        deadline: Instant,
    ) -> Result<TakeInRow, Status> {
        row.verdict = done.to_owned();
        for command in commands {
            match self.propose(command, deadline).await {
                Ok(()) => {}
                // There is no quorum, so the other volumes would fail as well.
                Err(status) if status.code() == Code::Unavailable => return Err(status),
                Err(status) => {
                    row.reasons.push(status.message().to_owned());
                    row.verdict = "refused".to_owned();
                }
            }
        }
        Ok(row)
    }

    /// Reports about every volume on the appliance: from all nodes that are connected to it, and, for a
    /// rebuild, from those with a VolumeAttachment.
    async fn node_reports(
        &self,
        objects: &Objects,
        disks: &[Disk],
        rebuild: bool,
        deadline: Instant,
    ) -> Result<NodeReports, Status> {
        let mut reports = NodeReports::new();
        for disk in disks {
            let volume = &disk.volume;
            let mut reported = self.reports_on(volume, &[], deadline).await?;
            let named: BTreeSet<NodeId> = objects
                .volumes
                .iter()
                .filter(|v| v.csi().is_some_and(|csi| csi.volume_handle == volume.as_str()))
                .flat_map(|v| objects.attachments.iter().filter(move |a| a.is_of(v)))
                .filter_map(|attachment| NodeId::parse(&attachment.spec.node_name).ok())
                .filter(|node| !reported.contains_key(node))
                .collect();
            if rebuild && !named.is_empty() {
                let named: Vec<NodeId> = named.into_iter().collect();
                reported.extend(self.reports_on(volume, &named, deadline).await?);
            }
            reports.insert(volume.clone(), reported);
        }
        Ok(reports)
    }

    async fn reports_on(
        &self,
        volume: &VolumeId,
        nodes: &[NodeId],
        deadline: Instant,
    ) -> Result<BTreeMap<NodeId, crate::sessions::ConnectionState>, Status> {
        let reports = self.leader.connection_states(volume, nodes, false, deadline).await;
        Ok(reports
            .map_err(|why| Status::unavailable(format!("cannot read node reports from the leader: {why}")))?
            .into_iter()
            .collect())
    }
}

fn names_of(surveys: &[Survey]) -> BTreeSet<ApplianceName> {
    surveys.iter().map(|survey| survey.appliance.name.clone()).collect()
}

fn warnings(foreign: Option<u64>, rebuild: bool) -> Vec<String> {
    let warning = match (foreign, rebuild) {
        (None, _) => return Vec::new(),
        (Some(term), true) => format!(
            "the appliance is controlled by another cluster (term {term}): with --apply, this cluster takes \
             over, and the other one can no longer change anything there"
        ),
        (Some(term), false) => format!(
            "the appliance is controlled by another cluster (term {term}), so this one cannot change \
             anything there. If the other cluster was lost, use `ctl rebuild`; otherwise, check the \
             appliance's address in the settings"
        ),
    };
    vec![warning]
}
