//! What volumes are compared with: the raw disk and LVM's thin volumes, through the same NVMe/TCP.

use std::path::PathBuf;

use anyhow::Result;

use crate::guest::sh;
use crate::load::{CHUNK_BYTES, volume_bytes};

/// Exports a device for each number `$n`, and connects it. Returns the devices on the host's side.
fn connect(device: &str, count: usize) -> Result<Vec<PathBuf>> {
    sh(&format!(
        r#"cd /sys/kernel/config/nvmet; mkdir ports/1
        for setting in trtype=tcp adrfam=ipv4 traddr=127.0.0.1 trsvcid=4421; do
            echo ${{setting#*=}} >ports/1/addr_${{setting%=*}}
        done
        for n in $(seq {count}); do
            subsystem=$PWD/subsystems/baseline-$n; mkdir -p $subsystem/namespaces/1
            echo 1 >$subsystem/attr_allow_any_host
            echo -n {device} >$subsystem/namespaces/1/device_path; echo 1 >$subsystem/namespaces/1/enable
            ln -s $subsystem ports/1/subsystems/
            echo transport=tcp,traddr=127.0.0.1,trsvcid=4421,nqn=baseline-$n >/dev/nvme-fabrics
        done
        until [ $(ls /dev | grep -c '^nvme.*n1$') = {count} ]; do usleep 100000; done
        n=0; for device in /dev/nvme*n1; do n=$((n + 1)); ln -sf $device /tmp/baseline-$n; done"#
    ))?;
    Ok((1..=count).map(|number| format!("/tmp/baseline-{number}").into()).collect())
}

pub(crate) fn raw(count: usize) -> Result<Vec<PathBuf>> {
    connect("$DISK", count)
}

/// The kernel's thin pool with LVM's defaults: chunks of 64 KiB, which are zeroed. The disk has to be erased.
pub(crate) fn thin(count: usize) -> Result<Vec<PathBuf>> {
    let [chunk, metadata, data, volume] =
        [CHUNK_BYTES, 64 << 20, 8 << 30, volume_bytes(count)].map(|bytes| bytes / 512);
    sh(&format!(
        r#"dmsetup create metadata --table "0 {metadata} linear $DISK 0"
        dmsetup create data --table "0 {data} linear $DISK {metadata}"
        dmsetup create pool --table "0 {data} thin-pool /dev/mapper/metadata /dev/mapper/data {chunk} 0"
        for n in $(seq {count}); do
            dmsetup message pool 0 create_thin $n; dmsetup create thin-$n --table "0 {volume} thin /dev/mapper/pool $n"
        done"#
    ))?;
    connect("/dev/mapper/thin-$n", count)
}

pub(crate) fn snapshot_thin(count: usize) -> Result<()> {
    sh(&format!(
        "for n in $(seq {count}); do
            dmsetup suspend thin-$n; dmsetup message pool 0 create_snap 10$n $n; dmsetup resume thin-$n
        done"
    ))
}

pub(crate) fn remove() -> Result<()> {
    sh("for controller in /sys/class/nvme/*; do echo 1 >$controller/delete_controller; done
        cd /sys/kernel/config/nvmet; rm ports/1/subsystems/*; rmdir ports/1 subsystems/*/namespaces/1 subsystems/*
        dmsetup remove_all")
}
