//! The CSI requests that Kubernetes' sidecars send to a controller.

use std::convert::Infallible;
use std::time::Duration;

use csi_client::{
    Context, CreateOptions, Csi, Volume, context, create, file_system, of_snapshot, of_volume, read_only,
    rwx_block,
};
use futures::TryFutureExt;
use invariants::history::{Request, VolumeRead};
use proto::csi::v1;
use proto::csi::v1::controller_server::ControllerServer;
use proto::csi::v1::group_controller_server::GroupControllerServer;
use state_machine::{AttachmentPhase, Generation, NodeId, SnapshotId, Source, VolumeId};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::{Code, Status};

use crate::kubernetes::objects::PersistentVolume;
use crate::nemesis::faults::CrashPoint;
use crate::recorder::features::Feature;
use crate::replica::Replica;
use crate::runtime::kill;
use crate::world::{World, spawn_world};

/// The deadline that a controller gets.
pub(crate) const DEADLINE: Duration = Duration::from_secs(10);
/// The shortest migration timeout that is allowed, so that migrations become overdue soon.
const MIGRATION_TIMEOUT_SECONDS: u32 = 30;
/// So that some entries of the trash expire during a run.
const SHORT_TRASH_SECONDS: u32 = 60;

/// The StorageClasses of a run with several appliances. A volume's name decides, so a retry has the same one. The first
/// one needs a list of appliances that does not change.
const CLASSES: [(&str, &str); 3] =
    [("pools", "default,fast,large"), ("poolSelector", "kind=linux"), ("pools", "default,fast")];

#[derive(Debug, Clone)]
pub(crate) struct Claim {
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
    pub(crate) shared: bool,
    pub(crate) source: Option<Source>,
    pub(crate) is_read_only: bool,
    /// The number of the only appliance that its class has.
    pub(crate) pool: Option<usize>,
    /// Of its class, if that has only Linux servers.
    pub(crate) trash_seconds: Option<u32>,
}

fn draw_of(name: &str) -> usize {
    name.bytes().map(usize::from).sum()
}

impl Claim {
    pub(crate) fn new(name: String, size_bytes: u64, shared: bool) -> Self {
        let trash_seconds = draw_of(&name).is_multiple_of(3).then_some(SHORT_TRASH_SECONDS);
        Self { name, size_bytes, shared, source: None, is_read_only: false, pool: None, trash_seconds }
    }

    /// The parameters of its StorageClass.
    fn class(&self, world: &World) -> Context {
        let draw = draw_of(&self.name);
        let skipped = usize::from(world.features.has(Feature::ListOfAppliances));
        let pools = match self.pool {
            Some(on) => ("pools", world.appliances[on].name.as_str()),
            None => CLASSES[skipped + draw % (CLASSES.len() - skipped)],
        };
        let timeout = MIGRATION_TIMEOUT_SECONDS.to_string();
        let mut parameters = vec![("migrationTimeoutSeconds", timeout.as_str())];
        parameters.extend((world.appliances.len() > 1).then_some(pools));
        let has_only_linux = world.appliances[0].is_linux || pools.0 == "poolSelector";
        if world.features.has(Feature::Preallocation) && has_only_linux && self.pool.is_none() && draw % 5 < 2
        {
            parameters.push(("preallocated", "true"));
        }
        let trash_seconds = self.trash_seconds.map(|seconds| seconds.to_string());
        if has_only_linux && let Some(seconds) = &trash_seconds {
            parameters.push(("trashSeconds", seconds));
        }
        context(&parameters)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Published {
    pub(crate) generation: Generation,
    pub(crate) context: Context,
}

/// Whether a controller's answer with this code means that the request had no effect, and that a retry cannot succeed.
#[must_use]
pub fn is_final(request: &Request, code: Code) -> bool {
    match code {
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Unauthenticated => true,
        // An unpublish can fail after the revocation was recorded: the node may still lose the volume.
        Code::FailedPrecondition => !matches!(request, Request::Unpublish { .. }),
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::Aborted
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => false,
    }
}

/// The client of a CSI service that runs in the caller's process.
pub(crate) fn connect<S>(server: S) -> Csi
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible, Future: Send>,
    S: Clone + Send + Sync + 'static,
{
    let call = move |request| server.clone().call(request).map_err(|never| match never {});
    Csi::new(proto::Channel::new(move |request| Box::pin(call(request))))
}

pub(crate) fn capability(shared: bool) -> v1::VolumeCapability {
    if shared { rwx_block() } else { file_system("") }
}

impl Replica {
    fn csi(&self) -> Csi {
        connect(ControllerServer::new(self.core.service.clone())).within(DEADLINE)
    }

    fn csi_of_groups(&self) -> Csi {
        connect(GroupControllerServer::new(self.core.service.clone())).within(DEADLINE)
    }

    pub(crate) async fn create_volume(&self, claim: Claim) -> Result<(), Status> {
        let parameters = claim.class(&self.world);
        let Claim { name, size_bytes, shared, source, is_read_only, .. } = claim;
        let access = if is_read_only { read_only(capability(shared)) } else { capability(shared) };
        let mut request = create(&name, size_bytes.cast_signed()).with_capability(access);
        request.parameters = parameters;
        request.volume_content_source = source.map(|source| match source {
            Source::Volume(id) => of_volume(id.as_str()),
            Source::Snapshot(id) => of_snapshot(&id.to_string()),
        });
        let created = self
            .csi()
            .create(request)
            .await
            .inspect_err(|status| self.world.judge_refusal(status, size_bytes))?;
        let v1::Volume { volume_id, volume_context: context, .. } = created;
        let id = VolumeId::parse(&volume_id).expect("the response has an ID");
        self.world
            .objects()
            .volumes
            .insert(id, PersistentVolume { size_bytes, shared, is_read_only, context });
        Ok(())
    }

    pub(crate) async fn delete_volume(&self, id: &VolumeId) -> Result<(), Status> {
        self.world.forgive_loss_of(id);
        if self.world.objects().abandon(id) {
            return Ok(());
        }
        self.csi().delete(id.as_str()).await?;
        self.world.objects().volumes.remove(id);
        Ok(())
    }

    pub(crate) async fn expand(&self, id: &VolumeId, size_bytes: u64) -> Result<(), Status> {
        self.csi().expand(id.as_str(), size_bytes.cast_signed()).await?;
        self.world.objects().volumes.entry(id.clone()).and_modify(|volume| volume.size_bytes = size_bytes);
        Ok(())
    }

    pub(crate) async fn publish(
        &self,
        id: &VolumeId,
        node: &NodeId,
        shared: bool,
    ) -> Result<Published, Status> {
        self.before_admission(id.as_str(), node.as_str());
        self.world.objects().attachments.entry((id.clone(), node.clone())).or_default();
        let volume = Volume { capability: capability(shared), ..Volume::rwx_block(id.as_str()) };
        let context = self.csi().publish_with(&volume, node.as_str()).await?;
        let generation = context.get("generation").and_then(|text| text.parse().ok());
        let generation = Generation(generation.expect("the publish context has a generation"));
        self.world.objects().attachments.insert((id.clone(), node.clone()), Some(context.clone()));
        if self.is_granting(id, node)
            && let Some(term) = self.leader_term()
        {
            self.world.records().answered_before_grant(generation, term);
            if self.world.reaches(self.host, CrashPoint::BeforeGrant) {
                let process = self.process;
                spawn_world(async move { kill(process) });
            }
        }
        Ok(Published { generation, context })
    }

    pub(crate) fn is_granting(&self, id: &VolumeId, node: &NodeId) -> bool {
        let phase = self.read_local(|state| Some(state.volume(id)?.attachments.get(node)?.phase));
        phase == Some(AttachmentPhase::Granting)
    }

    pub(crate) async fn unpublish(&self, id: &VolumeId, node: &NodeId) -> Result<(), Status> {
        self.csi().unpublish(id.as_str(), node.as_str()).await?;
        self.world.objects().attachments.remove(&(id.clone(), node.clone()));
        Ok(())
    }

    pub(crate) async fn get_volume(
        &self,
        id: &VolumeId,
        timeout: Duration,
    ) -> Result<Option<VolumeRead>, Status> {
        let found = match self.csi().within(timeout).get(id.as_str()).await {
            Err(status) if status.code() == Code::NotFound => return Ok(None),
            answer => answer?,
        };
        Ok(Some(VolumeRead {
            size_bytes: found.volume.unwrap_or_default().capacity_bytes.unsigned_abs(),
            nodes: found.status.unwrap_or_default().published_node_ids.into_iter().collect(),
        }))
    }

    pub(crate) async fn create_snapshot(
        &self,
        name: String,
        of: &VolumeId,
        reserved_percent: Option<u8>,
    ) -> Result<(), Status> {
        let share = reserved_percent.map(|share| share.to_string());
        let class = share.as_deref().map(|share| ("reservedPercent", share));
        let taken = self.csi().snapshot_with(&name, of.as_str(), class.as_slice()).await;
        let volume = self.world.objects().volume(of);
        if let (Err(status), Some(volume)) = (&taken, volume) {
            self.world.judge_refusal(status, volume.size_bytes);
        }
        taken.map(drop)
    }

    pub(crate) async fn create_group(&self, name: String, of: Vec<String>) -> Result<(), Status> {
        let volumes = Vec::from_iter(of.iter().map(String::as_str));
        self.csi_of_groups().snapshot_group(&name, &volumes).await.map(drop)
    }

    /// Deletes a single snapshot or a group.
    pub(crate) async fn delete_snapshot(&self, id: &SnapshotId) -> Result<(), Status> {
        if id.is_group() {
            let group = v1::VolumeGroupSnapshot { group_snapshot_id: id.to_string(), ..Default::default() };
            return self.csi_of_groups().delete_group(&group).await;
        }
        self.csi().delete_snapshot(&id.to_string()).await
    }
}
