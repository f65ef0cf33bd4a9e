//! The commands of `ctl` that only show something.

use std::time::Duration;

use clap::Subcommand;
use commands::Failure;
use proto::operator::v1::{
    GetVolumeRequest, ListAppliancesRequest, ListHotplugHoldsRequest, ListMigrationsReply,
    ListMigrationsRequest, ListNodesRequest, ListOrphansRequest, ListSnapshotsRequest, ListVolumesRequest,
    Volume,
};

use super::call::{Client, any_replica, preferred_replica};
use super::select::Selection;
use super::{
    Access, OutputFormat, appliances, format_as, hotplug, nodes, orphans, render, snapshots, status, top,
    trash, volumes,
};

#[derive(Debug, Subcommand)]
pub(super) enum View {
    /// Show a verdict and all problems, the pools with their space, and the replicas with their lag and state hashes
    Status {
        /// Exit with 1 if there is an error, and with 3 if the health is unknown. Warnings alone give 0
        #[arg(long)]
        check: bool,
    },
    /// List the pools with their labels, space and number of volumes
    #[command(alias = "appliances")]
    Pools,
    /// List volumes with their claims, VMs, space, attachments and problems
    Volumes {
        #[command(flatten)]
        selection: Selection,
        /// Only those that are attached to this node
        #[arg(long)]
        node: Option<String>,
    },
    /// Show one volume with its attachments and their problems
    Volume {
        /// The volume's ID or its start, or its claim or VM as NAME or NAMESPACE/NAME
        #[arg(value_name = "VOLUME")]
        id: String,
        /// Namespace of the claim or VM
        #[arg(short, long)]
        namespace: Option<String>,
        /// Also show the volume's latest ledger records
        #[arg(long)]
        history: bool,
    },
    /// List snapshots with their names in Kubernetes, and the space that deleting each would free
    Snapshots(Selection),
    /// List running and recent migrations, with their outcome and the evidence for it
    Migrations(Selection),
    /// List the nodes with their sessions, authentication and number of volumes
    Nodes,
    /// Measure the I/O of the connected volumes for a second, and list the busiest first
    Top(Selection),
    /// List the deleted volumes and snapshots that `kubectl rds undelete` can bring back, and the data from before rollbacks
    Trash {
        #[command(flatten)]
        selection: Selection,
        /// Only the entry with this ID; with `-o json`, also what is kept of its objects in Kubernetes
        #[arg(long, value_name = "ENTRY", conflicts_with = "name")]
        details: Option<String>,
    },
    /// List orphaned volumes and snapshots in the pools, and which of them will be removed
    Orphans,
    /// List KubeVirt attachment pods that cannot be deleted yet, because nothing else holds their volumes
    Hotplug,
}

impl View {
    pub(super) async fn run(
        &self,
        access: &Access,
        deadline: Duration,
        output: OutputFormat,
    ) -> Result<String, Failure> {
        match self {
            Self::Status { .. } => {
                format_as(output, &status::fetch_with_appliance(access, deadline).await?, render::status)
            }
            Self::Pools => {
                let list = async |client: &mut Client| {
                    client.list_appliances(ListAppliancesRequest::default()).await
                };
                format_as(output, &any_replica(access, deadline, list).await?, |reply| {
                    appliances::render(&reply.appliances)
                })
            }
            Self::Volumes { selection, node } => {
                let request = ListVolumesRequest {
                    with_space: true,
                    known_node_id: node.clone(),
                    ..Default::default()
                };
                let mut reply = volumes::list_pages(request, access, deadline).await?;
                reply.volumes.retain(|volume| selection.has(&volume.id, volume.names.as_ref()));
                let mut nothing = selection.nothing("volume");
                if let Some(node) = node {
                    reply.volumes.retain(|volume| volume.attachments.iter().any(|one| one.node_id == *node));
                    nothing = format!("Node {node}: {nothing}");
                } else if selection.name.is_some() {
                    nothing += " Give a claim, a running VM or the start of an ID, or a node with --node.";
                }
                format_as(output, &reply, |reply| render::volumes(reply, &nothing))
            }
            Self::Volume { id, namespace, history } => {
                let selection = Selection { name: Some(id.clone()), namespace: namespace.clone() };
                let id = selection.choose(access, deadline).await?.id;
                let request = GetVolumeRequest { id, with_history: *history, with_usage: true };
                let get = async |client: &mut Client| client.get_volume(request.clone()).await;
                let by_leader = |reply: &Volume| reply.by_leader;
                format_as(output, &preferred_replica(access, deadline, get, by_leader).await?, render::volume)
            }
            Self::Snapshots(selection) => {
                let list = async |client: &mut Client| client.list_snapshots(ListSnapshotsRequest {}).await;
                let mut reply = any_replica(access, deadline, list).await?;
                reply.snapshots.retain(|snapshot| snapshots::is_selected(snapshot, selection));
                format_as(output, &reply, |reply| snapshots::render(reply, selection))
            }
            Self::Migrations(selection) => {
                let list = async |client: &mut Client| client.list_migrations(ListMigrationsRequest {}).await;
                let by_leader = |reply: &ListMigrationsReply| reply.by_leader;
                let mut reply = preferred_replica(access, deadline, list, by_leader).await?;
                reply
                    .migrations
                    .retain(|migration| selection.has(&migration.volume_id, migration.names.as_ref()));
                format_as(output, &reply, |reply| render::migrations(reply, selection))
            }
            Self::Nodes => {
                let list = async |client: &mut Client| client.list_nodes(ListNodesRequest {}).await;
                format_as(output, &any_replica(access, deadline, list).await?, nodes::render)
            }
            Self::Top(selection) => {
                format_as(output, &top::measure(selection, access, deadline).await?, |top| {
                    top::render(top, selection)
                })
            }
            Self::Trash { selection, details } => format_as(
                output,
                &trash::list(selection, details.as_deref(), access, deadline).await?,
                |reply| trash::render(reply, selection),
            ),
            Self::Orphans => {
                let list = async |client: &mut Client| client.list_orphans(ListOrphansRequest {}).await;
                format_as(output, &any_replica(access, deadline, list).await?, orphans::render)
            }
            Self::Hotplug => {
                let list =
                    async |client: &mut Client| client.list_hotplug_holds(ListHotplugHoldsRequest {}).await;
                format_as(output, &any_replica(access, deadline, list).await?, hotplug::render)
            }
        }
    }
}
