//! What all benchmarks share.
//!
//! | Step | With |
//! |---|---|
//! | set-up | [`Bench`], a cluster of real processes; [`Nodes`], many simulated ones; [`TemporaryPool`], a pool in this process |
//! | sampling | [`timed`] and [`timed_call`] for one request, [`sample`] for concurrent clients, [`Process`] for CPU and memory |
//! | tables | [`latencies`] for [`Samples`]; [`values`] and [`compare`] for [`Figures`] |

mod cluster;
mod ledger;
mod machine;
mod nodes;
mod pool;
mod publishes;
mod samples;
mod tables;
mod written_volume;

pub(super) use cluster::{
    Bench, CALL_LIMIT, CLIENTS, NODE, SMALL_VOLUME_BYTES, VOLUME_BYTES, builder, create, new_id,
};
pub(super) use machine::{FDATASYNC, Process, fdatasync, require_open_files, target_in_memory};
pub(super) use nodes::{Nodes, OTHER_FILES, ReportKind, SESSION_LIMIT, Session, SimulatedNode};
pub(super) use pool::{BLOCK_BYTES, TemporaryPool, host, new_snapshot_spec};
pub(super) use publishes::{LOAD, SETTLING, publishes_in_turns};
pub(super) use samples::{Samples, all, at_most, sample, timed, timed_call};
pub(super) use tables::{Figures, Rows, compare, fixed, latencies, latency_cells, millis, values};
pub(super) use written_volume::{FILL_BYTES, WrittenVolume};
