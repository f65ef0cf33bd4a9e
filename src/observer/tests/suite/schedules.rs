//! Missed and failed runs of schedules.

use std::time::{Duration, Instant, SystemTime};

use observer::{FAILURE_ANNOTATION, Health, Kind};
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::watching::Fixture;

/// 2027-01-01 at 00:00.
const CREATED_SECONDS: u64 = 1_798_761_600;

fn at(time: &str) -> Value {
    json!(format!("2027-01-01T{time}:00Z"))
}

fn hourly(status: Value) -> Cluster {
    let metadata = json!({"namespace": "storage", "name": "job", "creationTimestamp": at("00:00"),
        "labels": {types::SCHEDULE_LABEL: "shop"}, "annotations": {"rds.csi.srvlab.io/schedule-period": "3600"}});
    let job = json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": metadata, "spec": {}, "status": status});
    Cluster { objects: vec![job] }
}

#[test]
fn a_missed_or_failed_run_is_a_problem_until_one_succeeds() {
    let ran = |start, success| json!({"lastScheduleTime": at(start), "lastSuccessfulTime": at(success)});
    let running = || hourly(json!({"lastScheduleTime": at("01:00"), "active": [{"name": "job-1"}]}));
    let mut refused = running();
    refused.objects[0]["metadata"]["annotations"][FAILURE_ANNOTATION] = json!("the pool is full");
    let suspended = hourly(json!({})).set("CronJob", "job", "/spec/suspend", json!(true));
    for (cluster, minutes, expected) in [
        (hourly(Value::Null), 70, None),
        (
            hourly(Value::Null),
            80,
            Some("schedule shop has missed a run; see `kubectl -n storage describe cronjob job`"),
        ),
        (suspended, 80, Some("because its CronJob is suspended")),
        (running(), 80, None),
        (refused, 80, Some("the last run of schedule shop has failed: the pool is full")),
        (hourly(ran("01:00", "01:01")), 130, None),
        (hourly(ran("01:00", "01:01")), 140, Some("has missed a run")),
        (hourly(ran("02:00", "01:01")), 130, Some("did not finish")),
        // A run by hand.
        (hourly(ran("02:00", "05:00")), 310, None),
    ] {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(CREATED_SECONDS + minutes * 60);
        let problem = cluster.index(Instant::now()).schedules(now).remove(0).problem;
        assert_eq!(problem.is_some(), expected.is_some(), "{problem:?} at {minutes}");
        assert!(problem.unwrap_or_default().contains(expected.unwrap_or_default()), "{expected:?}");
    }
}

#[tokio::test]
async fn only_the_drivers_namespace_counts_and_a_forbidden_list_is_a_problem() {
    let cluster = hourly(json!({"lastSuccessfulTime": at("00:01")})).copy("CronJob", "job", "forged");
    let cluster = cluster.set("CronJob", "forged", "/metadata/namespace", json!("tenant"));
    let fixture = Fixture::of(&cluster, |server| {
        server.scene(|scene| scene.refused.insert("/cronjobs".to_owned(), 403));
    })
    .await;
    fixture.until(|index| matches!(index.health(Kind::Schedule), Health::Broken { .. })).await;
    let problem = fixture.observer.index().schedules(SystemTime::now()).remove(0).problem.unwrap();
    assert!(problem.contains("list and watch cronjobs in its namespace"), "{problem}");

    fixture.server.scene(|scene| scene.refused.clear());
    fixture.until(|index| matches!(index.health(Kind::Schedule), Health::Current { .. })).await;
    let seen = fixture.observer.index().schedules(SystemTime::now());
    assert_eq!(Vec::from_iter(seen.iter().map(|it| it.last_success_unix_s)), [Some(CREATED_SECONDS + 60)]);
}
