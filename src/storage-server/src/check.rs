//! Checks everything that the machine needs, and goes on after a failure.

use std::io;
use std::net::TcpListener;
use std::path::Path;

use backend::SERVE_COMMAND;

use crate::config::ServerConfig;
use crate::durable::at;
use crate::firewall;
use crate::nvmet::Nvmet;
use crate::pool::{Pool, check_file_system};
use crate::records::Records;

/// A pool with less unwritten space is nearly full, as for the alert.
const NEARLY_FULL_PERCENT: u64 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Ok,
    /// Volumes work, with a risk.
    Warning,
    Failed,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub subject: &'static str,
    pub verdict: Verdict,
    pub detail: String,
}

type Outcome = io::Result<(Verdict, String)>;

fn ok(detail: impl ToString) -> Outcome {
    Ok((Verdict::Ok, detail.to_string()))
}

/// `authorized_keys` is the file with the controllers' SSH key. What depends on a missing pool or module is left out.
pub fn check(config: &ServerConfig, authorized_keys: &Path) -> Vec<Finding> {
    let mut outcomes = vec![
        ("file system", check_file_system(config).and(ok("writable, with reflink"))),
        ("pool", Records::open(&config.directory).and(ok(config.directory.display()))),
    ];
    match Nvmet::open(config) {
        Ok(nvmet) => outcomes.extend([
            ("modules", ok("nvmet-tcp")),
            ("authentication", authentication(config, &nvmet)),
            ("port", nvmet.check_port().and(ok(config.listen))),
        ]),
        Err(error) => {
            let bound = TcpListener::bind(config.listen)
                .map_err(|error| io::Error::other(format!("{}: {error}", config.listen)));
            outcomes.extend([("modules", Err(error)), ("port", bound.and(ok(config.listen)))]);
        }
    }
    if config.simulated_nvmet.is_none() {
        outcomes.push(("firewall", firewall::check(config.listen.port()).and(ok("nftables"))));
    }
    if let Ok(pool) = Pool::open(config.clone()) {
        outcomes.extend([
            ("space", space(&pool)),
            ("volumes", volumes(&pool)),
            ("snapshots", snapshots(&pool)),
        ]);
    }
    outcomes.push(("SSH key", ssh_keys(authorized_keys).map_err(at(authorized_keys))));
    let finding = |(subject, outcome): (&'static str, Outcome)| {
        let (verdict, detail) = outcome.unwrap_or_else(|error| (Verdict::Failed, error.to_string()));
        Finding { subject, verdict, detail }
    };
    outcomes.into_iter().map(finding).collect()
}

fn authentication(config: &ServerConfig, nvmet: &Nvmet) -> Outcome {
    let (verdict, detail) = match (nvmet.can_authenticate()?, config.require_authentication) {
        (true, true) => (Verdict::Ok, "DH-HMAC-CHAP is required"),
        (true, false) => (Verdict::Ok, "DH-HMAC-CHAP for the nodes whose kernels have it"),
        (false, true) => {
            (Verdict::Failed, "require_authentication is set, but the kernel has no DH-HMAC-CHAP")
        }
        (false, false) => (
            Verdict::Warning,
            "the kernel has no DH-HMAC-CHAP: volumes are open to any machine that reaches the port",
        ),
    };
    Ok((verdict, detail.to_owned()))
}

fn space(pool: &Pool) -> Outcome {
    let capacity = pool.capacity().map_err(io::Error::other)?;
    let is_short = capacity.free_bytes == 0
        || capacity.writable_bytes < capacity.total_bytes / 100 * NEARLY_FULL_PERCENT;
    let [total, writable, free] = [capacity.total_bytes, capacity.writable_bytes, capacity.free_bytes]
        .map(|bytes| bytes as f64 / f64::from(1 << 30));
    let detail = format!("{writable:.1} of {total:.1} GiB are unwritten; new volumes can get {free:.1} GiB");
    Ok((if is_short { Verdict::Warning } else { Verdict::Ok }, detail))
}

fn volumes(pool: &Pool) -> Outcome {
    let disks = pool.volumes().map_err(io::Error::other)?;
    let damaged = disks.iter().filter_map(|disk| pool.presence(&disk.volume, &disk.directory()?).err());
    let mut problems: Vec<String> = damaged.map(|error| error.to_string()).collect();
    let unexported = disks.iter().filter(|disk| !disk.exported).count();
    if unexported > 0 {
        problems.push(format!(
            "{unexported} are attached but not exported; run `rds-csi storage-server restore`"
        ));
    }
    if problems.is_empty() { ok(disks.len()) } else { Err(io::Error::other(problems.join("; "))) }
}

fn snapshots(pool: &Pool) -> Outcome {
    let snapshots = pool.snapshots(None).map_err(io::Error::other)?;
    for snapshot in &snapshots {
        snapshot
            .content
            .sizes
            .iter()
            .try_for_each(|(volume, size)| pool.check_snapshot_file(&snapshot.id, volume, *size))?;
    }
    ok(snapshots.len())
}

fn ssh_keys(path: &Path) -> Outcome {
    let options = format!("restrict,command=\"{SERVE_COMMAND}\"");
    // Not decoded like other text files: sshd reads the bytes as they are.
    let text = String::from_utf8_lossy(&std::fs::read(path)?).into_owned();
    let lines = (1..).zip(text.lines().map(str::trim));
    let keys: Vec<(u32, &str)> =
        lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).collect();
    let is_complete = |line: &str| line.starts_with(&options) && line.contains(" AAAA");
    let problem = match keys.iter().find(|(_, line)| !is_complete(line)) {
        Some((number, _)) => format!("line {number} is not of the form"),
        None if keys.is_empty() => "no key; add the controllers' public key as".to_owned(),
        None => return ok(path.display()),
    };
    Err(io::Error::other(format!("{problem} `{options} ssh-ed25519 AAAA...`")))
}
