//! `kubectl rds check`: `facts` collects what the API server and the probes on the nodes know, and `judge` compares it with
//! the driver's `settings`, which `helm` renders if values are given.

mod facts;
mod helm;
mod judge;
mod manifests;
mod neighbours;
mod pods;
mod probe;
mod report;
mod runtime;
mod server_values;
mod settings;
#[cfg(test)]
mod tests;
mod volume;

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;

use crate::kubectl::Kubectl;
use facts::Facts;
use helm::{Given, Refusal};
pub(crate) use report::Format;
use report::Report;

/// `deploy/pin-images` reads this line. A release is compiled with the result in `RDS_CSI_CHECK_IMAGE`.
const IMAGE: &str = "busybox:1.37";

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The chart's values, as for Helm; may be repeated; needs helm [default: those of the installation, or the chart's defaults]
    #[arg(short = 'f', long, value_name = "FILE")]
    values: Vec<PathBuf>,

    /// Single values, as for Helm, such as 'raftData.nodes={a,b,c}'; may be repeated; needs helm
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,

    /// End with a real claim of this StorageClass: write it, read it on another node, restore its snapshot, and let CDI import
    #[arg(long, value_name = "CLASS")]
    volume: Option<String>,

    /// The image of the pods that examine the nodes; it needs busybox, and is as powerful as root on each node
    #[arg(long, default_value = option_env!("RDS_CSI_CHECK_IMAGE").unwrap_or(IMAGE))]
    image: String,

    /// How long to wait for each group of these pods
    #[arg(long, value_name = "SECONDS", default_value_t = 90, value_parser = clap::value_parser!(u64).range(1..=600))]
    timeout: u64,

    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "table")]
    pub(crate) output: Format,
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<Report> {
    examine(kubectl, options).or_else(|error| Ok(Report::of_refusal(error.downcast::<Refusal>()?.0)))
}

fn examine(kubectl: &Kubectl, options: &Options) -> Result<Report> {
    let has_values = !options.values.is_empty() || !options.set.is_empty();
    // A value of the wrong name or form is reported before the cluster is asked.
    let given =
        has_values.then(|| Given::new(Path::new("helm"), &options.values, &options.set)).transpose()?;
    options.volume.iter().try_for_each(|class| volume::require_class(kubectl, class))?;
    let mut facts = Facts::of_cluster(kubectl, given.as_ref())?;
    facts.add_probes(kubectl, options);
    let mut report = judge::all(&facts);
    for (file, copy) in given.iter().flat_map(|given| &given.files) {
        if let Some(verdict) = server_values::judge(file, &text::read_text(copy.path())?) {
            report.add("server-values", None, None, verdict);
        }
    }
    if let Some(class) = &options.volume {
        volume::try_out(kubectl, options, class, &facts, &mut report);
    }
    Ok(report)
}
