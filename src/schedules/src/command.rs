//! The flags of `schedule`.

use std::time::Duration;

use anyhow::anyhow;
use clap::{ArgGroup, Args, ValueEnum, value_parser};
use commands::Failure;
use observer::Requests;

use crate::run::{Limits, Run, Schedule};
use crate::selection::Selector;
use crate::tiers::Tiers;

/// It is a part of the names of a CronJob and of snapshots.
const MAX_NAME_BYTES: usize = 20;
const MAX_KEPT: i64 = 1_000;

#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("tiers").required(true).multiple(true).args(["hourly", "daily", "weekly"])),
    group(ArgGroup::new("selector").required(true).multiple(true).args(["namespace", "label"])),
    after_long_help = "Example:
  rds-csi schedule --name shop --namespace shop --label backup=yes --daily 7 --weekly 4 --snapshot-class rds"
)]
pub struct ScheduleArguments {
    /// The schedule's name. It deletes only the snapshots that it has made under this name
    #[arg(long, value_parser = name)]
    name: String,
    /// Select claims and VMs in this namespace; may be repeated [default: all]
    #[arg(long, value_parser = namespace)]
    namespace: Vec<String>,
    /// Select only claims and VMs with this label; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// Keep a snapshot of this many hours
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u16).range(1..=MAX_KEPT))]
    hourly: Option<u16>,
    /// Keep a snapshot of this many days
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u16).range(1..=MAX_KEPT))]
    daily: Option<u16>,
    /// Keep a snapshot of this many weeks
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u16).range(1..=MAX_KEPT))]
    weekly: Option<u16>,
    /// When a day begins, in UTC. An hour begins at the same minute
    #[arg(long, value_name = "HH:MM", default_value = "02:00", value_parser = seconds_of_day)]
    at: i64,
    /// The day on which a week begins
    #[arg(long, value_enum, ignore_case = true, default_value = "sunday")]
    weekday: Weekday,
    /// The VolumeSnapshotClass for claims. KubeVirt chooses that for VMs
    #[arg(long, value_name = "NAME")]
    snapshot_class: String,
    /// A pool on RouterOS, whose volumes can have no snapshots; may be repeated
    #[arg(long, value_name = "NAME")]
    routeros_pool: Vec<String>,
    /// Begin no further snapshot after this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 2_400)]
    time_limit: u32,
    /// The CronJob on which the run notes its failure, for the controllers' list of problems
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = cron_job)]
    cron_job: Option<(String, String)>,
    /// Use a simulated API server instead of the pod's cluster
    #[arg(long, hide = true, value_name = "URL")]
    simulated_api_server: Option<String>,
}

/// In the order from 1 January 1970.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Weekday {
    Thursday,
    Friday,
    Saturday,
    Sunday,
    Monday,
    Tuesday,
    Wednesday,
}

fn dns_label(text: &str, max_bytes: usize) -> Result<String, String> {
    let has_valid_bytes = text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    if has_valid_bytes && (1..=max_bytes).contains(&text.len()) && text.trim_matches('-') == text {
        return Ok(text.to_owned());
    }
    Err(format!("use at most {max_bytes} lower-case letters, digits and inner hyphens"))
}

fn name(text: &str) -> Result<String, String> {
    dns_label(text, MAX_NAME_BYTES)
}

fn namespace(text: &str) -> Result<String, String> {
    dns_label(text, 63)
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').filter(|(key, _)| !key.is_empty()).ok_or("use KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

fn cron_job(text: &str) -> Result<(String, String), String> {
    let (of, name) = text.split_once('/').filter(|(_, name)| !name.is_empty()).ok_or("use NAMESPACE/NAME")?;
    Ok((namespace(of)?, name.to_owned()))
}

fn seconds_of_day(text: &str) -> Result<i64, String> {
    let time = jiff::civil::Time::strptime("%H:%M", text).map_err(|_| "use a time from 00:00 to 23:59")?;
    Ok(i64::from(time.hour()) * 3_600 + i64::from(time.minute()) * 60)
}

impl ScheduleArguments {
    pub(crate) fn schedule(&self) -> Schedule {
        Schedule {
            name: self.name.clone(),
            selector: Selector {
                namespaces: self.namespace.iter().cloned().collect(),
                labels: self.label.clone(),
                routeros_pools: self.routeros_pool.clone(),
            },
            tiers: Tiers::new([self.hourly, self.daily, self.weekly], self.weekday as i64 * 86_400 + self.at),
            snapshot_class: self.snapshot_class.clone(),
            cron_job: self.cron_job.clone(),
            limits: Limits::within(Duration::from_secs(self.time_limit.into())),
        }
    }
}

/// Prints what it does, and fails if anything was left undone.
pub async fn run(arguments: &ScheduleArguments) -> Result<(), Failure> {
    let client = match &arguments.simulated_api_server {
        Some(url) => observer::connect_anonymously(url),
        None => observer::connect(),
    };
    let api = Requests(client.map_err(anyhow::Error::new)?);
    let failures = Run::new(api, arguments.schedule(), jiff::Timestamp::now().as_second()).complete().await;
    if failures.is_empty() {
        return Ok(());
    }
    Err(anyhow!("schedule {} has failed:\n{}", arguments.name, failures.join("\n")).into())
}
