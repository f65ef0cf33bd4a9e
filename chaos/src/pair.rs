//! `chaos pair`: runs seeds of the mirrored pair's simulator.

use anyhow::{Error, Result};

const DEFAULT_SEEDS: u64 = 500;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Number of seeds [default: 500, or unlimited with --hours]
    #[arg(long)]
    seeds: Option<u64>,
    /// First seed; the others follow it [default: random]
    #[arg(long)]
    first: Option<u64>,
    /// Stop after this much simulated time, in hours
    #[arg(long)]
    hours: Option<u64>,
}

/// Fails if an invariant is violated, or if the run covers too little.
pub fn run(arguments: &Arguments) -> Result<()> {
    let first = arguments.first.unwrap_or_else(|| u64::from(rand::random::<u32>()) << 16);
    let seeds = arguments.seeds.unwrap_or(if arguments.hours.is_some() { u64::MAX } else { DEFAULT_SEEDS });
    pair_simulator::search(first, seeds, arguments.hours.unwrap_or(u64::MAX)).map_err(Error::msg)
}
