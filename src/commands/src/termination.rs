//! Stops the process on signals, and when its parent is gone.
//!
//! The first SIGTERM or SIGINT cancels a token, which starts a clean shutdown; a second one exits at once.
//! With `--exit-with-parent` the process also exits at once when its standard input closes: that pipe closes
//! even if the parent was killed with SIGKILL.

use std::io::{self, Read};
use std::thread;

use anyhow::Context;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::Failure;

/// Exit status after a second signal: the one that a shell reports for SIGINT.
const STATUS_INTERRUPTED: i32 = 130;
/// Exit status of a process whose parent is gone.
const STATUS_ORPHANED: i32 = 4;

/// The token that a signal cancels. With `exit_with_parent`, the process also exits when its parent is gone.
pub fn stop_token(exit_with_parent: bool) -> Result<CancellationToken, Failure> {
    if exit_with_parent {
        with_parent();
    }
    Ok(on_signal()?)
}

/// Returns a token that the first SIGTERM or SIGINT cancels. The second signal exits the process.
pub fn on_signal() -> anyhow::Result<CancellationToken> {
    let terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
    let token = CancellationToken::new();
    tokio::spawn(watch(terminate, interrupt, token.clone()));
    Ok(token)
}

async fn watch(mut terminate: Signal, mut interrupt: Signal, token: CancellationToken) {
    let mut next = async || {
        tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
        }
    };
    let name = next().await;
    tracing::info!(signal = name, "shutting down; send a second signal to exit at once");
    token.cancel();
    let name = next().await;
    tracing::warn!(signal = name, "second signal: exiting without a clean shutdown");
    std::process::exit(STATUS_INTERRUPTED);
}

/// Exits this process when its standard input closes.
pub fn with_parent() {
    thread::spawn(|| {
        let mut buffer = [0; 64];
        let mut input = io::stdin().lock();
        loop {
            match input.read(&mut buffer) {
                Ok(0) => break,
                Err(error) if error.kind() != io::ErrorKind::Interrupted => break,
                Ok(_) | Err(_) => {}
            }
        }
        std::process::exit(STATUS_ORPHANED);
    });
}
