//! `rds-csi storage-server repair`: the operator's choice between the two versions of a pair's blocks.

use anyhow::Result;
use clap::{Args, ValueEnum};
use commands::output::print;
use storage_server::ServerConfig;
use storage_server::pair::{self, Repaired};
use tokio::signal::unix::{SignalKind, signal};
use types::Side;

#[derive(Debug, Args)]
pub(super) struct RepairArguments {
    /// The server whose version is right, as the list names it. I/O pauses for some seconds, and both versions stay saved
    #[arg(long, value_name = "SIDE")]
    keep: Option<Kept>,
    /// Only the block at this byte; may be repeated
    #[arg(long, value_name = "BYTE", requires = "keep")]
    block: Vec<u64>,
}

/// Not a role, which may change between the list and the choice.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Kept {
    First,
    Second,
}

impl RepairArguments {
    pub(super) fn run(self, config: &ServerConfig) -> Result<()> {
        let list = pair::list_differences(config)?;
        if list.is_empty() {
            return print("no difference is known\n");
        }
        print(&text::printable(&list))?;
        let side = match self.keep {
            None => return print("nothing was changed; add `--keep first` or `--keep second`\n"),
            Some(Kept::First) => Side::First,
            Some(Kept::Second) => Side::Second,
        };
        // These are ignored from here on, as I/O would wait for a pool that stays unmounted.
        for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
            drop(signal(kind)?);
        }
        let Repaired { written, skipped } = pair::repair(config, side, &self.block)?;
        print(&format!("repaired blocks: {written}\n"))?;
        if skipped > 0 {
            print(&format!(
                "left alone, as they were overwritten since or neither disk can read them: {skipped}\n"
            ))?;
        }
        Ok(())
    }
}
