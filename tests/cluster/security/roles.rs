//! Authorization on the port that peers, nodes and operators share: every RPC is called in every role, with
//! certificates and with tokens. A simulated API server reviews the tokens.

use std::fs;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::body::Body;
use certificates::{Authority, CertificateFiles, Owner};
use csi_client::with_timeout;
use futures::StreamExt;
use proto::leader::v1::SightsRequest;
use proto::leader::v1::leader_client::LeaderClient;
use proto::node::v1::node_gateway_client::NodeGatewayClient;
use proto::node::v1::node_gateway_server::SERVICE_NAME;
use proto::node::v1::{
    CheckExportRequest, DescribeVolumesRequest, NodeReport, PermitConnectRequest, RefreshKeyRequest,
    RegisterRequest, ReportDisconnectedRequest,
};
use proto::operator::v1::operator_client::OperatorClient;
use proto::operator::v1::{
    AddReplicaRequest, BackupRequest, DetachVolumeRequest, GetVolumeRequest, ListHotplugHoldsRequest,
    ListMigrationsRequest, ListOrphansRequest, ListReplicasRequest, ListSnapshotsRequest, ListVolumesRequest,
    RecoverNodeRequest, RemoveReplicaRequest, ReplaceReplicaRequest, RestorePart, StatusRequest, TakeInPart,
};
use proto::peer::v1::peer_client::PeerClient;
use proto::peer::v1::snapshot_part::Part;
use proto::peer::v1::{
    AdoptRequest, ChangeMembershipRequest, HandOverRequest, IdentifyRequest, JoinRequest, ProposeRequest,
    RaftMessage, ReadIndexRequest, SnapshotPart,
};
use tests::kubernetes::objects::reviewed;
use tests::kubernetes::{SimulatedApiServer, watch_simulated};
use tests::requests::eventually;
use tests::{Lab, tls_channel};
use tonic::codegen::Service;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::nodes::sessions::wait_for_metric;

/// Deadline of each call. It suffices for a refusal; permitted calls may take longer.
const LIMIT_MS: u64 = 2_000;

const LIMIT: Duration = Duration::from_millis(LIMIT_MS);

/// The calling node, and another one that it must not act for.
const OWN_NODE: &str = "node-a";
const OTHER_NODE: &str = "node-b";

/// The calling replica.
const REPLICA: &str = "controller-1";

/// The role that may call an RPC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Replica,
    Node,
    Operator,
    Nobody,
}

type Answer = Pin<Box<dyn Future<Output = Result<(), Status>> + Send>>;

/// Sends a token with each call.
#[derive(Debug, Clone)]
struct Token(Option<&'static str>);

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = self.0 {
            let value = format!("Bearer {token}").parse().map_err(|_| Status::internal("invalid token"))?;
            request.metadata_mut().insert("authorization", value);
        }
        Ok(request)
    }
}

type Client = InterceptedService<Channel, Token>;

struct Call {
    rpc: &'static str,
    allowed: Role,
    send: fn(Client) -> Answer,
}

/// A row of the table: the permitted role, the RPC and its message. The messages are harmless or invalid, so
/// that permitted calls change nothing.
macro_rules! call {
    ($allowed:ident, $client:ident.$method:ident($message:expr)) => {
        Call {
            rpc: concat!(stringify!($client), "::", stringify!($method)),
            allowed: Role::$allowed,
            send: |client| {
                Box::pin(async move {
                    $client::new(client).$method(with_timeout(LIMIT, $message)).await.map(drop)
                })
            },
        }
    };
}

fn invalid_message() -> RaftMessage {
    RaftMessage { payload: vec![0xff; 16], ..Default::default() }
}

fn invalid_snapshot() -> SnapshotPart {
    SnapshotPart { part: Some(Part::Begin(invalid_message())) }
}

fn register(node: &str) -> RegisterRequest {
    RegisterRequest { node_id: node.to_owned(), boot_id: "not a boot id".to_owned(), ..Default::default() }
}

fn check_export(node: &str) -> CheckExportRequest {
    CheckExportRequest { node_id: node.to_owned(), volume_id: "pvc-unknown".to_owned(), generation: 1 }
}

fn labels(node: &str) -> proto::node::v1::GetLabelsRequest {
    proto::node::v1::GetLabelsRequest { node_id: node.to_owned(), keys: Vec::new() }
}

fn refresh_key(node: &str) -> RefreshKeyRequest {
    RefreshKeyRequest { node_id: node.to_owned(), ..RefreshKeyRequest::default() }
}

fn permit(node: &str) -> PermitConnectRequest {
    let volume_id = "pvc-unknown".to_owned();
    PermitConnectRequest {
        can_authenticate: false,
        node_id: node.to_owned(),
        boot_id: "boot".to_owned(),
        volume_id,
        ..Default::default()
    }
}

fn report(node: &str) -> ReportDisconnectedRequest {
    let volume_id = "pvc-unknown".to_owned();
    ReportDisconnectedRequest {
        node_id: node.to_owned(),
        boot_id: "boot".to_owned(),
        volume_id,
        ..Default::default()
    }
}

fn describe(node: &str) -> DescribeVolumesRequest {
    DescribeVolumesRequest { node_id: node.to_owned(), ..Default::default() }
}

fn session(node: &str) -> impl tokio_stream::Stream<Item = NodeReport> + use<> {
    let report =
        NodeReport { node_id: node.to_owned(), boot_id: "another-boot".to_owned(), ..Default::default() };
    tokio_stream::iter([report])
}

fn sights() -> SightsRequest {
    SightsRequest { volume_id: "pvc-unknown".to_owned(), ..Default::default() }
}

fn calls() -> Vec<Call> {
    vec![
        call!(Replica, PeerClient.append_entries(invalid_message())),
        call!(Replica, PeerClient.vote(invalid_message())),
        call!(Replica, PeerClient.pre_vote(invalid_message())),
        call!(Replica, PeerClient.install_snapshot(tokio_stream::iter([invalid_snapshot()]))),
        call!(Replica, PeerClient.transfer_leader(invalid_message())),
        call!(Replica, PeerClient.propose(ProposeRequest { command: vec![0xff; 16], ..Default::default() })),
        call!(Replica, PeerClient.read_index(ReadIndexRequest::default())),
        call!(Replica, PeerClient.identify(IdentifyRequest::default())),
        call!(Replica, PeerClient.join(JoinRequest { name: REPLICA.to_owned(), ..Default::default() })),
        call!(Replica, PeerClient.change_membership(ChangeMembershipRequest::default())),
        call!(Replica, PeerClient.adopt(AdoptRequest::default())),
        call!(Replica, PeerClient.hand_over(HandOverRequest::default())),
        call!(Replica, PeerClient.wait(proto::peer::v1::WaitRequest::default())),
        call!(Replica, PeerClient.check_leader(proto::peer::v1::CheckLeaderRequest::default())),
        call!(Replica, LeaderClient.sights(sights())),
        call!(Node, NodeGatewayClient.register(register(OWN_NODE))),
        call!(Node, NodeGatewayClient.permit_connect(permit(OWN_NODE))),
        call!(Node, NodeGatewayClient.report_disconnected(report(OWN_NODE))),
        call!(Node, NodeGatewayClient.describe_volumes(describe(OWN_NODE))),
        call!(Node, NodeGatewayClient.session(session(OWN_NODE))),
        call!(Node, NodeGatewayClient.check_export(check_export(OWN_NODE))),
        call!(Node, NodeGatewayClient.refresh_key(refresh_key(OWN_NODE))),
        call!(Node, NodeGatewayClient.get_labels(labels(OWN_NODE))),
        call!(Nobody, NodeGatewayClient.get_labels(labels(OTHER_NODE))),
        call!(Nobody, NodeGatewayClient.check_export(check_export(OTHER_NODE))),
        call!(Nobody, NodeGatewayClient.refresh_key(refresh_key(OTHER_NODE))),
        call!(Nobody, NodeGatewayClient.register(register(OTHER_NODE))),
        call!(Nobody, NodeGatewayClient.permit_connect(permit(OTHER_NODE))),
        call!(Nobody, NodeGatewayClient.report_disconnected(report(OTHER_NODE))),
        call!(Nobody, NodeGatewayClient.describe_volumes(describe(OTHER_NODE))),
        call!(Nobody, NodeGatewayClient.session(session(OTHER_NODE))),
        call!(Operator, OperatorClient.status(StatusRequest::default())),
        call!(Operator, OperatorClient.list_volumes(ListVolumesRequest::default())),
        call!(
            Operator,
            OperatorClient
                .get_volume(GetVolumeRequest { id: "pvc-unknown".to_owned(), ..Default::default() })
        ),
        call!(Operator, OperatorClient.detach_volume(DetachVolumeRequest::default())),
        call!(Operator, OperatorClient.recover_node(RecoverNodeRequest::default())),
        call!(Operator, OperatorClient.list_migrations(ListMigrationsRequest {})),
        call!(Operator, OperatorClient.list_nodes(proto::operator::v1::ListNodesRequest {})),
        call!(Operator, OperatorClient.list_io(proto::operator::v1::ListIoRequest {})),
        call!(
            Operator,
            OperatorClient.list_appliances(proto::operator::v1::ListAppliancesRequest::default())
        ),
        call!(Operator, OperatorClient.list_orphans(ListOrphansRequest {})),
        call!(Operator, OperatorClient.list_snapshots(ListSnapshotsRequest {})),
        call!(Operator, OperatorClient.list_hotplug_holds(ListHotplugHoldsRequest {})),
        call!(Operator, OperatorClient.list_replicas(ListReplicasRequest {})),
        call!(
            Operator,
            OperatorClient.add_replica(AddReplicaRequest { name: String::new(), address: String::new() })
        ),
        call!(Operator, OperatorClient.remove_replica(RemoveReplicaRequest { replica_id: 0 })),
        call!(Operator, OperatorClient.replace_replica(ReplaceReplicaRequest { dead_replica_id: 0 })),
        call!(Operator, OperatorClient.probe(proto::operator::v1::ProbeRequest {})),
        call!(Operator, OperatorClient.end_leadership(proto::operator::v1::EndLeadershipRequest::default())),
        call!(Operator, OperatorClient.backup(BackupRequest {})),
        call!(Operator, OperatorClient.fetch_backup(proto::operator::v1::FetchBackupRequest::default())),
        call!(Operator, OperatorClient.survey_pools(proto::operator::v1::SurveyPoolsRequest::default())),
        call!(Operator, OperatorClient.finalize_upgrade(proto::operator::v1::FinalizeUpgradeRequest {})),
        call!(Operator, OperatorClient.restore(tokio_stream::iter([RestorePart::default()]))),
        call!(Operator, OperatorClient.take_in(tokio_stream::iter([TakeInPart::default()]))),
    ]
}

/// A connection to a controller with this certificate and token.
fn client(
    lab: &Lab,
    name: &str,
    files: Option<&CertificateFiles>,
    token: Option<&'static str>,
) -> Result<Client> {
    let authority = Authority::open_or_create(&lab.certificates())?.certificate();
    let channel = tls_channel(&lab.address(name)?, &authority, files)?;
    Ok(InterceptedService::new(channel, Token(token)))
}

/// Whether the service itself answered, and neither TLS nor the authorization refused the call.
fn is_permitted(answer: &Result<(), Status>) -> bool {
    match answer {
        Ok(()) => true,
        Err(status) => !is_refused(answer) && std::error::Error::source(status).is_none(),
    }
}

fn is_refused(answer: &Result<(), Status>) -> bool {
    answer
        .as_ref()
        .is_err_and(|status| matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_accepts_only_its_own_role() -> Result<()> {
    Lab::run(async |lab| {
        let authority = Authority::open_or_create(&lab.certificates())?;
        let before = lab.status(REPLICA).await?;
        let callers = [
            (Role::Replica, authority.files(&Owner::Replica(REPLICA.to_owned()), REPLICA)?),
            (Role::Node, authority.files(&Owner::Node(OWN_NODE.to_owned()), OWN_NODE)?),
            (Role::Operator, authority.files(&Owner::Operator("tester".to_owned()), "tester")?),
        ];
        for name in [lab.leader_name().await?, lab.follower_name().await?] {
            for (role, files) in &callers {
                let client = client(lab, &name, Some(files), None)?;
                for call in calls() {
                    let answer = (call.send)(client.clone()).await;
                    let right =
                        if *role == call.allowed { is_permitted(&answer) } else { is_refused(&answer) };
                    ensure!(right, "{} by a {role:?} at {name}: {answer:?}", call.rpc);
                }
            }
        }
        let after = lab.status(REPLICA).await?;
        ensure!(
            before.replicas.len() == after.replicas.len() && after.volumes == 0,
            "a call changed the cluster: {after:?}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_without_a_certificate_of_the_authority_are_refused() -> Result<()> {
    Lab::run(async |lab| {
        let authority = Authority::open_or_create(&lab.certificates())?.certificate();
        let elsewhere = tempfile::tempdir()?;
        let foreign = Authority::open_or_create(elsewhere.path())?;
        let address = lab.address(&lab.leader_name().await?)?;
        let owners = [
            Owner::Replica(REPLICA.to_owned()),
            Owner::Node(OWN_NODE.to_owned()),
            Owner::Operator("tester".to_owned()),
        ];
        let mut strangers = vec![None];
        for (index, owner) in owners.iter().enumerate() {
            strangers.push(Some(foreign.files(owner, &format!("stranger-{index}"))?));
        }
        for files in &strangers {
            for call in calls() {
                // A new connection for each call, because TLS refuses the connection.
                let channel = tls_channel(&address, &authority, files.as_ref())?;
                let answer = (call.send)(InterceptedService::new(channel, Token(None))).await;
                ensure!(answer.is_err() && !is_permitted(&answer), "{} by {files:?}: {answer:?}", call.rpc);
            }
        }
        Ok(())
    })
    .await
}

const AUDIENCE: &str = "rds-csi-controller";
const NODE_TOKENS: &str = r#"node_tokens = { audience = "rds-csi-controller", namespace = "storage", service_account = "rds-csi-node" }"#;

/// Tokens, which the simulated API server knows except `EXPIRED`.
const OWN: &str = "token-of-node-a";
const EXPIRED: &str = "token-that-expired";
const OTHER_ACCOUNT: &str = "token-of-another-account";
const OTHER_NAMESPACE: &str = "token-of-the-same-name-elsewhere";
const OTHER_AUDIENCE: &str = "token-for-another-audience";

async fn token_server() -> Result<SimulatedApiServer> {
    let server = SimulatedApiServer::start([]).await?;
    for (token, namespace, account, audience) in [
        (OWN, "storage", "rds-csi-node", AUDIENCE),
        (OTHER_ACCOUNT, "storage", "default", AUDIENCE),
        (OTHER_NAMESPACE, "default", "rds-csi-node", AUDIENCE),
        (OTHER_AUDIENCE, "storage", "rds-csi-node", "https://kubernetes.default.svc"),
    ] {
        server.review(token, Some(reviewed(namespace, account, audience, OWN_NODE)));
    }
    Ok(server)
}

/// The expected code for a caller without a certificate; none if the call is permitted.
fn expected_code(token: Option<&str>, call: &Call) -> Option<Code> {
    let is_for_nodes = call.rpc.starts_with("NodeGateway");
    match token {
        Some(OWN) if call.allowed == Role::Node => None,
        Some(OWN | OTHER_ACCOUNT | OTHER_NAMESPACE) if is_for_nodes => Some(Code::PermissionDenied),
        Some(_) | None => Some(Code::Unauthenticated),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_authorizes_only_calls_of_its_node() -> Result<()> {
    Lab::run(async |lab| {
        let server = token_server().await?;
        watch_simulated(lab, &server, NODE_TOKENS).await?;
        let authority = Authority::open_or_create(&lab.certificates())?;
        let certified = [
            (Role::Replica, authority.files(&Owner::Replica(REPLICA.to_owned()), REPLICA)?),
            (Role::Node, authority.files(&Owner::Node(OWN_NODE.to_owned()), OWN_NODE)?),
            (Role::Operator, authority.files(&Owner::Operator("tester".to_owned()), "tester")?),
        ];
        for name in [lab.leader_name().await?, lab.follower_name().await?] {
            let tokens = [OWN, EXPIRED, OTHER_ACCOUNT, OTHER_NAMESPACE, OTHER_AUDIENCE].map(Some);
            for token in tokens.into_iter().chain([None, Some("")]) {
                let client = client(lab, &name, None, token)?;
                for call in calls() {
                    let answer = (call.send)(client.clone()).await;
                    let expected = expected_code(token, &call);
                    let right = match expected {
                        None => is_permitted(&answer),
                        Some(code) => answer.as_ref().is_err_and(|status| status.code() == code),
                    };
                    ensure!(right, "{} with {token:?} at {name}: {answer:?}, not {expected:?}", call.rpc);
                }
            }
            // If there is a certificate, the token is ignored.
            for (role, files) in &certified {
                let client = client(lab, &name, Some(files), Some(OWN))?;
                for call in calls() {
                    let answer = (call.send)(client.clone()).await;
                    let right =
                        if *role == call.allowed { is_permitted(&answer) } else { is_refused(&answer) };
                    ensure!(right, "{} by a {role:?} with a token at {name}: {answer:?}", call.rpc);
                }
            }
        }

        server.set_unavailable(true);
        let client = client(lab, &lab.leader_name().await?, None, Some("token-not-seen-before"))?;
        for call in calls().into_iter().filter(|call| call.rpc.starts_with("NodeGateway")) {
            let answer = (call.send)(client.clone()).await;
            let is_unknown = |status: &Status| {
                status.code() == Code::Unavailable && status.message().contains("cannot be checked now")
            };
            ensure!(answer.as_ref().is_err_and(is_unknown), "{} in an outage: {answer:?}", call.rpc);
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_token_is_refused_before_the_message_is_received() -> Result<()> {
    Lab::run(async |lab| {
        let server = token_server().await?;
        watch_simulated(lab, &server, NODE_TOKENS).await?;
        let authority = Authority::open_or_create(&lab.certificates())?.certificate();
        let mut channel = tls_channel(&lab.address(&lab.leader_name().await?)?, &authority, None)?;
        // The header of a message of almost 4 MiB, whose data never arrives.
        let begun = futures::stream::iter([Ok::<_, std::io::Error>([0, 0, 0x3f, 0xff, 0xff].to_vec())]);
        let message = Body::from_stream(begun.chain(futures::stream::pending()));
        let request = axum::http::Request::post(format!("/{SERVICE_NAME}/Register"))
            .header("content-type", "application/grpc")
            .header("authorization", format!("Bearer {EXPIRED}"))
            .body(tonic::body::Body::new(message))?;
        let answering = async {
            std::future::poll_fn(|context| channel.poll_ready(context)).await?;
            channel.call(request).await
        };
        let answer =
            tokio::time::timeout(LIMIT, answering).await.context("the server waits for the message")??;
        let status = Status::from_header_map(answer.headers()).context("no status")?;
        ensure!(status.code() == Code::Unauthenticated, "{status}");
        Ok(())
    })
    .await
}

/// Configures the node to use the token in `file` instead of its certificate, from its next start on.
fn use_token(lab: &Lab, file: &std::path::Path) -> Result<()> {
    let settings = lab.config_path(OWN_NODE);
    let mut node: toml::Table = fs::read_to_string(&settings)?.parse()?;
    let tls = node.get_mut("tls").and_then(toml::Value::as_table_mut).context("no [tls] table")?;
    tls.retain(|key, _| key == "ca");
    tls.insert("token_file".to_owned(), file.display().to_string().into());
    Ok(fs::write(settings, toml::to_string(&node)?)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_plugin_works_with_a_token_and_uses_the_renewed_one() -> Result<()> {
    const NEXT: &str = "next-token-of-node-a";
    Lab::run(async |lab| {
        let server = token_server().await?;
        lab.terminate(OWN_NODE).await?;
        let file = lab.directory().join("token");
        fs::write(&file, OWN)?;
        use_token(lab, &file)?;
        watch_simulated(lab, &server, NODE_TOKENS).await?;
        lab.start_again(OWN_NODE).await?;
        wait_for_metric(lab, &lab.leader_name().await?, "rds_csi_sessions_active 2").await?;

        // kubelet renews the token like this. The first token is no longer valid.
        fs::write(&file, NEXT)?;
        server.review(NEXT, Some(reviewed("storage", "rds-csi-node", AUDIENCE, OWN_NODE)));
        server.review(OWN, None);
        let leader = lab.leader_name().await?;
        lab.kill(&leader)?;
        eventually("another replica leads", async || {
            ensure!(lab.leader_name().await? != leader, "{leader} is still the leader");
            Ok(())
        })
        .await?;
        lab.start_again(&leader).await?;
        wait_for_metric(lab, &lab.leader_name().await?, "rds_csi_sessions_active 2").await?;
        ensure!(server.reviewed() > 1, "the renewed token was not reviewed");

        for name in lab.controllers().into_iter().chain(lab.nodes()) {
            let log = fs::read_to_string(lab.log_path(&name))?;
            ensure!(!log.contains(OWN) && !log.contains(NEXT), "{name} logged a token");
        }
        Ok(())
    })
    .await
}
