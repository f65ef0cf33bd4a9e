//! `kubectl rds`: `rds-csi ctl` through the user's kubeconfig, explanations of claims, and archives for bug reports.
//!
//! Every request goes through `kubectl`, and `ctl` runs in a controller's pod. So the plugin supports each way to log in
//! that kubectl does, and the operator's key never leaves the cluster.

mod bundle;
mod explain;
mod json;
mod kubectl;

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};

use kubectl::Kubectl;

/// The name of the CSI driver.
const DRIVER: &str = "rds.csi.srvlab.io";

/// Inspect and operate the CSI driver rds-csi
#[derive(Debug, Parser)]
#[command(
    version,
    bin_name = "kubectl rds",
    after_help = "Every other command is passed to `rds-csi ctl` in a controller's pod; `kubectl rds ctl --help` lists them.

Examples:
  kubectl rds explain pvc my-disk -n my-vms
  kubectl rds status
  kubectl rds volumes -o json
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
    /// Show who holds a volume, what it waits for, and what to do
    #[command(subcommand)]
    Explain(explain::Subject),
    /// Write an archive with settings, states, logs and events for a bug report; it reads no Secrets
    Bundle {
        /// A file that does not exist yet [default: rds-csi-TIME.tar.gz]
        file: Option<PathBuf>,
    },
    #[command(external_subcommand)]
    Ctl(Vec<String>),
}

fn main() -> ExitCode {
    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    run(Arguments::parse_from(own_flags_first(words))).unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(Arguments { kubectl, action }: Arguments) -> Result<ExitCode> {
    let text = match action {
        Action::Explain(subject) => explain::run(&kubectl, &subject)?,
        Action::Bundle { file } => bundle::write(&kubectl, file)?,
        Action::Ctl(words) => {
            let words = command_first(&words);
            check_files(&words)?;
            ensure!(
                !words.iter().any(|word| *word == "-n" || word.starts_with("--namespace")),
                "this command is for the whole cluster: leave out the namespace, or use --driver-namespace"
            );
            return kubectl.controller()?.pass_through(&words);
        }
    };
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        Ok(()) | Err(_) => Ok(ExitCode::SUCCESS),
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
    [first, rest].concat()
}

/// Moves the flags before `ctl`'s command behind it. All of them have a value.
fn command_first(words: &[String]) -> Vec<&str> {
    let mut words: Vec<&str> = words.iter().map(String::as_str).skip_while(|word| *word == "ctl").collect();
    let mut flags = 0;
    while let Some(flag) = words.get(flags).filter(|word| word.starts_with('-')) {
        flags += if *flag == "-o" || flag.starts_with("--") && !flag.contains('=') { 2 } else { 1 };
    }
    if flags < words.len() {
        words.rotate_left(flags);
    }
    words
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
    fn a_path_that_would_be_in_the_pod_is_refused() {
        assert!(check_files(&["backup", "ledger.backup"]).is_err());
        assert!(check_files(&["backup", "-"]).is_ok());
        let words = ["ctl", "--deadline", "60", "-ojson", "backup", "file"].map(str::to_owned);
        assert!(check_files(&command_first(&words)).is_err());
        assert!(check_files(&["volume", "backup"]).is_ok());
    }
}
