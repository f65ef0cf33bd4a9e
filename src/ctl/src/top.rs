//! `ctl top`: the I/O of each volume, from two readings of the nodes' counters.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use commands::Failure;
use commands::table::Table;
use proto::operator::v1::{IoCounters, ListIoReply, ListIoRequest, Names, VolumeIo};
use serde::Serialize;
use state_machine::{IoLimit, IoLimits};
use text::units;

use super::select::{self, Selection};
use super::{Access, call};

/// Time between the two readings.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize)]
pub(super) struct Top {
    /// The most bytes first.
    volumes: Vec<Row>,
    /// Nodes that did not answer, whose volumes are missing.
    silent_node_ids: BTreeSet<String>,
}

#[derive(Debug, Serialize)]
struct Row {
    volume_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    names: Option<Names>,
    node_id: String,
    read: Rate,
    written: Rate,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    io_limits: BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "String::is_empty")]
    limits_problem: String,
}

impl Row {
    /// The kernel does not count throttled requests, so this shows how much of each limit is used.
    fn use_of_limits(&self) -> String {
        if !self.limits_problem.is_empty() {
            return self.limits_problem.clone();
        }
        let describe = |(limit, most): (IoLimit, u64)| {
            let (used, shown) = match limit {
                IoLimit::ReadIops => (self.read.operations_per_second, format!("{most} reads")),
                IoLimit::WriteIops => (self.written.operations_per_second, format!("{most} writes")),
                IoLimit::ReadBytes => (self.read.bytes_per_second, units::size(most) + " read"),
                IoLimit::WriteBytes => (self.written.bytes_per_second, units::size(most) + " written"),
            };
            format!("{} % of {shown}", used.saturating_mul(100) / most.max(1))
        };
        Vec::from_iter(IoLimits::from_names(&self.io_limits).0.into_iter().map(describe)).join(", ")
    }
}

#[derive(Debug, PartialEq, Serialize)]
struct Rate {
    operations_per_second: u64,
    bytes_per_second: u64,
    /// The mean duration; absent without an operation.
    latency_ms: Option<f64>,
}

pub(super) async fn measure(
    selection: &Selection,
    access: &Access,
    deadline: Duration,
) -> Result<Top, Failure> {
    let list = async |client: &mut call::Client| client.list_io(ListIoRequest {}).await;
    let before = call::any_replica(access, deadline, list).await?;
    tokio::time::sleep(INTERVAL).await;
    let mut after = call::any_replica(access, deadline, list).await?;
    after.volumes.retain(|io| selection.has(&io.volume_id, io.names.as_ref()));
    Ok(between(before, after))
}

fn between(before: ListIoReply, after: ListIoReply) -> Top {
    let earlier: BTreeMap<_, _> =
        before.volumes.iter().map(|io| ((&io.volume_id, &io.node_id), io)).collect();
    let row = |now: &VolumeIo| {
        let then = earlier.get(&(&now.volume_id, &now.node_id))?;
        let seconds = Duration::from_nanos(now.since_boot_ns.checked_sub(then.since_boot_ns)?).as_secs_f64();
        Some(Row {
            volume_id: now.volume_id.clone(),
            names: now.names.clone(),
            node_id: now.node_id.clone(),
            read: rate(then.read?, now.read?, seconds)?,
            written: rate(then.written?, now.written?, seconds)?,
            io_limits: now.io_limits.clone(),
            limits_problem: now.limits_problem.clone(),
        })
    };
    let mut volumes = Vec::from_iter(after.volumes.iter().filter_map(row));
    volumes
        .sort_by_key(|row| Reverse(row.read.bytes_per_second.saturating_add(row.written.bytes_per_second)));
    Top {
        volumes,
        silent_node_ids: before.silent_node_ids.into_iter().chain(after.silent_node_ids).collect(),
    }
}

/// `None` if the counters have started again, as after a new connection.
fn rate(then: IoCounters, now: IoCounters, seconds: f64) -> Option<Rate> {
    let (operations, bytes) =
        (now.operations.checked_sub(then.operations)?, now.bytes.checked_sub(then.bytes)?);
    let duration_ms = now.duration_ms.checked_sub(then.duration_ms)?;
    let per_second = |count: u64| (count as f64 / seconds).round() as u64;
    (seconds > 0.0).then(|| Rate {
        operations_per_second: per_second(operations),
        bytes_per_second: per_second(bytes),
        latency_ms: (operations > 0).then(|| duration_ms as f64 / operations as f64),
    })
}

pub(super) fn render(top: &Top, selection: &Selection) -> String {
    let mut table = Table::new([
        "CLAIM",
        "VM",
        "NODE",
        "READS/S",
        "READ/S",
        "READ TIME",
        "WRITES/S",
        "WRITTEN/S",
        "WRITE TIME",
    ]);
    let latency = |rate: &Rate| rate.latency_ms.map(|ms| format!("{ms:.2} ms")).unwrap_or_default();
    for Row { volume_id, names, node_id, read, written, .. } in &top.volumes {
        table.row([
            if names.is_some() { select::claim(names.as_ref()) } else { volume_id.clone() },
            select::vms(names.as_ref()),
            node_id.clone(),
            read.operations_per_second.to_string(),
            units::rounded_size(read.bytes_per_second),
            latency(read),
            written.operations_per_second.to_string(),
            units::rounded_size(written.bytes_per_second),
            latency(written),
        ]);
    }
    let limits = top.volumes.iter().map(Row::use_of_limits);
    if limits.clone().any(|cell| !cell.is_empty()) {
        table.insert_column(usize::MAX, "LIMITS/S", limits);
    }
    let mut text = table.render_or(&selection.nothing("connected volume"));
    if !top.silent_node_ids.is_empty() {
        let nodes = Vec::from_iter(top.silent_node_ids.iter().map(String::as_str)).join(", ");
        text += &format!(
            "\nwarning: no figures from {nodes}: the node plugin does not answer, or is of release 0.2.0\n"
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads of 4 KiB that took 2 ms each.
    fn io(volume: &str, at_seconds: u64, reads: u64) -> VolumeIo {
        VolumeIo {
            volume_id: volume.to_owned(),
            node_id: "node-a".to_owned(),
            since_boot_ns: at_seconds * 1_000_000_000,
            read: Some(IoCounters { operations: reads, bytes: reads * 4_096, duration_ms: reads * 2 }),
            written: Some(IoCounters::default()),
            ..VolumeIo::default()
        }
    }

    #[test]
    fn a_limit_is_shown_with_its_use() {
        let reply = |io| ListIoReply { volumes: vec![io], ..ListIoReply::default() };
        let io_limits = [("readIops".to_owned(), 50), ("writeBytesPerSecond".to_owned(), 1 << 20)].into();
        let top = between(reply(io("a", 10, 0)), reply(VolumeIo { io_limits, ..io("a", 12, 98) }));
        let text = render(&top, &Selection::default());
        assert!(text.ends_with("98 % of 50 reads, 0 % of 1 MiB written\n"), "{text}");
    }

    #[test]
    fn rates_follow_the_nodes_clock_and_new_connections_have_none() {
        let before =
            vec![io("slow", 10, 100), io("fast", 10, 0), io("reconnected", 10, 500), io("rebooted", 10, 0)];
        let after = vec![
            io("slow", 12, 120),
            io("fast", 12, 512),
            io("reconnected", 12, 3),
            io("rebooted", 1, 9),
            io("new", 12, 9),
        ];
        let reply = |volumes| ListIoReply { volumes, silent_node_ids: vec!["node-b".to_owned()] };
        let expected = "\
CLAIM  VM  NODE    READS/S  READ/S  READ TIME  WRITES/S  WRITTEN/S  WRITE TIME
fast   -   node-a  256      1 MiB   2.00 ms    0         0 B        -
slow   -   node-a  10       40 KiB  2.00 ms    0         0 B        -

warning: no figures from node-b: the node plugin does not answer, or is of release 0.2.0
";
        assert_eq!(render(&between(reply(before), reply(after)), &Selection::default()), expected);
    }
}
