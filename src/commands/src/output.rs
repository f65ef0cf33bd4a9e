//! Printing to standard output without a panic when its reader is gone, as `println!` would.

use std::io::{self, ErrorKind, Write};

use anyhow::Context;

/// Prints a result. A closed pipe, as `head` leaves it, is not an error; a full disk is.
pub fn print(text: &str) -> anyhow::Result<()> {
    let mut output = io::stdout().lock();
    match output.write_all(text.as_bytes()).and_then(|()| output.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(error).context("cannot write to standard output")
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Prints a progress message; errors are ignored, because the work goes on without a reader.
pub fn print_progress(text: &str) {
    let _ = print(text);
}
