//! `rds-csi storage-server setup`: from a bare machine to a storage server.
//!
//! Everything is examined before anything is changed. What is left to do is read from the machine, never remembered, so a run
//! completes one that was killed, and a second run has no steps.
//!
//! - `software`, `kernel`, `settings`, `login`, `pool`, `protection`: each examines its part, and adds its steps to the [`Plan`]
//! - `disk`, `fstab`: whether the disk may be erased; where it is mounted at boot
//! - `pair`, `invitation`, `network`, `mount_users`: the same for a server of a mirrored pair
//! - `encryption`, `luks`, `crypttab`, `secret`, `locked`: LUKS below the pool. Its inside is examined once it is unlocked
//! - `activation`: the last change, for all pools: the running processes become those of the installed program
//! - `step`, `system`: the changes; this machine's tools and files
//! - `kept_settings`: on a new system, the settings that the pool had
//! - `upgrade`, `authorize`: the parts that replace the program, and the controllers' key
//! - `uninstall`, `erasure`: the way back
//! - `values`: what the cluster needs to know

mod activation;
mod authorize;
mod disk;
pub(super) mod encryption;
mod kept_settings;
mod kernel;
mod login;
mod network;
mod pair;
mod pool;
mod protection;
mod settings;
mod software;
mod step;
mod system;
mod uninstall;
mod upgrade;
mod values;

use std::fs::{File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use commands::Failure;
use commands::output::print;
use rustix::fs::Mode;
use storage_server::{PublicKey, ServerConfig};
use types::{ApplianceName, HostAddress};

use super::SETTINGS;
use super::instance::{self, Instance};
pub(super) use activation::{activate, restart_service};
pub(super) use authorize::AuthorizeArguments;
use encryption::secret::Secret;
use pair::invitation::Invitation;
pub(super) use pool::require_mounted;
use protection::Protection;
use step::Step;
pub(super) use uninstall::UninstallArguments;
pub(super) use upgrade::upgrade;
use values::{Endpoint, Login, Servers, Values};

const LOCK: &str = "/run/rds-csi-setup.lock";

#[derive(Debug, Args)]
pub(super) struct SetupArguments {
    /// The disk, partition or logical volume for the pool. It is formatted only if it is proven to be empty
    #[arg(long, value_name = "DEVICE")]
    disk: PathBuf,
    /// The public half of the controllers' SSH key; - for standard input
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// This machine's address for the cluster [default: the one that this SSH connection came in on]
    #[arg(long, value_parser = values::parse_address)]
    address: Option<HostAddress>,
    /// Print the values of a further pool with this name [default: that of --pool, or else the first pool]
    #[arg(long, value_parser = instance::parse_name)]
    name: Option<ApplianceName>,
    #[command(flatten)]
    pair: pair::PairArguments,
    #[command(flatten)]
    encryption: encryption::EncryptionArguments,
    /// Also install the newest kernel of Debian's backports, which makes volumes faster. It runs after you have rebooted
    #[arg(long)]
    newest_kernel: bool,
    /// Let a new pool serve nodes whose kernels have no NVMe authentication, such as Talos. The other nodes still authenticate
    #[arg(long)]
    allow_nodes_without_authentication: bool,
    /// Show the plan and the values, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// The files of the flags. They are read once, as one may be standard input.
struct Inputs {
    key: Option<PublicKey>,
    invitation: Option<(Invitation, Login)>,
    /// `None` if the file is invalid.
    secret: Option<Option<Secret>>,
    problems: Vec<String>,
}

/// The result of the examination. A plan with a problem is not carried out.
#[derive(Default)]
struct Plan {
    /// The steps that unlock the disk. While there are any, the others are only a forecast.
    opening: Vec<Step>,
    steps: Vec<Step>,
    warnings: Vec<String>,
    problems: Vec<String>,
}

impl Plan {
    /// Records a problem, so that all are reported together.
    fn accept<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.problems.push(format!("{error:#}"))).ok()
    }

    fn add(&mut self, steps: Result<Vec<Step>>) {
        let steps = self.accept(steps);
        self.steps.extend(steps.into_iter().flatten());
    }
}

impl SetupArguments {
    pub(super) async fn run(self, instance: &Instance, settings: &Path) -> Result<(), Failure> {
        let refuse = |mut problems: Vec<String>| {
            problems.push("nothing was changed".to_owned());
            Failure::Usage(problems)
        };
        let _lock = self.begin(instance, settings).map_err(|error| refuse(vec![format!("{error:#}")]))?;
        let inputs = self.read_inputs();
        let (mut plan, mut config, mut values) = self.examine(instance, &inputs).await.map_err(refuse)?;
        show(&plan);
        if self.dry_run {
            say("dry run: nothing was changed");
            return Ok(print(&values.to_string())?);
        }
        system::remove(&uninstall::erasure::mark(instance))?;
        if !plan.opening.is_empty() {
            carry_out(&plan.opening, &config).await?;
            (plan, config, values) = self.examine(instance, &inputs).await.map_err(Failure::Usage)?;
            // A forecast would format the disk below the cipher.
            if let Some(step) = plan.opening.first() {
                return Err(anyhow!("this step had no effect: {step}; run setup again").into());
            }
            show(&plan);
        }
        carry_out(&plan.steps, &config).await?;
        // With the table of a pair that the steps have made.
        let config = super::read(instance, settings).map_err(Failure::Usage)?;
        values.follow(&config);
        let mut findings = storage_server::check(&config, &instance.authorized_keys());
        findings.extend(encryption::locked::finding(instance));
        findings.push(login::try_out(&instance.user()));
        // Also after a failed check: the values are right, and the shell has already emptied their file.
        print(&values.to_string())?;
        Ok(super::report(findings, |table| {
            say(table.trim_end());
            Ok(())
        })?)
    }

    /// Returns the lock that keeps a second run out.
    fn begin(&self, instance: &Instance, settings: &Path) -> Result<Option<File>> {
        ensure!(
            rustix::process::geteuid().is_root(),
            "only root can set up a server; use sudo, with --address"
        );
        ensure!(
            settings == instance.settings(),
            "--config: the unit and the login read {SETTINGS}; leave the flag out"
        );
        ensure!(
            self.key != Path::new("-") || self.pair.join.as_ref() != Some(&self.key),
            "--join: --key reads standard input already; give one of them a file"
        );
        let files = [Some(&self.key), self.pair.join.as_ref(), self.encryption.encryption_key.as_ref()];
        ensure!(
            files.into_iter().flatten().filter(|file| file.as_path() == Path::new("-")).count() <= 1,
            "--encryption-key: another flag reads standard input already; give one of them a file"
        );
        if self.dry_run {
            return Ok(None);
        }
        // sshd reads the keys as the user, who has to get through the new directories.
        rustix::process::umask(Mode::WGRP | Mode::WOTH);
        lock().map(Some)
    }

    fn read_inputs(&self) -> Inputs {
        let mut found = Plan::default();
        Inputs {
            key: found.accept(login::read_key(&self.key)),
            invitation: found.accept(self.pair.invitation()).flatten(),
            secret: found.accept(self.encryption.encryption_key.as_deref().map(Secret::read).transpose()),
            problems: found.problems,
        }
    }

    async fn examine(
        &self,
        instance: &Instance,
        inputs: &Inputs,
    ) -> Result<(Plan, ServerConfig, Values), Vec<String>> {
        let mut plan = Plan { problems: inputs.problems.clone(), ..Plan::default() };
        let endpoint = plan.accept(Endpoint::find(self.address.as_ref()));
        let is_ipv6 = endpoint.as_ref().is_some_and(Endpoint::is_ipv6);
        let invitation = inputs.invitation.clone();
        let port = invitation.as_ref().map(|(invitation, _)| invitation.nvme_port);
        software::examine_system(&mut plan);
        kernel::examine(&mut plan, self.newest_kernel);
        let Some(config) = settings::examine(&mut plan, instance, is_ipv6, port) else {
            return Err(plan.problems);
        };
        let (is_pair, is_paired) = (self.pair.is_wanted(&config), self.pair.is_paired(&config));
        if is_pair {
            software::examine_for_pair(&mut plan, &config);
        }
        software::examine_files(&mut plan, instance, &config, is_pair);
        let layer = match &inputs.secret {
            Some(secret) => plan.accept(self.encryption.examine(instance, &self.disk, secret.as_ref()).await),
            None => None,
        };
        let encryption::Layer { device, header_bytes, is_encrypted, opening, steps } =
            layer.unwrap_or_default();
        plan.opening = opening;
        plan.steps.extend(steps);
        if device.is_none() {
            plan.warnings
                .push("the plan and the values are incomplete until the disk is unlocked".to_owned());
        }
        if !is_paired && let Some(disk) = &device {
            plan.add(pool::examine(disk, &config).await);
        }
        if !is_pair {
            let address = endpoint.as_ref().and_then(Endpoint::ip);
            let steps = kept_settings::examine(&plan.steps, instance, &config, address);
            plan.add(steps);
        }
        if let Some(key) = &inputs.key {
            login::examine(&mut plan, instance, key);
        }
        if !is_pair {
            software::examine_unit(&mut plan, instance, &config);
        }
        let sshd = login::examine_sshd(&mut plan, &instance.user());
        let Some((endpoint, sshd)) = endpoint.zip(sshd).filter(|_| plan.problems.is_empty()) else {
            return Err(plan.problems);
        };
        let login = Login::new(endpoint, sshd);
        let servers = if is_pair && let Some(disk) = device.as_deref() {
            let here =
                pair::Here { instance, config: &config, disk, header_bytes, is_encrypted, login: &login };
            let joined = self
                .pair
                .examine(&mut plan, &here, invitation)
                .await
                .map_err(|error| vec![format!("{error:#}")])?;
            joined.map_or(Servers::HalfOfPair, |(floating, other)| Servers::Pair(floating, other))
        } else if is_pair {
            Servers::HalfOfPair
        } else {
            Servers::One
        };
        let address = login.address.parse().ok().filter(|_| !is_pair);
        let invitation = inputs.invitation.as_ref().map(|(invitation, _)| invitation);
        protection::examine(
            &mut plan,
            instance,
            &config,
            address,
            invitation,
            !self.allow_nodes_without_authentication,
        )
        .map_err(|error| vec![format!("{error:#}")])?;
        let values = Values::new(self.name.clone(), instance, login, servers, &config);
        plan.warnings.extend(values.doubt(&config));
        Ok((plan, config, values))
    }
}

fn lock() -> Result<File> {
    let lock = File::create(LOCK).context(LOCK)?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => bail!("another setup is running; wait for its end"),
        Err(TryLockError::Error(error)) => Err(anyhow!(error).context(LOCK)),
    }
}

async fn carry_out(steps: &[Step], config: &ServerConfig) -> Result<()> {
    let mut config = config.clone();
    for (number, step) in (1..).zip(steps) {
        say(&format!("step {number} of {}: {step}", steps.len()));
        let done = step.apply(&config).await;
        done.with_context(|| format!("step {number} failed; correct the cause, and run setup again"))?;
        if let Step::Protect(Protection { instance, .. }) | Step::RestoreSettings(instance, _) = step {
            config = super::read(instance, &instance.settings())
                .map_err(|mistakes| anyhow!(mistakes.join("; ")))?;
        }
    }
    Ok(())
}

fn show(plan: &Plan) {
    let steps = Vec::from_iter(plan.opening.iter().chain(&plan.steps));
    say(if steps.is_empty() { "this machine is already set up: nothing to change" } else { "plan:" });
    for (number, step) in (1..).zip(steps) {
        say(&format!("{number:3}. {step}"));
    }
    for warning in &plan.warnings {
        say(&format!("warning: {warning}"));
    }
}

/// Standard output has only the values. The work goes on without a reader.
fn say(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}
