//! The controllers' gateway with scripted answers. It records the requests.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use node::TlsFiles;
use proto::node::v1::node_gateway_server::{NodeGateway, NodeGatewayServer};
use proto::node::v1::{
    AttachmentPhase, CheckExportReply, CheckExportRequest, DescribeVolumesReply, DescribeVolumesRequest,
    GetLabelsReply, GetLabelsRequest, LeaderOrder, NodeAttachment, NodeReport, PermitConnectReply,
    PermitConnectRequest, RefreshKeyReply, RefreshKeyRequest, RegisterReply, RegisterRequest,
    ReportDisconnectedReply, ReportDisconnectedRequest, VolumeDescription,
};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};
use tonic::{Code, Request, Response, Status, Streaming};

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Received {
    Register(RegisterRequest),
    Permit(PermitConnectRequest),
    Disconnected(ReportDisconnectedRequest),
}

/// A scripted answer.
#[derive(Debug, Clone)]
pub(crate) enum Answer {
    /// The same as without a script.
    Accept,
    /// The attachment is not valid.
    Refused(&'static str),
    /// To a registration: this boot was registered in the meantime.
    OtherBoot(&'static str),
    Error(Code, &'static str),
}

/// A volume's state in the scripted ledger.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum LedgerState {
    Unknown,
    NotAttached,
    Granted,
    Revoking,
}

#[derive(Default)]
struct Script {
    received: Vec<Received>,
    /// The next answers to permits and reports.
    answers: VecDeque<Answer>,
    /// The next answers to registrations.
    register_answers: VecDeque<Answer>,
    /// The registered boot.
    present_boot: Option<String>,
    last_heard_ns: u64,
    /// The answer to permits and reports after `answers`.
    always: Option<Answer>,
    /// The states of volumes. All others are granted.
    ledger: BTreeMap<String, LedgerState>,
    /// Replaces them in the next answers, one for each request.
    next_descriptions: VecDeque<LedgerState>,
    /// The error for all requests for descriptions.
    fail_descriptions: Option<Code>,
    /// The number of requests for descriptions.
    describe_requests: usize,
    /// The node's labels; `None` if they cannot be read.
    labels: Option<BTreeMap<String, String>>,
    /// The error for new sessions.
    refuse_sessions: Option<Code>,
    /// All reports, of all sessions.
    reports: Vec<NodeReport>,
    /// The number of accepted sessions.
    sessions: usize,
    /// Sends orders in the latest session.
    orders: Option<mpsc::Sender<Result<LeaderOrder, Status>>>,
}

pub(crate) struct Gateway {
    address: SocketAddr,
    files: TempDir,
    script: Arc<Mutex<Script>>,
    /// Each permit takes one, and waits while there is none.
    pub(crate) permit_gate: Arc<Semaphore>,
    /// The same for descriptions.
    pub(crate) describe_gate: Arc<Semaphore>,
}

impl Gateway {
    /// A gateway that accepts everything.
    pub(crate) async fn start() -> Self {
        let files = tempfile::tempdir().unwrap();
        let tls = certificates(files.path());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let script = Arc::new(Mutex::new(Script::default()));
        let permit_gate = Arc::new(Semaphore::new(Semaphore::MAX_PERMITS));
        let describe_gate = Arc::new(Semaphore::new(Semaphore::MAX_PERMITS));
        let service = ScriptedGateway {
            script: script.clone(),
            permit_gate: permit_gate.clone(),
            describe_gate: describe_gate.clone(),
        };
        tokio::spawn(
            Server::builder()
                .tls_config(tls)
                .unwrap()
                .add_service(NodeGatewayServer::new(service))
                .serve_with_incoming(TcpListenerStream::new(listener)),
        );
        Self { address, files, script, permit_gate, describe_gate }
    }

    pub(crate) fn address(&self) -> String {
        self.address.to_string()
    }

    /// The files that a node needs to connect.
    pub(crate) fn node_files(&self) -> TlsFiles {
        let file = |name: &str| -> PathBuf { self.files.path().join(name) };
        TlsFiles {
            ca: file("ca.pem"),
            cert: Some(file("node.pem")),
            key: Some(file("node.key")),
            token_file: None,
        }
    }

    pub(crate) fn labels(&self, labels: Option<BTreeMap<String, String>>) {
        self.script.lock().unwrap().labels = labels;
    }

    /// Scripts the answers to the next permits and reports.
    pub(crate) fn next(&self, answers: impl IntoIterator<Item = Answer>) {
        self.script.lock().unwrap().answers.extend(answers);
    }

    /// Scripts the answers to the next registrations.
    pub(crate) fn next_registrations(&self, answers: impl IntoIterator<Item = Answer>) {
        self.script.lock().unwrap().register_answers.extend(answers);
    }

    /// Registers a boot of the node.
    pub(crate) fn record_boot(&self, boot: &str) {
        self.script.lock().unwrap().present_boot = Some(boot.to_owned());
    }

    /// Sets the time of the node's newest report, which the answers to registrations have.
    pub(crate) fn set_last_heard_ns(&self, last_heard_ns: u64) {
        self.script.lock().unwrap().last_heard_ns = last_heard_ns;
    }

    /// Scripts the answer to all later permits and reports.
    pub(crate) fn always(&self, answer: Option<Answer>) {
        self.script.lock().unwrap().always = answer;
    }

    /// Sets the volume's state in the ledger.
    pub(crate) fn ledger(&self, volume: &str, state: LedgerState) {
        self.script.lock().unwrap().ledger.insert(volume.to_owned(), state);
    }

    /// Sets the state of all volumes in the next descriptions.
    pub(crate) fn next_descriptions(&self, states: impl IntoIterator<Item = LedgerState>) {
        self.script.lock().unwrap().next_descriptions.extend(states);
    }

    /// The number of these that were not sent yet.
    pub(crate) fn descriptions_left(&self) -> usize {
        self.script.lock().unwrap().next_descriptions.len()
    }

    /// Makes descriptions fail with this error.
    pub(crate) fn fail_descriptions(&self, code: Option<Code>) {
        self.script.lock().unwrap().fail_descriptions = code;
    }

    /// The number of requests for descriptions.
    pub(crate) fn describe_requests(&self) -> usize {
        self.script.lock().unwrap().describe_requests
    }

    /// Refuses new sessions with this error.
    pub(crate) fn refuse_sessions(&self, code: Option<Code>) {
        self.script.lock().unwrap().refuse_sessions = code;
    }

    /// All reports, of all sessions.
    pub(crate) fn reports(&self) -> Vec<NodeReport> {
        self.script.lock().unwrap().reports.clone()
    }

    /// The number of accepted sessions.
    pub(crate) fn sessions(&self) -> usize {
        self.script.lock().unwrap().sessions
    }

    /// Sends an order in the latest session.
    pub(crate) fn order(&self, order: LeaderOrder) {
        self.script.lock().unwrap().orders.as_ref().expect("a session").try_send(Ok(order)).unwrap();
    }

    /// Ends the latest session.
    pub(crate) fn end_session(&self) {
        self.script.lock().unwrap().orders = None;
    }

    /// The requests since the last call, without registrations. Requests for descriptions are not recorded.
    pub(crate) fn received(&self) -> Vec<Received> {
        let received = std::mem::take(&mut self.script.lock().unwrap().received);
        received.into_iter().filter(|request| !matches!(request, Received::Register(_))).collect()
    }

    /// The requests since the last call, with registrations.
    pub(crate) fn received_all(&self) -> Vec<Received> {
        std::mem::take(&mut self.script.lock().unwrap().received)
    }
}

struct ScriptedGateway {
    script: Arc<Mutex<Script>>,
    permit_gate: Arc<Semaphore>,
    describe_gate: Arc<Semaphore>,
}

impl ScriptedGateway {
    fn record(&self, request: Received) -> Option<Answer> {
        let mut script = self.script.lock().unwrap();
        let is_registration = matches!(request, Received::Register(_));
        script.received.push(request);
        if is_registration {
            return script.register_answers.pop_front();
        }
        let next = script.answers.pop_front();
        next.or_else(|| script.always.clone())
    }
}

#[tonic::async_trait]
impl NodeGateway for ScriptedGateway {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<RegisterReply>, Status> {
        let answer = self.record(Received::Register(request.get_ref().clone()));
        let mut script = self.script.lock().unwrap();
        match answer {
            Some(Answer::Error(code, reason)) => return Err(Status::new(code, reason)),
            Some(Answer::OtherBoot(boot)) => script.present_boot = Some(boot.to_owned()),
            Some(Answer::Accept | Answer::Refused(_)) | None => {}
        }
        let RegisterRequest { boot_id, replaces_boot_id, .. } = request.into_inner();
        let present = script.present_boot.get_or_insert_with(|| boot_id.clone());
        if *present == replaces_boot_id {
            *present = boot_id;
        }
        let present_boot_id = present.clone();
        Ok(Response::new(RegisterReply { present_boot_id, last_heard_ns: script.last_heard_ns }))
    }

    async fn permit_connect(
        &self,
        request: Request<PermitConnectRequest>,
    ) -> Result<Response<PermitConnectReply>, Status> {
        let answer = self.record(Received::Permit(request.into_inner()));
        self.permit_gate.acquire().await.unwrap().forget();
        match answer {
            Some(Answer::Accept) | None => Ok(Response::new(PermitConnectReply {
                stands: true,
                reason: String::new(),
                ..PermitConnectReply::default()
            })),
            Some(Answer::Refused(reason)) => Ok(Response::new(PermitConnectReply {
                stands: false,
                reason: reason.to_owned(),
                ..PermitConnectReply::default()
            })),
            Some(Answer::OtherBoot(_)) => panic!("this is not an answer to a permit"),
            Some(Answer::Error(code, reason)) => Err(Status::new(code, reason)),
        }
    }

    async fn report_disconnected(
        &self,
        request: Request<ReportDisconnectedRequest>,
    ) -> Result<Response<ReportDisconnectedReply>, Status> {
        match self.record(Received::Disconnected(request.into_inner())) {
            Some(Answer::Error(code, reason)) => Err(Status::new(code, reason)),
            Some(Answer::Accept | Answer::Refused(_) | Answer::OtherBoot(_)) | None => {
                Ok(Response::new(ReportDisconnectedReply {}))
            }
        }
    }

    type SessionStream = ReceiverStream<Result<LeaderOrder, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<NodeReport>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (sender, orders) = mpsc::channel(16);
        {
            let mut script = self.script.lock().unwrap();
            if let Some(code) = script.refuse_sessions {
                return Err(Status::new(code, "no session"));
            }
            script.sessions += 1;
            script.orders = Some(sender);
        }
        let (mut reports, script) = (request.into_inner(), self.script.clone());
        tokio::spawn(async move {
            while let Ok(Some(report)) = reports.message().await {
                script.lock().unwrap().reports.push(report);
            }
        });
        Ok(Response::new(ReceiverStream::new(orders)))
    }

    async fn check_export(
        &self,
        _: Request<CheckExportRequest>,
    ) -> Result<Response<CheckExportReply>, Status> {
        Err(Status::unimplemented("this appliance has shared exports"))
    }

    async fn get_labels(&self, _: Request<GetLabelsRequest>) -> Result<Response<GetLabelsReply>, Status> {
        let labels = self.script.lock().unwrap().labels.clone();
        Ok(Response::new(GetLabelsReply { labels: labels.ok_or_else(|| Status::unavailable("starting"))? }))
    }

    async fn refresh_key(&self, _: Request<RefreshKeyRequest>) -> Result<Response<RefreshKeyReply>, Status> {
        Err(Status::unimplemented("this appliance has no keys"))
    }

    async fn describe_volumes(
        &self,
        request: Request<DescribeVolumesRequest>,
    ) -> Result<Response<DescribeVolumesReply>, Status> {
        let volume_ids = request.into_inner().volume_ids;
        self.script.lock().unwrap().describe_requests += 1;
        self.describe_gate.acquire().await.unwrap().forget();
        let mut script = self.script.lock().unwrap();
        if let Some(code) = script.fail_descriptions {
            return Err(Status::new(code, "no description"));
        }
        let next = script.next_descriptions.pop_front();
        let describe = |volume_id: &String| {
            let state = next.or_else(|| script.ledger.get(volume_id).copied());
            description(volume_id, state.unwrap_or(LedgerState::Granted))
        };
        let volumes = volume_ids.iter().map(describe).collect();
        Ok(Response::new(DescribeVolumesReply { volumes }))
    }
}

fn description(volume_id: &str, state: LedgerState) -> VolumeDescription {
    let phase = match state {
        LedgerState::Unknown | LedgerState::NotAttached => None,
        LedgerState::Granted => Some(AttachmentPhase::Granted),
        LedgerState::Revoking => Some(AttachmentPhase::Revoking),
    };
    VolumeDescription {
        volume_id: volume_id.to_owned(),
        known: state != LedgerState::Unknown,
        attachment: phase.map(|phase| NodeAttachment { generation: 42, phase: phase.into() }),
        ..VolumeDescription::default()
    }
}

/// Makes a CA, and certificates for a controller and a node. The node's files are written to `directory`.
fn certificates(directory: &Path) -> ServerTlsConfig {
    let authority = testkit::Authority::new().unwrap();
    let ca = authority.pem();
    let signed = |name: &str| {
        let issued = authority.issue(&[name], None).unwrap();
        (issued.certificate.pem(), issued.key.serialize_pem())
    };
    let (node, node_key) = signed("node-a");
    for (name, text) in [("ca.pem", &ca), ("node.pem", &node), ("node.key", &node_key)] {
        std::fs::write(directory.join(name), text).unwrap();
    }
    let (controller, controller_key) = signed("rds-csi");
    ServerTlsConfig::new()
        .identity(Identity::from_pem(controller, controller_key))
        .client_ca_root(Certificate::from_pem(ca))
        .timeout(Duration::from_secs(10))
}
