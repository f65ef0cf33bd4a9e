//! A new system gets the settings that its pool had. With the defaults, the pool would be open to each host.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, ensure};
use storage_server::{Pool, ServerConfig};

use super::step::Step;
use super::system::{self, tool};
use super::{Plan, network, protection, say, settings};
use crate::instance::Instance;

/// Its step has to precede that of the key: a system counts as new until it has one, and then the pool gets its settings.
pub(super) fn examine(
    steps: &[Step],
    instance: &Instance,
    config: &ServerConfig,
    address: Option<IpAddr>,
) -> Result<Vec<Step>> {
    let has = |is_it: fn(&Step) -> bool| steps.iter().any(is_it);
    let may_have_pool = !has(|step| matches!(step, Step::Format(..)))
        && (has(|step| matches!(step, Step::Mount(_))) || Pool::exists(config)?);
    let has_key = system::read(instance.authorized_keys())?.is_some_and(|keys| !keys.trim_ascii().is_empty());
    let is_due = may_have_pool && !has_key && !protection::is_edited(instance, config)?;
    Ok(Vec::from_iter(is_due.then(|| Step::RestoreSettings(instance.clone(), address))))
}

/// `address` is the one that the cluster gets.
pub(super) fn restore(instance: &Instance, config: &ServerConfig, address: Option<IpAddr>) -> Result<()> {
    let path = instance.settings();
    let remedy = format!("set listen, only_nodes and require_authentication in {}", path.display());
    let kept = Pool::kept_settings(config)
        .with_context(|| format!("cannot read the pool's settings; to do without them, {remedy}"))?;
    let Some(kept) = kept else {
        say(&format!("warning: the pool has no copy of its settings, so it is open to each host; {remedy}"));
        return Ok(());
    };
    let (before, restored) = (kept.listen, on_this_machine(kept, config, address, network::is_own));
    if restored.listen != before {
        say(&format!(
            "warning: the pool listened on {}, which this machine does not have; see docs/recover.md on a changed address",
            before.ip()
        ));
    }
    for (other, theirs) in settings::other_pools(&mut Plan::default(), &path) {
        let port = restored.listen.port();
        ensure!(
            theirs.listen.port() != port,
            "the pool's volumes use port {port}, which {} has now",
            other.display()
        );
    }
    let text =
        format!("# The settings that the pool had on its former system.\n{}", toml::to_string(&restored)?);
    system::write(&path, text.as_bytes(), 0o644)?;
    // The package may have started the service, which reads `listen` only once.
    tool("systemctl", &["try-restart", &instance.pool_unit()]).succeeds();
    Ok(())
}

/// The pool has no say in this machine's paths.
fn on_this_machine(
    kept: ServerConfig,
    own: &ServerConfig,
    address: Option<IpAddr>,
    is_own: impl Fn(IpAddr) -> bool,
) -> ServerConfig {
    let ServerConfig { directory, state_directory, simulated_nvmet, pair, name, listen, .. } = own.clone();
    let mut hosts = [kept.listen.ip()].into_iter().chain(address);
    let host = hosts.find(|ip| ip.is_unspecified() || is_own(*ip)).unwrap_or(listen.ip());
    let listen = SocketAddr::new(host, kept.listen.port());
    ServerConfig { directory, state_directory, simulated_nvmet, pair, name, listen, ..kept }
}

/// The changed settings that both servers of a pair need alike, except for the protections, which an invitation names by themselves.
pub(super) fn shared_in_pair(config: &ServerConfig) -> Result<toml::Table> {
    let usual = ServerConfig::default();
    let ServerConfig { listen, only_nodes, require_authentication, .. } = usual;
    let shared = on_this_machine(config.clone(), &usual, None, |_| false);
    let mut changed =
        toml::Table::try_from(ServerConfig { listen, only_nodes, require_authentication, ..shared })?;
    let usual = toml::Table::try_from(usual)?;
    changed.retain(|key, value| usual.get(key) != Some(value));
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_shares_only_the_changed_settings_of_the_pool() {
        let own = "directory = '/etc'\nstate_directory = '/x'\nlisten = '[::]:4425'\nonly_nodes = true\ndefragment = true\ncapacity_bytes = 2000000";
        assert_eq!(
            shared_in_pair(&crate::parse(own).unwrap()).unwrap().to_string(),
            "capacity_bytes = 2000000\n"
        );
    }

    #[test]
    fn the_protections_and_the_port_come_back_but_no_path_and_no_foreign_address() {
        let kept = "directory = '/etc'\nsimulated_nvmet = '/x'\nlisten = '192.0.2.2:4425'\nonly_nodes = true\nrequire_authentication = true";
        let (kept, own) = (crate::parse(kept).unwrap(), ServerConfig::default());
        for (machine, listen) in
            [("192.0.2.2", "192.0.2.2:4425"), ("192.0.2.9", "192.0.2.9:4425"), ("10.0.0.1", "0.0.0.0:4425")]
        {
            let found =
                on_this_machine(kept.clone(), &own, "192.0.2.9".parse().ok(), |ip| ip.to_string() == machine);
            let expected = ServerConfig {
                listen: listen.parse().unwrap(),
                only_nodes: true,
                require_authentication: true,
                ..own.clone()
            };
            assert_eq!(crate::parse(&toml::to_string(&found).unwrap()).unwrap(), expected);
        }
    }
}
