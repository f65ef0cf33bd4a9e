//! The controllers' login: their key, its user, and what sshd makes of both.

use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use appliance::{GREETING, SERVE_COMMAND};
use storage_server::{Finding, PublicKey, Verdict};

use super::Plan;
use super::step::Step;
use super::system::{self, tool};
use crate::instance::Instance;

/// The login shell of the pools' users: `deploy/server/serve`.
pub(super) const SHELL: &str = "/usr/lib/rds-csi/serve";
/// Each login waits some seconds for the service, which set-up has just started.
const LOGIN_ATTEMPTS: usize = 6;

pub(super) struct Sshd {
    pub(super) port: u16,
    pub(super) host_keys: Vec<PublicKey>,
}

pub(super) fn read_key(path: &Path) -> Result<PublicKey> {
    let text =
        if path == Path::new("-") { text::read_text_from(std::io::stdin()) } else { text::read_text(path) };
    let key = text.map_err(|error| error.to_string()).and_then(|text| PublicKey::of_controllers(&text));
    key.map_err(|problem| anyhow!("--key {}: {problem}", path.display()))
}

pub(super) fn examine(plan: &mut Plan, instance: &Instance, key: &PublicKey) {
    let (user, home, keys) = (instance.user(), instance.home(), instance.authorized_keys());
    match tool("getent", &["passwd", &user]).run() {
        Err(_) => plan.steps.push(Step::CreateUser(instance.clone())),
        Ok(entry) if entry.split(':').nth(5) == Some(&home) => {}
        Ok(_) => plan.problems.push(format!(
            "the user {user} exists with another home directory than {home}; remove or rename that user"
        )),
    }
    let usual = instance.usual_home();
    if home != usual && Path::new("/sys/fs/selinux/enforce").exists() {
        plan.warnings.push(format!(
            "SELinux may keep sshd from reading the keys in {home}; if the controllers are refused, run `usermod --home {usual} \
             {user}`, and setup again"
        ));
    }
    let Some(content) = plan.accept(system::read(&keys)) else { return };
    let lines = storage_server::authorized_keys(&content.unwrap_or_default());
    let known: Vec<_> = lines.into_iter().filter_map(|(_, key)| key.ok()).collect();
    if !known.contains(key) {
        plan.steps.push(Step::Authorize(keys.clone(), key.clone()));
    }
    // Running controllers may still use it.
    for other in known.iter().filter(|other| *other != key) {
        plan.warnings.push(format!(
            "the key {} stays authorized too; remove its line from {} once no controller uses it",
            other.fingerprint(),
            keys.display()
        ));
    }
}

/// `None` if the pool's user does not exist.
pub(super) fn shell_of(instance: &Instance) -> Option<String> {
    let entry = tool("getent", &["passwd", &instance.user()]).run().ok()?;
    match entry.split(':').collect::<Vec<_>>()[..] {
        [_, _, _, _, _, home, shell] if home == instance.home() => Some(shell.to_owned()),
        _ => None,
    }
}

/// The same user as that of `deploy/server/postinst`, which has the reasons.
pub(super) fn create_user(instance: &Instance) -> Result<()> {
    let (user, home) = (instance.user(), instance.home());
    let options = ["--system", "--no-create-home", "--home-dir", &home, "--shell", SHELL, "--password", "*"];
    let has_group = tool("getent", &["group", &user]).succeeds();
    let group = if has_group { format!("--gid={user}") } else { "--user-group".to_owned() };
    tool("useradd", &options).with(group).with(user).run().map(drop)
}

pub(super) fn examine_sshd(plan: &mut Plan, user: &str) -> Option<Sshd> {
    let settings = tool("sshd", &["-T", "-C", &format!("user={user},host=localhost,addr=127.0.0.1")]).run();
    let settings =
        plan.accept(settings.context("the controllers need OpenSSH's server; install and start it"))?;
    let values = |name: &str| -> Vec<&str> {
        // The names are in lower case before OpenSSH 10.4.
        let lines = settings.lines().filter_map(|line| line.split_once(' '));
        lines
            .filter(|(key, _)| key.eq_ignore_ascii_case(name))
            .flat_map(|(_, rest)| rest.split_whitespace())
            .collect()
    };
    // Only warnings, as patterns and other sources of keys may admit the user all the same.
    for (name, needed) in [
        ("AllowUsers", user),
        ("AllowGroups", user),
        ("PubkeyAuthentication", "yes"),
        ("AuthorizedKeysFile", ".ssh/authorized_keys"),
    ] {
        let found = values(name);
        if !found.is_empty() && !found.iter().any(|value| value.contains(needed)) {
            plan.warnings
                .push(format!("sshd may refuse the controllers: its setting {name} lacks `{needed}`"));
        }
    }
    let port = values("port").first().and_then(|port| port.parse().ok());
    let port = plan.accept(port.context("`sshd -T` shows no port"))?;
    Some(Sshd { port, host_keys: plan.accept(host_keys(&values("hostkey")))? })
}

/// From the private halves, which sshd uses: a `.pub` file may be missing or stale.
fn host_keys(paths: &[&str]) -> Result<Vec<PublicKey>> {
    let public =
        |path: &&str| PublicKey::parse(&tool("ssh-keygen", &["-y", "-P", "", "-f", path]).run().ok()?).ok();
    let (rsa, others): (Vec<_>, Vec<_>) = paths.iter().filter_map(public).partition(PublicKey::is_rsa);
    // One RSA key that is too short would make the controllers refuse all values.
    let keys = if others.is_empty() { rsa } else { others };
    ensure!(!keys.is_empty(), "sshd has no readable host key; run `ssh-keygen -A`, and restart it");
    Ok(keys)
}

/// Runs the user's shell as sshd does, which shows whether the service admits the user.
pub(super) fn try_out(user: &str) -> Finding {
    let as_user = ["--reuid", user, "--regid", user, "--clear-groups", "--reset-env"];
    let login = ["sh", "-c", r#"exec "$SHELL" -c "$0""#, SERVE_COMMAND];
    let attempt = || tool("setpriv", &[&as_user[..], &login[..]].concat()).run();
    let printed = (1..LOGIN_ATTEMPTS).fold(attempt(), |last, _| last.or_else(|_| attempt()));
    let (verdict, detail) = match printed {
        Ok(printed) if printed.starts_with(GREETING) => (Verdict::Ok, format!("{user} can run `{SHELL}`")),
        Ok(_) => (Verdict::Failed, format!("`{SHELL}` is of another version; upgrade the package")),
        Err(error) => (Verdict::Failed, format!("{user} cannot run `{SHELL}`: {error:#}")),
    };
    Finding { subject: "login", verdict, detail }
}
