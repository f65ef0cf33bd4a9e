//! Writes numbered records, acknowledges each once it is durable, and checks them later.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;
use std::time::Duration;

/// Size of a record: one block of the device.
const RECORD_BYTES: usize = 4096;
/// Limits the rate, so that the records last for a case on a fast machine, too.
const PAUSE: Duration = Duration::from_millis(10);

/// The content of a record: every 8 bytes are unique to the record and their offset.
fn record(number: u64) -> Vec<u8> {
    let words = (0..RECORD_BYTES as u64 / 8).map(|word| number.wrapping_mul(RECORD_BYTES as u64) + word);
    words.flat_map(u64::to_le_bytes).collect()
}

fn offset(number: u64) -> u64 {
    number * RECORD_BYTES as u64
}

/// Writes `count` records, and prints the number of each once it is durable.
pub(crate) fn write(path: &Path, count: u64) -> io::Result<()> {
    let file = OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
    let mut output = io::stdout().lock();
    for number in 0..count {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("record {number}: {error}"));
        file.write_all_at(&record(number), offset(number)).map_err(named)?;
        file.sync_data().map_err(named)?;
        writeln!(output, "{number}")?;
        output.flush()?;
        thread::sleep(PAUSE);
    }
    Ok(())
}

/// Fails unless the first `count` records have their original content.
pub(crate) fn check(path: &Path, count: u64) -> io::Result<()> {
    let file = File::open(path)?;
    let mut found = vec![0; RECORD_BYTES];
    for number in 0..count {
        file.read_exact_at(&mut found, offset(number))?;
        if found != record(number) {
            return Err(io::Error::other(format!("record {number} of {count} has changed")));
        }
    }
    println!("{count} records are unchanged");
    Ok(())
}
