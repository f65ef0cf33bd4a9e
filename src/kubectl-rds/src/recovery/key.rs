//! `kubectl rds rotate-key`. The servers are changed through the operator's own SSH login: if the controllers' login could
//! authorize keys, so could a thief of its key.
//!
//! The new key is in a Secret that belongs to no release of Helm. The controllers try it before the key of the values.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use proto::operator::v1::{PoolSurvey, SurveyPoolsReply};
use proto::status::Answer;
use serde_json::{Value, json};

use super::{Consent, REPEAT, UNCHANGED, eventually, is_upgrading, pod_of, refresh_files, some, status};
use crate::kubectl::{self, CTL_DEADLINE, FIELD_MANAGER, Kubectl};
use crate::objects::Labels;
use crate::say;

/// The chart mounts its keys, which are the pools' names.
const SECRET: &str = "rds-csi-rotated-keys";
/// The operator may have to type a password.
const SSH_LIMIT: Duration = Duration::from_secs(180);

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The new private key; ssh-keygen makes it if the file does not exist. Keep it: a new cluster or server needs it
    key: PathBuf,
    /// Only for this pool [default: all]
    #[arg(long = "pool", value_name = "NAME", value_delimiter = ',')]
    pools: Vec<String>,
    /// Your own user on the servers; another one than root needs sudo without a password
    #[arg(long, value_name = "USER", default_value = "root")]
    ssh_user: String,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let Found { answers, pools, other_pools } = examine(kubectl, options).context(UNCHANGED)?;
    let (file, servers) = (options.key.display(), some(pools.iter().flat_map(|pool| &pool.servers)));
    let mut steps = Vec::from_iter((!options.key.exists()).then(|| format!("make the key {file}")));
    steps.extend([
        format!("log in to {servers} as {}, and authorize {file} for each pool ({})", options.ssh_user, some(pools.iter().map(|pool| &pool.name))),
        format!("give it to the controllers, in the Secret {SECRET}"),
        "once each controller has logged in with it, remove all other keys of those pools, and end their logins; I/O goes on".to_owned(),
    ]);
    if !options.consent.ask(kubectl, &steps)? {
        return Ok(());
    }
    if !options.key.exists() {
        kubectl::output(
            Command::new("ssh-keygen")
                .args(["-q", "-t", "ed25519", "-N", "", "-C", "rds-csi", "-f"])
                .arg(&options.key),
        )?;
    }
    let public = public_half(&options.key)?;
    authorize(&pools, &public, Some("--dry-run"), options)
        .context("no server and no controller was changed")?;
    rotate(kubectl, &answers, &pools, &public, options).context(REPEAT)?;
    say(&what_to_keep(&options.key, &other_pools))
}

/// Pools share the key of the values, unless they have their own.
fn what_to_keep(key: &Path, other_pools: &[String]) -> String {
    let file = key.display();
    let advice = if other_pools.is_empty() {
        format!(
            "Keep {file} and {file}.pub in place of the former key's files, and put {file} into your values or your Secret: a new server \
             or cluster would otherwise get the former key."
        )
    } else {
        format!(
            "The other pools ({}) have the key that they had, so do NOT replace that key in your files, your values or your Secret. Keep \
             {file} and {file}.pub too: in a new cluster, each pool needs its own privateKey.",
            some(other_pools)
        )
    };
    format!(
        "Only {file} is accepted now; each server keeps the former list as authorized_keys.replaced. {advice}"
    )
}

struct Found {
    answers: Vec<Answer>,
    /// Those that get the key.
    pools: Vec<PoolSurvey>,
    other_pools: Vec<String>,
}

fn examine(kubectl: &Kubectl, options: &Options) -> Result<Found> {
    ensure!(!options.ssh_user.starts_with('-'), "--ssh-user: is no user's name");
    if options.key.exists() {
        public_half(&options.key)?;
    }
    let report = status(kubectl)?;
    ensure!(
        !is_upgrading(&report),
        "`helm rollback` would bring the old key back, and lock the controllers out; first run `kubectl rds finalize-upgrade`"
    );
    let answers = report.answers;
    if let Some(silent) = answers.iter().find(|answer| answer.error.is_some()) {
        bail!("{} does not answer, so it cannot try the new key; start it first", pod_of(silent));
    }
    let pools = survey(kubectl, answers.first().context("there is no controller")?)
        .context("this needs controllers of 0.5.0 or later")?;
    if let Some(name) = options.pools.iter().find(|name| pools.iter().all(|pool| pool.name != **name)) {
        bail!("--pool: there is no {name}; the pools are {}", some(pools.iter().map(|pool| &pool.name)));
    }
    let (pools, others): (Vec<_>, Vec<_>) =
        pools.into_iter().partition(|pool| options.pools.is_empty() || options.pools.contains(&pool.name));
    if let Some(pool) = pools.iter().find(|pool| pool.kind != "linux") {
        bail!(
            "pool {} is on RouterOS, whose key you replace by hand; name the other pools with --pool",
            pool.name
        );
    }
    Ok(Found { answers, pools, other_pools: others.into_iter().map(|pool| pool.name).collect() })
}

/// As one controller finds them.
fn survey(kubectl: &Kubectl, of: &Answer) -> Result<Vec<PoolSurvey>> {
    let reply: SurveyPoolsReply =
        kubectl.controller()?.ctl_strictly(&["survey", "--endpoint", &of.endpoint, CTL_DEADLINE])?;
    Ok(reply.pools)
}

/// The type and the key, without a comment.
fn bare(key: &str) -> String {
    Vec::from_iter(key.split_whitespace().take(2)).join(" ")
}

fn public_half(file: &Path) -> Result<String> {
    let line = kubectl::output(Command::new("ssh-keygen").args(["-y", "-P", "", "-f"]).arg(file));
    let key = bare(
        &line.with_context(|| format!("{} has to be a private key without a passphrase", file.display()))?,
    );
    ensure!(
        key.starts_with("ssh-ed25519 ") || key.starts_with("ecdsa-"),
        "{}: the driver signs only with ed25519 and ECDSA keys",
        file.display()
    );
    Ok(key)
}

fn authorize(pools: &[PoolSurvey], public: &str, flag: Option<&str>, options: &Options) -> Result<()> {
    for (pool, server) in pools.iter().flat_map(|pool| pool.servers.iter().map(move |server| (pool, server)))
    {
        let mut ssh = Command::new("ssh");
        // Otherwise the operator's own settings may have the port.
        if pool.ssh_port != 22 {
            ssh.arg(format!("-p{}", pool.ssh_port));
        }
        ssh.arg(format!("{}@{server}", options.ssh_user))
            .args((options.ssh_user != "root").then_some("sudo"));
        // The server's shell reads these words.
        let further = pool.ssh_user.strip_prefix("rds-csi-");
        ensure!(
            further.is_none_or(|name| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')),
            "pool {} has an odd sshUser",
            pool.name
        );
        ssh.args(["rds-csi", "storage-server", "authorize", "--key=-"])
            .args(further.map(|name| format!("--pool={name}")))
            .args(flag);
        kubectl::output_with(&mut ssh, kubectl::input_of(public.as_bytes())?, SSH_LIMIT)
            .with_context(|| format!("the server {server}, which needs rds-csi 0.5.0 or later"))?;
    }
    Ok(())
}

fn rotate(
    kubectl: &Kubectl,
    answers: &[Answer],
    pools: &[PoolSurvey],
    public: &str,
    options: &Options,
) -> Result<()> {
    authorize(pools, public, None, options)?;
    let namespace = kubectl.driver_namespace()?;
    store(kubectl, &namespace, pools, &text::read_text(&options.key)?)?;
    say("The servers accept the key. Waiting until each controller has logged in with it.")?;
    let expect_each = |check: &dyn Fn(&PoolSurvey) -> Result<()>| {
        answers.iter().try_for_each(|answer| {
            let found = survey(kubectl, answer)?;
            let mut chosen = found.iter().filter(|one| pools.iter().any(|pool| pool.name == one.name));
            chosen.try_for_each(check).with_context(|| pod_of(answer).to_owned())
        })
    };
    eventually("the controllers to get the key", || {
        refresh_files(kubectl, &namespace)?;
        expect_each(&|pool| {
            ensure!(
                bare(&pool.rotated_key) == public,
                "it cannot log in to pool {} with the new key; see its log",
                pool.name
            );
            Ok(())
        })
    })?;
    authorize(pools, public, Some("--only"), options)?;
    eventually("the controllers to log in again", || {
        expect_each(&|pool| {
            ensure!(pool.problem.is_empty(), "pool {}: {}", pool.name, pool.problem);
            Ok(())
        })
    })
}

/// Through standard input, as others can read a command's arguments. The keys of other pools stay.
fn store(kubectl: &Kubectl, namespace: &str, pools: &[PoolSurvey], key: &str) -> Result<()> {
    let keys = Labels::from_iter(pools.iter().map(|pool| (pool.name.clone(), key.to_owned())));
    let Some(mut secret) = kubectl.get::<BTreeMap<String, Value>>(&[
        &format!("secret/{SECRET}"),
        &format!("--namespace={namespace}"),
    ])?
    else {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": SECRET, "namespace": namespace}, "stringData": keys});
        return kubectl.create(&[secret], &[FIELD_MANAGER]);
    };
    secret.insert("stringData".to_owned(), json!(keys));
    let input = kubectl::input_of(json!(secret).to_string().as_bytes())?;
    kubectl::output_with(kubectl.command().args(["replace", "--filename=-", FIELD_MANAGER]), input, SSH_LIMIT)
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_former_key_is_kept_while_another_pool_needs_it() {
        assert!(what_to_keep(Path::new("new"), &[]).contains("in place of the former key"));
        assert!(what_to_keep(Path::new("new"), &["rose".to_owned()]).contains("do NOT replace"));
    }
}
