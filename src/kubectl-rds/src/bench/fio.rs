//! The jobs of fio, and their results.

use anyhow::{Context, Result};
use serde_json::{Deserializer, Value, json};

use crate::check::Format;
use crate::json::partial;

/// etcd's advice for the 99th percentile of `fdatasync`, in ms.
const ETCD_LIMIT_MS: f64 = 10.0;

/// The name, the options, and the part of fio's result with the latency. The first job needs a new file, and the second one
/// writes all of it, so that the others read no holes.
const JOBS: [(&str, &str, &str); 9] = [
    ("first write, 4 KiB random, depth 32", "--rw=randwrite --iodepth=32 --io_size=10%", "write"),
    ("first write, 1 MiB sequential, depth 4", "--rw=write --bs=1m --iodepth=4 --runtime=0", "write"),
    ("overwrite, 4 KiB random, depth 1", "--time_based --rw=randwrite", "write"),
    ("overwrite, 4 KiB random, depth 32", "--time_based --rw=randwrite --iodepth=32", "write"),
    ("overwrite, 1 MiB sequential, depth 4", "--time_based --rw=write --bs=1m --iodepth=4", "write"),
    ("read, 4 KiB random, depth 1", "--time_based --rw=randread", "read"),
    ("read, 4 KiB random, depth 32", "--time_based --rw=randread --iodepth=32", "read"),
    ("read, 1 MiB sequential, depth 4", "--time_based --rw=read --bs=1m --iodepth=4", "read"),
    (
        "etcd: fdatasync after 2,300 bytes",
        "--rw=write --bs=2300 --size=22m --ioengine=sync --direct=0 --fdatasync=1",
        "sync",
    ),
];

partial! {
    "snake_case";

    struct Document { jobs: Vec<Job> }
    struct Job { read: Part, write: Part, sync: Part }
    struct Part { iops: Option<f64>, bw: Option<f64>, lat_ns: Latency, clat_ns: Latency }
    struct Latency { mean: Option<f64>, percentile: Percentiles }
    struct Percentiles {
        #[serde(rename = "99.000000")]
        p99: Option<f64>,
    }
}

/// Prints one JSON document for each job. Errors go to the container's termination message.
pub(super) fn script(file_bytes: u64, seconds: u64) -> String {
    let command = |(_, options, part): (&str, &str, &str)| {
        let file = if part == "sync" { "log" } else { "data" };
        format!(
            "fio --output-format=json --name={file} --size={file_bytes} --runtime={seconds} --ioengine=libaio --direct=1 {options}\n"
        )
    };
    "exec 2>/dev/termination-log\ncommand -v fio >/dev/null || apk add --no-cache --quiet fio >&2\n"
        .to_owned()
        + &JOBS.map(command).concat()
}

pub(super) struct Row {
    job: &'static str,
    iops: f64,
    mib_per_second: f64,
    mean_ms: f64,
    p99_ms: f64,
}

pub(super) fn parse(log: &str) -> Result<Vec<Row>> {
    // fio prints notes between its documents, whose own lines are braces or indented.
    let json = String::from_iter(log.lines().filter(|line| line.starts_with([' ', '{', '}'])));
    let mut documents = Deserializer::from_str(&json).into_iter::<Document>();
    let mut row = |job, part: &str| {
        let document = documents.next()?.ok()?;
        let result = document.jobs.first()?;
        let (rates, latency) = match part {
            "sync" => (&result.write, &result.sync.lat_ns),
            "read" => (&result.read, &result.read.clat_ns),
            _ => (&result.write, &result.write.clat_ns),
        };
        Some(Row {
            job,
            iops: rates.iops?,
            mib_per_second: rates.bw? / 1024.0,
            mean_ms: latency.mean? / 1e6,
            p99_ms: latency.percentile.p99? / 1e6,
        })
    };
    let missing = |job| format!("fio printed no result for `{job}`; --image needs fio 3.5 or newer");
    JOBS.into_iter().map(|(job, _, part)| row(job, part).with_context(|| missing(job))).collect()
}

pub(super) fn render(class: &str, node: &str, rows: &[Row], format: Format) -> String {
    let suits_etcd = rows.last().is_some_and(|sync| sync.p99_ms < ETCD_LIMIT_MS);
    match format {
        Format::Json => {
            let jobs = Value::from_iter(rows.iter().map(|Row { job, iops, mib_per_second, mean_ms, p99_ms }| {
                json!({"job": job, "iops": iops, "mib_per_second": mib_per_second, "mean_ms": mean_ms, "p99_ms": p99_ms})
            }));
            format!("{:#}\n", json!({"class": class, "node": node, "jobs": jobs, "suits_etcd": suits_etcd}))
        }
        Format::Table => {
            let mut text =
                format!("{:40}{:>9}{:>9}{:>9}{:>9}\n", "JOB", "IOPS", "MIB/S", "MEAN MS", "P99 MS");
            for Row { job, iops, mib_per_second, mean_ms, p99_ms } in rows {
                text += &format!("{job:40}{iops:9.0}{mib_per_second:9.1}{mean_ms:9.2}{p99_ms:9.2}\n");
            }
            let verdict = if suits_etcd { "fast enough" } else { "too slow" };
            format!(
                "{text}\nOn node {node}, {class} is {verdict} for etcd, which needs a P99 below {ETCD_LIMIT_MS} ms.\n"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    #[ignore = "needs fio: tests/all runs it"]
    fn the_real_fio_runs_each_job_and_its_output_is_understood() {
        let directory = tempfile::tempdir().unwrap();
        let script = script(8 << 20, 1).replace("/dev/termination-log", "&1");
        let output = Command::new("sh").args(["-ec", &script]).current_dir(&directory).output().unwrap();
        let log = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{log}");
        let mut rows = parse(&log).unwrap();
        assert!(rows.iter().all(|row| row.iops > 0.0 && row.p99_ms > 0.0));
        assert!(parse(&log[..log.len() / 2]).is_err());
        for (p99_ms, verdict) in [(9.9, "fast enough"), (10.1, "too slow")] {
            rows.last_mut().unwrap().p99_ms = p99_ms;
            assert!(render("class", "a", &rows, Format::Table).contains(verdict));
        }
    }
}
