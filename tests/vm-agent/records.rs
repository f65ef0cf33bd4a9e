//! Writes numbered records, acknowledges each once it is durable, and checks them later.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// Size of a record: one block of the device.
const RECORD_BYTES: usize = 4096;
/// Limits the rate, so that the records last for a case on a fast machine, too.
pub(crate) const PAUSE: Duration = Duration::from_millis(10);

/// A longer write gets a line of its own: "waited", its number, and the time in ms.
const NOTABLE: Duration = Duration::from_millis(500);

/// The content of a record: every 8 bytes are unique to the record and their offset.
fn record(number: u64) -> Vec<u8> {
    // The agent is not optimized, and iterators over bytes would keep an emulated guest busy.
    let mut words = [[0; 8]; RECORD_BYTES / 8];
    let first = number.wrapping_mul(RECORD_BYTES as u64);
    for (word, value) in words.iter_mut().zip(first..) {
        *word = value.to_le_bytes();
    }
    words.as_flattened().to_vec()
}

fn offset(number: u64) -> u64 {
    number * RECORD_BYTES as u64
}

/// Writes `count` records, each to one path after the other, and prints the number of each once it is durable.
pub(crate) fn write(paths: &[&str], count: u64, pause: Duration) -> io::Result<()> {
    let open = |path| OpenOptions::new().create(true).truncate(false).write(true).open(path);
    let files: Vec<File> = paths.iter().map(open).collect::<io::Result<_>>()?;
    let mut output = io::stdout().lock();
    for number in 0..count {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("record {number}: {error}"));
        let begun = Instant::now();
        for file in &files {
            file.write_all_at(&record(number), offset(number)).map_err(named)?;
            file.sync_data().map_err(named)?;
        }
        if begun.elapsed() > NOTABLE {
            writeln!(output, "waited {number} {}", begun.elapsed().as_millis())?;
        }
        writeln!(output, "{number}")?;
        output.flush()?;
        thread::sleep(pause);
    }
    Ok(())
}

/// Fails unless the first `count` records have their original content.
pub(crate) fn check(path: &Path, count: u64) -> io::Result<()> {
    let file = File::open(path)?;
    let mut found = vec![0; RECORD_BYTES];
    for number in 0..count {
        let read = file.read_exact_at(&mut found, offset(number));
        read.map_err(|error| io::Error::other(format!("record {number} of {count} is missing: {error}")))?;
        if found != record(number) {
            return Err(io::Error::other(format!("record {number} of {count} has changed")));
        }
    }
    println!("{count} records are unchanged");
    Ok(())
}

/// Prints the number of records before the first missing one. Fails if the one after that exists.
pub(crate) fn count(path: &Path) -> io::Result<()> {
    let (file, mut found) = (File::open(path)?, vec![0; RECORD_BYTES]);
    let mut exists =
        |number| file.read_exact_at(&mut found, offset(number)).is_ok() && found == record(number);
    let count = (0..).take_while(|number| exists(*number)).count() as u64;
    if exists(count + 1) {
        return Err(io::Error::other(format!("record {count} is missing")));
    }
    println!("{count}");
    Ok(())
}
