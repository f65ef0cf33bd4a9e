//! A simulated API server with the snapshot controller and KubeVirt.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Parser;
use observer::Requests;
use serde_json::{Value, json};
use testkit::SimulatedApiServer;
use testkit::objects::{NAMESPACE, bound_claim};

use crate::command::ScheduleArguments;
use crate::run::{Run, Schedule};

const SNAPSHOTS: &str = "/apis/snapshot.storage.k8s.io/v1/volumesnapshots";
const VM_SNAPSHOTS: &str = "/apis/snapshot.kubevirt.io/v1beta1/virtualmachinesnapshots";
/// Sunday, 3 January 2027, at 02:00.
const FIRST_RUN: i64 = 1_798_941_600;
pub(super) const DAY: i64 = 86_400;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    arguments: ScheduleArguments,
}

pub(super) fn schedule(flags: &str) -> Result<Schedule, clap::Error> {
    let line = format!("schedule --snapshot-class rds --cron-job storage/job {flags}");
    let mut schedule = Line::try_parse_from(line.split(' '))?.arguments.schedule();
    schedule.limits.poll = Duration::from_millis(1);
    Ok(schedule)
}

/// A bound claim and its PersistentVolume, with the label `backup=yes`.
pub(super) fn claim(name: &str) -> [Value; 2] {
    let [volume, mut claim] = bound_claim(name, name);
    claim["metadata"]["labels"] = json!({"backup": "yes"});
    claim["status"] = json!({"phase": "Bound"});
    [volume, claim]
}

pub(super) fn vm(name: &str, claims: &[&str]) -> Value {
    let volumes =
        Vec::from_iter(claims.iter().map(|claim| json!({"name": claim, "dataVolume": {"name": claim}})));
    json!({"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachine", "spec": {"template": {"spec": {"volumes": volumes}}},
           "metadata": {"namespace": NAMESPACE, "name": name, "uid": format!("uid-of-{name}"), "labels": {"backup": "yes"}}})
}

pub(super) fn ready() -> Value {
    json!({"readyToUse": true, "creationTime": "2027-01-03T02:00:01Z"})
}

pub(super) fn refused() -> Value {
    let message = "Failed to create snapshot: rpc error: code = ResourceExhausted desc = the pool is full";
    json!({"readyToUse": false, "error": {"message": message}})
}

pub(super) struct Cluster {
    pub(super) server: SimulatedApiServer,
}

impl Cluster {
    pub(super) async fn with(objects: impl IntoIterator<Item = Value>) -> Self {
        let job = json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"namespace": "storage", "name": "job"}});
        Self { server: SimulatedApiServer::start(objects.into_iter().chain([job])).await.unwrap() }
    }

    pub(super) fn new_run(&self, schedule: Schedule, seconds: i64) -> Run {
        let api = Requests(observer::connect_anonymously(&self.server.url()).unwrap());
        Run::new(api, schedule, FIRST_RUN + seconds)
    }

    /// Runs the schedule `s` this long after its first run. All snapshots become ready.
    pub(super) async fn run(&self, flags: &str, seconds: i64) -> Vec<String> {
        self.run_with(schedule(&format!("--name s {flags}")).unwrap(), seconds, |_| ready()).await
    }

    /// `status` gives that of each new snapshot by its name.
    pub(super) async fn run_with(
        &self,
        schedule: Schedule,
        seconds: i64,
        status: impl Fn(&str) -> Value,
    ) -> Vec<String> {
        let run = self.new_run(schedule, seconds);
        let mut seen = BTreeSet::from_iter(self.names());
        let controllers = async {
            loop {
                for snapshot in self.all().into_iter().filter(|snapshot| seen.insert(name(snapshot))) {
                    let status = status(&name(&snapshot));
                    self.answer(snapshot, status);
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            failures = run.complete() => failures,
            () = controllers => unreachable!(),
        }
    }

    fn answer(&self, mut snapshot: Value, status: Value) {
        if snapshot["kind"] == "VirtualMachineSnapshot" {
            let part = format!("vmsnapshot-{}-volume-root", snapshot["metadata"]["uid"].as_str().unwrap());
            self.server.put([json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "status": ready(),
                "metadata": {"namespace": NAMESPACE, "name": part, "uid": part},
                "spec": {"source": {"persistentVolumeClaimName": "root"}, "volumeSnapshotClassName": "of-vms"}})]);
        }
        snapshot["status"] = status;
        self.server.put([snapshot]);
    }

    /// Without the parts of VMs.
    fn all(&self) -> Vec<Value> {
        let all = self.server.scene(|scene| [scene.of_path(SNAPSHOTS), scene.of_path(VM_SNAPSHOTS)].concat());
        all.into_iter().filter(|snapshot| !name(snapshot).starts_with("vmsnapshot-")).collect()
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.all().iter().map(name).collect()
    }

    /// The days of January from which there are snapshots.
    pub(super) fn days(&self) -> Vec<u32> {
        let day = |name: &String| name.split_once("-202701")?.1.get(..2)?.parse().ok();
        self.names().iter().filter_map(day).collect()
    }

    pub(super) fn snapshot(&self, named: &str) -> Value {
        self.all().into_iter().find(|snapshot| name(snapshot) == named).unwrap()
    }

    /// The names of the VolumeSnapshots that were ever marked as expired.
    pub(super) fn marked(&self) -> BTreeSet<String> {
        let is_marked = |it: &&Value| it["metadata"]["annotations"][observer::EXPIRED_ANNOTATION].is_string();
        self.server.scene(|scene| scene.history(SNAPSHOTS)).iter().filter(is_marked).map(name).collect()
    }

    pub(super) fn noted_failure(&self) -> Option<String> {
        let job = self.server.object("/apis/batch/v1/cronjobs", "storage", "job").unwrap();
        job["metadata"]["annotations"][observer::FAILURE_ANNOTATION].as_str().map(str::to_owned)
    }
}

fn name(object: &Value) -> String {
    object["metadata"]["name"].as_str().unwrap().to_owned()
}
