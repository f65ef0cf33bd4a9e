//! The parameters of a StorageClass. Their names are those of the Go driver, so that existing StorageClasses
//! still work.

use std::collections::BTreeMap;

use types::{
    AppliancePath, FsType, HostAddress, IoLimit, IoLimitChanges, MAX_MIGRATION_TIMEOUT_SECONDS,
    MIN_MIGRATION_TIMEOUT_SECONDS, MkfsOptions, VolumeParameters,
};

use super::RequestError;
use super::address::host_address;
use super::field::{check_key, flag, id, number, quoted};
use super::io_limits::rate;
use crate::context::class_parameters;
use crate::mkfs;

/// The prefix of parameters for the sidecars. They are ignored.
pub(super) const SIDECAR_PREFIX: &str = "csi.storage.k8s.io/";

/// For `ctrlLossTmo` and `fastIoFailTmo`: one day.
const MAX_LOSS_SECONDS: i32 = 86_400;
const MAX_IO_QUEUES: u32 = 128;
/// For `reconnectDelay` and `keepAliveTmo`.
const MAX_TIMER_SECONDS: u32 = 3_600;
/// For `trimIntervalSeconds` and `trashSeconds`: a year.
const MAX_PERIOD_SECONDS: u32 = 31_536_000;

/// The names of the parameters. The volume context has them, too, except `fsType`.
pub(crate) mod keys {
    use types::IoLimit;

    pub(crate) const VOLUME_PATH: &str = "volumePath";
    pub(crate) const NVME_ADDRESS: &str = "nvmeAddress";
    pub(crate) const NVME_PORT: &str = "nvmePort";
    pub(crate) const FS_TYPE: &str = "fsType";
    pub(crate) const MKFS_OPTIONS: &str = "mkfsOptions";
    pub(crate) const CTRL_LOSS_TMO: &str = "ctrlLossTmo";
    pub(crate) const FAST_IO_FAIL_TMO: &str = "fastIoFailTmo";
    pub(crate) const RECONNECT_DELAY: &str = "reconnectDelay";
    pub(crate) const KEEP_ALIVE_TMO: &str = "keepAliveTmo";
    pub(crate) const NR_IO_QUEUES: &str = "nrIoQueues";
    pub(crate) const MIGRATION_TIMEOUT: &str = "migrationTimeoutSeconds";
    pub(crate) const SAME_VM_CHECK: &str = "sameVmCheck";
    pub(crate) const PREALLOCATED: &str = "preallocated";
    pub(crate) const TRIM_INTERVAL: &str = "trimIntervalSeconds";
    pub(crate) const TRASH: &str = "trashSeconds";

    /// These two choose the appliance, and are no property of the volume.
    pub(crate) const POOLS: &str = "pools";
    pub(crate) const POOL_SELECTOR: &str = "poolSelector";

    /// The class in that driver's README has these. It never used the last two; here, the pool's settings decide all three.
    pub(crate) const OF_GO_DRIVER: [&str; 3] = ["rdsAddress", "sshPort", "nqnPrefix"];

    pub(crate) const ALL: [&str; 19] = [
        VOLUME_PATH,
        NVME_ADDRESS,
        NVME_PORT,
        FS_TYPE,
        MKFS_OPTIONS,
        CTRL_LOSS_TMO,
        FAST_IO_FAIL_TMO,
        RECONNECT_DELAY,
        KEEP_ALIVE_TMO,
        NR_IO_QUEUES,
        MIGRATION_TIMEOUT,
        SAME_VM_CHECK,
        PREALLOCATED,
        TRIM_INTERVAL,
        TRASH,
        IoLimit::ReadIops.name(),
        IoLimit::WriteIops.name(),
        IoLimit::ReadBytes.name(),
        IoLimit::WriteBytes.name(),
    ];
}

/// The defaults for StorageClasses, from the controller's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClassDefaults {
    /// The directory of the backing files on the appliance.
    pub volume_path: AppliancePath,
    /// The appliance's storage address.
    pub nvme_address: HostAddress,
    pub nvme_port: u16,
    /// Further addresses that a StorageClass may use. Empty: any address.
    pub allowed_nvme_addresses: Vec<HostAddress>,
}

impl ClassDefaults {
    /// Whether the address is the default, or one of the further ones.
    pub fn names_address(&self, address: &HostAddress) -> bool {
        *address == self.nvme_address || self.allowed_nvme_addresses.contains(address)
    }

    pub fn allows_address(&self, address: &HostAddress) -> bool {
        self.allowed_nvme_addresses.is_empty() || self.names_address(address)
    }

    /// The warning about a volume with an address that the settings do not name.
    pub fn describe_unknown_address(&self, address: &HostAddress) -> String {
        format!(
            "nodes connect to {address}, but the controllers' storage address is {}; list all valid addresses in \
             volumes.allowed_nvme_addresses (appliance.allowedStorageIPs in the chart's values), and if {address} is not one \
             of them, run `rds-csi ctl adopt --apply`",
            self.nvme_address
        )
    }
}

/// The checked parameters; `None` for those that are not set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClassParameters {
    pub volume_path: Option<AppliancePath>,
    pub nvme_address: Option<HostAddress>,
    pub nvme_port: Option<u16>,
    pub fs_type: Option<FsType>,
    /// Not checked against the file system; see `ClassParameters::check_mkfs_options`.
    pub mkfs_options: Option<MkfsOptions>,
    /// -1 means never.
    pub ctrl_loss_tmo_seconds: Option<i32>,
    /// -1 means never.
    pub fast_io_fail_tmo_seconds: Option<i32>,
    pub reconnect_delay_seconds: Option<u32>,
    pub keep_alive_tmo_seconds: Option<u32>,
    pub nr_io_queues: Option<u32>,
    pub migration_timeout_seconds: Option<u32>,
    pub same_vm_check: Option<bool>,
    pub is_preallocated: Option<bool>,
    /// 0 means never.
    pub trim_interval_seconds: Option<u32>,
    /// 0 means that a deleted volume is not kept.
    pub trash_seconds: Option<u32>,
    /// A volume context has those of the creation, which may have changed since.
    pub io_limits: IoLimitChanges,
}

impl ClassParameters {
    /// Parses a request's `parameters`. An unknown key is refused, because it is probably a typing error.
    pub(super) fn parse(field: &str, map: &BTreeMap<String, String>) -> Result<Self, RequestError> {
        let mut parameters = Self::default();
        for (key, value) in map {
            check_key(field, key)?;
            if key == keys::NVME_ADDRESS {
                // Not in `set`, because the volume contexts of existing volumes may have invalid addresses.
                host_address(value, keys::NVME_PORT)
                    .map_err(|problem| RequestError::invalid(format!("{field}[{key}]"), problem))?;
            }
            let is_choice = [keys::POOLS, keys::POOL_SELECTOR].contains(&key.as_str());
            let is_of_go_driver = keys::OF_GO_DRIVER.contains(&key.as_str());
            if is_choice
                || is_of_go_driver
                || key.starts_with(SIDECAR_PREFIX)
                || parameters.set(field, key, value)?
            {
                continue;
            }
            let problem = format!(
                "is not a parameter; parameters are {}, {}, {}",
                keys::ALL.join(", "),
                keys::POOLS,
                keys::POOL_SELECTOR
            );
            return Err(RequestError::invalid(format!("{field}[{key}]"), problem));
        }
        if parameters.is_preallocated == Some(true)
            && parameters.trim_interval_seconds.is_some_and(|seconds| seconds > 0)
        {
            let problem = "a trim would undo the preallocation; remove this parameter or preallocated";
            return Err(RequestError::invalid(format!("{field}[{}]", keys::TRIM_INTERVAL), problem));
        }
        Ok(parameters)
    }

    /// Sets one parameter. Returns `false` if `key` is not a parameter.
    pub(crate) fn set(&mut self, field: &str, key: &str, value: &str) -> Result<bool, RequestError> {
        let field = format!("{field}[{key}]");
        let timer = |least| number(&field, value, least, MAX_TIMER_SECONDS);
        let loss = || number(&field, value, -1, MAX_LOSS_SECONDS);
        match key {
            keys::VOLUME_PATH => self.volume_path = Some(id(&field, value, AppliancePath::parse)?),
            keys::NVME_ADDRESS => self.nvme_address = Some(id(&field, value, HostAddress::parse)?),
            keys::NVME_PORT => self.nvme_port = Some(number(&field, value, 1, u16::MAX)?),
            keys::FS_TYPE if value.is_empty() => {}
            keys::FS_TYPE => {
                let refused = || {
                    let problem = format!("{} is not supported; supported are ext4 and xfs", quoted(value));
                    RequestError::invalid(field.as_str(), problem)
                };
                self.fs_type = Some(FsType::parse(value).ok_or_else(refused)?);
            }
            keys::MKFS_OPTIONS if value.is_empty() => {}
            keys::MKFS_OPTIONS => self.mkfs_options = Some(id(&field, value, MkfsOptions::parse)?),
            keys::CTRL_LOSS_TMO => self.ctrl_loss_tmo_seconds = Some(loss()?),
            keys::FAST_IO_FAIL_TMO => self.fast_io_fail_tmo_seconds = Some(loss()?),
            keys::RECONNECT_DELAY => self.reconnect_delay_seconds = Some(timer(1)?),
            // The Go driver writes 0 if the StorageClass does not set it.
            keys::KEEP_ALIVE_TMO => {
                self.keep_alive_tmo_seconds = Some(timer(0)?).filter(|seconds| *seconds > 0)
            }
            keys::NR_IO_QUEUES => self.nr_io_queues = Some(number(&field, value, 1, MAX_IO_QUEUES)?),
            keys::MIGRATION_TIMEOUT => {
                let (least, most) = (MIN_MIGRATION_TIMEOUT_SECONDS, MAX_MIGRATION_TIMEOUT_SECONDS);
                self.migration_timeout_seconds = Some(number(&field, value, least, most)?);
            }
            keys::SAME_VM_CHECK => self.same_vm_check = Some(flag(&field, value)?),
            keys::PREALLOCATED => self.is_preallocated = Some(flag(&field, value)?),
            keys::TRIM_INTERVAL => {
                self.trim_interval_seconds = Some(number(&field, value, 0, MAX_PERIOD_SECONDS)?)
            }
            keys::TRASH => self.trash_seconds = Some(number(&field, value, 0, MAX_PERIOD_SECONDS)?),
            _ => {
                let Some(limit) = IoLimit::named(key) else { return Ok(false) };
                self.io_limits.insert(limit, rate(&field, limit, value)?);
            }
        }
        Ok(true)
    }

    /// Checks that the `mkfsOptions` are allowed for the volume's file system.
    pub(crate) fn check_mkfs_options(&self, field: &str, fs_type: FsType) -> Result<(), RequestError> {
        let Some(options) = &self.mkfs_options else { return Ok(()) };
        mkfs::check(options, fs_type).map_err(|refused| {
            RequestError::invalid(format!("{field}[{}]", keys::MKFS_OPTIONS), refused.to_string())
        })
    }

    /// Refuses an address that is not allowed, because nodes would mount any device that it serves.
    pub(super) fn check_nvme_address(
        &self,
        field: &str,
        defaults: &ClassDefaults,
    ) -> Result<(), RequestError> {
        let Some(address) = self.nvme_address.as_ref().filter(|address| !defaults.allows_address(address))
        else {
            return Ok(());
        };
        let default = &defaults.nvme_address;
        let problem = format!(
            "{} is not allowed: it is neither {default} nor in the controllers' setting \
             volumes.allowed_nvme_addresses (appliance.allowedStorageIPs in the chart's values)",
            quoted(address.as_str())
        );
        Err(RequestError::invalid(format!("{field}[{}]", keys::NVME_ADDRESS), problem))
    }

    /// A new volume's parameters: those that are set, else the configured defaults, else the driver's
    /// defaults.
    pub fn or_defaults(self, defaults: &ClassDefaults) -> VolumeParameters {
        let ClassDefaults { volume_path, nvme_address, nvme_port, allowed_nvme_addresses: _ } =
            defaults.clone();
        self.or(VolumeParameters::with_defaults(volume_path, nvme_address, nvme_port))
    }

    /// The parameters that are set, and those of `own` for the others.
    pub fn or(self, own: VolumeParameters) -> VolumeParameters {
        VolumeParameters {
            volume_path: self.volume_path.unwrap_or(own.volume_path),
            nvme_address: self.nvme_address.unwrap_or(own.nvme_address),
            nvme_port: self.nvme_port.unwrap_or(own.nvme_port),
            fs_type: self.fs_type.unwrap_or(own.fs_type),
            mkfs_options: self.mkfs_options.or(own.mkfs_options),
            ctrl_loss_tmo_seconds: self.ctrl_loss_tmo_seconds.unwrap_or(own.ctrl_loss_tmo_seconds),
            fast_io_fail_tmo_seconds: self.fast_io_fail_tmo_seconds.unwrap_or(own.fast_io_fail_tmo_seconds),
            reconnect_delay_seconds: self.reconnect_delay_seconds.unwrap_or(own.reconnect_delay_seconds),
            keep_alive_tmo_seconds: self.keep_alive_tmo_seconds.unwrap_or(own.keep_alive_tmo_seconds),
            nr_io_queues: self.nr_io_queues.or(own.nr_io_queues),
            migration_timeout_seconds: self
                .migration_timeout_seconds
                .unwrap_or(own.migration_timeout_seconds),
            same_vm_check: self.same_vm_check.unwrap_or(own.same_vm_check),
            is_preallocated: self.is_preallocated.unwrap_or(own.is_preallocated),
            trim_interval_seconds: self.trim_interval_seconds.unwrap_or(own.trim_interval_seconds),
            trash_seconds: self.trash_seconds.or(own.trash_seconds),
            is_read_only: own.is_read_only,
            io_limits: own.io_limits.with(&self.io_limits),
        }
    }

    /// The name of the first parameter that is set and differs from that of `volume`.
    pub fn first_difference(&self, volume: &VolumeParameters) -> Option<&'static str> {
        fn differs<T: PartialEq>(given: &Option<T>, has: &T) -> bool {
            given.as_ref().is_some_and(|given| given != has)
        }
        fn differs_or_lacks<T: PartialEq>(given: &Option<T>, has: &Option<T>) -> bool {
            given.is_some() && given != has
        }
        let rows = [
            (keys::VOLUME_PATH, differs(&self.volume_path, &volume.volume_path)),
            (keys::NVME_ADDRESS, differs(&self.nvme_address, &volume.nvme_address)),
            (keys::NVME_PORT, differs(&self.nvme_port, &volume.nvme_port)),
            (keys::FS_TYPE, differs(&self.fs_type, &volume.fs_type)),
            (keys::MKFS_OPTIONS, differs_or_lacks(&self.mkfs_options, &volume.mkfs_options)),
            (keys::CTRL_LOSS_TMO, differs(&self.ctrl_loss_tmo_seconds, &volume.ctrl_loss_tmo_seconds)),
            (
                keys::FAST_IO_FAIL_TMO,
                differs(&self.fast_io_fail_tmo_seconds, &volume.fast_io_fail_tmo_seconds),
            ),
            (keys::RECONNECT_DELAY, differs(&self.reconnect_delay_seconds, &volume.reconnect_delay_seconds)),
            (keys::KEEP_ALIVE_TMO, differs(&self.keep_alive_tmo_seconds, &volume.keep_alive_tmo_seconds)),
            (keys::NR_IO_QUEUES, differs_or_lacks(&self.nr_io_queues, &volume.nr_io_queues)),
            (
                keys::MIGRATION_TIMEOUT,
                differs(&self.migration_timeout_seconds, &volume.migration_timeout_seconds),
            ),
            (keys::SAME_VM_CHECK, differs(&self.same_vm_check, &volume.same_vm_check)),
            (keys::PREALLOCATED, differs(&self.is_preallocated, &volume.is_preallocated)),
            (keys::TRIM_INTERVAL, differs(&self.trim_interval_seconds, &volume.trim_interval_seconds)),
            (keys::TRASH, differs_or_lacks(&self.trash_seconds, &volume.trash_seconds)),
        ];
        let limits =
            self.io_limits.iter().map(|(limit, rate)| (limit.name(), *rate != volume.io_limits.get(*limit)));
        rows.into_iter().chain(limits).find_map(|(key, differs)| differs.then_some(key))
    }

    /// The first difference with both values, for an error message.
    pub fn describe_difference(&self, volume: &VolumeParameters) -> Option<String> {
        let key = self.first_difference(volume)?;
        let value_in = |parameters: &VolumeParameters| {
            class_parameters(parameters).remove(key).unwrap_or_else(|| "none".to_owned())
        };
        let (existing, requested) = (value_in(volume), value_in(&self.clone().or(volume.clone())));
        Some(format!("{key}: it has {existing}, but {requested} was requested"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults() -> ClassDefaults {
        ClassDefaults {
            volume_path: AppliancePath::parse("/storage-pool/volumes").unwrap(),
            nvme_address: HostAddress::parse("192.0.2.1").unwrap(),
            nvme_port: 4420,
            allowed_nvme_addresses: Vec::new(),
        }
    }

    fn parse(pairs: &[(&str, &str)]) -> Result<ClassParameters, RequestError> {
        let map = pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
        ClassParameters::parse("parameters", &map)
    }

    #[test]
    fn a_class_may_set_no_parameter_or_all() {
        let volume = parse(&[]).unwrap().or_defaults(&defaults());
        assert_eq!(volume.volume_path, defaults().volume_path);
        assert_eq!((volume.nvme_port, volume.fs_type), (4420, FsType::Ext4));
        assert_eq!((volume.ctrl_loss_tmo_seconds, volume.fast_io_fail_tmo_seconds), (-1, -1));
        assert_eq!((volume.nr_io_queues, volume.mkfs_options), (None, None));
        assert_eq!((volume.migration_timeout_seconds, volume.same_vm_check), (300, true));

        let given = parse(&[
            ("volumePath", "/pool/x"),
            ("nvmeAddress", "2001:db8::1"),
            ("nvmePort", "4421"),
            ("fsType", "xfs"),
            ("mkfsOptions", "-m reflink=0"),
            ("ctrlLossTmo", "600"),
            ("fastIoFailTmo", "30"),
            ("reconnectDelay", "2"),
            ("keepAliveTmo", "10"),
            ("nrIoQueues", "128"),
            ("migrationTimeoutSeconds", "86400"),
            ("sameVmCheck", "false"),
            ("csi.storage.k8s.io/pvc/name", "anything at all"),
        ])
        .unwrap();
        let volume = given.clone().or_defaults(&defaults());
        assert_eq!(volume.volume_path.as_str(), "/pool/x");
        assert_eq!((volume.nvme_port, volume.fs_type), (4421, FsType::Xfs));
        assert_eq!((volume.ctrl_loss_tmo_seconds, volume.reconnect_delay_seconds), (600, 2));
        assert_eq!((volume.keep_alive_tmo_seconds, volume.migration_timeout_seconds), (10, 86_400));
        assert_eq!((volume.fast_io_fail_tmo_seconds, volume.nr_io_queues), (30, Some(128)));
        assert!(!volume.same_vm_check);
        assert_eq!(volume.mkfs_options.as_ref().map(MkfsOptions::as_str), Some("-m reflink=0"));
        assert_eq!(given.first_difference(&volume), None);
    }

    #[test]
    fn each_bad_value_names_its_parameter() {
        for (key, value) in [
            ("volumePath", "relative"),
            ("volumePath", "/a/../b"),
            ("nvmeAddress", ""),
            ("nvmeAddress", "a b"),
            ("nvmeAddress", "192.0.2.1:4420"),
            ("nvmeAddress", "192.0.2.256"),
            ("nvmePort", "0"),
            ("nvmePort", "65536"),
            ("fsType", "btrfs"),
            ("mkfsOptions", "4096"),
            ("mkfsOptions", "-d /etc"),
            ("ctrlLossTmo", "-2"),
            ("fastIoFailTmo", "-2"),
            ("fastIoFailTmo", "86401"),
            ("fastIoFailTmo", ""),
            ("nrIoQueues", "0"),
            ("nrIoQueues", "129"),
            ("nrIoQueues", ""),
            ("reconnectDelay", "0"),
            ("keepAliveTmo", "3601"),
            ("migrationTimeoutSeconds", "29"),
            ("migrationTimeoutSeconds", "86401"),
            ("sameVmCheck", ""),
            ("sameVmCheck", "True"),
            ("sameVmCheck", "1"),
            ("preallocated", "yes"),
            ("trimIntervalSeconds", "-1"),
            ("trimIntervalSeconds", "1d"),
            ("readIops", "0"),
            ("nvmeport", "4420"),
        ] {
            match parse(&[(key, value)]) {
                Err(RequestError::Invalid { field, .. }) => assert_eq!(field, format!("parameters[{key}]")),
                other => panic!("{key}={value}: {other:?}"),
            }
        }
    }

    #[test]
    fn a_difference_names_its_parameter() {
        let volume = parse(&[]).unwrap().or_defaults(&defaults());
        for (key, value) in [
            ("volumePath", "/x"),
            ("nvmeAddress", "192.0.2.9"),
            ("nvmePort", "1"),
            ("fsType", "xfs"),
            ("mkfsOptions", "-m 0"),
            ("ctrlLossTmo", "1"),
            ("fastIoFailTmo", "1"),
            ("reconnectDelay", "1"),
            ("keepAliveTmo", "1"),
            ("nrIoQueues", "1"),
            ("migrationTimeoutSeconds", "31"),
            ("sameVmCheck", "false"),
            ("preallocated", "true"),
            ("trimIntervalSeconds", "3600"),
            ("writeIops", "500"),
        ] {
            let given = parse(&[(key, value)]).unwrap();
            assert_eq!(given.first_difference(&volume), Some(key));
            let described = given.describe_difference(&volume).unwrap();
            assert!(
                described.starts_with(key) && described.contains(&format!("but {value} was")),
                "{described}"
            );
        }
        let described = parse(&[("nvmePort", "4421")]).unwrap().describe_difference(&volume);
        assert_eq!(described.unwrap(), "nvmePort: it has 4420, but 4421 was requested");
    }

    #[test]
    fn a_preallocated_volume_is_not_trimmed() {
        let with = |seconds| parse(&[("preallocated", "true"), ("trimIntervalSeconds", seconds)]);
        assert!(with("0").is_ok());
        assert!(with("60").unwrap_err().to_string().contains("parameters[trimIntervalSeconds]"));
    }

    #[test]
    fn empty_mkfs_options_are_not_set() {
        assert_eq!(parse(&[("mkfsOptions", "")]).unwrap(), ClassParameters::default());
    }

    /// The names in the first column of the table in `docs/storage-class.md`.
    fn documented() -> Vec<String> {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/storage-class.md");
        let guide = std::fs::read_to_string(path).unwrap();
        let section = guide.split("\n## ").find(|section| section.starts_with("Parameters\n")).unwrap();
        let cells = section.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`'));
        cells.map(|(name, _)| name.to_owned()).collect()
    }

    #[test]
    fn the_documentation_has_exactly_these_parameters() {
        assert_eq!(documented(), keys::ALL);
    }
}
