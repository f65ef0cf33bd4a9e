//! `ctl --watch`: repeats a command until Ctrl-C, or until its reader is gone.

use std::io::{self, ErrorKind, IsTerminal, Write};
use std::time::Duration;

use anyhow::Context;
use commands::Failure;
use jiff::Timestamp;
use tokio::time::{Instant, sleep_until};

use super::OutputFormat;

const INTERVAL: Duration = Duration::from_secs(2);
/// Moves the cursor to the top, and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// An outage is shown and outlasted, as it is what people watch for. Any other error ends the command.
pub(super) async fn repeat(
    format: OutputFormat,
    command: impl AsyncFn() -> Result<String, Failure>,
) -> Result<(), Failure> {
    let start = if io::stdout().is_terminal() { CLEAR } else { "" };
    loop {
        let next = Instant::now() + INTERVAL;
        let frame = match (command().await, format) {
            (Ok(json), OutputFormat::Json) => json,
            (Err(Failure::Unavailable(reason)), OutputFormat::Json) => {
                format!("{}\n", serde_json::json!({"error": reason}))
            }
            (Ok(text) | Err(Failure::Unavailable(text)), OutputFormat::Table) => {
                format!("{:.0}\n\n{}\n\n", Timestamp::now(), text.trim_end())
            }
            (Err(failure), _) => return Err(failure),
        };
        let start = if format == OutputFormat::Table { start } else { "" };
        match write!(io::stdout(), "{start}{}", text::printable(&frame)) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
            written => written.context("cannot write to standard output")?,
        }
        sleep_until(next).await;
    }
}
