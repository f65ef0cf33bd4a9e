//! Imports volumes into the ledger: `ctl adopt` and `ctl rebuild`. Collects the facts and applies the
//! verdicts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use backend::StoredSnapshot;
use proto::operator::v1::{TakeInPart, TakeInReply, TakeInRow};
use state_machine::{Command, NodeId, State, VolumeId, truncate};
use tonic::{Code, Status, Streaming};

use super::import_rules::{Facts, NodeReports, Row, Verdict, evaluate};
use super::objects::Objects;
use super::{Recovery, collect, unreached};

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
        let (apply, rebuild) = (first.apply, first.rebuild);
        let file = collect(&mut parts, first.data, |part| part.data).await?;
        let objects = Objects::parse(&file, csi::DRIVER_NAME);
        let objects =
            objects.map_err(|why| Status::invalid_argument(format!("the Kubernetes objects: {why}")))?;
        let state = self.state(deadline).await?;
        let foreign = self.foreign_term(&state).await?;
        let other_identity = self.other_identity(&state).await?;
        let disks = self.backend.volumes.list().await.map_err(|error| unreached(&error))?;
        let reports = self.node_reports(&objects, &disks, rebuild, deadline).await?;
        let rows = evaluate(&Facts {
            disks: &disks,
            objects: &objects,
            reports: &reports,
            state: &state,
            nqn_prefix: &self.nqn_prefix,
            defaults: &self.defaults,
            rebuild,
        });
        if apply {
            self.record_capabilities().await?;
        }
        if apply && rebuild {
            self.fence_off_lost_cluster(&state, foreign, deadline).await?;
            self.take_pool(&state, deadline).await?;
        }
        let from = truncate(format!("the appliance and Kubernetes, requested by {operator}"));
        let mut results = Vec::new();
        for row in rows {
            results.push(self.apply(row, apply, &from, deadline).await?);
        }
        // The fence admits one cluster to a pool, so all snapshots there are of the cluster that has it.
        if rebuild || foreign.is_none() {
            results.extend(self.import_snapshots(&state, apply, deadline).await?);
        }
        let warnings = other_identity
            .filter(|_| !(apply && rebuild))
            .into_iter()
            .chain(warnings(foreign, rebuild))
            .collect();
        Ok(TakeInReply { applied: apply, rows: results, warnings })
    }

    async fn import_snapshots(
        &self,
        state: &State,
        apply: bool,
        deadline: Instant,
    ) -> Result<Vec<TakeInRow>, Status> {
        let mut rows = Vec::new();
        for stored in self.backend.snapshots().await.map_err(|error| unreached(&error))? {
            let deleted = stored.deleted_members();
            let StoredSnapshot { id, content, .. } = stored;
            let is_same = state.snapshots().get(&id).is_none_or(|known| known.content == content);
            let size_bytes = content.sizes.values().map(|size| size.bytes()).fold(0, u64::saturating_add);
            let verdict = if state.snapshots().contains_key(&id) {
                "known"
            } else if apply {
                self.propose(Command::AdoptSnapshot { id: id.clone(), content }, deadline).await?;
                "adopted"
            } else {
                "adopt"
            };
            // Also of a known group: its import may have been interrupted, or it is from an older backup.
            for id in deleted.into_iter().filter(|_| apply && is_same) {
                self.propose(Command::DeleteSnapshot { id }, deadline).await?;
            }
            rows.push(TakeInRow {
                volume_id: id.into(),
                verdict: verdict.to_owned(),
                size_bytes,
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

    async fn apply(&self, row: Row, apply: bool, from: &str, deadline: Instant) -> Result<TakeInRow, Status> {
        let Row { id, verdict, size_bytes, nodes, mut reasons, warnings } = row;
        let (planned, done, command) = match verdict {
            Verdict::Known => ("known", "known", None),
            Verdict::Refused => ("refused", "refused", None),
            Verdict::Adopt(volume) => {
                ("adopt", "adopted", Some(Command::AdoptVolume { volume, from: from.to_owned() }))
            }
            Verdict::Update { volume, generation, size, nvme_address } => {
                ("update", "updated", Some(Command::UpdateVolume { volume, generation, size, nvme_address }))
            }
        };
        let verdict = match command.filter(|_| apply) {
            None => planned,
            Some(command) => match self.propose(command, deadline).await {
                Ok(()) => done,
                // There is no quorum, so the other volumes would fail as well.
                Err(status) if status.code() == Code::Unavailable => return Err(status),
                Err(status) => {
                    reasons.push(status.message().to_owned());
                    "refused"
                }
            },
        };
        let node_ids = nodes.iter().map(ToString::to_string).collect();
        Ok(TakeInRow { volume_id: id, verdict: verdict.to_owned(), size_bytes, node_ids, reasons, warnings })
    }

    /// Reports about every volume on the appliance: from all nodes that are connected to it, and, for a
    /// rebuild, from those with a VolumeAttachment.
    async fn node_reports(
        &self,
        objects: &Objects,
        disks: &[backend::Disk],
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
