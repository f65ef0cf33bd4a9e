//! Which hold a denial belongs to, by the pod's annotations and its siblings.

use std::time::{Duration, SystemTime};

use k8s_openapi::jiff::Timestamp;
use observer::DELETE_PATH;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::webhook::{ANNOTATION, LONG_HOLD, NEW_POD, OLD_POD, WebhookFixture, settings};

const SERIES_ANNOTATION: &str = "rds.csi.srvlab.io/held-first";

/// The time so many seconds ago, in the API's format and precision.
fn ago(seconds: u64) -> String {
    let moment = SystemTime::now() - Duration::from_secs(seconds);
    let whole = Timestamp::try_from(moment).unwrap().as_second();
    Timestamp::from_second(whole).unwrap().to_string()
}

fn annotated(cluster: Cluster, annotations: Value) -> Cluster {
    cluster.set("Pod", OLD_POD, "/metadata/annotations", annotations)
}

/// The replacement pod was created so many seconds ago.
fn replaced(created_s: u64) -> Cluster {
    Cluster::hotplugging().set("Pod", NEW_POD, "/metadata/creationTimestamp", json!(ago(created_s)))
}

/// The annotations of the old pod.
fn annotations(fixture: &WebhookFixture) -> Value {
    fixture.review_now()["request"]["oldObject"]["metadata"]["annotations"].clone()
}

#[tokio::test]
async fn the_annotation_of_an_older_version_counts() {
    let plain = json!({ANNOTATION: ago(30)});
    let fixture =
        WebhookFixture::of(&annotated(Cluster::hotplugging(), plain.clone()), settings(LONG_HOLD)).await;
    let answer = fixture.review(DELETE_PATH, &fixture.review_now()).await;
    let message = answer["status"]["message"].as_str().unwrap();
    assert!(message.contains("held for 3"), "{message}");
    assert_eq!((fixture.patches(), annotations(&fixture)), (Vec::new(), plain), "nothing is written");
}

#[tokio::test]
async fn an_invalid_annotation_is_reported_and_replaced() {
    let cluster =
        annotated(Cluster::hotplugging(), json!({ANNOTATION: "yesterday", SERIES_ANNOTATION: "before"}));
    let fixture = WebhookFixture::of(&cluster, settings(LONG_HOLD)).await;
    for expected in [true, false] {
        let answer = fixture.review(DELETE_PATH, &fixture.review_now()).await;
        let message = answer["status"]["message"].as_str().unwrap();
        assert_eq!(message.contains("held-since is not a time in RFC 3339"), expected, "{message}");
    }
    assert_eq!(annotations(&fixture)[ANNOTATION], annotations(&fixture)[SERIES_ANNOTATION]);
    assert_eq!(fixture.patches().len(), 1);
}

#[tokio::test]
async fn a_newer_replacement_pod_starts_a_new_hold() {
    // The replacement pod is as old as the hold, which has expired.
    let expired = json!({ANNOTATION: ago(LONG_HOLD.as_secs() + 1)});
    let same = annotated(replaced(LONG_HOLD.as_secs() + 1), expired.clone());
    let fixture = WebhookFixture::of(&same, settings(LONG_HOLD)).await;
    assert_eq!(fixture.review(DELETE_PATH, &fixture.review_now()).await["allowed"], true);

    let newer = annotated(replaced(5), expired.clone());
    let fixture = WebhookFixture::of(&newer, settings(LONG_HOLD)).await;
    assert_eq!(fixture.webhook.holds().unwrap(), Vec::new(), "no deletion was denied yet");
    assert_eq!(fixture.review(DELETE_PATH, &fixture.review_now()).await["allowed"], false);
    let series: Timestamp = annotations(&fixture)[SERIES_ANNOTATION].as_str().unwrap().parse().unwrap();
    assert_eq!(series.to_string(), expired[ANNOTATION].as_str().unwrap(), "the series continues");
    assert_eq!(fixture.webhook.holds().unwrap().len(), 1);

    // Another replica uses the same times, and writes nothing.
    let other = WebhookFixture::of(&annotated(newer, annotations(&fixture)), settings(LONG_HOLD)).await;
    assert_eq!(other.review(DELETE_PATH, &other.review_now()).await["allowed"], false);
    assert_eq!(other.patches(), Vec::<Value>::new());
    assert_eq!(other.webhook.holds().unwrap()[0].since, fixture.webhook.holds().unwrap()[0].since);
}

#[tokio::test]
async fn a_pod_that_is_needed_again_is_not_listed_as_held() {
    let held = || annotated(Cluster::hotplugging(), json!({ANNOTATION: ago(30)}));
    let fixture = WebhookFixture::of(&held(), settings(LONG_HOLD)).await;
    assert_eq!(fixture.webhook.holds().unwrap().len(), 1);

    let volume = |name: &str| {
        let claim = json!({"claimName": format!("db-{name}"), "hotpluggable": true});
        json!({"name": name, "persistentVolumeClaim": claim})
    };
    let volumes = json!([volume("data"), volume("logs")]);
    let needed = held().set("VirtualMachineInstance", "db", "/spec/volumes", volumes);
    let fixture = WebhookFixture::of(&needed, settings(LONG_HOLD)).await;
    assert_eq!(fixture.webhook.holds().unwrap(), Vec::new());
}
