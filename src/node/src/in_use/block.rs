//! Finds kernel users of a block device: device mapper, md, swap and loop devices.

use std::fs;
use std::io;
use std::path::Path;

use super::Roots;
use super::kernel::BlockDevices;
use crate::fabric::sysfs::{Number, at, has, names_in, parse_number, read_if_there, unreadable};

#[derive(Debug, PartialEq, Eq)]
pub(super) struct DeviceWithPartitions {
    /// The device's number, then those of its partitions.
    pub(super) numbers: Vec<Number>,
    /// Names of device mapper or md devices on top of them.
    pub(super) holders: Vec<String>,
}

/// Reads the device from sysfs. One that sysfs no longer has is returned without partitions.
pub(super) fn with_partitions(roots: &Roots, number: Number) -> io::Result<DeviceWithPartitions> {
    let devices = roots.sysfs.join("dev/block");
    fs::metadata(&devices).map_err(at(&devices))?;
    let directory = devices.join(format!("{}:{}", number.0, number.1));
    let mut device =
        DeviceWithPartitions { numbers: vec![number], holders: names_in(&directory.join("holders"))? };
    for name in names_in(&directory)? {
        let child = directory.join(name);
        // Only partitions have this attribute.
        if !has(&child, "partition")? {
            continue;
        }
        let file = child.join("dev");
        let Some(text) = read_if_there(&file)? else { continue };
        device.numbers.push(parse_number(&text).ok_or_else(|| unreadable(&file, &text))?);
        device.holders.extend(names_in(&child.join("holders"))?);
    }
    Ok(device)
}

/// Finds swap on the devices. Swap that was enabled by a name in another mount namespace is missed here, but
/// the exclusive claim fails.
pub(super) fn swap(
    roots: &Roots,
    numbers: &[Number],
    blocks: &dyn BlockDevices,
) -> io::Result<Vec<(Number, String)>> {
    let file = roots.proc.join("swaps");
    // The file does not exist in a kernel without swap.
    let table = read_if_there(&file)?.unwrap_or_default();
    let mut found = Vec::new();
    for line in table.lines().skip(1) {
        let mut fields = line.split_whitespace();
        let (Some(path), Some(kind)) = (fields.next(), fields.next()) else {
            return Err(unreadable(&file, line));
        };
        if kind != "partition" {
            continue;
        }
        match blocks.number_of(Path::new(path)) {
            Ok(Some(number)) if numbers.contains(&number) => {
                found.push((number, format!("swap on {path}")));
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(at(Path::new(path))(error)),
        }
    }
    Ok(found)
}

/// Finds loop devices on top of the devices. They do not hold a device exclusively, and no process has it
/// open for them. kubelet creates one for each block volume.
pub(super) fn loop_devices(
    roots: &Roots,
    numbers: &[Number],
    blocks: &dyn BlockDevices,
) -> io::Result<Vec<(Number, String)>> {
    let directory = roots.sysfs.join("block");
    fs::metadata(&directory).map_err(at(&directory))?;
    let mut found = Vec::new();
    for name in names_in(&directory)? {
        if !name.starts_with("loop") || !has(&directory.join(&name), "loop/backing_file")? {
            continue;
        }
        let device = roots.dev.join(&name);
        match blocks.backing_of(&device) {
            Ok(Some(number)) if numbers.contains(&number) => {
                found.push((number, device.display().to_string()));
            }
            Ok(_) => {}
            // It was detached after it was listed.
            Err(_) if !has(&directory.join(&name), "loop/backing_file")? => {}
            Err(error) => return Err(at(&device)(error)),
        }
    }
    Ok(found)
}
