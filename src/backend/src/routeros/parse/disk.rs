//! Parses records to disks, files and pools.

use std::collections::BTreeSet;

use types::{AppliancePath, Nqn, VolumeId};

use super::super::FenceName;
use super::super::script::Location;
use super::super::slots::{Found, file_in_use_message, volume_of_disk};
use super::super::trash::{MARK_WORD, Mark};
use super::{ParseError, Record};
use crate::{Capacity, Disk, Presence, TrashTotals, volume_of_file};

/// The type of a file-backed disk.
const FILE_TYPE: &str = "file";

/// What exists at a volume's location.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Lookup {
    Found(Found),
    /// Something else uses the volume's slot or file, for this reason.
    Conflict(String),
}

/// Parses the response to a query for all `locations`, with one result for each of them. A record that cannot
/// be parsed affects only its own location.
pub(crate) fn parse_lookups(
    files: &[Record],
    disks: &[Record],
    locations: &[Location],
) -> Result<Vec<Result<Lookup, ParseError>>, ParseError> {
    for file in files {
        let name = file.required("name")?.trim_start_matches('/');
        if !locations.iter().any(|location| location.file_name() == name) {
            return Err(ParseError::new("the response has a file that was not requested"));
        }
    }
    let disks = disks
        .iter()
        .map(|disk| Ok((disk.required("slot")?, disk)))
        .collect::<Result<Vec<_>, ParseError>>()?;
    if !disks.iter().all(|(slot, disk)| {
        locations.iter().any(|location| location.has_slot(slot) || uses_file_of(disk, location))
    }) {
        return Err(ParseError::new("the response has a disk that was not requested"));
    }
    Ok(locations.iter().map(|location| parse_lookup(files, &disks, location)).collect())
}

fn parse_lookup(
    files: &[Record],
    disks: &[(&str, &Record)],
    location: &Location,
) -> Result<Lookup, ParseError> {
    let (in_slot, elsewhere): (Vec<&(&str, &Record)>, Vec<_>) = disks
        .iter()
        .filter(|(slot, disk)| location.has_slot(slot) || uses_file_of(disk, location))
        .partition(|(slot, _)| location.has_slot(slot));
    // If there is a disk in each of the volume's two slots, the one with the volume's file is its own.
    let own = match in_slot[..] {
        [_, _, _, ..] => return Err(ParseError::new("several disks in one slot")),
        [one, other] if one.0 == other.0 => return Err(ParseError::new("several disks in one slot")),
        [one, other] if uses_file_of(other.1, location) => {
            if uses_file_of(one.1, location) {
                return Err(ParseError::new("several disks with one file"));
            }
            Some(other)
        }
        [one, ..] => Some(one),
        [] => None,
    };
    let presence = match (own, elsewhere.first()) {
        (Some((slot, record)), _) => match record.required("type")? {
            FILE_TYPE => Presence::Disk(disk(record, location.volume.clone())?),
            other => return Ok(Lookup::Conflict(format!("slot {slot} is in use by a disk of type {other}"))),
        },
        (None, Some((slot, _))) => {
            return Ok(Lookup::Conflict(file_in_use_message(&location.volume, &location.path, slot)));
        }
        (None, None) if files.iter().any(|file| is_file_of(file, location)) => Presence::FileOnly,
        (None, None) => Presence::Absent,
    };
    let allowed_hosts = own.and_then(|(_, record)| record.text("nvme-tcp-server-allow-host-name"));
    let mark = own.and_then(|(_, record)| mark_of(record));
    Ok(Lookup::Found(Found { presence, allowed_hosts: allowed_hosts.unwrap_or_default().to_owned(), mark }))
}

/// A disk that somebody has exported again by hand is not in the trash.
fn mark_of(disk: &Record) -> Option<Mark> {
    Mark::parse(disk.text("nvme-tcp-server-nqn")?).filter(|_| disk.flag("nvme-tcp-export") == Ok(Some(false)))
}

fn uses_file_of(disk: &Record, location: &Location) -> bool {
    disk.text("file-path").is_some_and(|path| path.trim_start_matches('/') == location.file_name())
}

fn is_file_of(file: &Record, location: &Location) -> bool {
    file.text("name").is_some_and(|name| name.trim_start_matches('/') == location.file_name())
}

/// The file-backed disks with a name that this driver gives, sorted by volume. Others are skipped.
pub(crate) fn disks_with_marks(records: &[Record]) -> Result<Vec<(Disk, Option<Mark>)>, ParseError> {
    let mut disks = Vec::new();
    for record in records {
        let slot = record.required("slot")?;
        if record.text("type") != Some(FILE_TYPE) {
            continue;
        }
        if let Some(volume) = volume_of_disk(slot, record.text("file-path").unwrap_or_default()) {
            disks.push((disk(record, volume)?, mark_of(record)));
        }
    }
    disks.sort_by(|(a, _), (b, _)| a.volume.cmp(&b.volume));
    Ok(disks)
}

/// The same without those in this installation's trash.
pub(crate) fn our_disks(records: &[Record], fence: &FenceName) -> Result<Vec<Disk>, ParseError> {
    let is_live = |(_, mark): &(Disk, Option<Mark>)| !mark.as_ref().is_some_and(|mark| mark.is_of(fence));
    Ok(disks_with_marks(records)?.into_iter().filter(is_live).map(|(disk, _)| disk).collect())
}

/// The volumes that have a file in `directory` which none of `disks` uses.
pub(crate) fn files_without_disk(
    files: &[Record],
    disks: &[Record],
    directory: &AppliancePath,
) -> Result<Vec<VolumeId>, ParseError> {
    let volumes = |records: &[Record], key: &str| {
        let paths = records.iter().map(|record| record.required(key));
        let volumes = paths.map(|path| Ok(volume_of_file(path?, directory)));
        volumes.filter_map(Result::transpose).collect::<Result<BTreeSet<_>, ParseError>>()
    };
    let used = volumes(disks, "file-path")?;
    Ok(volumes(files, "name")?.into_iter().filter(|volume| !used.contains(volume)).collect())
}

/// The capacity of the only pool in `records`, which also has the disks in the trash; `None` if there is no pool.
pub(crate) fn capacity(records: &[Record], fence: &FenceName) -> Result<Option<Capacity>, ParseError> {
    let (marked, pools): (Vec<&Record>, Vec<_>) = records
        .iter()
        .partition(|record| record.text("nvme-tcp-server-nqn").is_some_and(|nqn| nqn.contains(MARK_WORD)));
    let pool = match pools[..] {
        [] => return Ok(None),
        [pool] => pool,
        _ => return Err(ParseError::new("several pools at one mount point")),
    };
    let is_in_pool = |disk: &&Record| {
        let first = disk.text("file-path").and_then(|path| path.trim_start_matches('/').split('/').next());
        mark_of(disk).is_some_and(|mark| mark.is_of(fence)) && first == pool.text("mount-point")
    };
    let sizes = marked
        .into_iter()
        .filter(is_in_pool)
        .map(|disk| disk.number("size"))
        .collect::<Result<Vec<_>, _>>()?;
    let bytes = sizes.iter().fold(0, |sum: u64, size| sum.saturating_add(*size));
    let totals = TrashTotals {
        volumes: sizes.len() as u64,
        bytes,
        held_bytes: bytes,
        is_firm: true,
        ..TrashTotals::default()
    };
    let trash = (!sizes.is_empty()).then_some(totals);
    Ok(Some(Capacity { trash, ..Capacity::allocated(pool.number("size")?, pool.number("free")?) }))
}

fn disk(record: &Record, volume: VolumeId) -> Result<Disk, ParseError> {
    let file_path = record.required("file-path")?;
    if file_path.contains(char::is_whitespace) {
        return Err(ParseError::new("property file-path contains spaces"));
    }
    let nvme_port = match record.text("nvme-tcp-server-port") {
        None | Some("") => None,
        Some(_) => u16::try_from(record.number("nvme-tcp-server-port")?).ok(),
    };
    // The appliance prints paths with and without the leading slash.
    let file_path = format!("/{}", file_path.trim_start_matches('/'));
    Ok(Disk {
        volume,
        // `size` is exact; `file-size` is printed rounded.
        size_bytes: record.number("size")?,
        exported: record.flag("nvme-tcp-export")?.unwrap_or(false),
        nqn: record.text("nvme-tcp-server-nqn").and_then(|nqn| Nqn::parse(nqn).ok()),
        nvme_port,
        // The appliance mounts by default.
        hazard: record.flag("mount-filesystem")?.unwrap_or(true).then(|| mount_hazard(&file_path)),
        file_path,
    })
}

fn mount_hazard(file_path: &str) -> String {
    format!(
        "the server may mount the file system in it while a node uses it: run \
         /disk set [find file-path=\"{file_path}\"] mount-filesystem=no"
    )
}

#[cfg(test)]
mod tests {
    use super::super::lists;
    use super::*;

    const ID: &str = "pvc-0b4fb0c0-5f5a-4a53-a6d8-2f6f4b1ff001";
    const SHORT: &str = "0b4fb0c05f5a4a53a6d82f6f4b1ff001";

    fn records(text: &str) -> Vec<Record> {
        let [records] = lists(text.as_bytes()).unwrap();
        records
    }

    fn location() -> Location {
        Location::new(&VolumeId::parse(ID).unwrap(), &AppliancePath::parse("/pool/csi").unwrap())
    }

    fn disk_record(slot: &str, path: &str) -> String {
        format!(r#"{{"type":"file","slot":"{slot}","file-path":"{path}","size":4096}}"#)
    }

    /// The path of the disk that is found, or the conflict.
    fn lookup(disks: &[String], has_file: bool) -> Result<Option<String>, String> {
        let own = format!(r#"[{{"name":"pool/csi/{ID}.img"}}]"#);
        let files = records(if has_file { &own } else { "[]" });
        let found = parse_lookups(&files, &records(&format!("[{}]", disks.join(","))), &[location()]);
        match found.and_then(|mut found| found.remove(0)).map_err(|error| error.to_string())? {
            Lookup::Found(Found { presence: Presence::Disk(disk), .. }) => Ok(Some(disk.file_path)),
            Lookup::Found(_) => Ok(None),
            Lookup::Conflict(reason) => Err(reason),
        }
    }

    #[test]
    fn a_volumes_disk_is_found_in_its_short_and_in_its_long_slot() {
        let (own, other) = (format!("/pool/csi/{ID}.img"), "/pool/other.img");
        for slot in [SHORT, ID] {
            assert_eq!(lookup(&[disk_record(slot, &own)], true), Ok(Some(own.clone())), "{slot}");
            assert_eq!(lookup(&[disk_record(slot, other)], false), Ok(Some(other.to_owned())), "{slot}");
        }
        for disks in [[(SHORT, other), (ID, &own)], [(SHORT, &own), (ID, other)]] {
            let disks = disks.map(|(slot, path)| disk_record(slot, path));
            assert_eq!(lookup(&disks, true), Ok(Some(own.clone())), "{disks:?}");
        }
        let twice = [disk_record(SHORT, &own), disk_record(ID, &own)];
        assert!(lookup(&twice, true).unwrap_err().contains("several disks"));
        assert_eq!(lookup(&[], true), Ok(None));
    }

    /// An upgrade of the appliance may truncate a long slot.
    #[test]
    fn the_error_for_a_disk_in_a_foreign_slot_says_how_to_rename_it() {
        let cut = &ID[..32];
        let reason = lookup(&[disk_record(cut, &format!("pool/csi/{ID}.img"))], true).unwrap_err();
        assert!(reason.contains(&format!("/disk set [find slot=\"{cut}\"] slot=\"{SHORT}\"")), "{reason}");
    }

    #[test]
    fn a_response_to_another_query_is_rejected() {
        assert!(lookup(&[disk_record("pvc-2", "/pool/csi/pvc-2.img")], true).is_err());
        let files = records(r#"[{"name":"pool/csi/pvc-2.img"}]"#);
        assert!(parse_lookups(&files, &[], &[location()]).is_err());
    }

    #[test]
    fn only_file_backed_disks_with_a_volume_name_are_listed() {
        let disks = our_disks(
            &records(&format!(
                r#"[
            {{"type":"file","slot":"pvc-1","file-path":"pool/pvc-1.img","size":4096}},
            {{"type":"file","slot":"{SHORT}","file-path":"/pool/{ID}.img","size":4096}},
            {{"type":"raid","slot":"pvc-2","size":4096}},
            {{"type":"partition","slot":"pvc-3","file-path":"/pool/pvc-3.img","size":4096}},
            {{"type":"hardware","slot":"pvc-4","size":4096}},
            {{"type":"file","slot":"vm-5","file-path":"/pool/pvc-5.img","size":4096}}
        ]"#
            )),
            &FenceName::parse("fence").unwrap(),
        )
        .unwrap();
        let found: Vec<_> = disks.iter().map(|disk| (disk.volume.as_str(), disk.file_path.clone())).collect();
        assert_eq!(found, [(ID, format!("/pool/{ID}.img")), ("pvc-1", "/pool/pvc-1.img".to_owned())]);
    }
}
