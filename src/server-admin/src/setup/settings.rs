//! The settings of the pool that is set up, beside those of the machine's other pools.

use std::fs;
use std::path::{Path, PathBuf};

use storage_server::ServerConfig;

use super::Plan;
use super::step::Step;
use crate::SETTINGS;
use crate::instance::{Instance, POOLS_DIRECTORY};

const DEFAULT_SETTINGS: &str = include_str!("../../../../deploy/server/storage-server.toml");

/// Returns the settings that the pool will have. Only `protection` changes an existing file. `port` is that of the other server of a pair.
pub(super) fn examine(
    plan: &mut Plan,
    instance: &Instance,
    is_ipv6: bool,
    port: Option<u16>,
) -> Option<ServerConfig> {
    let path = instance.settings();
    let others = other_pools(plan, &path);
    let read = if path.exists() {
        crate::read(instance, &path)
    } else {
        let text = new_settings(instance, is_ipv6, port.unwrap_or_else(|| free_port(instance, &others)));
        plan.steps.push(Step::Write { path: path.clone(), content: text.clone().into(), mode: 0o644 });
        crate::parse(&text).map(|config| ServerConfig { name: instance.site(false).pool, ..config })
    };
    let config = read.map_err(|mistakes| plan.problems.extend(mistakes)).ok()?;
    let (file, port) = (path.display(), config.listen.port());
    if is_ipv6 && config.listen.is_ipv4() && config.listen.ip().is_unspecified() {
        plan.problems.push(format!(
            "{file}: listen has only IPv4, but the address is IPv6; set `listen = \"[::]:{port}\"`, or pass another --address"
        ));
    }
    for (other, theirs) in &others {
        if theirs.listen.port() == port {
            plan.problems.push(format!(
                "{file}: listen: {} has port {port} too; each pool needs its own",
                other.display()
            ));
        }
        if theirs.directory.starts_with(&config.directory) || config.directory.starts_with(&theirs.directory)
        {
            plan.problems.push(format!(
                "{file}: directory: overlaps that of {}; each pool needs its own",
                other.display()
            ));
        }
    }
    Some(config)
}

fn free_port(instance: &Instance, others: &[(PathBuf, ServerConfig)]) -> u16 {
    // The usual port is left to the first pool, also if that is set up later.
    let first = ServerConfig::default().listen.port() + u16::from(instance.0.is_some());
    (first..u16::MAX)
        .find(|port| others.iter().all(|(_, other)| other.listen.port() != *port))
        .unwrap_or(first)
}

pub(super) fn new_settings(instance: &Instance, is_ipv6: bool, port: u16) -> String {
    let usual = ServerConfig::default();
    let host = if is_ipv6 { "[::]" } else { "0.0.0.0" };
    DEFAULT_SETTINGS
        .replace(&usual.listen.to_string(), &format!("{host}:{port}"))
        .replace(&format!("{:?}", usual.directory), &format!("{:?}", instance.usual_directory()))
}

pub(super) fn other_pools(plan: &mut Plan, own: &Path) -> Vec<(PathBuf, ServerConfig)> {
    let further = fs::read_dir(POOLS_DIRECTORY).into_iter().flatten().flatten().map(|entry| entry.path());
    let files = further.filter(|path| path.extension().is_some_and(|extension| extension == "toml"));
    let files = files.chain([SETTINGS.into()]).filter(|path| path != own && path.exists());
    let read = |path: PathBuf| {
        let config = crate::read_file(&path).map_err(|mistakes| plan.problems.extend(mistakes)).ok()?;
        Some((path, config))
    };
    files.filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::instance::parse_pool;

    #[test]
    fn a_further_pool_gets_the_next_free_port_and_its_own_directory() {
        let text =
            |instance: Instance, others: &[_]| new_settings(&instance, false, free_port(&instance, others));
        assert_eq!(text(Instance::default(), &[]), DEFAULT_SETTINGS);
        let named =
            |name: &str, others: &[_]| crate::parse(&text(Instance(parse_pool(name).ok()), others)).unwrap();
        let fast = named("fast", &[]);
        assert_eq!((fast.listen.port(), fast.directory.to_str()), (4421, Some("/srv/rds-csi-fast")));
        assert_eq!(named("large", &[(PathBuf::new(), fast)]).listen.port(), 4422);
    }
}
