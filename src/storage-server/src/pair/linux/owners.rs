//! The files that have certain blocks of the disk. The pool has no reverse map, so this reads the extents of all files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::durable::names;
use crate::extents::{PIECE_EXTENTS, Place, spans};
use crate::pair::BlockOwner;

/// A block of a golden image is in each of its clones.
const MAX_OWNERS: usize = 16;

/// By each block's first byte. Ends early if `go_on` fails, as an open file keeps the pool mounted.
pub(super) fn find(
    pool: &Path,
    blocks: &[u64],
    go_on: impl Fn() -> io::Result<()>,
) -> io::Result<BTreeMap<u64, Vec<BlockOwner>>> {
    let mut owners = BTreeMap::from_iter(blocks.iter().map(|start| (*start, Vec::new())));
    if owners.is_empty() {
        return Ok(owners);
    }
    let device = fs::metadata(pool)?.dev();
    let mut paths = vec![pool.join(".")];
    while let Some(path) = paths.pop() {
        go_on()?;
        // A file that was deleted meanwhile, or is damaged, must not hide the others.
        let Some(found) = fs::symlink_metadata(&path).ok().filter(|found| found.dev() == device) else {
            continue;
        };
        if found.is_dir() {
            // In this order, the volumes come before the snapshots in `.rds-csi`.
            paths.extend(names(&path).unwrap_or_default().iter().map(|name| path.join(name)));
        } else if found.is_file()
            && let Ok(file) = File::open(&path)
        {
            let name = path.trim_prefix(pool).display().to_string();
            for (index, span) in spans(&file).map_while(Result::ok).enumerate() {
                if index.is_multiple_of(PIECE_EXTENTS) {
                    go_on()?;
                }
                let Place::Shifted(shift) = span.place else { continue };
                let on_disk = span.bytes.start.wrapping_add(shift)..span.bytes.end.wrapping_add(shift);
                for (start, list) in owners.range_mut(on_disk).filter(|(_, list)| list.len() < MAX_OWNERS) {
                    list.push(BlockOwner { file: name.clone(), byte: start.wrapping_sub(shift) });
                }
            }
        }
    }
    go_on().map(|()| owners)
}
