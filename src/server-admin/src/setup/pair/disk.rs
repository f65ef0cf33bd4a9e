//! Whether a disk fits a pair, and where its metadata goes.

use anyhow::{Context, Result, bail, ensure};
use storage_server::pair::{self, PairConfig};
use uuid::Uuid;

use crate::setup::disk::{Disk, MIN_BYTES, State};
use crate::setup::pair::{Here, PairStep};
use crate::setup::step::Step;
use crate::setup::system::tool;

/// Refuses a disk with a volatile cache. The step makes each later start do the same.
pub(in crate::setup) fn accept_disk(disk: &Disk) -> Result<Step> {
    if let Some(why) = pair::volatile_cache(&disk.path) {
        bail!("--disk {disk}: {why}; {}", pair::CACHE_REMEDY);
    }
    Ok(Step::Pair(PairStep::Keep(pair::REFUSES_CACHE, Vec::new())))
}

pub(in crate::setup) fn has_pool(disk: &Disk, pair: &PairConfig) -> Result<bool> {
    Ok(pair::file_system_on(&disk.path)?.is_some_and(|found| Uuid::try_parse(&pair.file_system) == Ok(found)))
}

/// The step that formats an empty disk. A copy of the pool stays as it is, as it may be the only current one.
pub(in crate::setup) async fn prepare_to_join(disk: &Disk, pair: &PairConfig) -> Result<Option<Step>> {
    if disk.is_mirrored() && has_pool(disk, pair)? {
        return disk.refuse_known_users().map(|()| None);
    }
    // A new system has no link to such a disk yet. blkid fails if it finds none.
    let mirrored =
        tool("blkid", &["--cache-file=/dev/null", "--match-token=TYPE=drbd", "--output=device"]).run();
    for other in mirrored.unwrap_or_default().lines() {
        ensure!(
            !Disk::open(other.as_ref()).and_then(|other| has_pool(&other, pair)).unwrap_or(false),
            "{other} has a copy of the pool, which may be the only current one; name that disk, or take it out"
        );
    }
    match disk.state(None).await? {
        State::Erasable => Ok(Some(Step::Format(disk.clone(), Uuid::try_parse(&pair.file_system)?, None))),
        State::Formatted { .. } if has_pool(disk, pair)? => Ok(None),
        State::Formatted { .. } => {
            bail!("has another pool, which the mirror would overwrite; name an empty disk")
        }
    }
}

/// Shortens the file system that one of the steps makes, and returns its UUID.
pub(in crate::setup) fn leave_room_for_metadata(steps: &mut [Step]) -> Option<Uuid> {
    steps.iter_mut().find_map(|step| {
        let Step::Format(disk, uuid, size_bytes) = step else { return None };
        *size_bytes = Some(pair::bytes_before_metadata(disk.size_bytes)).filter(|bytes| *bytes >= MIN_BYTES);
        Some(*uuid)
    })
}

/// The step that puts the metadata on the disk, if that has room behind a pool of this size.
pub(in crate::setup) fn place_metadata(
    here: &Here<'_>,
    disk: &Disk,
    pool_bytes: u64,
    warnings: &mut Vec<String>,
) -> Result<Option<Step>> {
    if pool_bytes <= pair::bytes_before_metadata(disk.size_bytes) {
        return Ok(Some(Step::Pair(PairStep::Keep(pair::METADATA_ON_DISK, Vec::new()))));
    }
    let no_room = format!("{disk} has no room for DRBD's metadata behind the pool");
    pair::check_directory_for_metadata(here.config).context(no_room.clone())?;
    warnings.push(format!(
        "{no_room}, so writes also depend on the disk of state_directory; see docs/pair.md, The metadata"
    ));
    Ok(None)
}
