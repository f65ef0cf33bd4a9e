//! Takes anonymous memory until the kernel kills this process.

use std::hint::black_box;
use std::{fs, io};

use tests::vm::protocol::HOG;

const STEP_BYTES: usize = 1 << 20;
/// Free memory within this distance of the kernel's reserve counts as low.
const LOW_KIB: u64 = 32 << 10;

/// After each step that leaves memory low, prints how many KiB are dirty or under writeback.
pub(crate) fn run() -> io::Result<()> {
    fs::write("/proc/self/comm", HOG)?;
    fs::write("/proc/self/oom_score_adj", "1000")?;
    let reserve = fs::read_to_string("/proc/sys/vm/min_free_kbytes")?;
    let reserve_kib: u64 = reserve.trim().parse().map_err(io::Error::other)?;
    loop {
        black_box(vec![1_u8; STEP_BYTES].leak());
        let memory = fs::read_to_string("/proc/meminfo")?;
        if kib(&memory, "MemFree:")? < reserve_kib + LOW_KIB {
            println!("{}", kib(&memory, "Dirty:")? + kib(&memory, "Writeback:")?);
        }
    }
}

fn kib(memory: &str, name: &str) -> io::Result<u64> {
    let value = memory
        .lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse::<u64>().ok());
    value.ok_or_else(|| io::Error::other(format!("/proc/meminfo has no {name}")))
}
