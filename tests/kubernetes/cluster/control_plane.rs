//! Starts etcd, kube-apiserver, kube-controller-manager and kube-scheduler.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rand::distr::{Alphanumeric, SampleString};
use tests::requests::eventually_within;

use crate::cluster::api::{Api, write_kubeconfig};
use crate::cluster::authority::Authority;
use crate::cluster::network::{GATEWAY, Layout, SERVICES};
use crate::cluster::overlay::{SERVICES_V6, address_v6};
use crate::cluster::program::{Program, built};
use crate::cluster::{NODES, SPARE_NODE, VIRTUAL_NODES};

/// The API server's port on [`GATEWAY`].
const PORT: u16 = 6443;
/// Time limit for the start of the API server. It takes 20 s on a busy machine.
const READY_MS: u64 = 120_000;
const TOKEN_LENGTH: usize = 32;

const ADMINISTRATOR: &str = "admin";
const MANAGER: &str = "system:kube-controller-manager";
const SCHEDULER: &str = "system:kube-scheduler";
pub(crate) const PROXY: &str = "system:kube-proxy";

/// The processes, with an administrator's client.
pub(crate) struct ControlPlane {
    pub(crate) api: Api,
    pub(crate) address: SocketAddr,
    pub(crate) authority: Authority,
    pub(crate) programs: Vec<Program>,
    pub(crate) layout: Layout,
    directory: PathBuf,
}

impl ControlPlane {
    /// Starts the programs with their state in `directory`, and waits until the API server is ready.
    pub(crate) async fn start(directory: &Path, logs: &Path, layout: Layout) -> Result<Self> {
        let address = SocketAddr::new(GATEWAY, PORT);
        let authority = Authority::create(&directory.join("certificates"), GATEWAY)?;
        let admin = token();
        let mut users = vec![(ADMINISTRATOR.to_owned(), "system:masters", admin.clone())];
        users.extend([MANAGER, SCHEDULER, PROXY].map(|user| (user.to_owned(), "", token())));
        users.extend(
            NODES
                .iter()
                .chain(&VIRTUAL_NODES)
                .chain(&[SPARE_NODE])
                .map(|node| (node_user(node), "system:nodes", token())),
        );
        let tokens = directory.join("tokens.csv");
        let line =
            |(user, group, token): &(String, &str, String)| format!("{token},{user},{user},\"{group}\"\n");
        fs::write(&tokens, users.iter().map(line).collect::<String>()).context("cannot write the tokens")?;
        let programs = vec![etcd(directory, logs)?, api_server(&authority, &tokens, logs, layout)?];
        let api = Api::new(address, &authority.certificate, &admin);
        let ready = eventually_within(READY_MS, "the API server is ready", async || {
            let answer = api.send("GET", "/readyz", None).await?;
            ensure!(answer.status == 200, "{}", answer.message());
            Ok(())
        });
        if let Err(error) = ready.await {
            let logs: Vec<_> = programs.iter().map(Program::log_end).collect();
            return Err(error.context(logs.join("\n")));
        }
        let mut started = Self { api, address, authority, programs, layout, directory: directory.to_owned() };
        for (user, _, token) in &users {
            write_kubeconfig(&started.kubeconfig(user), address, &started.authority.certificate, token)?;
        }
        started.programs.push(started.controller_manager(logs)?);
        started.programs.push(started.scheduler(logs)?);
        Ok(started)
    }

    /// The kubeconfig of a user that was created at the start.
    pub(crate) fn kubeconfig(&self, user: &str) -> PathBuf {
        self.directory.join(format!("{}.conf", user.replace(':', "-")))
    }

    pub(crate) fn administrator(&self) -> PathBuf {
        self.kubeconfig(ADMINISTRATOR)
    }

    fn controller_manager(&self, logs: &Path) -> Result<Program> {
        let mut command = Command::new(built("kube-controller-manager")?);
        command.args([
            file("kubeconfig", &self.kubeconfig(MANAGER)),
            file("root-ca-file", &self.authority.certificate),
            file("service-account-private-key-file", &self.authority.token_key),
            "--use-service-account-credentials=true".to_owned(),
            "--leader-elect=false".to_owned(),
            "--bind-address=127.0.0.1".to_owned(),
        ]);
        Program::start("kube-controller-manager", command, logs)
    }

    fn scheduler(&self, logs: &Path) -> Result<Program> {
        let mut command = Command::new(built("kube-scheduler")?);
        command.arg(file("kubeconfig", &self.kubeconfig(SCHEDULER)));
        command.args(["--leader-elect=false", "--bind-address=127.0.0.1"]);
        Program::start("kube-scheduler", command, logs)
    }
}

/// The user name of a node's kubelet.
pub(crate) fn node_user(node: &str) -> String {
    format!("system:node:{node}")
}

fn file(flag: &str, path: &Path) -> String {
    format!("--{flag}={}", path.display())
}

fn token() -> String {
    Alphanumeric.sample_string(&mut rand::rng(), TOKEN_LENGTH)
}

fn etcd(directory: &Path, logs: &Path) -> Result<Program> {
    let mut command = Command::new(built("etcd")?);
    // The data is not needed after the run.
    command.args(["--log-level=warn", "--unsafe-no-fsync"]).arg("--data-dir").arg(directory.join("etcd"));
    Program::start("etcd", command, logs)
}

fn api_server(authority: &Authority, tokens: &Path, logs: &Path, layout: Layout) -> Result<Program> {
    let (address, services) = match layout {
        Layout::Routed => (GATEWAY, SERVICES.to_owned()),
        Layout::Overlay => (address_v6(0).into(), format!("{SERVICES_V6},{SERVICES}")),
    };
    let mut command = Command::new(built("kube-apiserver")?);
    command.args([
        "--etcd-servers=http://127.0.0.1:2379".to_owned(),
        format!("--advertise-address={address}"),
        format!("--secure-port={PORT}"),
        format!("--service-cluster-ip-range={services}"),
        "--authorization-mode=Node,RBAC".to_owned(),
        "--enable-admission-plugins=NodeRestriction".to_owned(),
        "--allow-privileged=true".to_owned(),
        "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
        file("service-account-key-file", &authority.token_public_key),
        file("service-account-signing-key-file", &authority.token_key),
        file("tls-cert-file", &authority.server_certificate),
        file("tls-private-key-file", &authority.server_key),
        file("token-auth-file", tokens),
        file("kubelet-client-certificate", &authority.client_certificate),
        file("kubelet-client-key", &authority.client_key),
        "--kubelet-preferred-address-types=InternalIP".to_owned(),
        // For the API servers of KubeVirt and CDI.
        file("proxy-client-cert-file", &authority.client_certificate),
        file("proxy-client-key-file", &authority.client_key),
        file("client-ca-file", &authority.certificate),
        file("requestheader-client-ca-file", &authority.certificate),
        "--requestheader-allowed-names=kube-apiserver".to_owned(),
        "--requestheader-username-headers=X-Remote-User".to_owned(),
        "--requestheader-group-headers=X-Remote-Group".to_owned(),
        "--requestheader-extra-headers-prefix=X-Remote-Extra-".to_owned(),
    ]);
    Program::start("kube-apiserver", command, logs)
}
