//! Imports volumes into the ledger: `ctl adopt` and `ctl rebuild`. Collects the facts and applies the
//! verdicts.

use futures::{Stream, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tasks::Instant;

use backend::{BackendError, Disk, Inventory, StoredSnapshot};
use futures::future::try_join_all;
use proto::OWNER_SILENCE;
use proto::operator::v1::{TakeInPart, TakeInReply, TakeInRow};
use state_machine::{ApplianceName, Command, NodeId, Refusal, SnapshotId, State, VolumeId, truncate};
use tonic::{Code, Status};

use super::import_plan::{Planned, Planner};
use super::import_rules::{Facts, NodeReports};
use super::objects::{Objects, PersistentVolume};
use super::survey::if_able;
use super::{MAX_CONCURRENT, Restorer, collect, unreached};
use crate::nodes::sessions::ConnectionState;
use crate::pools::Appliance;

/// What the operator has asked for.
struct Request {
    apply: bool,
    rebuild: bool,
    drop_deleted: bool,
    objects: Objects,
    /// The source of the import, for the volumes' histories.
    from: String,
    deadline: Instant,
}

/// What was read from one appliance.
struct Survey {
    appliance: Arc<Appliance>,
    foreign_term: Option<u64>,
    other_identity: Option<String>,
    /// Sorted by volume.
    disks: Vec<Disk>,
    /// Of a Linux server.
    inventory: Option<Inventory>,
}

impl Survey {
    /// Whether the pool is or was another cluster's, and nothing shows that this cluster is the successor.
    fn may_be_in_other_use(&self, objects: &Objects) -> bool {
        (self.other_identity.is_some() || self.foreign_term.is_some())
            && self.disks.iter().all(|disk| objects.volumes_with(disk.volume.as_str()).is_empty())
    }

    /// An owner that was lost a moment ago looks like one that runs, so this can take [`OWNER_SILENCE`].
    async fn require_stopped_owner(&self) -> Result<(), Status> {
        let Some(server) = &self.appliance.backend().succession else { return Ok(()) };
        let silence = async || match if_able(server.descriptions().await) {
            Ok(found) => Ok(found.map_or(OWNER_SILENCE, |(_, silence)| silence)),
            Err(error) => Err(unreached(&self.appliance, &error)),
        };
        let mut last = silence().await?;
        while last < OWNER_SILENCE {
            tasks::sleep((OWNER_SILENCE - last).min(OWNER_SILENCE / 10)).await;
            let now = silence().await?;
            if now < last {
                return Err(Status::failed_precondition(self.appliance.about(
                    "another cluster is using the pool, and this one has no PersistentVolume for its volumes; check the pool's \
                     address. To take the pool, first stop that cluster's controllers"
                        .to_owned(),
                )));
            }
            last = now;
        }
        Ok(())
    }

    fn has_disk(&self, handle: &str) -> bool {
        self.disks.binary_search_by(|disk| disk.volume.as_str().cmp(handle)).is_ok()
    }

    fn warnings(&self, request: &Request) -> impl Iterator<Item = String> {
        let of_identity = self.other_identity.clone().filter(|_| !(request.apply && request.rebuild));
        let found = of_identity.into_iter().chain(warnings(self.foreign_term, request.rebuild));
        found.map(|warning| self.appliance.about(warning))
    }
}

impl Restorer {
    /// Evaluates all volumes, and imports the accepted ones if the first part has `apply`. Can be repeated
    /// safely.
    pub(crate) async fn import(
        &self,
        mut parts: impl Stream<Item = Result<TakeInPart, Status>> + Unpin,
        operator: &str,
        deadline: Instant,
    ) -> Result<TakeInReply, Status> {
        let first = parts
            .next()
            .await
            .transpose()?
            .ok_or_else(|| Status::invalid_argument("the request has no Kubernetes objects"))?;
        let TakeInPart { apply, rebuild, drop_deleted, end_former_exports, former_nodes, appliance, data } =
            first;
        let chosen = self.chosen(&appliance)?;
        let objects = Objects::parse(&collect(&mut parts, data, |part| part.data).await?, csi::DRIVER_NAME)
            .map_err(|why| Status::invalid_argument(format!("the Kubernetes objects: {why}")))?;
        let from = truncate(format!("the pool and Kubernetes, requested by {operator}"));
        let request = Request { apply, rebuild, drop_deleted, objects, from, deadline };
        let mut state = if apply && rebuild {
            self.state_for_takeover(deadline).await?
        } else {
            self.state(deadline).await?
        };
        let mut surveys = Vec::new();
        for appliance in chosen {
            surveys.push(self.survey(appliance, &state).await?);
        }
        let warnings = leave_out_foreign_pools(&mut surveys, &request);
        // That flag is given after a confirmation that the former cluster may be cut off.
        if apply && rebuild && !end_former_exports {
            // A pool that admits this cluster hears this cluster's own leader.
            let doubtful = |one: &&Survey| {
                one.other_identity.is_some()
                    && !one.disks.is_empty()
                    && one.may_be_in_other_use(&request.objects)
            };
            try_join_all(surveys.iter().filter(doubtful).map(Survey::require_stopped_owner)).await?;
        }
        // Before the plan, or a former node that is still connected would be imported as the volume's holder.
        if apply && rebuild && end_former_exports {
            self.take_over(&surveys, &state, rebuild, deadline).await?;
            state = self.state(deadline).await?;
            for survey in &mut surveys {
                self.end_former_exports(survey, &state, &request.objects, &former_nodes).await?;
                *survey = self.survey(survey.appliance.clone(), &state).await?;
            }
        }
        let mut planned = Vec::new();
        for survey in &surveys {
            planned.extend(self.plan(survey, &surveys, &state, &request).await?);
        }
        let rows = if apply {
            self.take_over(&surveys, &state, rebuild, deadline).await?;
            self.apply_all(planned, deadline).await?
        } else {
            planned.into_iter().map(|one| one.row).collect()
        };
        self.finish(TakeInReply { applied: apply, rows, warnings }, &surveys, &state, &request).await
    }

    /// The verdicts on one appliance's volumes.
    async fn plan(
        &self,
        survey: &Survey,
        surveys: &[Survey],
        state: &State,
        request: &Request,
    ) -> Result<Vec<Planned>, Status> {
        let Survey { appliance, disks, inventory, other_identity, .. } = survey;
        let Request { rebuild, deadline, .. } = *request;
        let is_here = |volume: &&PersistentVolume| {
            self.place_of(volume, state, surveys).as_ref() == Some(&appliance.name)
        };
        let objects = Objects {
            volumes: request.objects.volumes.iter().filter(is_here).cloned().collect(),
            attachments: request.objects.attachments.clone(),
            snapshot_handles: request.objects.snapshot_handles.clone(),
        };
        // What another pool lacks was not deleted.
        let is_own_pool = other_identity.is_none();
        let facts = Facts {
            disks,
            exports: inventory.as_ref().map(|inventory| &inventory.exports),
            objects: &objects,
            reports: &self.node_reports(&objects, disks, rebuild, deadline).await?,
            state,
            nqn_prefix: &appliance.reader.nqn_prefix,
            defaults: &appliance.defaults,
            rebuild,
        };
        let (inventory, drop_deleted) = (inventory.as_ref(), request.drop_deleted && is_own_pool);
        let planner =
            Planner { facts, appliance: &appliance.name, inventory, from: &request.from, drop_deleted };
        let mut planned = planner.volumes();
        if rebuild && is_own_pool {
            planned.extend(
                planner.deleted(appliance.backend()).await.map_err(|error| unreached(appliance, &error))?,
            );
        }
        Ok(planned)
    }

    /// Imports the snapshots, and ends a rebuild.
    async fn finish(
        &self,
        mut reply: TakeInReply,
        surveys: &[Survey],
        state: &State,
        request: &Request,
    ) -> Result<TakeInReply, Status> {
        let Request { apply, rebuild, deadline, .. } = *request;
        let mut deleted_members = Vec::new();
        for survey in surveys {
            // The fence admits one cluster to a pool, so all snapshots there are of the cluster that has it.
            if rebuild || survey.foreign_term.is_none() {
                let rows =
                    self.import_snapshots(&survey.appliance, state, apply, &mut deleted_members, deadline);
                reply.rows.extend(rows.await?);
            }
            reply.warnings.extend(survey.warnings(request));
        }
        if apply
            && rebuild
            && let Some(unfinished) = self.end_rebuild(surveys, state, &mut reply.warnings, deadline).await?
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
                     repeat this with `--pool {name}`"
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
                "--pool: there is no {name:?}; the pools are {known}"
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
        let foreign_term = self.foreign_term(&appliance, state).await?;
        let other_identity = self.other_identity(&appliance, state).await?;
        let mut disks =
            appliance.backend().volumes.list().await.map_err(|error| unreached(&appliance, &error))?;
        disks.sort_by(|one, other| one.volume.as_str().cmp(other.volume.as_str()));
        Ok(Survey { appliance, foreign_term, other_identity, disks, inventory })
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
        match Vec::from_iter(surveys.iter().filter(|survey| survey.has_disk(&csi.volume_handle)))[..] {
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

    /// Ends the exports that neither the ledger nor an attached VolumeAttachment has. The server refuses those of its present owner.
    async fn end_former_exports(
        &self,
        survey: &Survey,
        state: &State,
        objects: &Objects,
        only_to: &[String],
    ) -> Result<(), Status> {
        let Survey { appliance: on, inventory, .. } = survey;
        let (Some(inventory), Some(server)) = (inventory, &on.backend().succession) else { return Ok(()) };
        let claimant = self.claimant(on, state)?;
        for (id, export) in inventory.exports.iter().filter(|(id, _)| state.is_inherited(id.generation)) {
            let is_named =
                export.node.as_ref().is_some_and(|own| only_to.iter().any(|node| own.as_str() == node));
            if !only_to.is_empty() && !is_named {
                continue;
            }
            let is_its_node = |node: &str| export.node.as_ref().is_none_or(|own| own.as_str() == node);
            let volumes = objects.volumes_with(id.volume.as_str()).iter();
            let mut attachments = volumes.flat_map(|volume| objects.attachments_of(volume));
            let is_attached = attachments.any(|one| one.status.attached && is_its_node(&one.spec.node_name));
            let mut known =
                state.volume(&id.volume).into_iter().flat_map(|volume| volume.attachments.values());
            if !is_attached && !known.any(|one| one.generation == id.generation) {
                server.end_former_export(claimant.clone(), id).await.map_err(|error| on.status_of(error))?;
                tracing::warn!(volume = %id.volume, node = ?export.node, "ended an export of the former cluster");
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
        let (mut rows, mut proposals) = (Vec::new(), Vec::new());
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
                let command = Command::AdoptSnapshot { id: id.clone(), content, appliance: on.name.clone() };
                proposals.push(self.propose(command, deadline));
                if proposals.len() == MAX_CONCURRENT {
                    try_join_all(std::mem::take(&mut proposals)).await?;
                }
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
        try_join_all(proposals).await?;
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
        tracing::warn!(above, "raising the epoch to take over the pool from a lost cluster");
        self.raise_epoch(above, deadline).await
    }

    async fn apply_all(&self, planned: Vec<Planned>, deadline: Instant) -> Result<Vec<TakeInRow>, Status> {
        let (mut rows, mut left) = (Vec::new(), planned.into_iter());
        while left.len() > 0 {
            let batch =
                Vec::from_iter(left.by_ref().take(MAX_CONCURRENT).map(|one| self.apply(one, deadline)));
            rows.extend(try_join_all(batch).await?);
        }
        Ok(rows)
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
        for batch in disks.chunks(MAX_CONCURRENT) {
            let queries = Vec::from_iter(
                batch.iter().map(|disk| self.reports_for(&disk.volume, objects, rebuild, deadline)),
            );
            reports.extend(try_join_all(queries).await?);
        }
        Ok(reports)
    }

    async fn reports_for(
        &self,
        volume: &VolumeId,
        objects: &Objects,
        rebuild: bool,
        deadline: Instant,
    ) -> Result<(VolumeId, BTreeMap<NodeId, ConnectionState>), Status> {
        let mut reported = self.reports_on(volume, &[], deadline).await?;
        let named: BTreeSet<NodeId> = objects
            .volumes_with(volume.as_str())
            .iter()
            .flat_map(|object| objects.attachments_of(object))
            .filter_map(|attachment| NodeId::parse(&attachment.spec.node_name).ok())
            .filter(|node| !reported.contains_key(node))
            .collect();
        if rebuild && !named.is_empty() {
            reported.extend(self.reports_on(volume, &Vec::from_iter(named), deadline).await?);
        }
        Ok((volume.clone(), reported))
    }

    async fn reports_on(
        &self,
        volume: &VolumeId,
        nodes: &[NodeId],
        deadline: Instant,
    ) -> Result<BTreeMap<NodeId, ConnectionState>, Status> {
        let reports = self.leader.connection_states(volume, nodes, false, deadline).await;
        Ok(reports
            .map_err(|why| Status::unavailable(format!("cannot read node reports from the leader: {why}")))?
            .into_iter()
            .collect())
    }
}

/// A rebuild of several appliances takes no pool that may be another cluster's. Returns a warning for each.
fn leave_out_foreign_pools(surveys: &mut Vec<Survey>, request: &Request) -> Vec<String> {
    if !request.rebuild || surveys.len() < 2 {
        return Vec::new();
    }
    let warning = |Survey { appliance, .. }| {
        let name = &appliance.name;
        format!(
            "appliances.{name}: is left alone, as its pool is not this ledger's and has none of the PersistentVolumes; \
             check its address. To take it over, repeat this with `--pool {name}`"
        )
    };
    surveys.extract_if(.., |survey| survey.may_be_in_other_use(&request.objects)).map(warning).collect()
}

fn names_of(surveys: &[Survey]) -> BTreeSet<ApplianceName> {
    surveys.iter().map(|survey| survey.appliance.name.clone()).collect()
}

fn warnings(foreign: Option<u64>, rebuild: bool) -> Vec<String> {
    let warning = match (foreign, rebuild) {
        (None, _) => return Vec::new(),
        (Some(term), true) => format!(
            "the pool is controlled by another cluster (term {term}): with --apply, this cluster takes \
             over, and the other one can no longer change anything there"
        ),
        (Some(term), false) => format!(
            "the pool is controlled by another cluster (term {term}), so this one cannot change \
             anything there. If the other cluster was lost, use `ctl rebuild`; otherwise, check the \
             server's address in the settings"
        ),
    };
    vec![warning]
}
