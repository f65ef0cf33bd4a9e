//! `kubectl rds`: `rds-csi ctl` through the user's kubeconfig, a check of the cluster, a benchmark, explanations of
//! claims, ways back to earlier data, and archives for bug reports.
//!
//! Every request goes through `kubectl`, and `ctl` runs in a controller's pod. So the plugin supports each way to log in
//! that kubectl does, and the operator's key never leaves the cluster.

mod bench;
mod bundle;
mod check;
mod complete;
mod entries;
mod explain;
mod json;
mod kubectl;
mod objects;
mod pair;
mod quantity;
mod replacement;
mod rollback;
mod scratch;
mod undelete;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{CommandFactory, Parser, Subcommand};
use jiff::Timestamp;

use kubectl::Kubectl;

/// The name of the CSI driver.
const DRIVER: &str = "rds.csi.srvlab.io";
/// The name of the appliance of an installation that names none.
const DEFAULT_APPLIANCE: &str = "default";

/// Inspect and operate the CSI driver rds-csi
#[derive(Debug, Parser)]
#[command(
    version = env!("BUILD_VERSION"),
    bin_name = "kubectl rds",
    after_help = "Every other command is passed to `rds-csi ctl` in a controller's pod; `kubectl rds ctl --help` lists them.

Examples:
  kubectl rds check --values server.yaml
  kubectl rds explain pvc my-disk -n my-vms
  kubectl rds bench rds-vm
  kubectl rds status
  kubectl rds pools
  kubectl rds volumes -o json
  kubectl rds undelete my-vms/my-disk
  kubectl rds rollback vm my-vm -n my-vms --to my-snapshot
  kubectl rds backup - > ledger.backup"
)]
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
        _ => run(Arguments::parse_from(own_flags_first(words.into_iter()))),
    };
    result.unwrap_or_else(|error| {
        eprintln!("error: {}", text::printable(&format!("{error:#}")));
        ExitCode::FAILURE
    })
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
        Action::Ctl(words) => {
            let words = command_first(&words);
            check_files(&words)?;
            let words = with_former_names(&words);
            return kubectl.controller()?.pass_through(&Vec::from_iter(words.iter().map(String::as_str)));
        }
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

/// Moves the flags before `ctl`'s command behind it.
fn command_first(words: &[String]) -> Vec<&str> {
    let mut words: Vec<&str> = words.iter().map(String::as_str).skip_while(|word| *word == "ctl").collect();
    let mut flags = 0;
    while let Some(flag) = words.get(flags).filter(|word| word.starts_with('-')) {
        flags += if is_followed_by_value(flag) { 2 } else { 1 };
    }
    if flags < words.len() {
        words.rotate_left(flags);
    }
    words
}

/// For a flag that may precede the command.
fn is_followed_by_value(flag: &str) -> bool {
    let is_long = flag.starts_with("--") && !flag.contains('=');
    ["-o", "-n"].contains(&flag) || is_long && !["--watch", "--help", "--version"].contains(&flag)
}

/// Before 0.4.0, `ctl` knows only `appliances` and `--appliance`. Later releases have them as aliases.
fn with_former_names(words: &[&str]) -> Vec<String> {
    let has_flag = matches!(words, ["pair" | "adopt" | "rebuild", ..]);
    let renamed = words.iter().copied().enumerate().map(|(index, word)| {
        let is_command = index == 0 && word == "pools";
        let is_flag = has_flag && (word == "--pool" || word.starts_with("--pool="));
        if is_command || is_flag { word.replacen("pool", "appliance", 1) } else { word.to_owned() }
    });
    renamed.collect()
}

/// A backup that was written to a path would stay in the pod.
fn check_files(words: &[&str]) -> Result<()> {
    let has_file = matches!(words, ["backup" | "restore" | "adopt" | "rebuild", ..]);
    ensure!(
        !has_file || words.iter().any(|word| ["-", "--from-json=-", "--help", "-h"].contains(word)),
        "this command runs in a controller's pod, which does not have your files; give `-` as the file and redirect, as in \
         `kubectl rds backup - > FILE` or `kubectl rds restore - < FILE`"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_can_be_selected_after_a_command_of_ctl() {
        let line =
            "kubectl-rds volumes --context other -o json --kubeconfig=file".split(' ').map(str::to_owned);
        let Arguments { kubectl, action } = Arguments::parse_from(own_flags_first(line));
        assert!(matches!(action, Action::Ctl(words) if words == ["volumes", "-o", "json"]));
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

    #[test]
    fn an_older_controller_gets_the_names_that_it_knows() {
        for (line, expected) in [
            ("pools -o json", "appliances -o json"),
            ("pair --pool pools", "pair --appliance pools"),
            ("rebuild --pool=pool", "rebuild --appliance=pool"),
            ("volumes pools --pool", "volumes pools --pool"),
        ] {
            assert_eq!(with_former_names(&Vec::from_iter(line.split(' '))).join(" "), expected);
        }
    }

    #[test]
    fn a_path_that_would_be_in_the_pod_is_refused() {
        assert!(check_files(&["backup", "ledger.backup"]).is_err());
        assert!(check_files(&["backup", "-"]).is_ok());
        let words = ["ctl", "--deadline", "60", "-ojson", "backup", "file"].map(str::to_owned);
        assert!(check_files(&command_first(&words)).is_err());
        assert!(check_files(&["volume", "backup"]).is_ok());
        assert!(check_files(&["pair", "adopt"]).is_ok());
    }
}
