//! `rds-csi storage-server`: the commands on a Linux machine that stores the volumes.

mod instance;
mod last_valid;
mod logins;
mod repair;
mod service;
mod setup;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{bail, ensure};
use appliance::{Remedy, Site};
use clap::{Args, Subcommand};
use commands::Failure;
use commands::output::print;
use commands::table::Table;
use commands::{settings, termination};
use storage_server::pair::maintenance;
use storage_server::{Finding, Pool, Restored, ServerConfig, Verdict};
use types::{ApplianceName, NodeId, VolumeId};

use instance::Instance;
use setup::encryption::locked;

/// How `setup` formats a pool (`mkfs.xfs -m`); the benchmark of the data path does the same. A reverse map, the default of newer
/// tools, would be logged with each first write.
pub const XFS_FEATURES: &str = "reflink=1,rmapbt=0";
pub use storage_server::XFS_OPTION_WITH_CACHE;
pub use storage_server::pair::{DISK_OPTIONS as DRBD_DISK_OPTIONS, LINK_OPTIONS as DRBD_LINK_OPTIONS};

pub const SETTINGS: &str = "/etc/rds-csi/storage-server.toml";

#[derive(Debug, Args)]
pub struct ServerArguments {
    /// The server's settings file (TOML)
    #[arg(long, value_name = "FILE", default_value = SETTINGS, global = true)]
    config: PathBuf,
    /// A further pool of this machine, with the settings /etc/rds-csi/pools/NAME.toml [default: the first pool]
    #[arg(long, value_name = "NAME", value_parser = instance::parse_pool, conflicts_with = "config", global = true)]
    pool: Option<ApplianceName>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Make this machine a storage server, and print the Helm values for it. It can be repeated, and keeps a pool
    Setup(Box<setup::SetupArguments>),
    /// Install this program for all pools of this machine, and check them. It touches no disk, and I/O goes on
    Upgrade {
        /// Show the plan, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Let the controllers log in with this SSH key; `kubectl rds rotate-key` runs this
    Authorize(setup::AuthorizeArguments),
    /// Undo the setup of one pool, and with the last one remove the program. The pool's data stays, unless --erase-disk is given
    Uninstall(setup::UninstallArguments),
    /// Carry one controller's requests from standard input to the pool's service; its SSH login runs this
    Login,
    /// Bring the units and logins of all pools up to date; the package runs this
    #[command(hide = true)]
    Activate,
    #[command(flatten)]
    Configured(Action),
}

// The commands that need the settings file.
#[derive(Debug, Subcommand)]
enum Action {
    /// Make the configured directory, which has to be on XFS, a pool; an existing pool is left as it is
    Init,
    /// Check this machine, and name everything that is missing
    Check {
        /// The file with the controllers' SSH key [default: .ssh/authorized_keys of the pool's user]
        #[arg(long, value_name = "FILE")]
        authorized_keys: Option<PathBuf>,
    },
    /// Unlock an encrypted pool, and serve it
    Unlock {
        /// The file with the key; - for standard input [default: ask at the terminal]
        #[arg(long, value_name = "FILE")]
        encryption_key: Option<PathBuf>,
    },
    /// Make the pool use all of its disk, after that was enlarged. The pool may be in use, and cannot shrink again
    Grow {
        /// Show what would be done, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Own the pool: answer the controllers' logins, and guard its space; the unit rds-csi-pool runs this
    #[command(alias = "guard-space")]
    Run {
        /// End when standard input is closed
        #[arg(long, hide = true)]
        exit_with_parent: bool,
    },
    /// Like `login`, but serve the pool in this process if no service does
    Serve,
    /// Own the pool as one server of a mirrored pair, and follow the ledger; the unit rds-csi-pair runs this
    Pair,
    /// Compare the two copies of a mirrored pool while they serve, and save both versions of each block that differs
    Verify,
    /// On the primary of a pair: list the blocks in which the copies differ, or with --keep, give both copies one version
    Repair(repair::RepairArguments),
    /// On the primary of a pair: unmount the pool for a repair while it stays mirrored, or serve it again
    Maintenance {
        #[command(subcommand)]
        step: MaintenanceStep,
    },
    /// Create all exports again, and remove those without a record; the unit rds-csi-exports runs this at boot
    Restore {
        /// Also if the pool may be an older copy. A node that was cut off since could then write again
        #[arg(long)]
        unconfirmed: bool,
    },
    /// Remove all exports from the kernel until the next restore, which takes 12 s; I/O on the nodes waits meanwhile
    Stop,
    /// End the controllers' logins, and restart the service with the present settings and program; exports stay
    EndLogins,
    /// Remove an export that the ledger does not know; I/O to the volume fails on that node. For others, use `ctl detach --cut`
    Cut {
        /// The volume's ID
        #[arg(value_parser = VolumeId::parse)]
        volume: VolumeId,
        /// The node's name
        #[arg(value_parser = NodeId::parse)]
        node: NodeId,
    },
    /// Remove the exports to all nodes of a lost cluster, so that a new one can attach the volumes. No data is deleted
    CutAll {
        /// Confirms that these nodes are off for good. The command refuses while one is connected
        #[arg(long, required = true)]
        nodes_are_off: bool,
    },
}

#[derive(Debug, Subcommand)]
enum MaintenanceStep {
    /// Unmount the pool, and name the device to work on. I/O on the nodes waits until the end
    Begin,
    /// Mount and serve the pool again
    End,
}

impl Command {
    /// Whether a person may run it, for one pool.
    fn is_typed(&self) -> bool {
        let is_of_program = matches!(
            self,
            Self::Activate
                | Self::Login
                | Self::Configured(Action::Run { .. } | Action::Serve | Action::Pair)
        );
        !is_of_program && !matches!(self, Self::Upgrade { .. })
    }
}

pub async fn run(arguments: ServerArguments) -> Result<(), Failure> {
    let instance = Instance(arguments.pool);
    let path = if instance.0.is_some() { instance.settings() } else { arguments.config };
    if arguments.command.is_typed() && path == Path::new(SETTINGS) {
        instance::further_pools(&Instance::all()).iter().for_each(|note| eprintln!("note: {note}"));
    }
    match arguments.command {
        Command::Setup(setup) => setup.run(&instance, &path).await,
        Command::Uninstall(uninstall) => uninstall.run(&instance, &path),
        Command::Upgrade { dry_run } => setup::upgrade(dry_run).await,
        Command::Authorize(authorize) => Ok(authorize.run(&instance, &path)?),
        Command::Activate => Ok(setup::activate()?),
        Command::Login => service::login(&instance, &path).await,
        Command::Configured(action) => {
            let config = action.settings(&instance, &path).map_err(Failure::Usage)?;
            Ok(action.run(&instance, config, path).await?)
        }
    }
}

fn read(instance: &Instance, path: &Path) -> Result<ServerConfig, Vec<String>> {
    Ok(ServerConfig { name: instance.0.as_ref().map(ToString::to_string), ..read_file(path)? })
}

/// For [`settings::read`].
const SAMPLE: &str = "[pair]
id = 1
side = 'first'
disk = '/dev/sda'
file_system = '00000000-0000-4000-8000-000000000000'
link = '192.0.2.1:7789'
peer = '192.0.2.2:7789'
floating_address = '192.0.2.3'
interface = 'eth0'
";

pub fn read_file(path: &Path) -> Result<ServerConfig, Vec<String>> {
    settings::read::<ServerConfig, _>(path, SAMPLE, parse)
}

fn parse(text: &str) -> Result<ServerConfig, Vec<String>> {
    let config: ServerConfig = toml::from_str(text).map_err(|error| vec![error.to_string()])?;
    let mistakes = config.mistakes();
    if mistakes.is_empty() { Ok(config) } else { Err(mistakes) }
}

impl Action {
    /// Invalid settings do not stop an action that guards or ends exports.
    fn settings(&self, instance: &Instance, path: &Path) -> Result<ServerConfig, Vec<String>> {
        let mistakes = match read(instance, path) {
            Err(mistakes) if path == instance.settings() => mistakes,
            result => return result,
        };
        let Some(last) = last_valid::read(instance) else { return Err(mistakes) };
        let ends_exports = matches!(self, Self::Stop | Self::Cut { .. } | Self::CutAll { .. });
        let guards_exports =
            matches!(self, Self::Run { .. } | Self::Pair) && storage_server::is_serving(&last);
        if !ends_exports && !guards_exports {
            return Err(mistakes);
        }
        eprintln!("warning: {}; using the last valid settings", mistakes.join("; "));
        Ok(last)
    }

    async fn run(self, instance: &Instance, config: ServerConfig, path: PathBuf) -> anyhow::Result<()> {
        ensure!(
            config.simulated_nvmet.is_some() || rustix::process::geteuid().is_root(),
            "only root can use the kernel's NVMe target; use sudo"
        );
        // crypttab knows only the pools of set-up.
        let is_usual = path == instance.settings();
        let needs_pool = !matches!(
            self,
            Self::Unlock { .. } | Self::Run { .. } | Self::Pair | Self::EndLogins | Self::Stop
        );
        if is_usual
            && needs_pool
            && let Some(why) = locked::why_unusable(instance, &config)
        {
            bail!(why);
        }
        if is_usual && matches!(self, Self::Run { .. } | Self::Pair | Self::Restore { .. }) {
            last_valid::keep(instance, &config);
        }
        match self {
            Self::Unlock { encryption_key } => {
                ensure!(is_usual, "--config: select an encrypted pool with --pool");
                locked::unlock(instance, &config, encryption_key.as_deref())
            }
            Self::Init => {
                setup::require_mounted(&config.directory)?;
                let when = if Pool::init(&config)? { "now" } else { "already" };
                print(&format!("{} is a pool {when}\n", config.directory.display()))
            }
            Self::Check { authorized_keys } => {
                let keys = authorized_keys.unwrap_or_else(|| instance.authorized_keys());
                let mut findings = storage_server::check(&config, &keys);
                if let Some(door) = service::usual_door(instance, &path) {
                    findings.push(storage_server::service_finding(&config, &door));
                    findings.extend(locked::finding(instance));
                }
                report(findings, print)
            }
            Self::Grow { dry_run } => print(&(storage_server::grow(&config, dry_run)?.join("\n") + "\n")),
            Self::Run { .. } if config.pair.is_some() => {
                bail!("this pool is mirrored, so the unit {} owns it", config.site().service_unit())
            }
            Self::Run { exit_with_parent } => {
                if exit_with_parent {
                    termination::with_parent();
                }
                let (stop, owner) = (termination::on_signal()?, service::owner(instance, config, path));
                Ok(stop.run_until_cancelled(owner.run()).await.unwrap_or(Ok(()))?)
            }
            Self::Serve => service::serve(instance, config, path).await,
            Self::Pair => {
                service::await_unlock(instance, &config).await;
                let owner = service::owner(instance, config, path);
                Ok(storage_server::pair::run(owner, termination::on_signal()?).await?)
            }
            Self::Verify => {
                eprintln!("comparing the copies; this reads both disks completely");
                match storage_server::pair::verify(&config)? {
                    None => print("the copies are equal\n"),
                    Some(differences) => bail!(differences),
                }
            }
            Self::Repair(repair) => repair.run(&config),
            Self::Maintenance { step: MaintenanceStep::Begin } => {
                let (device, end) =
                    (maintenance::begin(&config)?, config.site().command(Remedy::EndMaintenance));
                print(&format!(
                    "the pool is unmounted, and I/O waits. Work only on {device}, not on the disk below it, and then run {end}\n"
                ))
            }
            Self::Maintenance { step: MaintenanceStep::End } => {
                maintenance::end(&config)?;
                print("the pool is served again\n")
            }
            Self::Stop if config.pair.is_some() => {
                let stop = config.site().command(Remedy::StopService);
                bail!("this pool is mirrored; use `ctl pair switch-over`, and {stop} on the standby")
            }
            Self::Restore { unconfirmed } => restore(&config.site(), &Pool::open(config)?, unconfirmed),
            Self::Stop => Ok(storage_server::stop(&config)?),
            Self::EndLogins => {
                print(&format!("ended {} logins\n", logins::end(instance, config.pair.is_some())?))
            }
            Self::CutAll { .. } => {
                print(&format!("ended {} exports\n", Pool::open(config)?.cut_all_by_operator()?))
            }
            Self::Cut { volume, node } => {
                ensure!(
                    Pool::open(config)?.cut_by_operator(&volume, &node)?,
                    "{volume} has no export to node {node}"
                );
                print(&format!("node {node} is cut off from {volume}\n"))
            }
        }
    }
}

fn restore(site: &Site, pool: &Pool, unconfirmed: bool) -> anyhow::Result<()> {
    let begun = Instant::now();
    let Restored { exports, withdrawn, problems, is_held_back } =
        if unconfirmed { pool.restore_unconfirmed() } else { pool.restore() }?;
    print(&format!("restored {exports} exports in {} ms\n", begun.elapsed().as_millis()))?;
    for nqn in withdrawn {
        eprintln!("warning: removed the export {nqn}, which has no record");
    }
    if is_held_back {
        eprintln!(
            "warning: the pool may be an older copy, with exports that were cut since; the controllers compare them with the \
             ledger and restore them within seconds. Without controllers: {}",
            site.command(Remedy::RestoreUnconfirmed)
        );
    }
    // Not a failure: systemd would not stop the other exports with a unit that has failed.
    for problem in problems {
        eprintln!("warning: an export was not restored: {problem}");
    }
    Ok(())
}

/// Shows the findings, and fails if one has.
fn report(findings: Vec<Finding>, show: impl Fn(&str) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let failed = findings.iter().filter(|finding| finding.verdict == Verdict::Failed).count();
    let mut table = Table::without_headers();
    for finding in findings {
        let verdict = match finding.verdict {
            Verdict::Ok => "ok",
            Verdict::Warning => "warning",
            Verdict::Failed => "FAILED",
        };
        table.row([verdict.to_owned(), finding.subject.to_owned(), finding.detail]);
    }
    show(&table.render())?;
    ensure!(failed == 0, "{failed} of the checks failed");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistake_in_the_table_of_a_pair_names_its_field() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("{SAMPLE}verify_every_days = -1")).unwrap();
        let mistakes = read_file(file.path()).unwrap_err();
        assert!(
            matches!(&mistakes[..], [one] if one.contains("line 10: pair.verify_every_days: ")),
            "{mistakes:?}"
        );
    }
}
