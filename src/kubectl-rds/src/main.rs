//! `kubectl rds`: `rds-csi ctl` through the user's kubeconfig, a check of the cluster, a benchmark, explanations of
//! claims, ways back to earlier data, the commands for bad days, and archives for bug reports.
//!
//! Every request goes through `kubectl`, and `ctl` runs in a controller's pod. So the plugin supports each way to log in
//! that kubectl does, and the operator's key never leaves the cluster.

mod bench;
mod bundle;
mod check;
mod complete;
mod ctl;
mod entries;
mod explain;
mod json;
mod kubectl;
mod objects;
mod page;
mod pair;
mod quantity;
mod recovery;
mod replacement;
mod rollback;
mod scratch;
mod undelete;
mod version;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::{Command, CommandFactory, FromArgMatches, Parser, Subcommand};
use jiff::Timestamp;

use ctl::command_first;
use kubectl::Kubectl;

/// The name of the CSI driver.
const DRIVER: &str = "rds.csi.srvlab.io";
/// The name of the appliance of an installation that names none.
const DEFAULT_APPLIANCE: &str = "default";

const EXAMPLES: &str = "Examples:
  kubectl rds check --values server.yaml
  kubectl rds explain pvc my-disk -n my-vms
  kubectl rds bench rds-vm
  kubectl rds status
  kubectl rds pools
  kubectl rds volumes -o json
  kubectl rds undelete my-vms/my-disk
  kubectl rds rollback vm my-vm -n my-vms --to my-snapshot
  kubectl rds backup - > ledger.backup";

/// Inspect and operate the CSI driver rds-csi
#[derive(Debug, Parser)]
#[command(version = env!("BUILD_VERSION"), bin_name = "kubectl rds")]
struct Arguments {
    #[command(flatten)]
    kubectl: Kubectl,

    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Name everything that the driver needs and the cluster lacks, before or after the installation
    Check(check::Options),
    /// Measure a StorageClass with fio, on a claim that is deleted afterwards; this loads the storage server
    Bench(bench::Options),
    /// Started by `check` and `bench`: removes their namespaces once standard input ends
    #[command(name = scratch::REMOVE_COMMAND, hide = true)]
    RemoveProbes { run: String },
    /// Show who holds a volume, what it waits for, and what to do
    #[command(subcommand)]
    Explain(explain::Subject),
    /// Bring deleted claims and snapshots back with their data; `kubectl rds trash` lists them
    Undelete(undelete::Options),
    /// Take a claim or a VM back to a snapshot, or undo that; the present data is kept in the trash
    #[command(subcommand)]
    Rollback(rollback::Subject),
    /// Make the ledger again after two or all controllers have lost their disks; pods and VMs keep running
    RecoverLedger(recovery::ledger::Options),
    /// In a new cluster, take the pools of a lost one over, and give their volumes their claims again
    RecoverCluster(recovery::cluster::Options),
    /// Give a controller whose node is gone for good a new disk on another node
    ReplaceController(recovery::controller::Options),
    /// Give the controllers a new SSH key, and remove the old one from the servers
    RotateKey(recovery::key::Options),
    /// Open the leader's status page in a browser
    Page(page::Options),
    /// Show the versions of this plugin, the controllers, the servers and the nodes
    Version(version::Options),
    /// Write an archive with settings, states, logs and events for a bug report; it reads no Secrets
    Bundle {
        /// A file that does not exist yet [default: rds-csi-TIME.tar.gz]
        file: Option<PathBuf>,
    },
    #[command(external_subcommand)]
    Ctl(Vec<String>),
}

fn main() -> ExitCode {
    let words = Vec::from_iter(std::env::args_os().map(|word| word.to_string_lossy().into_owned()));
    let result = match words.split_first() {
        Some((program, typed))
            if Path::new(program).file_stem().is_some_and(|name| name == complete::PROGRAM) =>
        {
            print(&complete::choices(Arguments::command(), typed)).map(|()| ExitCode::SUCCESS)
        }
        _ => {
            let matches = with_all_commands().get_matches_from(own_flags_first(words.into_iter()));
            run(Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()))
        }
    };
    result.unwrap_or_else(|error| {
        eprintln!("error: {}", text::printable(&format!("{error:#}")));
        ExitCode::FAILURE
    })
}

/// The command line, whose help also lists the commands of `ctl`.
fn with_all_commands() -> Command {
    let command = Arguments::command();
    let others = ctl::overview(&Vec::from_iter(command.get_subcommands().map(Command::get_name)));
    command.after_help(format!("Commands that run in a controller's pod:\n{others}\n{EXAMPLES}"))
}

fn run(Arguments { kubectl, action }: Arguments) -> Result<ExitCode> {
    match action {
        Action::Check(options) => {
            let report = check::run(&kubectl, &options)?;
            print(&report.render(options.output))?;
            return Ok(if report.has_failed() { ExitCode::FAILURE } else { ExitCode::SUCCESS });
        }
        Action::RemoveProbes { run } => scratch::remove_at_end_of_input(&kubectl, &run)?,
        Action::Bench(options) => print(&bench::run(&kubectl, &options)?)?,
        Action::Explain(subject) => print(&explain::run(&kubectl, &subject)?)?,
        Action::Undelete(options) => undelete::run(&kubectl, &options)?,
        Action::Rollback(subject) => print(&text::printable(&rollback::run(&kubectl, &subject)?))?,
        Action::Bundle { file } => print(&bundle::write(&kubectl, file)?)?,
        Action::RecoverLedger(options) => recovery::ledger::run(&kubectl, &options)?,
        Action::RecoverCluster(options) => recovery::cluster::run(&kubectl, &options)?,
        Action::ReplaceController(options) => recovery::controller::run(&kubectl, &options)?,
        Action::RotateKey(options) => recovery::key::run(&kubectl, &options)?,
        Action::Page(options) => page::run(&kubectl, &options)?,
        Action::Version(options) => version::run(&kubectl, &options)?,
        Action::Ctl(words) => return ctl::run(&kubectl, &words),
    }
    Ok(ExitCode::SUCCESS)
}

/// Volumes, findings and orphans of 0.2.0 name no appliance.
fn appliance_or_default(name: &str) -> &str {
    if name.is_empty() { DEFAULT_APPLIANCE } else { name }
}

/// For a message about an object that the user has named.
fn place(namespace: Option<&str>) -> String {
    namespace.map_or_else(|| "the context's namespace; add -n".to_owned(), |name| format!("namespace {name}"))
}

/// A time of `ctl`, to the second.
fn time(unix_ms: u64) -> Timestamp {
    Timestamp::from_second((unix_ms / 1_000).cast_signed()).unwrap_or_default()
}

/// For a line with words from the cluster.
fn say(line: &str) -> Result<()> {
    print(&(text::printable(line) + "\n"))
}

fn print(text: &str) -> Result<()> {
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Moves the flags that select the cluster before the command, after which they would be passed to `ctl`.
fn own_flags_first(mut words: impl Iterator<Item = String>) -> Vec<String> {
    let (mut first, mut rest) = (Vec::from_iter(words.next()), Vec::new());
    while let Some(word) = words.next() {
        if kubectl::FLAGS.contains(&word.as_str()) {
            first.extend([word].into_iter().chain(words.next()));
        } else if word.split_once('=').is_some_and(|(flag, _)| kubectl::FLAGS.contains(&flag)) {
            first.push(word);
        } else {
            rest.push(word);
        }
    }
    // As in `kubectl rds -n vms volumes`.
    if rest.first().is_some_and(|word| word.starts_with('-')) {
        rest = command_first(&rest).into_iter().map(str::to_owned).collect();
    }
    [first, rest].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_can_be_selected_after_a_command_of_ctl() {
        let line =
            "kubectl-rds volumes --context other -o json --kubeconfig=file".split(' ').map(str::to_owned);
        let Arguments { kubectl, action } = Arguments::parse_from(own_flags_first(line));
        std::assert_matches!(action, Action::Ctl(words) if words == ["volumes", "-o", "json"]);
        assert_eq!(Vec::from_iter(kubectl.command().get_args()), ["--kubeconfig=file", "--context=other"]);
    }

    #[test]
    fn flags_with_and_without_a_value_may_precede_a_command_of_ctl() {
        for (line, expected) in [
            ("ctl --watch volumes", "volumes --watch"),
            ("ctl -w -n vms volume disk", "volume disk -w -n vms"),
            ("--namespace vms --watch top", "top --namespace vms --watch"),
            ("-n backup --context other volumes", "volumes -n backup"),
        ] {
            let words = ["kubectl-rds"].into_iter().chain(line.split(' ')).map(str::to_owned);
            let Action::Ctl(words) = Arguments::parse_from(own_flags_first(words)).action else {
                panic!("{line}")
            };
            assert_eq!(command_first(&words).join(" "), expected);
        }
    }
}
