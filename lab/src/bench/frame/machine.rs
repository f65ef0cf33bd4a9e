//! Measures the disk's fdatasync. Every publish waits for at least two of them, on a quorum of replicas.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use anyhow::Context;

use super::samples::Samples;

const ROUNDS: usize = 500;
const BLOCK_BYTES: usize = 4096;

/// Appends blocks to a file in `directory`, each followed by fdatasync.
pub(crate) fn fdatasync(directory: &Path) -> anyhow::Result<Samples> {
    let path = directory.join("fdatasync.probe");
    let mut file = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    let begun = Instant::now();
    let mut durations = Vec::with_capacity(ROUNDS);
    for _ in 0..ROUNDS {
        let start = Instant::now();
        file.write_all(&[0; BLOCK_BYTES]).context("cannot write the test file")?;
        file.sync_data().context("cannot sync the test file")?;
        durations.push(start.elapsed());
    }
    let samples = Samples::within(durations, begun.elapsed());
    std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    Ok(samples)
}
