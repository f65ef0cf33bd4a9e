//! Whether the standby has what only a primary needs. An obstacle keeps a takeover from beginning, so a doubt is none.

use std::fs;
use std::io;
use std::path::Path;

use rustix::fs::Access;
use rustix::io::Errno;

use super::disk;
use crate::check::kernel_version;
use crate::config::ServerConfig;
use crate::firewall;
use crate::pair::check::can_authenticate;
use crate::pair::config::PairConfig;
use crate::pair::files::{NOTE, PairFiles};

/// The place of `sb_features_incompat` in XFS's superblock.
const FEATURES_AT: usize = 216;
/// Its bits that not every supported kernel knows, with the first Linux that does.
const FEATURES: [(u64, &str, (u32, u32)); 4] = [
    (1 << 5, "nrext64", (5, 19)),
    (1 << 6, "exchange", (6, 10)),
    (1 << 7, "parent", (6, 10)),
    (1 << 8, "metadir", (6, 13)),
];

pub(in crate::pair) fn obstacle(config: &ServerConfig, pair: &PairConfig) -> Option<String> {
    let (port, interface, note) = (config.listen.port(), &pair.interface, PairFiles::of(config).kept(NOTE));
    let has_target =
        Path::new("/sys/module/nvmet_tcp").exists() && Path::new("/sys/kernel/config/nvmet").exists();
    let is_down = match fs::read_to_string(format!("/sys/class/net/{interface}/operstate")) {
        Ok(state) => state.contains("down"),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    let is_taken = ["tcp", "tcp6"]
        .iter()
        .any(|table| listens(&fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default(), port));
    let obstacles = [
        (!has_target, "the kernel's NVMe/TCP target is missing; run `modprobe nvmet-tcp`".to_owned()),
        (is_down, format!("pair.interface: {interface} is missing or down")),
        (is_taken, format!("another program listens on port {port}")),
        (
            rustix::fs::access(&note, Access::WRITE_OK) == Err(Errno::ROFS),
            format!("{} is read-only", note.display()),
        ),
        (
            config.require_authentication && can_authenticate(config).is_ok_and(|can| !can),
            "require_authentication is set, but the kernel has no DH-HMAC-CHAP".to_owned(),
        ),
    ];
    let found = obstacles.into_iter().find_map(|(holds, obstacle)| holds.then_some(obstacle));
    found.or_else(|| firewall::check(port).err().map(|error| error.to_string())).or_else(|| {
        unknown_feature(disk::read_number::<4>(&pair.disk, 0, FEATURES_AT).ok()?, kernel_version(config)?)
    })
}

/// An attempt to bind would race with this server's own promotion.
fn listens(sockets: &str, port: u16) -> bool {
    let suffix = format!(":{port:04X}");
    sockets.lines().any(|line| matches!(Vec::from_iter(line.split_whitespace())[..], [_, local, _, "0A", ..] if local.ends_with(&suffix)))
}

fn unknown_feature(bits: u64, kernel: (u32, u32)) -> Option<String> {
    let (_, name, (major, minor)) =
        FEATURES.into_iter().rfind(|(bit, _, since)| bits & bit != 0 && kernel < *since)?;
    Some(format!(
        "the pool's XFS has the feature {name}, which needs Linux {major}.{minor}; boot a newer kernel"
    ))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_kernel_that_is_older_than_a_feature_of_the_pool_is_an_obstacle() {
        assert_eq!([unknown_feature(0x2b, (6, 1)), unknown_feature(0xeb, (6, 10))], [None, None]);
        assert!(unknown_feature(0xeb, (6, 1)).unwrap().contains("parent, which needs Linux 6.10"));
    }

    #[test]
    fn a_listener_is_found_in_the_kernels_table() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert!(listens(&sockets, port) && !listens(&sockets.replace(" 0A ", " 06 "), port));
    }
}
