//! Tests the driver, its image and its chart in a real Kubernetes cluster on one machine. Started by
//! `tests/kubernetes/run`.
//!
//! - Real: etcd, Kubernetes' control plane with RBAC and admission, three nodes with kubelet, kube-proxy, containerd and
//!   runc, CoreDNS, the chart installed by Helm with all sidecars, the file systems of the pods, and KubeVirt's
//!   virt-controller.
//! - Simulated: the appliance (`simulator`), and NVMe/TCP, which loop devices over its files replace. All nodes have one
//!   kernel. For KubeVirt, see [`kubevirt`].
//!
//! All scenarios run one after the other in one cluster. The first failure ends the run. A flag selects another [`Setup`].

mod backups;
mod cluster;
mod dead_nodes;
mod driver;
mod guests;
mod operation;
mod pools;
mod suite;
mod traits;
mod volumes;
mod whole;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use clap::ValueEnum;
use tokio::time::timeout;

use cluster::Cluster;
use cluster::kubevirt::KubeVirt;
use cluster::network::Layout;

/// Time limit of the run.
const RUN_LIMIT_S: u64 = 14_400;

/// The scenarios of a [`Setup`] are an enum, and run in its order.
trait Named: ValueEnum {
    fn name(&self) -> String {
        self.to_possible_value().expect("no scenario is skipped").get_name().to_owned()
    }
}

impl<T: ValueEnum> Named for T {}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Scenario {
    Check,
    Examples,
    Explain,
    Profiles,
    Pods,
    LifeCycle,
    Migration,
    Sidecars,
    Disruption,
    Hotplug,
    /// Installs the chart again, and with it the webhooks that [`Self::Hotplug`] has deleted.
    Uninstallation,
    /// Replaces the ledger, as [`Self::Upgrade`] does.
    GoDriver,
    Upgrade,
    /// At the end, because it replaces the appliance, as [`Self::LastRelease`] does.
    Linux,
    /// Uses the server of [`Self::Linux`], or starts one.
    Yesterday,
    /// Replaces the server, too.
    BadDays,
    LastRelease,
}

impl Scenario {
    async fn run(self, cluster: &mut Cluster, kubevirt: &KubeVirt) -> Result<()> {
        match self {
            Self::Check => operation::check::run(cluster).await,
            Self::Examples => operation::examples::run(cluster).await,
            Self::Explain => operation::explain::run(cluster).await,
            Self::Profiles => operation::profiles::run(cluster).await,
            Self::Pods => volumes::pods::run(cluster).await,
            Self::LifeCycle => volumes::life_cycle::run(cluster).await,
            Self::Migration => volumes::migration::run(cluster).await,
            Self::Sidecars => volumes::sidecars::run(cluster).await,
            Self::Disruption => volumes::disruption::run(cluster).await,
            Self::Hotplug => volumes::hotplug::run(cluster, &kubevirt.api).await,
            Self::Uninstallation => operation::uninstallation::run(cluster).await,
            Self::GoDriver => operation::go_driver::run(cluster).await,
            Self::Upgrade => operation::upgrade::run(cluster).await,
            Self::Linux => volumes::linux::run(cluster).await,
            Self::Yesterday => volumes::yesterday::run(cluster).await,
            Self::BadDays => operation::bad_days::run(cluster).await,
            Self::LastRelease => operation::last_release::run(cluster).await,
        }
    }
}

/// What is added to the cluster, and which scenarios run there.
#[derive(Default)]
enum Setup {
    /// Those of [`Scenario`].
    #[default]
    Plain,
    /// [`whole`]: a real server and real NVMe/TCP.
    Whole,
    /// [`guests`]: the same, with all of KubeVirt, and CDI.
    Guests,
    /// [`suite`]: Kubernetes' own tests.
    Suite,
    /// [`dead_nodes`]: their recovery, and its benchmark.
    DeadNodes,
    /// [`backups`]: Velero, and the disasters.
    Backups,
    /// [`pools`]: several servers.
    Pools,
}

#[derive(Default)]
struct Arguments {
    /// Parts of the names of the scenarios to run. Empty selects all.
    words: Vec<String>,
    /// Directory to which the logs are copied.
    keep_logs: Option<PathBuf>,
    setup: Setup,
    /// Whether the cluster stays after a failure.
    holds: bool,
}

impl Arguments {
    fn parse(words: impl Iterator<Item = String>) -> Result<Self> {
        let mut found = Self::default();
        let mut words = words;
        while let Some(word) = words.next() {
            match word.as_str() {
                "--keep-logs" => {
                    found.keep_logs = Some(words.next().context("--keep-logs needs a directory")?.into())
                }
                "--whole" => found.setup = Setup::Whole,
                "--guests" => found.setup = Setup::Guests,
                "--suite" => found.setup = Setup::Suite,
                "--dead-nodes" => found.setup = Setup::DeadNodes,
                "--backups" => found.setup = Setup::Backups,
                "--pools" => found.setup = Setup::Pools,
                "--hold" => found.holds = true,
                flag if flag.starts_with('-') => {
                    anyhow::bail!(
                        "unknown flag {flag}; use --whole, --guests, --suite, --dead-nodes, --backups, --pools, --hold or --keep-logs DIR"
                    )
                }
                _ => found.words.push(word),
            }
        }
        Ok(found)
    }

    /// The scenarios whose names have one of the words. The word `installation` alone selects none.
    fn select<T: Named>(&self) -> Result<Vec<T>> {
        if self.words == ["installation"] {
            return Ok(Vec::new());
        }
        let is_selected = |one: &T| {
            self.words.is_empty() || self.words.iter().any(|word| one.name().contains(word.as_str()))
        };
        let selected: Vec<_> = T::value_variants().iter().filter(|one| is_selected(one)).cloned().collect();
        let names = names(T::value_variants()).join(", ");
        anyhow::ensure!(!selected.is_empty(), "no scenario matches {:?}; available: {names}", self.words);
        Ok(selected)
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let begun = Instant::now();
    let outcome = run().await;
    let seconds = begun.elapsed().as_secs_f64();
    match outcome {
        Ok(scenarios) => {
            let parts = [vec!["the installation".to_owned()], scenarios].concat().join(", ");
            println!("tests/kubernetes: passed in {seconds:.0} s: {parts}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            println!("tests/kubernetes: FAILED after {seconds:.0} s: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn names(scenarios: &[impl Named]) -> Vec<String> {
    scenarios.iter().map(Named::name).collect()
}

/// Returns the names of the scenarios.
async fn run() -> Result<Vec<String>> {
    let arguments = Arguments::parse(std::env::args().skip(1))?;
    let start = async || Cluster::start(Layout::Routed).await.context("cannot start Kubernetes");
    match arguments.setup {
        Setup::Plain => {
            let scenarios = arguments.select()?;
            let mut cluster = start().await?;
            let result = within_limit(run_all(&mut cluster, &scenarios)).await;
            finish(&cluster, &arguments, result).await?;
            Ok(names(&scenarios))
        }
        Setup::Whole if arguments.words == ["trial"] => {
            let cluster = start().await?;
            let mut machine = whole::trial::start(&cluster).await.context("cannot start the machine")?;
            let result = within_limit(whole::trial::run(&cluster, &mut machine)).await;
            finish(&cluster, &arguments, result).await?;
            Ok(vec!["trial".to_owned()])
        }
        Setup::Whole if arguments.words == ["traits"] => {
            let mut cluster = Cluster::start(Layout::Overlay).await.context("cannot start Kubernetes")?;
            // The machines stay for `--hold`.
            let mut system = None;
            let result = within_limit(async {
                let system =
                    system.insert(traits::start(&cluster).await.context("cannot start the machines")?);
                traits::run(&mut cluster, system).await
            })
            .await;
            finish(&cluster, &arguments, result).await?;
            Ok(vec!["traits".to_owned()])
        }
        Setup::Whole => {
            let scenarios = arguments.select()?;
            let mut cluster = start().await?;
            let mut system =
                whole::System::emulated(&cluster).await.context("cannot start the virtual machines")?;
            let result = within_limit(whole::run_all(&mut cluster, &mut system, &scenarios)).await;
            finish(&cluster, &arguments, result).await?;
            Ok(names(&scenarios))
        }
        Setup::Guests => {
            let scenarios = arguments.select()?;
            let mut cluster = start().await?;
            let mut site = guests::Site::start(&mut cluster).await.context("cannot start the machines")?;
            let result = within_limit(guests::run_all(&mut cluster, &mut site, &scenarios)).await;
            finish(&cluster, &arguments, result).await?;
            Ok(names(&scenarios))
        }
        Setup::DeadNodes => {
            let scenarios = arguments.select()?;
            let mut cluster = start().await?;
            let result = within_limit(dead_nodes::run_all(&mut cluster, &scenarios)).await;
            finish(&cluster, &arguments, result).await?;
            Ok(names(&scenarios))
        }
        Setup::Backups => {
            let scenarios = arguments.select()?;
            let mut cluster = start().await?;
            let result = within_limit(backups::run_all(&mut cluster, &scenarios)).await;
            finish(&cluster, &arguments, result).await?;
            Ok(names(&scenarios))
        }
        Setup::Pools => {
            let scenarios = arguments.select()?;
            let mut cluster = start().await?;
            let result = within_limit(pools::run_all(&mut cluster, &scenarios)).await;
            finish(&cluster, &arguments, result).await?;
            Ok(names(&scenarios))
        }
        Setup::Suite => {
            let mut cluster = start().await?;
            let result = within_limit(suite::run(&mut cluster, &arguments.words)).await;
            finish(&cluster, &arguments, result).await?;
            Ok(vec!["Kubernetes' storage suite".to_owned()])
        }
    }
}

async fn within_limit(run: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::select! {
        run = timeout(Duration::from_secs(RUN_LIMIT_S), run) => {
            run.unwrap_or_else(|_| Err(anyhow!("the run exceeded its limit of {RUN_LIMIT_S} s")))
        }
        // The kernel ignores signals to the first process of a PID namespace that have no handler.
        _ = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
    }
}

/// Reports a failure, and keeps what was asked for.
async fn finish(cluster: &Cluster, arguments: &Arguments, result: Result<()>) -> Result<()> {
    if let Err(error) = &result {
        println!("{}", cluster.report());
        if arguments.holds {
            println!(
                "{error:#}\nThe cluster stays until Ctrl-C. Its files are in {}.",
                cluster.directory.display()
            );
            tokio::signal::ctrl_c().await?;
        }
    }
    if let Some(directory) = &arguments.keep_logs {
        copy_files(&cluster.logs(), directory).context("cannot copy the logs")?;
    }
    result
}

async fn run_all(cluster: &mut Cluster, scenarios: &[Scenario]) -> Result<()> {
    cluster.simulate_appliance()?;
    let mut kubevirt = KubeVirt::start(cluster).await.context("cannot start KubeVirt")?;
    operation::installation::run(cluster).await.context("the installation")?;
    for scenario in scenarios {
        cluster.print(&format!("--- {}", scenario.name()));
        scenario.run(cluster, &kubevirt).await.with_context(|| scenario.name())?;
        let still_works = kubevirt.expect_running().and_then(|()| cluster.expect_healthy());
        still_works.with_context(|| format!("after {}", scenario.name()))?;
    }
    Ok(())
}

fn copy_files(from: &Path, into: &Path) -> Result<()> {
    std::fs::create_dir_all(into)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        std::fs::copy(entry.path(), into.join(entry.file_name()))?;
    }
    Ok(())
}
