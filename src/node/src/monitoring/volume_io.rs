//! The kernel's I/O counters of the connected volumes, for the node's metrics and for `ctl top`.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use proto::node::v1::{self, Claim, IoCounters};
use tokio::sync::Mutex;
use tokio::time::Instant;
use types::{IoLimits, VolumeId};

use crate::fabric::sysfs::names_in;
use crate::fabric::{Connections, Device, DeviceId, Fabric};
use crate::gateway::Gateway;
use crate::limits::io_max::IoMax;

/// The unit of a device's `stat`, whatever its block size.
const SECTOR_BYTES: u64 = 512;
/// A volume can get another claim while it stays connected, as after an import by CDI.
const CLAIMS_VALID: Duration = Duration::from_secs(60);
/// How long a scrape waits for the controllers.
const CLAIMS_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VolumeIo {
    pub(crate) read: IoCounters,
    pub(crate) written: IoCounters,
    pub(crate) in_flight: u64,
    /// The time of all completed requests, with discards and flushes.
    pub(crate) total_ms: u64,
}

pub type IoByVolume = BTreeMap<VolumeId, VolumeIo>;

impl VolumeIo {
    /// Parses a block device's `stat`: operations, merges, sectors and milliseconds, first of reads, then of writes; then
    /// the open requests, the busy time and the total time.
    pub(crate) fn parse(stat: &str) -> Option<Self> {
        let mut numbers = stat.split_whitespace().map(|word| word.parse::<u64>().ok());
        let mut direction = || {
            let (operations, _merges) = (numbers.next()??, numbers.next()??);
            let (sectors, duration_ms) = (numbers.next()??, numbers.next()??);
            Some(IoCounters { operations, bytes: sectors.saturating_mul(SECTOR_BYTES), duration_ms })
        };
        let read = direction()?;
        let written = direction()?;
        let in_flight = numbers.next().flatten().unwrap_or(0);
        Some(Self { read, written, in_flight, total_ms: numbers.nth(1).flatten().unwrap_or(0) })
    }

    fn plus(self, other: Self) -> Self {
        let sum = |one: IoCounters, other: IoCounters| IoCounters {
            operations: one.operations.saturating_add(other.operations),
            bytes: one.bytes.saturating_add(other.bytes),
            duration_ms: one.duration_ms.saturating_add(other.duration_ms),
        };
        Self {
            read: sum(self.read, other.read),
            written: sum(self.written, other.written),
            in_flight: self.in_flight.saturating_add(other.in_flight),
            total_ms: self.total_ms.saturating_add(other.total_ms),
        }
    }
}

/// The counters of these connections. A device that has just gone is left out.
pub(crate) fn of_connections(fabric: &dyn Fabric, connections: &Connections) -> IoByVolume {
    let devices = connections.volumes.iter().filter_map(|connection| connection.device.clone());
    fabric.io_counters(&Vec::from_iter(devices))
}

/// The limits that the kernel has for these connections, or why it can have none.
pub(crate) fn limits(
    fabric: &dyn Fabric,
    connections: &Connections,
) -> io::Result<BTreeMap<VolumeId, IoLimits>> {
    let io_max = IoMax::read(fabric)?;
    let devices = connections.volumes.iter().filter_map(|connection| connection.device.as_ref());
    Ok(devices.map(|device| (device.volume.clone(), io_max.of(&device.id))).collect())
}

pub(crate) fn to_message(
    since_boot_ns: u64,
    volumes: IoByVolume,
    limits: io::Result<BTreeMap<VolumeId, IoLimits>>,
) -> v1::IoSample {
    let limits_problem = Some(limits.as_ref().err().map(ToString::to_string).unwrap_or_default());
    let limits = limits.unwrap_or_default();
    let message = |(volume, io): (VolumeId, VolumeIo)| v1::VolumeIo {
        io_limits: limits.get(&volume).map(IoLimits::to_text).unwrap_or_default(),
        volume_id: volume.into(),
        read: Some(io.read),
        written: Some(io.written),
    };
    v1::IoSample { since_boot_ns, limits_problem, volumes: volumes.into_iter().map(message).collect() }
}

/// [`Fabric::io_counters`] for block devices.
///
/// With native multipath, Linux before 6.2 counts nothing on `nvme0n1`, only on its hidden paths such as `nvme0c3n1`.
pub(crate) fn from_sysfs(sysfs: &Path, devices: &[Device]) -> IoByVolume {
    let block = sysfs.join("block");
    let mut paths = BTreeMap::<String, Vec<String>>::new();
    for name in names_in(&block).unwrap_or_default() {
        if let Some(head) = head_of_path(&name) {
            paths.entry(head).or_default().push(name);
        }
    }
    let read = |name: &str| VolumeIo::parse(&fs::read_to_string(block.join(name).join("stat")).ok()?);
    let counters = |device: &Device| {
        let (major, minor) = match device.id {
            DeviceId::Number { major, minor } => (major, minor),
            DeviceId::EmptyDirectory(_) => return None,
            #[cfg(feature = "fake")]
            DeviceId::Fake(_) => return None,
        };
        let link = fs::read_link(sysfs.join(format!("dev/block/{major}:{minor}"))).ok()?;
        let name = link.file_name()?.to_str()?;
        let io = match paths.get(name) {
            Some(paths) => paths.iter().filter_map(|path| read(path)).reduce(VolumeIo::plus),
            None => read(name),
        };
        Some((device.volume.clone(), io?))
    };
    devices.iter().filter_map(counters).collect()
}

/// `nvme0n1` for `nvme0c3n1`.
fn head_of_path(name: &str) -> Option<String> {
    let (subsystem, rest) = name.strip_prefix("nvme")?.split_once('c')?;
    Some(format!("nvme{subsystem}n{}", rest.split_once('n')?.1))
}

/// The claims of the connected volumes, which only the controllers know.
#[derive(Debug, Default)]
pub(crate) struct Claims(Mutex<KnownClaims>);

#[derive(Debug, Default)]
struct KnownClaims {
    /// When the controllers were last asked, and for which volumes.
    asked: Option<(Instant, Vec<VolumeId>)>,
    claims: BTreeMap<VolumeId, Claim>,
}

impl Claims {
    /// A volume keeps its last claim while the controllers cannot tell, so that its series continue.
    pub(crate) async fn of(&self, volumes: Vec<VolumeId>, gateway: &Gateway) -> BTreeMap<VolumeId, Claim> {
        let mut known = self.0.lock().await;
        let is_current =
            known.asked.as_ref().is_some_and(|(at, asked)| *asked == volumes && at.elapsed() < CLAIMS_VALID);
        if !is_current {
            known.claims.retain(|volume, _| volumes.contains(volume));
            if let Ok(described) = gateway.describe(&volumes, Instant::now() + CLAIMS_TIMEOUT).await {
                known.claims.extend(described.claims);
                known.asked = Some((Instant::now(), volumes));
            }
        }
        known.claims.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const IDLE: &str = "0 0 0 0 0 0 0 0 0 0 0";
    const STAT: &str =
        "      12        1       96        7       30        2      480       55        0       40       62";

    #[test]
    fn a_stat_file_is_parsed_or_left_out() {
        let read = IoCounters { operations: 12, bytes: 96 * 512, duration_ms: 7 };
        let written = IoCounters { operations: 30, bytes: 480 * 512, duration_ms: 55 };
        assert_eq!(VolumeIo::parse(STAT), Some(VolumeIo { read, written, in_flight: 0, total_ms: 62 }));
        for wrong in ["", "1 2 3 4 5 6 7", "1 2 3 4 5 6 7 x"] {
            assert_eq!(VolumeIo::parse(wrong), None, "{wrong:?}");
        }
    }

    #[test]
    fn a_multipath_device_has_the_counters_of_its_own_paths() {
        let sysfs = tempfile::tempdir().unwrap();
        fs::create_dir_all(sysfs.path().join("dev/block")).unwrap();
        let stats = [("nvme1n1", IDLE), ("nvme1c2n1", STAT), ("nvme11c3n1", STAT), ("nvme2n1", STAT)];
        for (minor, (name, stat)) in stats.into_iter().enumerate() {
            let device = sysfs.path().join("block").join(name);
            fs::create_dir_all(&device).unwrap();
            fs::write(device.join("stat"), stat).unwrap();
            symlink(device, sysfs.path().join(format!("dev/block/259:{minor}"))).unwrap();
        }
        let device = |name: &str, minor| Device {
            volume: VolumeId::parse(name).unwrap(),
            id: DeviceId::Number { major: 259, minor },
            path: "/dev/unused".into(),
            size_bytes: 0,
        };
        let found =
            from_sysfs(sysfs.path(), &[device("multipath", 0), device("plain", 3), device("gone", 9)]);
        let found = Vec::from_iter(found.iter().map(|(volume, io)| (volume.as_str(), io.written.operations)));
        assert_eq!(found, [("multipath", 30), ("plain", 30)]);
    }
}
