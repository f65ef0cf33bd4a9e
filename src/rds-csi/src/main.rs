//! The binary: parses the arguments and maps errors to exit statuses.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::Parser;
use rds_csi::Arguments;

/// The C library's allocator takes a tenth of a busy controller's CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    match Arguments::parse().run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            for line in failure.to_string().lines() {
                // `eprintln!` panics if standard error is closed.
                let _ = writeln!(io::stderr(), "rds-csi: {line}");
            }
            ExitCode::from(failure.exit_status())
        }
    }
}
