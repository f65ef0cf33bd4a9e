//! Checks of the pool's space, records and files. They read the index, so no change waits for them.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;

use appliance::{NEARLY_FULL_PERCENT, PoolIdentity, Remedy};

use super::{Outcome, Verdict, failed, list, ok, warning};
use crate::config::ServerConfig;
use crate::file_system::{FileSystem, is_written_in_place};
use crate::growth;
use crate::pool::{Pool, size};
use crate::records::{ExportRecord, Records};
use crate::system::System;
use crate::witness::Witness;

pub(super) fn presence(config: &ServerConfig) -> Outcome {
    let system = System::of(config);
    match Records::open(config, &system) {
        Ok(_) => ok(config.directory.display()),
        // On a machine that has served a cluster, a new pool would hide that the disk is missing.
        Err(error) if Witness::of(config, &system).is_blank() && !Records::exist(config, &system)? => {
            failed(format!(
                "{error}. Only if there never was a pool, create one with {}",
                config.command(Remedy::Init)
            ))
        }
        Err(error) => failed(error),
    }
}

/// Not a standing finding: room may be left unused on purpose.
pub(super) fn disk_size(config: &ServerConfig) -> Outcome {
    match growth::unused_room(config) {
        Ok((false, detail)) => ok(detail),
        Ok((true, detail)) => warning(detail),
        // The pool serves without the tools of its file system.
        Err(error) => warning(format!("cannot compare the file system with its disk: {error}")),
    }
}

/// Reads the whole pool first.
pub(super) fn all(pool: &Pool) -> Vec<(&'static str, Outcome)> {
    match pool
        .index
        .look_around()
        .and_then(|()| pool.index.confirm_problems())
        .and_then(|()| pool.records.repaired())
    {
        Err(error) => vec![("records", Err(error.into()))],
        Ok(repaired) => {
            let mut outcomes = standing(pool, true, &repaired);
            outcomes.extend([
                ("volumes", volumes(pool)),
                ("files", unrecorded_files(pool)),
                ("exports", exports(pool)),
                ("reconnects", barriers(pool)),
                ("snapshots", snapshots(pool)),
            ]);
            let removed = list(&pool.trash.early_removals());
            outcomes.extend(
                removed.map(|names| ("trash", warning(format!("removed before their time: {names}")))),
            );
            outcomes
        }
    }
}

/// The checks whose findings the cluster shows, too. `repaired` are records that were written again.
pub(super) fn standing(
    pool: &Pool,
    has_own_disk: bool,
    repaired: &[PathBuf],
) -> Vec<(&'static str, Outcome)> {
    let mut outcomes = vec![
        ("space", space(pool, has_own_disk)),
        ("records", records(pool, repaired)),
        ("volume paths", paths(pool)),
    ];
    if has_own_disk && FileSystem::of(&pool.config.directory).is_ok_and(|kind| kind == FileSystem::Btrfs) {
        outcomes.push(("btrfs", btrfs(pool)));
    }
    let of_upkeep = pool.upkeep.iter().flat_map(|upkeep| upkeep.warnings());
    outcomes.extend(of_upkeep.filter_map(|(subject, problems)| Some((subject, warning(list(&problems)?)))));
    outcomes.extend(pool.expendables.recent_loss().map(|loss| ("backups", warning(loss))));
    outcomes
}

/// Not a standing finding: the leader reads the identity itself, and reports why it cannot.
pub(super) fn identity(pool: &Pool) -> Outcome {
    match pool.records.identity() {
        Err(damage) => failed(format!("{damage}. Until then, the pool refuses all changes, including cuts")),
        Ok(PoolIdentity { pool: Some(id), owner: Some(owner) }) => {
            ok(format!("pool {id}, owned by cluster {owner}"))
        }
        Ok(PoolIdentity { pool: Some(id), owner: None }) => {
            ok(format!("pool {id}, not owned by a cluster yet"))
        }
        // The witness vouches for a pool without an ID only if the machine has never served an owned one.
        Ok(unnamed) if pool.witness.vouches_for(&unnamed, || pool.records.fence())? => {
            ok("no ID yet; the pool gets one when the controllers are upgraded")
        }
        Ok(_) => warning(
            "the pool has no ID, but this machine has served a pool with one; mount the right disk, restore \
             .rds-csi/identity.json from a backup, or run `rds-csi ctl rebuild`",
        ),
    }
}

fn space(pool: &Pool, has_own_disk: bool) -> Outcome {
    let account = pool.space.indexed_account()?;
    let capacity = account.capacity();
    let [total, writable, free] =
        [capacity.total_bytes, capacity.writable_bytes, capacity.free_bytes].map(size);
    let detail = format!(
        "new volumes can get {free} in this pool of {total}, and {writable} of the file system are unwritten"
    );
    if let Some(doubt) = doubt_about_capacity(&pool.config)? {
        Ok(doubt)
    } else if account.is_counting() {
        ok(format!(
            "{detail}; the first figure may rise, as the blocks of snapshots and trash are still being counted"
        ))
    } else if capacity.free_bytes <= account.limit_bytes() / 100 * NEARLY_FULL_PERCENT {
        warning(format!("nearly full: {detail}; {}{}", account.how_to_purge(), account.why_short()))
    } else if has_own_disk && capacity.is_nearly_full() {
        warning(format!(
            "nearly full: {detail}; {}delete volumes or snapshots, or {}",
            account.how_to_purge(),
            pool.config.how_to_enlarge()
        ))
    } else {
        ok(detail)
    }
}

fn doubt_about_capacity(config: &ServerConfig) -> io::Result<Option<(Verdict, String)>> {
    let Some(bytes) = config.capacity_bytes else { return Ok(None) };
    if let Some(detail) = config.mistake_in_capacity() {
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

/// Each with whether the kernel offers it.
fn all_exports(pool: &Pool) -> Vec<(ExportRecord, bool)> {
    let exported = pool.index.entries().exported();
    exported.values().flat_map(|entry| entry.exports.clone()).collect()
}

fn records(pool: &Pool, repaired: &[PathBuf]) -> Outcome {
    let volumes = pool.index.entries().volumes();
    let of_volumes = volumes.iter().filter_map(|(_, entry)| entry.damage.as_ref());
    let of_exports = volumes.iter().flat_map(|(_, entry)| &entry.damaged_exports);
    let mut problems = Vec::from_iter(
        of_volumes.map(|why| format!("{why} (the controllers write it again if the ledger has the volume)")),
    );
    problems.extend(
        of_exports.map(|(_, why)| format!("{why} (delete the pod, so that the volume is attached again)")),
    );
    let restore = pool.config.command(Remedy::Restore);
    problems.extend(pool.records.damaged_hosts()?.iter().map(|(_, why)| format!("{why} (run {restore})")));
    for host in BTreeSet::from_iter(all_exports(pool).into_iter().map(|(export, _)| export.host)) {
        if pool.hosts.lacks_record(&host)? {
            problems.push(format!("the record of the host {host} is missing (run {restore})"));
        }
    }
    let snapshots = pool.index.entries().snapshots();
    problems.extend(snapshots.iter().filter_map(|(_, entry)| entry.damage.clone()));
    problems.extend(pool.trash.damage());
    let repaired = Vec::from_iter(repaired.iter().map(|path| path.display().to_string()));
    let note = list(&repaired)
        .map(|names| format!("; these were lost and written again, so check the disk: {names}"));
    list(&problems).map_or_else(|| ok(format!("all are readable{}", note.unwrap_or_default())), failed)
}

fn paths(pool: &Pool) -> Outcome {
    let volumes = pool.index.entries().volumes();
    let directories = BTreeSet::from_iter(
        volumes.iter().filter_map(|(_, entry)| Some(&entry.recorded.as_ref()?.record.directory)),
    );
    let flaws = directories.iter().filter_map(|directory| pool.images.flaw_of(directory).transpose());
    match list(&flaws.collect::<Result<Vec<_>, _>>()?) {
        None => ok("all are on the pool's file system"),
        Some(flaws) => warning(format!(
            "{flaws}. New volumes are refused there, and the space of the existing ones is not checked; move their files \
             into a plain directory at that path"
        )),
    }
}

fn btrfs(pool: &Pool) -> Outcome {
    let mut problems = Vec::new();
    let mut exports = all_exports(pool);
    exports.retain(|(export, _)| {
        !pool.nvmet.is_buffered(&export.nqn).unwrap_or(false) && pool.nvmet.is_offered(&export.nqn)
    });
    if !exports.is_empty() {
        problems.push(format!(
            "{} exports lack buffered_io, and lose acknowledged writes in a power cut: run {}",
            exports.len(),
            pool.config.command(Remedy::RestartExports)
        ));
    }
    let volumes = pool.index.entries().volumes();
    let recorded = volumes.iter().filter_map(|(_, entry)| entry.recorded.as_ref());
    let images = recorded.filter(|one| one.image.is_some_and(|image| image.is_image));
    let mut files = Vec::from_iter(images.map(|one| pool.images.file_of(&one.record)));
    files.retain(|path| File::open(path).is_ok_and(|file| !is_written_in_place(&file)));
    if let Some(file) = files.first() {
        problems.push(format!(
            "{} files lack `chattr +C`, so each overwrite needs new space, such as {}: move the pool to XFS",
            files.len(),
            file.display()
        ));
    }
    list(&problems).map_or_else(|| ok("all exports are buffered, and all files have `chattr +C`"), warning)
}

fn volumes(pool: &Pool) -> Outcome {
    let mut volumes = pool.index.entries().volumes();
    volumes.retain(|(_, entry)| entry.recorded.is_some());
    let mut problems =
        Vec::from_iter(volumes.iter().filter_map(|(_, entry)| entry.recorded.as_ref()?.problem.clone()));
    let unexported =
        volumes.iter().filter(|(_, entry)| entry.exports.iter().any(|(_, is_offered)| !is_offered)).count();
    if unexported > 0 && !pool.is_current()? {
        let waiting = format!(
            "{unexported} are exported once the leader has logged in and compared them with its ledger, as the system is new or the \
             pool may be an older copy"
        );
        return list(&problems).map_or_else(|| warning(waiting), failed);
    }
    if unexported > 0 {
        let restore = pool.config.command(Remedy::Restore);
        problems.insert(0, format!("{unexported} are attached but not exported; run {restore}"));
    }
    list(&problems).map_or_else(|| ok(volumes.len()), failed)
}

fn unrecorded_files(pool: &Pool) -> Outcome {
    let volumes = pool.index.entries().volumes();
    let files = Vec::from_iter(
        volumes.iter().flat_map(|(_, entry)| &entry.loose).map(|(path, _)| path.display().to_string()),
    );
    match list(&files) {
        None => ok("each has its record"),
        Some(files) => warning(format!(
            "without a readable record: {files}. The controllers write it again if the ledger has the volume; \
             `ctl orphans` shows the others"
        )),
    }
}

fn exports(pool: &Pool) -> Outcome {
    let strays: Vec<_> = pool.exports.strays()?.iter().map(ToString::to_string).collect();
    match list(&strays) {
        None => ok(all_exports(pool).len()),
        Some(strays) => failed(format!(
            "without a record: {strays}. {} removes them",
            pool.config.command(Remedy::Restore)
        )),
    }
}

fn barriers(pool: &Pool) -> Outcome {
    let risk = "a write that the disk holds while a node reconnects can land on top of a later one";
    if !pool.config.reconnect_barrier {
        return warning(format!("reconnect_barrier is off: {risk}; remove that setting"));
    }
    let mut without = 0;
    for (export, _) in all_exports(pool) {
        without += usize::from(!pool.nvmet.has_barrier(&export.nqn)? && pool.nvmet.is_offered(&export.nqn));
    }
    if without == 0 {
        return ok("no export lacks the barrier");
    }
    warning(format!(
        "{without} exports have no barrier: {risk}. Restart the unit {}, or switch a pair over; if that does not \
         help, install Linux 6.12 or newer",
        pool.config.site().unit("exports")
    ))
}

fn snapshots(pool: &Pool) -> Outcome {
    let mut snapshots = pool.index.entries().snapshots();
    snapshots.retain(|(_, entry)| entry.damage.is_none());
    let problems = Vec::from_iter(snapshots.iter().flat_map(|(_, entry)| entry.problems()).cloned());
    list(&problems).map_or_else(|| ok(snapshots.len()), failed)
}
