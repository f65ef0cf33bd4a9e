//! `rds-csi storage-server repair`: the operator's choice between the two versions of a pair's blocks.

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use storage_server::ServerConfig;
use storage_server::pair::{self, Repaired};

use crate::output::print;

#[derive(Debug, Args)]
pub(super) struct RepairArguments {
    /// The server whose version is right, by its present role. I/O pauses for some seconds, and both versions stay saved
    #[arg(long, value_name = "ROLE")]
    keep: Option<Role>,
    /// Only the block at this byte; may be repeated
    #[arg(long, value_name = "BYTE", requires = "keep")]
    block: Vec<u64>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Role {
    Primary,
    Standby,
}

impl RepairArguments {
    pub(super) fn run(self, config: &ServerConfig) -> Result<()> {
        let list = pair::list_differences(config)?;
        if list.is_empty() {
            return print("no difference is known\n");
        }
        print(&text::printable(&list))?;
        let own = config.pair.as_ref().context("this pool is not mirrored")?.side;
        let side = match self.keep {
            None => return print("nothing was changed; add `--keep primary` or `--keep standby`\n"),
            Some(Role::Primary) => own,
            Some(Role::Standby) => own.other(),
        };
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
