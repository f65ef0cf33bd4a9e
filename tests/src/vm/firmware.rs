//! Runs the guest of `tests/vm/firmware.s` in QEMU, and reads its report.

use std::net::SocketAddr;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::extras::EXTRAS;

/// A CPU without an APIC, so that the guest needs to set up only the PIC.
const MACHINE: &str =
    "-accel tcg,tb-size=8 -M pc -cpu 486 -m 32 -nodefaults -no-user-config -no-reboot -display none";
/// The guest gets every error of the volume. By default QEMU would pause it for some.
const DRIVE: &str = "if=none,id=disk,format=raw,cache=none,aio=native,werror=report,rerror=report";

/// The command that runs the guest with `device` as its disk. What the guest prints goes to the file `report`.
pub fn command(device: &str, report: &str) -> String {
    format!(
        "env LD_LIBRARY_PATH={EXTRAS} {EXTRAS}/qemu-system-x86_64 {MACHINE} -bios {EXTRAS}/firmware.bin \
         -drive {DRIVE},file={device} -device virtio-blk-pci,drive=disk,addr=4,queue-size=4 \
         -chardev file,id=report,path={report} -device isa-debugcon,chardev=report"
    )
}

/// Sends a command to QEMU's monitor, and returns its result.
pub async fn ask(monitor: SocketAddr, command: &str, arguments: Value) -> Result<Value> {
    let mut monitor = BufReader::new(TcpStream::connect(monitor).await?);
    let request = json!({ "execute": command, "arguments": arguments, "id": command });
    monitor
        .write_all(format!("{}\n{request}\n", json!({ "execute": "qmp_capabilities" })).as_bytes())
        .await?;
    let mut lines = monitor.lines();
    while let Some(line) = lines.next_line().await? {
        let message: Value = serde_json::from_str(&line)?;
        if message["id"] == command {
            return message.get("return").cloned().with_context(|| message.to_string());
        }
    }
    bail!("the monitor did not answer {command}")
}

/// The number of writes in the guest's report. Fails if the guest has reported an error, or has skipped or repeated a number.
pub fn completed_writes(report: &str) -> Result<usize> {
    let lines: Vec<_> = report.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).collect();
    for (number, line) in lines.iter().enumerate() {
        ensure!(*line == format!("{number:04x}"), "the guest reported {line:?} after {number} writes");
    }
    Ok(lines.len())
}
