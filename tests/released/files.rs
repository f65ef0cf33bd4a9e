//! The files of a released version.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use tests::Lab;
use tests::ctl::ctl_ok;

/// Fields that depend on the time of the request, on the program, on the node's boot or on this machine's disk.
const PASSING: [&str; 7] = [
    "ledger_time_ms",
    "by_leader",
    "connection",
    "writable_bytes",
    "available_preallocated_bytes",
    "left_ms",
    "version",
];

/// The two read-only restores of 0.3.0, which it has wrongly counted as assigned space.
const READ_ONLY_BYTES: u64 = (8 + 4) << 20;

/// Adds a third node, which the recorded cluster did not have.
const THIRD_NODE: &str = r#"
[[nodes]]
name = "node-c"
metrics_port = 0
host_nqn = "nqn.2014-08.org.nvmexpress:uuid:5a0ad7a5-64b8-4f4b-a9f0-0a1c0d3b2c11"
"#;

/// The next free port. Settings files contain the ports, so clusters that run at the same time need different
/// ones.
static NEXT_PORT: AtomicU16 = AtomicU16::new(20_000);

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Path of a file of a release, given as `COMMIT/NAME`.
pub(crate) fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(name)
}

/// Unpacks the data directories of a recorded cluster, and adds a third node.
pub(crate) fn unpack(recorded: &str) -> Result<TempDir> {
    let archive = format!("{recorded}.tar.xz");
    let directory = tempfile::Builder::new().prefix("rds-csi-").tempdir()?;
    let mut tar = Command::new("tar");
    tar.arg("-xJf").arg(path(&archive)).arg("-C").arg(directory.path());
    ensure!(tar.status().context("cannot start tar")?.success(), "cannot unpack {archive}");
    let layout = directory.path().join("cluster.toml");
    let text = fs::read_to_string(&layout)? + THIRD_NODE;
    let with_port = |line: &str| match line.split_once("port = ") {
        Some((start, _)) => format!("{start}port = {}\n", NEXT_PORT.fetch_add(1, Ordering::Relaxed)),
        None => format!("{line}\n"),
    };
    fs::write(layout, text.lines().map(with_port).collect::<String>())?;
    Ok(directory)
}

/// Removes the replicas' data from an unpacked cluster. The appliances keep theirs.
pub(crate) fn lose_ledger(directory: &Path) -> Result<()> {
    Ok((0..3).try_for_each(|number| fs::remove_dir_all(directory.join(format!("controller-{number}"))))?)
}

pub(crate) fn count_attachments(recorded: &str) -> Result<usize> {
    let list: Value = serde_json::from_slice(&fs::read(path(&format!("{recorded}.volumes.json")))?)?;
    let volumes = list["volumes"].as_array().into_iter().flatten();
    Ok(volumes.filter_map(|volume| volume["attachments"].as_array()).map(Vec::len).sum())
}

/// Fails unless the ledger has the recorded volumes, attachments and migrations.
pub(crate) async fn expect_recorded(lab: &Lab, recorded: &str) -> Result<()> {
    for command in ["volumes", "migrations"] {
        expect_output(lab, recorded, command).await?;
    }
    Ok(())
}

/// Fails unless `rds-csi ctl` prints the recorded output for this command.
pub(crate) async fn expect_output(lab: &Lab, recorded: &str, command: &str) -> Result<()> {
    let name = format!("{recorded}.{command}.json");
    let mut recorded: Value = serde_json::from_str(&fs::read_to_string(path(&name))?)?;
    if name.starts_with("3d33e8b/") && command == "appliances" {
        let assigned = &mut recorded["appliances"][0]["space"]["volume_bytes"];
        *assigned = (assigned.as_u64().unwrap_or(0).saturating_sub(READ_ONLY_BYTES)).into();
    }
    // Release 0.4.0 counted its trash as free, and young entries now hold their room.
    for appliance in recorded.get_mut("appliances").and_then(Value::as_array_mut).into_iter().flatten() {
        let Some(held_bytes) = appliance["space"]["trash_bytes"].as_u64() else { continue };
        for name in ["free_bytes", "available_bytes"] {
            let bytes = &mut appliance["space"][name];
            *bytes = bytes.as_u64().map(|bytes| bytes.saturating_sub(held_bytes)).into();
        }
    }
    let shown = ctl_ok(lab, &[command, "-o", "json"]).await?;
    let mut differences = Vec::new();
    compare(command, &recorded, &serde_json::from_str(&shown)?, &mut differences);
    ensure!(differences.is_empty(), "the output differs from the recorded one:\n{}", differences.join("\n"));
    Ok(())
}

/// Fails unless `rds-csi ctl` prints each recorded field for this command, with any value.
pub(crate) async fn expect_fields(lab: &Lab, recorded: &str, command: &str) -> Result<()> {
    let recorded = fs::read_to_string(path(&format!("{recorded}.{command}.json")))?;
    let shown = fields(&serde_json::from_str(&ctl_ok(lab, &[command, "-o", "json"]).await?)?);
    let missing = &fields(&serde_json::from_str(&recorded)?) - &shown;
    ensure!(missing.is_empty(), "{command} lacks {missing:?}");
    Ok(())
}

/// The paths of all fields, without the indexes of lists.
fn fields(value: &Value) -> BTreeSet<String> {
    let of_field = |(name, value): (&String, &Value)| {
        Vec::from_iter(fields(value).iter().map(|inner| format!("{name}.{inner}")).chain([name.clone()]))
    };
    let of_items = value.as_array().into_iter().flatten().flat_map(fields);
    value.as_object().into_iter().flatten().flat_map(of_field).chain(of_items).collect()
}

/// Lists the differences. A newer program may print more fields, but not more list items.
fn compare(at: &str, recorded: &Value, shown: &Value, differences: &mut Vec<String>) {
    match (recorded, shown) {
        (Value::Object(recorded), Value::Object(shown)) => {
            for (name, value) in recorded.iter().filter(|(name, _)| !PASSING.contains(&name.as_str())) {
                compare(&format!("{at}.{name}"), value, shown.get(name).unwrap_or(&Value::Null), differences);
            }
        }
        (Value::Array(recorded), Value::Array(shown)) if recorded.len() == shown.len() => {
            for (index, (recorded, shown)) in recorded.iter().zip(shown).enumerate() {
                compare(&format!("{at}[{index}]"), recorded, shown, differences);
            }
        }
        _ if recorded == shown => {}
        _ => differences.push(format!("{at}: recorded {recorded}, now {shown}")),
    }
}
