//! The command line: global flags and the list of commands. Each command's own flags are defined beside it.

use certificates::command::CertificatesArguments;
use clap::{Parser, Subcommand};
use commands::logging::LoggingArguments;
use controller::command::{ControllerArguments, ReplicaArguments};
use controller::uninstall::GuardArguments;
use ctl::CtlArguments;
use node::command::NodeArguments;
use schedules::command::ScheduleArguments;
use server_admin::ServerArguments;

use crate::validate::ValidateArguments;
#[cfg(feature = "development")]
use lab::bench::BenchArguments;
#[cfg(feature = "development")]
use lab::dev::DevArguments;
#[cfg(feature = "development")]
use lab::simulator::SimulatorArguments;

/// A build with planted bugs and failpoints is marked, so that it is not mistaken for a release.
const PRINTED_VERSION: &str =
    if cfg!(planted) { concat!(env!("BUILD_VERSION"), " planted") } else { crate::VERSION };

const EXAMPLES: &str = if cfg!(feature = "development") {
    "Examples:
  rds-csi dev                                 run a complete cluster here; Ctrl-C stops it
  rds-csi dev --scenario migration-failover   a live migration during which the leader is killed
  rds-csi ctl --config DIR/ctl.toml status    the leader, and how far each replica is behind
  rds-csi controller --config controller.toml"
} else {
    "Examples:
  rds-csi ctl status                          the leader, and how far each replica is behind
  rds-csi controller --config controller.toml"
};

/// A Kubernetes CSI driver for NVMe/TCP volumes, with a replicated controller.
///
/// In Kubernetes, run `rds-csi controller` (three replicas) and `rds-csi node` (on each node).
#[cfg_attr(
    feature = "development",
    doc = "On a laptop, `rds-csi dev` runs a complete cluster with a simulated server, without root."
)]
///
/// Exit status: 0 success, 1 failed or refused, 2 invalid flags or settings, 3 no replica answered or no
/// quorum.
#[derive(Debug, Parser)]
#[command(
    name = "rds-csi",
    version = PRINTED_VERSION,
    after_long_help = EXAMPLES
)]
pub struct Arguments {
    #[command(flatten)]
    pub logging: LoggingArguments,
    #[command(subcommand)]
    pub program: Program,
}

#[derive(Debug, Subcommand)]
pub enum Program {
    /// Run a controller replica: the CSI Controller service and the replicated ledger
    ///
    /// Three replicas form a Raft cluster, and only the leader writes to the pools. SIGTERM transfers
    /// leadership and then stops the replica; a second signal stops it at once.
    Controller(ControllerArguments),
    /// Run the node plugin: the CSI Node service
    ///
    /// It connects and mounts the volumes that are attached to this node, and asks a controller for
    /// permission before each new connection.
    Node(NodeArguments),
    /// Use this Linux machine as a storage server
    ///
    /// Volumes are files in a directory on XFS, exported by the kernel's NVMe/TCP target. The controllers
    /// reach the pool's service through SSH. Begin with `setup`.
    StorageServer(ServerArguments),
    /// Run a simulated MikroTik ROSE Data Server (RouterOS over SSH) for tests and development
    ///
    /// With a state file, a host key file and a backing directory it keeps its disks and its identity across
    /// restarts.
    #[cfg(feature = "development")]
    Simulator(SimulatorArguments),
    /// Run a complete cluster on this machine: simulated server, controllers and nodes
    ///
    /// Real processes, real sockets, mutual TLS and a ledger on disk. The server is simulated, and so are
    /// connections and mounts, except with `--fabric loop`, which needs root. All processes are stopped at
    /// the end.
    #[cfg(feature = "development")]
    Dev(DevArguments),
    /// Inspect and operate a running cluster
    ///
    /// Commands can be sent to any replica; the operator's certificate identifies the caller. `status` and
    /// `replicas` work without a quorum: `status` asks every replica, `replicas` the leader if there is one.
    /// All other commands need a quorum.
    ///
    /// Exit status: 0 success, 1 failed or refused, 2 invalid flags, 3 no replica answered or no quorum.
    Ctl(CtlArguments),
    /// Measure the performance of a cluster on this machine
    #[cfg(feature = "development")]
    Bench(BenchArguments),
    /// Answers for the commands that this program was built without
    #[cfg(not(feature = "development"))]
    #[command(name = "dev", aliases = ["bench", "simulator"], hide = true)]
    NotIncluded(NotIncludedArguments),
    /// Transfer leadership away from the local controller, for a preStop hook
    ///
    /// The request uses the controller's own port and certificate. It succeeds once another replica leads, or
    /// if the local one was not the leader, and fails after 10 s.
    HandOver(ReplicaArguments),
    /// Fail while the cluster has PersistentVolumes of this driver
    ///
    /// A hook of the chart runs it before `helm uninstall`.
    GuardUninstall(GuardArguments),
    /// Create and renew the certificates of a cluster, as Secrets
    ///
    /// For installations without another issuer such as cert-manager. It creates a certificate authority, a
    /// certificate for the controllers and one for an operator. Valid certificates are kept; a certificate is
    /// replaced if it is for other names or in the last third of its lifetime, so the command can run at any
    /// time. Controllers and nodes load new certificates without a restart. A renewed authority keeps its
    /// key, so the certificates that it signed stay valid.
    Certificates(CertificatesArguments),
    /// Take the snapshots of a schedule that are due, and delete its expired ones
    ///
    /// A CronJob of the chart runs it. It makes VolumeSnapshots of the selected claims and VirtualMachineSnapshots of the
    /// selected VMs, one in each period. It deletes only what it has made, and never the last good snapshot.
    Schedule(ScheduleArguments),
    /// Check a settings file, and start nothing
    ///
    /// It names all mistakes at once. Certificates and keys that the file refers to have to exist.
    Validate(ValidateArguments),
    /// Print the script that completes commands and flags in a shell
    ///
    /// For example: `source <(rds-csi completions bash)`.
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Print the man page
    ///
    /// To read it: `rds-csi man | man -l -`.
    Man,
}

/// Whatever the command would have accepted.
#[cfg(not(feature = "development"))]
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub struct NotIncludedArguments {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    pub ignored: Vec<std::ffi::OsString>,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn wrong_flags_end_with_status_2() {
        for line in
            [&["rds-csi", "controller"][..], &["rds-csi", "nonsense"], &["rds-csi", "ctl", "-o", "xml"]]
        {
            let error = Arguments::try_parse_from(line).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{line:?}");
        }
    }

    #[test]
    fn help_has_examples() {
        let help = Arguments::command().render_long_help().to_string();
        let example = if cfg!(feature = "development") {
            "--scenario migration-failover"
        } else {
            "rds-csi ctl status"
        };
        assert!(help.contains(example), "{help}");
    }
}
