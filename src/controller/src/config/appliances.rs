//! `[appliances.NAME]`, and the short form of the pool `default`: `[appliance]`, `[volumes]` and `[topology]`.

use std::collections::{BTreeMap, BTreeSet};

use backend::{ApplianceConfig, ApplianceKind};
use csi::Topology;
use csi::parse::{ClassDefaults, host_address, is_label_text};
use schemars::JsonSchema;
use serde::Deserialize;
use state_machine::{ApplianceName, AppliancePath, MAX_APPLIANCES};

use super::{ControllerConfig, VolumeDefaults};

/// One pool with its login. A StorageClass chooses among them with `pools` or `poolSelector`.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NamedAppliance {
    /// The same settings as in `[appliance]`.
    #[schemars(with = "BTreeMap<String, String>")]
    pub login: ApplianceConfig,
    /// The same settings as in `[volumes]`. All pools need the same `nqn_prefix`.
    #[schemars(with = "BTreeMap<String, String>")]
    pub volumes: VolumeDefaults,
    /// Topology segments of the nodes that can reach it. Empty: all nodes can.
    #[serde(default)]
    pub topology: BTreeMap<String, String>,
    /// For the parameter `poolSelector` of a StorageClass.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// It gets no new volumes. Those that it has keep working.
    #[serde(default)]
    pub closed: bool,
    /// Directories there that only this installation uses: see `[orphans]`.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub exclusive_volume_paths: Vec<AppliancePath>,
}

impl NamedAppliance {
    pub(crate) fn class_defaults(&self) -> ClassDefaults {
        ClassDefaults {
            volume_path: self.volumes.volume_path.clone(),
            nvme_address: self.volumes.nvme_address.clone(),
            nvme_port: self.volumes.nvme_port,
            allowed_nvme_addresses: self.volumes.allowed_nvme_addresses.clone(),
        }
    }

    /// `table` is the start of the settings' names, and `login` the name of the login's table.
    fn mistakes(&self, table: &str, login: &str) -> Vec<String> {
        let mut found = Vec::new();
        let allowed = self.volumes.allowed_nvme_addresses.iter();
        let allowed = allowed.map(|address| ("volumes", "allowed_nvme_addresses", address, "nvme_port"));
        let addresses = [
            (login, "address", &self.login.address, "port"),
            ("volumes", "nvme_address", &self.volumes.nvme_address, "nvme_port"),
        ];
        let servers = self.login.pair.iter().flat_map(|pair| &pair.servers);
        let servers = servers.map(|address| (login, "pair.servers", address, "port"));
        for (section, name, address, port) in addresses.into_iter().chain(allowed).chain(servers) {
            // The type accepts more than valid addresses, because it also has to read old ledgers.
            if let Err(mistake) = host_address(address.as_str(), &format!("{table}{section}.{port}")) {
                found.push(format!("{section}.{name}: {mistake}"));
            }
        }
        if let Err(errors) = self.login.check() {
            found.extend(errors.0.into_iter().map(|error| format!("{login}.{error}")));
        }
        if let Err(mistakes) = Topology::parse(&self.topology) {
            found.extend(mistakes.into_iter().map(|mistake| format!("topology: {mistake}")));
        }
        if self.volumes.nvme_port == 0 {
            found.push("volumes.nvme_port: must not be 0".to_owned());
        }
        let odd =
            self.labels.iter().flat_map(|(key, value)| [key, value]).filter(|text| !is_label_text(text));
        found.extend(
            odd.map(|text| format!("labels: {text:?} must be letters, digits, '-', '_', '.' or '/'")),
        );
        found.into_iter().map(|mistake| format!("{table}{mistake}")).collect()
    }

    /// Whether both logins lead to one pool. RouterOS has one list of disks, whoever logs in.
    fn has_login_of(&self, other: &Self) -> bool {
        let (own, other) = (&self.login, &other.login);
        let addresses = |login: &ApplianceConfig| {
            BTreeSet::from_iter(
                login.pair.iter().flat_map(|pair| pair.servers.clone()).chain([login.address.clone()]),
            )
        };
        !addresses(own).is_disjoint(&addresses(other))
            && (own.port, &own.command) == (other.port, &other.command)
            && (own.kind == ApplianceKind::RouterOs || own.user == other.user)
    }
}

impl ControllerConfig {
    /// The short form becomes the entry `default`. Nothing but the check of the settings knows that form.
    pub fn all_appliances(&self) -> BTreeMap<ApplianceName, NamedAppliance> {
        let mut all = self.appliances.clone();
        all.extend(self.short_form().map(|appliance| (ApplianceName::default(), appliance)));
        all
    }

    /// Whether metrics and messages say which appliance they mean. With `default` alone, the user has never seen a name.
    pub(crate) fn shows_appliance_names(&self) -> bool {
        self.appliances.keys().any(|name| !name.is_default())
    }

    fn short_form(&self) -> Option<NamedAppliance> {
        Some(NamedAppliance {
            login: self.appliance.clone()?,
            volumes: self.volumes.clone()?,
            topology: self.topology.clone(),
            labels: BTreeMap::new(),
            closed: false,
            exclusive_volume_paths: self.orphans.exclusive_volume_paths.clone(),
        })
    }

    pub(super) fn mistakes_of_appliances(&self) -> Vec<String> {
        let mut found = self.mistakes_of_short_form();
        let all = self.all_appliances();
        if all.len() > MAX_APPLIANCES {
            found.push(format!("appliances: there are {}; the limit is {MAX_APPLIANCES}", all.len()));
            return found;
        }
        for (name, one) in &self.appliances {
            found.extend(one.mistakes(&format!("appliances.{name}."), "login"));
            let others = all.iter().filter(|(other, _)| *other != name);
            // Each pair once.
            for (other, known) in
                others.filter(|(other, _)| *other < name || !self.appliances.contains_key(other))
            {
                if one.has_login_of(known) {
                    found.push(format!(
                        "appliances.{name}.login: leads to the same pool as {other}; a pool has one name, and a \
                         second pool on a Linux server has its own user"
                    ));
                }
                let are_routeros = [one, known].iter().all(|it| it.login.kind == ApplianceKind::RouterOs);
                if are_routeros && one.login.fence_name != known.login.fence_name {
                    found.push(format!(
"appliances.{name}.login.fence_name: differs from that of pool {other}, so two addresses of one \
                         RouterOS would pass for two pools; use the same"
));
                }
                if one.volumes.nqn_prefix != known.volumes.nqn_prefix {
                    found.push(format!(
                        "appliances.{name}.volumes.nqn_prefix: differs from that of pool {other}; nodes know one prefix"
                    ));
                    break;
                }
            }
        }
        found
    }

    fn mistakes_of_short_form(&self) -> Vec<String> {
        let mut found = self.short_form().map(|one| one.mistakes("", "appliance")).unwrap_or_default();
        let is_needed = self.appliances.is_empty() || self.appliance.is_some() || self.volumes.is_some();
        let tables = [("appliance", self.appliance.is_some()), ("volumes", self.volumes.is_some())];
        let absent = tables.into_iter().filter(|(_, is_there)| is_needed && !is_there);
        found.extend(absent.map(|(name, _)| format!("{name}: is missing")));
        if self.appliance.is_some() && self.appliances.contains_key(&ApplianceName::default()) {
            found.push("appliances.default: [appliance] has this name; keep one of them".to_owned());
        }
        let parts = [
            ("topology", self.topology.is_empty()),
            ("orphans.exclusive_volume_paths", self.orphans.exclusive_volume_paths.is_empty()),
        ];
        let stray = parts.into_iter().filter(|(_, is_empty)| !is_needed && !is_empty);
        found.extend(stray.map(|(name, _)| {
            format!("{name}: applies only to [appliance], which is not there; set it for each of the pools")
        }));
        found
    }
}
