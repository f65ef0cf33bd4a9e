//! `rds-csi ctl`: inspects and operates a running cluster.
//!
//! `access` reads the replicas' addresses and the operator's certificate, `call` sends the request to one
//! replica after the other until one answers, and `render` prints the reply.

mod access;
mod appliances;
mod call;
mod confirm;
mod dead_node;
mod detach;
mod drill;
mod hotplug;
mod nodes;
mod orphans;
mod pair;
mod recover;
mod render;
mod replicas;
mod rollback;
mod select;
mod snapshots;
mod status;
mod top;
mod trash;
mod versions;
mod view;
mod volumes;
mod watch;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use proto::operator::v1::{
    AddReplicaRequest, RemoveReplicaRequest, ReplaceReplicaRequest, SurveyPoolsRequest,
};
use serde::Serialize;

pub use access::{Access, AccessFile};
pub use call::{code_name, describe};
pub use volumes::list_volumes;

use commands::Failure;
use commands::choice::Choice;
use view::View;

/// Where the chart mounts the file in a controller's pod.
const DEFAULT_CONFIG: &str = "/etc/rds-csi/ctl.toml";

#[derive(Debug, Args)]
#[command(after_long_help = "Examples, in a controller's pod (elsewhere, add --config FILE):
  rds-csi ctl status
  rds-csi ctl volumes -o json
  rds-csi ctl status --endpoint 10.0.0.1:9810          the state of one replica
  rds-csi ctl volumes web -n shop                      the volumes of a VM, or of a claim
  rds-csi ctl volume shop/web-root --history
  rds-csi ctl top --watch
  rds-csi ctl detach pvc-... NODE --node-is-off
  rds-csi ctl detach --all NODE --node-is-off          all volumes that are attached to the node
  rds-csi ctl replicas replace 4711
  rds-csi ctl backup - > ledger.backup
  kubectl get pv,volumeattachments -o json | rds-csi ctl adopt --from-json -")]
pub struct CtlArguments {
    /// TOML file with `endpoints`, `ca`, `cert` and `key`, for which the flags take precedence; `rds-csi dev`
    /// writes one [default: /etc/rds-csi/ctl.toml]
    #[arg(long, value_name = "FILE", global = true)]
    config: Option<PathBuf>,
    /// Addresses of the replicas, tried in this order
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', global = true)]
    endpoint: Vec<String>,
    /// Certificate of the authority that signed the replicas' certificates (PEM)
    #[arg(long, value_name = "FILE", global = true)]
    ca: Option<PathBuf>,
    /// Certificate of the operator (PEM)
    #[arg(long, value_name = "FILE", global = true)]
    cert: Option<PathBuf>,
    /// Key of the operator's certificate (PEM)
    #[arg(long, value_name = "FILE", global = true)]
    key: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_parser = Choice::<OutputFormat>::new(), value_name = "FORMAT",
        default_value = "table", global = true)]
    output: OutputFormat,
    /// Time limit for the whole command, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 10, global = true,
        value_parser = clap::value_parser!(u64).range(1..=3600))]
    deadline: u64,
    /// Repeat a command that only shows something, every 2 s until Ctrl-C
    #[arg(short, long, global = true)]
    watch: bool,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Tables for people.
    #[default]
    Table,
    /// One JSON document for programs, with sizes in bytes and times in milliseconds.
    Json,
}

#[derive(Debug, Subcommand)]
enum Action {
    #[command(flatten)]
    View(View),
    /// Force-detach one volume, or all, from a node that is off or is to be cut off; recorded with your name
    Detach(detach::Detach),
    /// Cut a dead node off, and have its pods and VMs started elsewhere; recorded with your name
    Recover(dead_node::Recover),
    /// Show the servers of a mirrored pair, or change its primary
    Pair(pair::PairArguments),
    /// Give detached volumes the data of snapshots or of entries of the trash: all of them or none. The trash keeps what they had
    Rollback(rollback::Rollback),
    /// Remove an entry from the trash for good
    Purge(trash::Purge),
    /// Started by `kubectl rds undelete`, which also makes the claim
    #[command(hide = true)]
    UndeleteVolume(trash::Undeletion),
    /// Started by `kubectl rds undelete`, which also makes the VolumeSnapshot
    #[command(hide = true)]
    UndeleteSnapshot(trash::SnapshotUndeletion),
    /// Write a backup of the ledger to a file
    Backup(recover::Backup),
    /// Load a backup into a new cluster with an empty ledger
    Restore(recover::Restore),
    /// Import volumes and snapshots that the ledger lacks, such as the Go driver's; without --apply, only show the plan
    Adopt(recover::Import),
    /// Rebuild a lost ledger, or bring a restored one up to date; without --apply, only show the plan
    ///
    /// The new ledger is made from the volumes in the pools, the objects in Kubernetes and the nodes'
    /// reports.
    Rebuild(recover::Rebuild),
    /// Started by `kubectl rds recover-ledger` and its like: what the pools have, as JSON
    #[command(hide = true)]
    Survey {
        #[arg(long)]
        with_content: bool,
    },
    /// End an upgrade: the new features begin to work, and the earlier release can no longer be installed
    FinalizeUpgrade,
    /// Measure a change of leader on this cluster
    #[command(subcommand)]
    Drill(drill::Drill),
    /// List, add, remove or replace members of the cluster
    Replicas {
        #[command(subcommand)]
        action: Option<ReplicaAction>,
    },
}

#[derive(Debug, Subcommand)]
enum ReplicaAction {
    /// List the members
    List,
    /// Allow a new replica to join; it starts as a learner and becomes a voter once it has caught up
    Add {
        /// Name of the new replica
        name: String,
        /// Address at which its peers reach it, HOST:PORT
        #[arg(value_parser = access::host_and_port)]
        address: String,
    },
    /// Remove a member permanently; it cannot be started again with its data directory
    Remove {
        /// ID or name of the member, from `replicas list`
        member: String,
    },
    /// Remove a member that is lost, so that a new replica can take its place
    Replace {
        /// ID or name of the lost member
        member: String,
    },
}

/// Runs the command and prints the reply.
pub async fn run(arguments: CtlArguments) -> Result<(), Failure> {
    if let Action::Backup(backup) = &arguments.action {
        backup.check()?;
    }
    arguments.check_watch()?;
    let access = arguments.access()?;
    let deadline = Duration::from_secs(arguments.deadline);
    let output = arguments.output;
    match (&arguments.action, arguments.watch) {
        (Action::View(view), true) => {
            return watch::repeat(output, async || view.run(&access, deadline, output).await).await;
        }
        (Action::View(View::Status { check: true }), false) => {
            let report = status::fetch_with_appliance(&access, deadline).await?;
            commands::output::print(&text::printable(&format_as(output, &report, render::status)?))?;
            return status::check(report.verdict);
        }
        (Action::Pair(pair), true) => {
            return watch::repeat(output, async || pair.run(&access, deadline, output).await).await;
        }
        _ => {}
    }
    let text = run_action(&access, deadline, arguments.action, output).await?;
    Ok(commands::output::print(&text::printable(&text))?)
}

impl CtlArguments {
    fn check_watch(&self) -> Result<(), Failure> {
        let only_shows = matches!(&self.action, Action::View(_))
            || matches!(&self.action, Action::Pair(pair) if pair.only_shows());
        if self.watch && !only_shows {
            let mistake = "--watch is for status, pools, pair, volumes, volume, snapshots, migrations, nodes, top, trash, orphans and hotplug";
            return Err(Failure::Usage(vec![mistake.to_owned()]));
        }
        Ok(())
    }

    fn access(&self) -> Result<Access, Failure> {
        let file = self.access_file(Path::new(DEFAULT_CONFIG));
        file.and_then(|file| Access::load(&file)).map_err(Failure::Usage)
    }

    /// Flags take precedence over the file from `--config`, or over the default file if that exists.
    fn access_file(&self, default: &Path) -> Result<AccessFile, Vec<String>> {
        let is_complete =
            !self.endpoint.is_empty() && [&self.ca, &self.cert, &self.key].iter().all(|file| file.is_some());
        let read = match &self.config {
            Some(path) => Some(AccessFile::read(path)?),
            None if !is_complete && default.exists() => Some(AccessFile::read(default)?),
            None => None,
        };
        let mut mistakes = Vec::new();
        let endpoints = match &read {
            Some(read) if self.endpoint.is_empty() => read.endpoints.clone(),
            _ => self.endpoint.clone(),
        };
        if read.is_none() && endpoints.is_empty() {
            let default = default.display();
            mistakes.push(format!("--endpoint is missing (or --config FILE; {default} does not exist)"));
        }
        let mut file = |flag: &str, given: &Option<PathBuf>, read: Option<&PathBuf>| {
            given.as_ref().or(read).cloned().unwrap_or_else(|| {
                mistakes.push(format!("{flag} is missing"));
                PathBuf::new()
            })
        };
        let ca = file("--ca", &self.ca, read.as_ref().map(|read| &read.ca));
        let cert = file("--cert", &self.cert, read.as_ref().map(|read| &read.cert));
        let key = file("--key", &self.key, read.as_ref().map(|read| &read.key));
        if mistakes.is_empty() { Ok(AccessFile { endpoints, ca, cert, key }) } else { Err(mistakes) }
    }
}

async fn run_action(
    access: &Access,
    deadline: Duration,
    action: Action,
    output: OutputFormat,
) -> Result<String, Failure> {
    match action {
        Action::View(view) => view.run(access, deadline, output).await,
        Action::Drill(drill) => format_as(output, &drill.run(access, deadline).await?, drill::render),
        Action::Detach(detach) => detach.run(access, deadline, output).await,
        Action::Recover(recover) => recover.run(access, deadline, output).await,
        Action::Pair(pair) => pair.run(access, deadline, output).await,
        Action::Purge(purge) => purge.run(access, deadline, output).await,
        Action::UndeleteVolume(undeletion) => undeletion.run(access, deadline).await,
        Action::UndeleteSnapshot(undeletion) => undeletion.run(access, deadline).await,
        Action::Rollback(rollback) => rollback.run(access, deadline, output).await,
        Action::Backup(backup) => backup.run(access, deadline).await,
        Action::Restore(restore) => {
            format_as(output, &restore.run(access, deadline).await?, recover::render_restore)
        }
        Action::Adopt(import) => import.adopt(access, deadline, output).await,
        Action::Rebuild(rebuild) => rebuild.run(access, deadline, output).await,
        Action::Survey { with_content } => {
            let survey = async |client: &mut call::Client| {
                client.survey_pools(SurveyPoolsRequest { with_content }).await
            };
            format_as(OutputFormat::Json, &call::any_replica(access, deadline, survey).await?, |_| {
                String::new()
            })
        }
        Action::FinalizeUpgrade => {
            format_as(output, &versions::finalize(access, deadline).await?, versions::render_finalized)
        }
        Action::Replicas { action } => {
            run_replica_action(access, deadline, action.unwrap_or(ReplicaAction::List), output).await
        }
    }
}

async fn run_replica_action(
    access: &Access,
    deadline: Duration,
    action: ReplicaAction,
    output: OutputFormat,
) -> Result<String, Failure> {
    match action {
        ReplicaAction::List => format_as(output, &replicas::list(access, deadline).await?, render::replicas),
        ReplicaAction::Add { name, address } => {
            let request = AddReplicaRequest { name, address };
            let add = async |client: &mut call::Client| client.add_replica(request.clone()).await;
            format_as(output, &call::any_replica(access, deadline, add).await?, |reply| {
                format!("replica {} was added and may join now\n", reply.replica_id)
            })
        }
        ReplicaAction::Remove { member } => {
            let id = replicas::id_of(&member, access, deadline).await?;
            let request = RemoveReplicaRequest { replica_id: id };
            let remove = async |client: &mut call::Client| client.remove_replica(request).await;
            format_as(output, &call::any_replica(access, deadline, remove).await?, |_| {
                format!("replica {id} was removed\n")
            })
        }
        ReplicaAction::Replace { member } => {
            let id = replicas::id_of(&member, access, deadline).await?;
            let request = ReplaceReplicaRequest { dead_replica_id: id };
            let replace = async |client: &mut call::Client| client.replace_replica(request).await;
            format_as(output, &call::any_replica(access, deadline, replace).await?, |_| {
                format!("replica {id} was removed; a new replica may join now\n")
            })
        }
    }
}

fn format_as<T: Serialize>(
    output: OutputFormat,
    reply: &T,
    table: impl FnOnce(&T) -> String,
) -> Result<String, Failure> {
    match output {
        OutputFormat::Table => Ok(table(reply)),
        OutputFormat::Json => serde_json::to_string_pretty(reply)
            .map(|text| text + "\n")
            .map_err(|error| anyhow::Error::new(error).context("cannot convert the reply to JSON").into()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct CommandLine {
        #[command(flatten)]
        ctl: CtlArguments,
    }

    fn try_parse(line: &[&str]) -> Result<CtlArguments, clap::Error> {
        CommandLine::try_parse_from(["ctl"].iter().chain(line)).map(|line| line.ctl)
    }

    fn parse(line: &[&str]) -> CtlArguments {
        try_parse(line).unwrap()
    }

    #[test]
    fn all_missing_flags_are_reported_together() {
        let mistakes = parse(&["status"]).access_file(Path::new("/nonexistent")).unwrap_err();
        assert_eq!(mistakes.len(), 4, "{mistakes:?}");
    }

    #[test]
    fn flags_take_precedence_over_the_default_file() {
        let directory = tempfile::tempdir().unwrap();
        let default = directory.path().join("ctl.toml");
        std::fs::write(&default, "endpoints = ['a:1', 'b:1']\nca = 'ca'\ncert = 'cert'\nkey = 'key'\n")
            .unwrap();
        let read = |line: &[&str]| parse(line).access_file(&default).unwrap();
        let from_file = read(&["status"]);
        assert_eq!(
            (from_file.endpoints.as_slice(), from_file.key),
            (&["a:1".to_owned(), "b:1".to_owned()][..], "key".into())
        );
        for line in [["--endpoint", "c:2", "status"], ["status", "--endpoint", "c:2"]] {
            let read = read(&line);
            assert_eq!((read.endpoints, read.ca), (vec!["c:2".to_owned()], "ca".into()));
        }
        let mistakes = parse(&["status", "--config", "/nonexistent"]).access_file(&default).unwrap_err();
        assert!(mistakes[0].starts_with("/nonexistent: "), "{mistakes:?}");
    }

    #[test]
    fn global_flags_may_follow_the_action() {
        let arguments = parse(&["--endpoint", "a:1,b:2", "volume", "pvc-1", "-o", "json", "--deadline", "3"]);
        assert_eq!(arguments.endpoint, ["a:1", "b:2"]);
        assert_eq!((arguments.output, arguments.deadline), (OutputFormat::Json, 3));
        std::assert_matches!(arguments.action, Action::View(View::Volume { id, history: false, .. }) if id == "pvc-1");
    }

    #[test]
    fn the_former_names_for_a_pool_are_aliases() {
        let parsed = |line: &str| format!("{:?}", parse(&Vec::from_iter(line.split(' '))).action);
        for line in [
            "pools",
            "pair --pool fast",
            "pair switch-over --pool=fast",
            "adopt --from-json - --pool fast",
            "rebuild --from-json - --pool fast",
        ] {
            assert_eq!(parsed(line), parsed(&line.replace("pool", "appliance")));
        }
    }

    #[test]
    fn a_command_that_changes_something_is_never_repeated() {
        assert!(parse(&["top", "-w"]).check_watch().is_ok() && parse(&["pair", "-w"]).check_watch().is_ok());
        assert!(parse(&["top"]).check_watch().is_ok());
        for line in [&["--watch", "detach", "pvc-1", "node-a"][..], &["replicas", "remove", "1", "-w"]] {
            assert_eq!(parse(line).check_watch().unwrap_err().exit_status(), 2, "{line:?}");
        }
    }

    #[test]
    fn detach_needs_a_node_and_confirmation_flags_are_off_by_default() {
        let parsed = |line: &[&str]| format!("{:?}", parse(line).action);
        let plain = parsed(&["detach", "pvc-1", "node-a"]);
        assert!(plain.contains("node_is_off: false") && plain.contains("yes: false"), "{plain}");
        let sure = parsed(&["detach", "pvc-1", "node-a", "--node-is-off", "--yes"]);
        assert!(sure.contains("node_is_off: true") && sure.contains("yes: true"), "{sure}");
        let all = parsed(&["detach", "--all", "node-a", "--node-is-off"]);
        assert!(all.contains("first: \"node-a\", node: None, all: true"), "{all}");
        for wrong in [
            &["detach", "pvc-1"][..],
            &["detach", "--all", "node-a"],
            &["detach", "--all", "pvc-1", "node-a"],
        ] {
            assert!(try_parse(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn replicas_without_an_action_is_accepted() {
        std::assert_matches!(parse(&["replicas"]).action, Action::Replicas { action: None });
        let arguments = parse(&["replicas", "replace", "7"]);
        std::assert_matches!(
            arguments.action,
            Action::Replicas { action: Some(ReplicaAction::Replace { member }) } if member == "7"
        );
    }
}
