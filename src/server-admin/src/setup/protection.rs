//! The settings that close a new pool. They are not the defaults, because they could cut off a node of an existing pool.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use storage_server::{ServerConfig, pair};

use super::pair::PairStep;
use super::settings::new_settings;
use super::step::Step;
use super::system::{self, tool};
use super::{Plan, kept_settings, network};
use crate::instance::Instance;
use crate::setup::pair::invitation::Invitation;

pub(super) struct Protection {
    pub(super) instance: Instance,
    listen: SocketAddr,
    /// If the kernel can authenticate, which is known only once its module is loaded.
    require_authentication: bool,
    only_nodes: bool,
    /// The further settings of the pair's other server.
    shared: toml::Table,
}

/// Has to be last: its step precedes the one after which the pool is no longer new. Edited settings are left alone.
///
/// `address` is that of a single server. The second server of a pair does as the first, so that a takeover refuses no node.
pub(super) fn examine(
    plan: &mut Plan,
    instance: &Instance,
    config: &ServerConfig,
    address: Option<IpAddr>,
    invitation: Option<&Invitation>,
    require_authentication: bool,
) -> Result<()> {
    let mounts = plan.steps.iter().any(|step| matches!(step, Step::Mount(_)));
    let creates = |step: &Step| match invitation {
        Some(_) => matches!(step, Step::Pair(PairStep::Settings(..))),
        None => matches!(step, Step::Format(..)) || (!mounts && matches!(step, Step::Init)),
    };
    let at = plan.steps.iter().position(creates);
    if !require_authentication
        && invitation.map_or(at.is_none() && config.require_authentication, |it| it.require_authentication)
    {
        plan.warnings.push(format!(
            "--allow-nodes-without-authentication is only for a new pool; set require_authentication = false in {}",
            instance.settings().display()
        ));
    }
    let Some(at) = at else { return Ok(()) };
    let (require_authentication, only_nodes) = invitation
        .map_or((require_authentication, true), |other| (other.require_authentication, other.only_nodes));
    let (path, shared) =
        (instance.settings(), invitation.map(|other| other.settings.clone()).unwrap_or_default());
    if is_edited(instance, config)? {
        if invitation.is_some() && shared != kept_settings::shared_in_pair(config)? {
            plan.warnings.push(format!(
                "{} differs from the other server's settings, so a takeover would change the pool's rules; make the two equal",
                path.display()
            ));
        }
        if only_nodes && !config.only_nodes {
            plan.warnings.push(format!(
                "{} was edited, and stays as it is; to close the pool, set listen, only_nodes and require_authentication",
                path.display()
            ));
        }
    } else if require_authentication || only_nodes || !shared.is_empty() {
        let own = address
            .filter(|address| address.is_ipv4() == config.listen.is_ipv4() && network::is_own(*address));
        let listen = own.map_or(config.listen, |own| SocketAddr::new(own, config.listen.port()));
        let protection =
            Protection { instance: instance.clone(), listen, require_authentication, only_nodes, shared };
        plan.steps.insert(at, Step::Protect(protection));
    }
    Ok(())
}

pub(super) fn is_edited(instance: &Instance, config: &ServerConfig) -> Result<bool> {
    Ok(system::read(instance.settings())?
        .is_some_and(|found| found != unedited(instance, config.listen).into_bytes()))
}

fn unedited(instance: &Instance, listen: SocketAddr) -> String {
    new_settings(instance, listen.is_ipv6(), listen.port())
}

impl Protection {
    pub(super) fn apply(&self, config: &ServerConfig) -> Result<()> {
        let text = self.text(config.listen, pair::can_authenticate(config)?);
        system::write(&self.instance.settings(), text.as_bytes(), 0o644)?;
        // The package may have started the service, which reads `listen` only once.
        tool("systemctl", &["try-restart", &self.instance.pool_unit()]).succeeds();
        Ok(())
    }

    fn text(&self, before: SocketAddr, can_authenticate: bool) -> String {
        let required = self.require_authentication && can_authenticate;
        let text = unedited(&self.instance, before)
            .replace("; these are the defaults", "")
            .replace(&before.to_string(), &self.listen.to_string())
            .replace("require_authentication = false", &format!("require_authentication = {required}"));
        let is_shared =
            |line: &&str| line.split_once(" = ").is_some_and(|(key, _)| self.shared.contains_key(key));
        let text = String::from_iter(text.split_inclusive('\n').filter(|line| !is_shared(line)));
        format!(
            "{text}{}\n# Admit only the cluster's nodes to the port. Turn it off for nodes behind NAT.\nonly_nodes = {}\n",
            self.shared, self.only_nodes
        )
    }
}

impl fmt::Display for Protection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = if self.only_nodes { ", admit only the cluster's nodes" } else { "" };
        let keys =
            if self.require_authentication { ", require authentication if this kernel has it" } else { "" };
        write!(f, "set the pool to listen on {}{nodes}{keys}", self.listen)?;
        self.shared.iter().try_for_each(|(key, value)| write!(f, ", {key} = {value}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_pool_requires_authentication_only_if_its_kernel_has_it() {
        for (before, listen, can) in
            [("0.0.0.0:4420", "192.0.2.2:4420", true), ("[::]:4421", "[2001:db8::2]:4421", false)]
        {
            let listen: SocketAddr = listen.parse().unwrap();
            let protection = Protection {
                instance: Instance::default(),
                listen,
                require_authentication: true,
                only_nodes: true,
                shared: "overcommit_percent = 50\ndefragment = false".parse().unwrap(),
            };
            let config = crate::parse(&protection.text(before.parse().unwrap(), can)).unwrap();
            assert_eq!(
                (config.listen, config.require_authentication, config.only_nodes),
                (listen, can, true)
            );
            assert_eq!(kept_settings::shared_in_pair(&config).unwrap(), protection.shared);
        }
    }
}
