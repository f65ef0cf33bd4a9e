//! The commands for bad days. Each finds out what is left to do, shows that, and asks. So each can be repeated after an interruption.
//!
//! - `ledger`, `cluster`: a lost ledger, and a new cluster on the old pools. They share `facts`, `order` and `import`
//! - `controller`: a controller whose node is gone
//! - `key`: a new SSH key

pub(crate) mod cluster;
pub(crate) mod controller;
mod facts;
mod import;
pub(crate) mod key;
pub(crate) mod ledger;
mod order;

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use clap::Args;
use jiff::Timestamp;
use proto::status::{Answer, Report};
use serde_json::json;

use crate::kubectl::{self, Kubectl};
use crate::{print, say};

/// For pods to start, and for kubelet to update their files.
const PATIENCE: Duration = Duration::from_secs(300);
const UNCHANGED: &str = "nothing was changed";
const REPEAT: &str = "not complete; remove the cause, and repeat the command";

#[derive(Debug, Args)]
struct Consent {
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
    /// Show the plan, and change nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
}

impl Consent {
    /// Shows the plan, and returns whether it is to be carried out.
    fn ask(&self, kubectl: &Kubectl, steps: &[String]) -> Result<bool> {
        // The same command fits each cluster, and kubectl's context may be another than the operator thinks.
        let format = "--output=jsonpath={.clusters[0].cluster.server} (context {.current-context})";
        let cluster = kubectl.run(&["config", "view", "--minify", format]).unwrap_or_default();
        say(&format!("The plan for the cluster at {}:", cluster.trim()))?;
        (1..).zip(steps).try_for_each(|(number, step)| say(&format!("{number:3}. {step}")))?;
        if self.dry_run {
            say("Dry run: nothing was changed.")?;
            return Ok(false);
        }
        if !self.yes {
            ensure!(io::stdin().is_terminal(), "there is no terminal to ask on, so {UNCHANGED}; add --yes");
            print("Type yes to go on: ")?;
            io::Write::flush(&mut io::stdout())?;
            let mut typed = String::new();
            io::stdin().read_line(&mut typed)?;
            ensure!(typed.trim() == "yes", "not confirmed, so {UNCHANGED}");
        }
        Ok(true)
    }
}

/// Repeats `attempt` until it succeeds, or else returns its last error.
fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let mut last = None;
    kubectl::wait(Instant::now() + PATIENCE, || Ok(last.insert(attempt()).is_ok()))?;
    match last {
        Some(Ok(found)) => Ok(found),
        Some(Err(error)) => Err(error.context(format!("waited {} s for {what}", PATIENCE.as_secs()))),
        None => bail!("did not wait for {what}"),
    }
}

fn status(kubectl: &Kubectl) -> Result<Report> {
    kubectl.controller()?.ctl_strictly(&["status"])
}

/// Whether a release before 0.5.0 could still be installed again. A new ledger has version 1 for a moment.
fn is_upgrading(status: &Report) -> bool {
    (2..9).contains(&status.reply.cluster_version)
}

/// The chart's addresses begin with the pods' names.
fn pod_of(answer: &Answer) -> &str {
    answer.endpoint.split(['.', ':']).next().unwrap_or_default()
}

/// kubelet updates a pod's files within a minute or two, or at once if the pod changes.
fn refresh_files(kubectl: &Kubectl, namespace: &str) -> Result<()> {
    let change = json!({"metadata": {"annotations": {"rds.csi.srvlab.io/files-changed": Timestamp::now().to_string()}}});
    for pod in kubectl.controller_pods(namespace)? {
        // It only saves time, and the pod may just have ended.
        let _ =
            kubectl.patch(&[&format!("pod/{}", pod.name()), &format!("--namespace={namespace}")], &change);
    }
    Ok(())
}

/// A few of them, for a sentence.
fn some<T: AsRef<str>>(names: impl IntoIterator<Item = T>) -> String {
    const SHOWN: usize = 5;
    let names = Vec::from_iter(names);
    let shown = Vec::from_iter(names.iter().take(SHOWN).map(AsRef::as_ref)).join(", ");
    match names.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
