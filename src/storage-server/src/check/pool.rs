//! Checks of the pool's space, records and files. Each takes the lock for itself, so that changes wait only briefly.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;

use appliance::PoolIdentity;

use super::{Outcome, Verdict, failed, list, ok, warning};
use crate::config::ServerConfig;
use crate::file_system::{FileSystem, is_written_in_place};
use crate::pool::{Pool, size};
use crate::witness::Witness;

/// A pool with less unwritten space is nearly full, as for the alert. So is one that can promise less.
const NEARLY_FULL_PERCENT: u64 = 10;
/// A smaller `capacity_bytes` was meant in another unit.
const MIN_CAPACITY_BYTES: u64 = 1 << 20;

/// The checks whose findings the cluster shows, too.
pub(super) fn standing(pool: &Pool, has_own_disk: bool) -> Vec<(&'static str, Outcome)> {
    let mut outcomes =
        vec![("space", space(pool, has_own_disk)), ("records", records(pool)), ("volume paths", paths(pool))];
    if has_own_disk && FileSystem::of(&pool.config.directory).is_ok_and(|kind| kind == FileSystem::Btrfs) {
        outcomes.push(("btrfs", btrfs(pool)));
    }
    outcomes.extend(pool.recent_loss().map(|loss| ("backups", warning(loss))));
    outcomes
}

/// Not a standing finding: the leader reads the identity itself, and reports why it cannot.
pub(super) fn identity(pool: &Pool) -> Outcome {
    let _lock = pool.records.lock_for_reading()?;
    match pool.records.identity() {
        Err(damage) => failed(format!("{damage}. Until then, the pool refuses all changes, including cuts")),
        Ok(PoolIdentity { pool: Some(id), owner: Some(owner) }) => {
            ok(format!("pool {id}, owned by cluster {owner}"))
        }
        Ok(PoolIdentity { pool: Some(id), owner: None }) => {
            ok(format!("pool {id}, not owned by a cluster yet"))
        }
        // The witness vouches for a pool without an ID only if the machine has never served an owned one.
        Ok(unnamed) if Witness::of(&pool.config).vouches_for(&unnamed, pool.records.fence()?) => {
            ok("no ID yet; the pool gets one when the controllers are upgraded")
        }
        Ok(_) => warning(
            "the pool has no ID, but this machine has served a pool with one; mount the right disk, restore \
             .rds-csi/identity.json from a backup, or run `rds-csi ctl rebuild`",
        ),
    }
}

fn space(pool: &Pool, has_own_disk: bool) -> Outcome {
    let _lock = pool.records.lock_for_reading()?;
    let space = pool.measure()?;
    let capacity = space.capacity();
    let [total, writable, free] =
        [capacity.total_bytes, capacity.writable_bytes, capacity.free_bytes].map(size);
    let detail = format!("{writable} of {total} are unwritten; new volumes can get {free}");
    if let Some(doubt) = doubt_about_capacity(&pool.config)? {
        Ok(doubt)
    } else if capacity.free_bytes <= space.limit_bytes() / 100 * NEARLY_FULL_PERCENT {
        warning(format!("{detail}: {}", space.why_short()))
    } else if has_own_disk && capacity.writable_bytes < capacity.total_bytes / 100 * NEARLY_FULL_PERCENT {
        warning(format!("{detail}; delete volumes or snapshots, or enlarge the file system"))
    } else {
        ok(detail)
    }
}

fn doubt_about_capacity(config: &ServerConfig) -> io::Result<Option<(Verdict, String)>> {
    let Some(bytes) = config.capacity_bytes else { return Ok(None) };
    if bytes < MIN_CAPACITY_BYTES {
        let detail = format!(
            "capacity_bytes is only {bytes} bytes; add a unit, as in \"500GiB\", or remove the setting"
        );
        return Ok(Some((Verdict::Failed, detail)));
    }
    let found = rustix::fs::statvfs(&config.directory)?;
    let size_bytes = found.f_blocks.saturating_mul(found.f_frsize);
    let detail = format!(
        "capacity_bytes is {}, but the file system has {}, so writes can fail; lower the setting, or remove it",
        size(bytes),
        size(size_bytes)
    );
    Ok((bytes > size_bytes && config.simulated_nvmet.is_none()).then_some((Verdict::Warning, detail)))
}

fn records(pool: &Pool) -> Outcome {
    let (records, _lock) = (&pool.records, pool.records.lock_for_reading()?);
    let of_volume =
        |(_, error)| format!("{error} (the controllers write it again if the ledger has the volume)");
    let of_export = |(_, error)| format!("{error} (delete the pod, so that the volume is attached again)");
    let mut problems: Vec<_> = records.damaged_volumes()?.into_iter().map(of_volume).collect();
    let mut hosts = BTreeSet::new();
    for volume in records.exported_volumes()? {
        let (exports, damaged) = records.read_exports(&volume)?;
        hosts.extend(exports.into_iter().map(|export| export.host));
        problems.extend(damaged.into_iter().map(of_export));
    }
    let damaged = records.damaged_hosts()?.into_iter().map(|(_, error)| error.to_string());
    let missing = hosts.iter().filter(|host| matches!(records.host(host), Ok(None)));
    let of_hosts = damaged.chain(missing.map(|host| format!("the record of the host {host} is missing")));
    problems.extend(of_hosts.map(|problem| format!("{problem} (run `rds-csi storage-server restore`)")));
    problems.extend(records.damaged_snapshots()?.into_iter().map(|(_, problem)| problem));
    let repaired = Vec::from_iter(records.repaired()?.iter().map(|path| path.display().to_string()));
    let note = list(&repaired)
        .map(|names| format!("; these were lost and written again, so check the disk: {names}"));
    list(&problems).map_or_else(|| ok(format!("all are readable{}", note.unwrap_or_default())), failed)
}

fn paths(pool: &Pool) -> Outcome {
    let _lock = pool.records.lock_for_reading()?;
    let directories: BTreeSet<_> =
        pool.records.volumes()?.into_iter().map(|record| record.directory).collect();
    let flaws = directories.iter().filter_map(|directory| pool.flaw_of(directory).transpose());
    match list(&flaws.collect::<io::Result<Vec<_>>>()?) {
        None => ok("all are on the pool's file system"),
        Some(flaws) => warning(format!(
            "{flaws}. New volumes are refused there, and the space of the existing ones is not checked; move their files \
             into a plain directory at that path"
        )),
    }
}

fn btrfs(pool: &Pool) -> Outcome {
    let _lock = pool.records.lock_for_reading()?;
    let mut problems = Vec::new();
    let mut exports = pool.records.all_exports()?;
    exports.retain(|export| {
        pool.nvmet.is_offered(&export.nqn) && !pool.nvmet.is_buffered(&export.nqn).unwrap_or(false)
    });
    if !exports.is_empty() {
        problems.push(format!(
            "{} exports lack buffered_io, and lose acknowledged writes in a power cut: run `systemctl restart rds-csi-exports`",
            exports.len()
        ));
    }
    let mut files = pool.survey()?.recorded;
    files.retain(|file| {
        file.stored.is_image && File::open(&file.path).is_ok_and(|file| !is_written_in_place(&file))
    });
    if let Some(file) = files.first() {
        problems.push(format!(
            "{} files lack `chattr +C`, so each overwrite needs new space, such as {}: move the pool to XFS",
            files.len(),
            file.path.display()
        ));
    }
    list(&problems).map_or_else(|| ok("all exports are buffered, and all files have `chattr +C`"), warning)
}

pub(super) fn volumes(pool: &Pool) -> Outcome {
    let disks = pool.volumes().map_err(io::Error::other)?;
    let damaged = disks.iter().filter_map(|disk| pool.presence(&disk.volume, &disk.directory()?).err());
    let mut problems: Vec<String> = damaged.map(|error| error.to_string()).collect();
    let unexported = disks.iter().filter(|disk| !disk.exported).count();
    if unexported > 0 {
        problems.insert(
            0,
            format!("{unexported} are attached but not exported; run `rds-csi storage-server restore`"),
        );
    }
    list(&problems).map_or_else(|| ok(disks.len()), failed)
}

pub(super) fn unrecorded_files(pool: &Pool) -> Outcome {
    let _lock = pool.records.lock_for_reading()?;
    let files: Vec<_> =
        pool.survey()?.unrecorded.iter().map(|file| file.path.display().to_string()).collect();
    match list(&files) {
        None => ok("each has its record"),
        Some(files) => warning(format!(
            "without a readable record: {files}. The controllers write it again if the ledger has the volume; \
             `ctl orphans` shows the others"
        )),
    }
}

pub(super) fn exports(pool: &Pool) -> Outcome {
    let _lock = pool.records.lock_for_reading()?;
    let strays: Vec<_> = pool.stray_subsystems()?.iter().map(ToString::to_string).collect();
    match list(&strays) {
        None => ok(pool.records.all_exports()?.len()),
        Some(strays) => {
            failed(format!("without a record: {strays}. `rds-csi storage-server restore` removes them"))
        }
    }
}

pub(super) fn barriers(pool: &Pool) -> Outcome {
    let risk = "a write that the disk holds while a node reconnects can land on top of a later one";
    if !pool.config.reconnect_barrier {
        return warning(format!("reconnect_barrier is off: {risk}; remove that setting"));
    }
    let _lock = pool.records.lock_for_reading()?;
    let mut without = 0;
    for export in pool.records.all_exports()?.iter().filter(|export| pool.nvmet.is_offered(&export.nqn)) {
        without += usize::from(!pool.nvmet.has_barrier(&export.nqn)?);
    }
    if without == 0 {
        return ok("no export lacks the barrier");
    }
    warning(format!(
        "{without} exports have no barrier: {risk}. Restart the unit rds-csi-exports, or switch a pair over; if that does \
         not help, install Linux 6.12 or newer"
    ))
}

pub(super) fn snapshots(pool: &Pool) -> Outcome {
    let _lock = pool.records.lock_for_reading()?;
    let snapshots = pool.records.snapshots()?;
    let mut problems = Vec::new();
    for snapshot in &snapshots {
        let checked = snapshot.members().map(|member| pool.check_member(snapshot, &member));
        problems.extend(checked.filter_map(Result::err).map(|error| error.to_string()));
    }
    list(&problems).map_or_else(|| ok(snapshots.len()), failed)
}
