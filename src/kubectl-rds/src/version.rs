//! `kubectl rds version`.

use std::collections::BTreeSet;

use anyhow::Result;
use clap::Args;
use proto::status::Report;

use crate::kubectl::Kubectl;
use crate::say;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Only that of this plugin, without a cluster
    #[arg(long)]
    client: bool,
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    say(concat!("plugin:          ", env!("BUILD_VERSION")))?;
    if options.client {
        return Ok(());
    }
    let Report { reply, answers, appliances, incomplete_upgrade, .. } =
        kubectl.controller()?.ctl(&["status"])?;
    let servers = appliances.iter().flat_map(|pool| pool.version.iter().chain(pool.pair_versions.values()));
    line("controllers:", answers.iter().filter_map(|answer| answer.version.as_ref()))?;
    line("servers:", servers)?;
    line("nodes:", reply.node_versions.values())?;
    say(&format!("cluster version: {}", reply.cluster_version))?;
    if incomplete_upgrade.is_empty() {
        Ok(())
    } else {
        say(&format!("upgrade:         {incomplete_upgrade}"))
    }
}

/// Leaves the line out if no such program has answered.
fn line<'a>(name: &str, versions: impl Iterator<Item = &'a String>) -> Result<()> {
    let versions =
        BTreeSet::from_iter(versions.map(|one| if one.is_empty() { "before 0.4.0" } else { one.as_str() }));
    if versions.is_empty() {
        Ok(())
    } else {
        say(&format!("{name:16} {}", Vec::from_iter(versions).join(", ")))
    }
}
