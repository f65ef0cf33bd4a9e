//! The hotplug webhook over plain HTTP, with reviews like those that the API server sends for KubeVirt's
//! controller, and with a simulated API server.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use observer::hotplug::{Reason, Settings as GuardSettings, WAITING_READY_LIMIT};
use observer::{
    CREATE_PATH, DELETE_PATH, Events, Health, Index, Kind, MAX_REVIEW_BYTES, Observer, TimeLimits, Webhook,
    WebhookOutcome, WebhookSettings,
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::cluster::{Cluster, DRIVER};
use crate::server::{SimulatedApiServer, client, serve, watch_settings};
use crate::watching::DEADLINE;

pub(crate) const OLD_POD: &str = "hp-volume-4mzxk";
pub(crate) const NEW_POD: &str = "hp-volume-9tq2w";
pub(crate) const ANNOTATION: &str = "rds.csi.srvlab.io/held-since";

pub(crate) fn delete_review() -> Value {
    serde_json::from_str(include_str!("../recorded/review-delete.json")).unwrap()
}

fn create_review() -> Value {
    serde_json::from_str(include_str!("../recorded/review-create.json")).unwrap()
}

const MAX_CONNECTIONS: usize = 16;

pub(crate) fn settings(max_hold: Duration) -> WebhookSettings {
    WebhookSettings {
        guard: GuardSettings { strict: false, max_hold, waiting_ready_limit: WAITING_READY_LIMIT },
        kubevirt_namespace: "kubevirt".to_owned(),
        mutate: true,
        // A busy machine must not cause timeouts.
        limits: TimeLimits { response: DEADLINE, write: DEADLINE, ..TimeLimits::default() },
    }
}

/// A running webhook with its simulated API server.
pub(crate) struct WebhookFixture {
    pub(crate) server: SimulatedApiServer,
    pub(crate) webhook: Webhook,
    address: std::net::SocketAddr,
    counted: Arc<Mutex<Vec<WebhookOutcome>>>,
    observer: Observer,
    stop: CancellationToken,
    serving: tokio::task::JoinHandle<()>,
}

impl WebhookFixture {
    pub(crate) async fn of(cluster: &Cluster, settings: WebhookSettings) -> Self {
        let fixture = Self::not_listed(cluster, settings, |_| ()).await;
        fixture
            .until(|index| Kind::ALL.iter().all(|kind| matches!(index.health(*kind), Health::Current { .. })))
            .await;
        fixture
    }

    /// With a fixed cluster instead of watches.
    pub(crate) async fn shown(cluster: &Cluster, settings: WebhookSettings) -> Self {
        let server = serve(&Cluster { objects: Vec::new() }).await;
        let (observer, _) = Observer::simulated(cluster.index(Instant::now()));
        Self::start(server, observer, settings, CancellationToken::new()).await
    }

    /// Does not wait for complete listings.
    async fn not_listed(
        cluster: &Cluster,
        settings: WebhookSettings,
        prepare: impl FnOnce(&SimulatedApiServer),
    ) -> Self {
        let server = serve(cluster).await;
        prepare(&server);
        let stop = CancellationToken::new();
        let observer = Observer::start(&client(&server), &watch_settings(), &stop);
        Self::start(server, observer, settings, stop).await
    }

    async fn start(
        server: SimulatedApiServer,
        observer: Observer,
        settings: WebhookSettings,
        stop: CancellationToken,
    ) -> Self {
        let events = Events::start(client(&server), DRIVER, stop.clone(), |_, _| ());
        let counted: Arc<Mutex<Vec<WebhookOutcome>>> = Arc::default();
        let outcomes = Arc::clone(&counted);
        let count = move |outcome| outcomes.lock().unwrap().push(outcome);
        let webhook = Webhook::new(observer.clone(), events, Some(client(&server)), settings, count);

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let incoming = futures::stream::unfold(listener, |listener| async move {
            Some((listener.accept().await.map(|(stream, _)| stream), listener))
        });
        let serving = tokio::spawn(webhook.clone().serve(incoming, |_| None, MAX_CONNECTIONS, stop.clone()));
        Self { server, webhook, address, counted, observer, stop, serving }
    }

    async fn until(&self, condition: impl Fn(&Index) -> bool) {
        let mut changes = self.observer.changes();
        let waiting = async {
            while !condition(&self.observer.index()) {
                changes.changed().await.unwrap();
            }
        };
        tokio::time::timeout(DEADLINE, waiting).await.expect("timed out");
    }

    /// Sends a request on a new connection and returns the status and the response's body.
    async fn send(&self, method: &str, path: &str, body: &[u8]) -> (u16, String) {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let length = body.len();
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n\
             Content-Length: {length}\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.write_all(body).await.unwrap();
        let mut answer = Vec::new();
        tokio::time::timeout(DEADLINE, stream.read_to_end(&mut answer)).await.unwrap().unwrap();
        let answer = String::from_utf8(answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, body.to_owned())
    }

    /// Sends a review and returns its response.
    pub(crate) async fn review(&self, path: &str, review: &Value) -> Value {
        let (status, body) = self.send("POST", path, review.to_string().as_bytes()).await;
        assert_eq!(status, 200, "{body}");
        let answer: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(answer["kind"], "AdmissionReview");
        assert_eq!(answer["apiVersion"], "admission.k8s.io/v1");
        assert_eq!(answer["response"]["uid"], review["request"]["uid"]);
        answer["response"].clone()
    }

    /// The review of the old pod's deletion, with the current pod from the API server.
    pub(crate) fn review_now(&self) -> Value {
        let pods = self.server.scene(|scene| scene.of_path("/api/v1/pods"));
        let pod = pods.into_iter().find(|pod| pod["metadata"]["name"] == OLD_POD).unwrap();
        let mut review = delete_review();
        review["request"]["oldObject"] = pod;
        review
    }

    pub(crate) fn counted(&self) -> Vec<WebhookOutcome> {
        self.counted.lock().unwrap().clone()
    }

    pub(crate) fn patches(&self) -> Vec<Value> {
        self.server.scene(|scene| scene.patches.clone())
    }

    /// Waits for `count` events and returns their claims and reasons.
    async fn events(&self, count: usize) -> Vec<(String, String)> {
        self.server.until(|scene| scene.of_path("/api/v1/events").len() >= count).await;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let events = self.server.scene(|scene| scene.of_path("/api/v1/events"));
        let mut found: Vec<_> = events
            .iter()
            .map(|event| (text(&event["involvedObject"]["name"]), text(&event["reason"])))
            .collect();
        found.sort();
        found
    }
}

pub(crate) const LONG_HOLD: Duration = Duration::from_secs(600);

#[tokio::test]
async fn the_last_pod_with_volumes_in_use_may_not_be_deleted() {
    let fixture = WebhookFixture::of(&Cluster::hotplugging(), settings(LONG_HOLD)).await;
    let answer = fixture.review(DELETE_PATH, &fixture.review_now()).await;
    assert_eq!(answer["allowed"], false, "{answer}");
    assert_eq!(answer["status"]["code"], 409);
    let message = answer["status"]["message"].as_str().unwrap();
    for part in ["data", "logs"] {
        assert!(message.contains(part), "{part} is not in {message}");
    }
    assert!(!message.contains("only this replica counts"), "{message}");
    assert_eq!(fixture.counted(), [WebhookOutcome::Decided(Reason::LastHolder)]);
    let held = |claim: &str| (claim.to_owned(), "HotplugVolumeHeld".to_owned());
    assert_eq!(fixture.events(2).await, [held("db-data"), held("db-logs")]);

    let holds = fixture.webhook.holds().unwrap();
    let [hold] = holds.as_slice() else { panic!("{holds:?}") };
    assert_eq!((hold.pod.as_str(), hold.vmi.as_str(), hold.node.as_str()), (OLD_POD, "db", "worker-a"));
    assert_eq!(hold.volumes, ["data", "logs"]);

    // Once the new pod exposes all volumes, the old one may be deleted.
    let mounts = json!([{"name": "data", "mountPath": "/data"}, {"name": "logs", "mountPath": "/logs"}]);
    let covered = Cluster::hotplugging().set("Pod", NEW_POD, "/spec/containers/0/volumeMounts", mounts);
    fixture.server.put([covered.find("Pod", NEW_POD).clone()]);
    let released = async {
        while !fixture.webhook.holds().unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(DEADLINE, released).await.unwrap();
    let answer = fixture.review(DELETE_PATH, &fixture.review_now()).await;
    assert_eq!(answer["allowed"], true, "{answer}");
    assert!(answer.get("status").is_none() && answer.get("warnings").is_none(), "{answer}");
    let counted = fixture.counted();
    assert_eq!(counted[1], WebhookOutcome::Decided(Reason::Covered));
    assert!(matches!(counted[2], WebhookOutcome::Released(_)), "{counted:?}");
}

#[tokio::test]
async fn a_first_denial_waits_for_late_watches() {
    let mut patient = settings(LONG_HOLD);
    patient.limits.catch_up = DEADLINE;
    let fixture = WebhookFixture::of(&Cluster::hotplugging(), patient).await;
    let mounts = json!([{"name": "data", "mountPath": "/data"}, {"name": "logs", "mountPath": "/logs"}]);
    let covered = Cluster::hotplugging().set("Pod", NEW_POD, "/spec/containers/0/volumeMounts", mounts);
    let review = fixture.review_now();
    let late_change = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        fixture.server.put([covered.find("Pod", NEW_POD).clone()]);
    };
    let (answer, ()) = tokio::join!(fixture.review(DELETE_PATH, &review), late_change);
    assert_eq!(answer["allowed"], true, "{answer}");
    assert_eq!(fixture.counted(), [WebhookOutcome::Decided(Reason::Covered)], "there was no denial");
    assert_eq!(fixture.patches(), Vec::<Value>::new());
}

#[tokio::test]
async fn the_first_denial_is_written_to_the_pod_for_all_replicas() {
    let fixture = WebhookFixture::of(&Cluster::hotplugging(), settings(LONG_HOLD)).await;
    let before = SystemTime::now();
    fixture.review(DELETE_PATH, &fixture.review_now()).await;
    let review = fixture.review_now();
    let written = review["request"]["oldObject"]["metadata"]["annotations"][ANNOTATION].as_str().unwrap();
    assert!(written.ends_with('Z'), "{written}");
    assert_eq!(fixture.patches().len(), 1);
    assert_eq!(fixture.patches()[0]["metadata"]["uid"], "55555555-0000-4000-8000-000000000201");

    // A second denial writes no annotation and posts no event.
    fixture.review(DELETE_PATH, &review).await;
    assert_eq!(fixture.patches().len(), 1);
    assert_eq!(fixture.events(2).await.len(), 2);

    // Another replica sees the hold and its start.
    let other = WebhookFixture::of(&Cluster::hotplugging(), settings(LONG_HOLD)).await;
    other.server.put([review["request"]["oldObject"].clone()]);
    other.until(|_| !other.webhook.holds().unwrap().is_empty()).await;
    let since = other.webhook.holds().unwrap()[0].since;
    assert_eq!(since, fixture.webhook.holds().unwrap()[0].since);
    assert!(since + Duration::from_millis(1) >= before && since <= SystemTime::now(), "{since:?}");
    other.review(DELETE_PATH, &other.review_now()).await;
    assert_eq!(other.patches(), Vec::<Value>::new(), "existing annotations are kept");
}

#[tokio::test]
async fn a_hold_expires_with_a_warning_and_an_event() {
    let mut cluster = Cluster::hotplugging();
    let since = json!({ANNOTATION: "2026-11-20T09:00:00.000Z"});
    cluster = cluster.set("Pod", OLD_POD, "/metadata/annotations", since);
    // The annotation is of a former hold, older than every limit.
    let max_hold = Duration::from_secs(1);
    let fixture = WebhookFixture::of(&cluster, settings(max_hold)).await;
    let answer = fixture.review(DELETE_PATH, &fixture.review_now()).await;
    assert_eq!(answer["allowed"], false, "a former hold does not count: {answer}");
    assert_eq!(fixture.patches().len(), 1, "a new hold starts");

    tokio::time::sleep(max_hold).await;
    let answer = fixture.review(DELETE_PATH, &fixture.review_now()).await;
    assert_eq!(answer["allowed"], true, "{answer}");
    assert!(answer["warnings"][0].as_str().unwrap().contains("data"), "{answer}");
    let counted = fixture.counted();
    assert_eq!(counted[1], WebhookOutcome::Decided(Reason::HoldExpired));
    assert!(matches!(counted[2], WebhookOutcome::Released(held) if held >= max_hold), "{counted:?}");
    let expired = fixture.events(4).await.into_iter().filter(|(_, reason)| reason == "HotplugHoldExpired");
    assert_eq!(expired.count(), 2);
}

#[tokio::test]
async fn a_hold_that_cannot_be_written_is_remembered_and_reported() {
    let fixture = WebhookFixture::of(&Cluster::hotplugging(), settings(LONG_HOLD)).await;
    for code in [403, 409, 500] {
        fixture.server.scene(|scene| scene.refuse_patches = Some(code));
        let answer = fixture.review(DELETE_PATH, &fixture.review_now()).await;
        let message = answer["status"]["message"].as_str().unwrap();
        assert!(message.contains("only this replica counts"), "{code}: {message}");
    }
    assert_eq!(fixture.webhook.holds().unwrap().len(), 1, "remembered");

    let fixture = WebhookFixture::of(&Cluster::hotplugging(), settings(Duration::from_secs(1))).await;
    fixture.server.scene(|scene| scene.refuse_patches = Some(500));
    assert_eq!(fixture.review(DELETE_PATH, &fixture.review_now()).await["allowed"], false);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let answer = fixture.review(DELETE_PATH, &fixture.review_now()).await;
    assert_eq!(answer["allowed"], true, "counted from the first denial: {answer}");

    // A review with an older version of the pod does not overwrite newer annotations.
    let fixture = WebhookFixture::of(&Cluster::hotplugging(), settings(LONG_HOLD)).await;
    let answer = fixture.review(DELETE_PATH, &delete_review()).await;
    assert!(answer["status"]["message"].as_str().unwrap().contains("only this replica counts"), "{answer}");
}

#[tokio::test]
async fn a_dry_run_has_no_side_effects() {
    let fixture = WebhookFixture::of(&Cluster::hotplugging(), settings(LONG_HOLD)).await;
    let mut review = fixture.review_now();
    review["request"]["dryRun"] = json!(true);
    let answer = fixture.review(DELETE_PATH, &review).await;
    assert_eq!(answer["allowed"], false, "{answer}");
    let mut create = create_review();
    create["request"]["dryRun"] = json!(true);
    assert!(fixture.review(CREATE_PATH, &create).await["patch"].is_string());
    assert_eq!((fixture.patches(), fixture.counted()), (Vec::new(), Vec::new()));
    assert_eq!(fixture.webhook.holds().unwrap(), Vec::new());
    // Events are posted in order: an event of the dry run would come before those of a real request.
    fixture.review(DELETE_PATH, &fixture.review_now()).await;
    assert_eq!(fixture.events(2).await.len(), 2);
}

#[tokio::test]
async fn only_deletions_by_kubevirts_controller_are_guarded() {
    let fixture = WebhookFixture::of(&Cluster::hotplugging(), settings(LONG_HOLD)).await;
    let changed = |pointer: &str, value: Value| {
        let mut review = fixture.review_now();
        *review.pointer_mut(pointer).unwrap() = value;
        review
    };
    let others = [
        changed(
            "/request/userInfo/username",
            json!("system:serviceaccount:kube-system:generic-garbage-collector"),
        ),
        changed("/request/userInfo/username", json!("system:serviceaccount:elsewhere:kubevirt-controller")),
        changed("/request/operation", json!("UPDATE")),
        changed("/request/resource/resource", json!("pods-of-another-kind")),
        changed("/request/oldObject/metadata/labels", json!({"kubevirt.io": "virt-launcher"})),
    ];
    for review in others {
        assert_eq!(fixture.review(DELETE_PATH, &review).await["allowed"], true, "{}", review["request"]);
    }
    let mut eviction = fixture.review_now();
    eviction["request"]["subResource"] = json!("eviction");
    assert_eq!(fixture.review(DELETE_PATH, &eviction).await["allowed"], true);
    assert!(fixture.counted().iter().all(|outcome| *outcome == WebhookOutcome::Decided(Reason::NotGuarded)));
    assert_eq!(fixture.patches(), Vec::<Value>::new());

    let without = changed("/request/oldObject", Value::Null);
    let answer = fixture.review(DELETE_PATH, &without).await;
    assert!(answer["allowed"] == true && answer["warnings"][0].is_string(), "{answer}");
}

#[tokio::test]
async fn a_new_pod_is_changed_to_expose_only_this_drivers_volumes() {
    let fixture = WebhookFixture::of(&Cluster::hotplugging(), settings(LONG_HOLD)).await;
    let answer = fixture.review(CREATE_PATH, &create_review()).await;
    assert_eq!((&answer["allowed"], &answer["patchType"]), (&json!(true), &json!("JSONPatch")));
    // A JSON patch in Base64.
    let patch: k8s_openapi::ByteString = serde_json::from_value(answer["patch"].clone()).unwrap();
    let patch: Vec<Value> = serde_json::from_slice(&patch.0).unwrap();
    let text = serde_json::to_string(&patch).unwrap();
    assert!(!patch.is_empty() && text.contains("\"data\""), "{text}");
    assert!(!text.contains("extra") && !text.contains("/spec/volumes"), "{text}");
    assert_eq!(fixture.counted(), [WebhookOutcome::Mutated]);

    let off = WebhookSettings { mutate: false, ..settings(LONG_HOLD) };
    let fixture = WebhookFixture::of(&Cluster::hotplugging(), off).await;
    let answer = fixture.review(CREATE_PATH, &create_review()).await;
    assert!(answer["allowed"] == true && answer.get("patch").is_none(), "{answer}");
}

#[tokio::test]
async fn an_invalid_review_is_refused_with_a_reason() {
    let fixture = WebhookFixture::of(&Cluster::hotplugging(), settings(LONG_HOLD)).await;
    let mut beta = delete_review();
    beta["apiVersion"] = json!("admission.k8s.io/v1beta1");
    let mut without_request = delete_review();
    without_request["request"] = Value::Null;
    let mut without_uid = delete_review();
    without_uid["request"]["uid"] = json!("");
    let mut invalid_pod = delete_review();
    invalid_pod["request"]["oldObject"]["spec"]["volumes"] = json!("none");
    for body in
        ["", "{", "[]", "{\"kind\":\"AdmissionReview\"}", &beta.to_string(), &without_request.to_string()]
            .into_iter()
            .chain([without_uid.to_string().as_str(), invalid_pod.to_string().as_str()])
    {
        for path in [DELETE_PATH, CREATE_PATH] {
            let (status, message) = fixture.send("POST", path, body.as_bytes()).await;
            assert_eq!(status, 400, "{path}: {message}");
            assert!(message.len() > 10, "there is no reason: {message:?}");
        }
    }
    assert_eq!(fixture.send("GET", DELETE_PATH, b"").await.0, 405);
    assert_eq!(fixture.send("POST", "/hotplug", b"").await.0, 404);
    assert_eq!(fixture.counted(), []);
}

#[tokio::test]
async fn a_body_has_a_size_limit_and_may_have_unknown_fields() {
    let fixture = WebhookFixture::of(&Cluster::hotplugging(), settings(LONG_HOLD)).await;
    let mut review = fixture.review_now();
    review["request"]["somethingNew"] = json!({"a": [1, 2, 3]});
    review["request"]["oldObject"]["spec"]["containers"][0]["somethingNew"] = json!(true);
    review["request"]["oldObject"]["metadata"]["annotations"] = json!({"padding": ""});
    review["request"]["padding"] = json!(vec!["x".repeat(MAX_REVIEW_BYTES / 8); 7]);
    let room = MAX_REVIEW_BYTES - review.to_string().len();
    review["request"]["oldObject"]["metadata"]["annotations"]["padding"] = json!("x".repeat(room));
    assert_eq!(review.to_string().len(), MAX_REVIEW_BYTES);
    assert_eq!(fixture.review(DELETE_PATH, &review).await["allowed"], false, "the largest body is accepted");
    let too_long = review.to_string() + " ";
    let (status, message) = fixture.send("POST", DELETE_PATH, too_long.as_bytes()).await;
    assert_eq!(status, 413, "{message}");
}

#[tokio::test]
async fn long_names_and_lists_are_refused_with_their_field() {
    let fixture = WebhookFixture::shown(&Cluster::hotplugging(), settings(LONG_HOLD)).await;
    let long = json!("x".repeat(254));
    let many = |entry: Value| json!(vec![entry; 1_025]);
    let map: Value = (0..1_025).map(|number| (number.to_string(), "")).collect();
    let claim = json!([{"name": "a", "persistentVolumeClaim": {"claimName": long}}]);
    let mounts = json!([{"volumeMounts": many(json!({"name": "a", "mountPath": "/a"}))}]);
    for (pointer, value, why) in [
        ("/uid", long.clone(), "request.uid has 254 bytes"),
        ("/namespace", long.clone(), "request.namespace has 254 bytes"),
        ("/oldObject/metadata/name", long.clone(), "metadata.name has 254 bytes"),
        ("/oldObject/metadata/namespace", long.clone(), "metadata.namespace has 254 bytes"),
        ("/oldObject/metadata/labels", map, "1025 metadata.labels"),
        ("/oldObject/spec/volumes", json!([{"name": long}]), "name in spec.volumes has 254 bytes"),
        ("/oldObject/spec/volumes", claim, "claimName in spec.volumes has 254 bytes"),
        ("/oldObject/spec/volumes", many(json!({"name": "a"})), "1025 spec.volumes"),
        ("/oldObject/spec/containers", many(json!({})), "1025 spec.containers"),
        ("/oldObject/spec/containers", mounts, "1025 volumeMounts"),
        ("/oldObject/spec/containers", json!(vec![json!({}); 20_000]), "more than 32768 values"),
        ("/operation", json!("x".repeat(1 << 20)), "a string of more than 524288 bytes"),
        ("/oldObject/spec/containers", json!("x".repeat(10_000)), "invalid type"),
    ] {
        let mut review = delete_review();
        *review["request"].pointer_mut(pointer).unwrap() = value;
        let (status, message) = fixture.send("POST", DELETE_PATH, review.to_string().as_bytes()).await;
        assert!(status == 400 && message.contains(why) && message.len() < 1_000, "{why}: {status} {message}");
    }
}

#[tokio::test]
async fn without_kubevirt_deletions_are_allowed() {
    let fixture = WebhookFixture::not_listed(&Cluster::hotplugging(), settings(LONG_HOLD), |server| {
        server.scene(|scene| scene.refused.insert("/kubevirt.io/".to_owned(), 404));
    })
    .await;
    fixture.until(|index| matches!(index.health(Kind::Vmi), Health::NotInstalled { .. })).await;
    fixture
        .until(|index| {
            [Kind::Pod, Kind::Namespace, Kind::Node, Kind::Claim, Kind::PersistentVolume]
                .iter()
                .all(|kind| matches!(index.health(*kind), Health::Current { .. }))
        })
        .await;
    let answer = fixture.review(DELETE_PATH, &fixture.review_now()).await;
    assert_eq!(answer["allowed"], true, "{answer}");
    assert_eq!(fixture.counted(), [WebhookOutcome::Decided(Reason::VmiFinal)]);
    assert_eq!(fixture.webhook.holds().unwrap(), Vec::new());
}

#[tokio::test]
async fn unknown_facts_allow_the_request_with_a_warning() {
    let kinds =
        ["/pods", "/namespaces", "/nodes", "/persistentvolumeclaims", "/persistentvolumes", "/kubevirt.io/"];
    for kind in kinds {
        // The kind is never listed, as without permission or just after the start.
        let fixture = WebhookFixture::not_listed(&Cluster::hotplugging(), settings(LONG_HOLD), |server| {
            server.scene(|scene| scene.refused.insert(kind.to_owned(), 403));
        })
        .await;
        fixture.until(|index| Kind::ALL.iter().all(|kind| *index.health(*kind) != Health::NotListed)).await;
        let answer = fixture.review(DELETE_PATH, &delete_review()).await;
        assert_eq!(answer["allowed"], true, "{kind}: {answer}");
        let warning = answer["warnings"][0].as_str().unwrap_or_default();
        assert!(warning.contains("broken") || warning.contains("not listed"), "{kind}: {answer}");
        assert_eq!(fixture.counted(), [WebhookOutcome::Decided(Reason::Unknown)], "{kind}");
    }
    // The volume of an unknown claim is not changed.
    let fixture = WebhookFixture::not_listed(&Cluster::hotplugging(), settings(LONG_HOLD), |server| {
        server.scene(|scene| scene.refused.insert("/persistentvolumes".to_owned(), 403));
    })
    .await;
    let answer = fixture.review(CREATE_PATH, &create_review()).await;
    assert!(answer["allowed"] == true && answer.get("patch").is_none(), "{answer}");
    assert!(answer["warnings"][0].is_string(), "{answer}");
}

#[tokio::test]
async fn the_webhook_can_be_stopped() {
    let fixture = WebhookFixture::of(&Cluster::hotplugging(), settings(LONG_HOLD)).await;
    fixture.stop.cancel();
    tokio::time::timeout(DEADLINE, fixture.serving).await.unwrap().unwrap();
    assert!(TcpStream::connect(fixture.address).await.is_err());
}

#[tokio::test]
async fn a_review_that_the_watches_do_not_confirm_has_no_effect() {
    let mounts = json!([{"name": "data", "mountPath": "/data"}, {"name": "logs", "mountPath": "/logs"}]);
    let covered = Cluster::hotplugging().set("Pod", NEW_POD, "/spec/containers/0/volumeMounts", mounts);
    let fixture = WebhookFixture::shown(&covered, settings(LONG_HOLD)).await;
    let false_review = |pointer: &str, value: Value| {
        let mut review = delete_review();
        review["request"]["oldObject"] = covered.find("Pod", NEW_POD).clone();
        *review.pointer_mut(pointer).unwrap() = value;
        review
    };
    // Anyone can send a review which claims that the new pod does not run, or that another pod exists.
    for review in [
        false_review("/request/oldObject/status/phase", json!("Pending")),
        false_review("/request/oldObject/status/phase", json!("Failed")),
        false_review("/request/oldObject/metadata/uid", json!("55555555-0000-4000-8000-0000000000ff")),
        false_review("/request/oldObject/metadata/name", json!("hp-volume-other")),
    ] {
        fixture.review(DELETE_PATH, &review).await;
    }
    assert_eq!((fixture.counted(), fixture.patches()), (Vec::new(), Vec::new()));
    let mut real = delete_review();
    real["request"]["oldObject"] = covered.find("Pod", OLD_POD).clone();
    assert_eq!(
        fixture.review(DELETE_PATH, &real).await["allowed"],
        true,
        "the new pod still covers all volumes"
    );
}

#[tokio::test]
async fn two_pods_that_cover_each_other_are_not_both_deleted() {
    let mounts = json!([{"name": "data", "mountPath": "/data"}, {"name": "logs", "mountPath": "/logs"}]);
    let covered = Cluster::hotplugging().set("Pod", NEW_POD, "/spec/containers/0/volumeMounts", mounts);
    let fixture = WebhookFixture::shown(&covered, settings(LONG_HOLD)).await;
    let review_of = |name: &str| {
        let mut review = delete_review();
        review["request"]["oldObject"] = covered.find("Pod", name).clone();
        review
    };
    let mut dry_run = review_of(OLD_POD);
    dry_run["request"]["dryRun"] = json!(true);
    assert_eq!(fixture.review(DELETE_PATH, &dry_run).await["allowed"], true);
    assert_eq!(
        fixture.review(DELETE_PATH, &review_of(NEW_POD)).await["allowed"],
        true,
        "the dry run deleted nothing"
    );
    // The watches still show the new pod.
    assert_eq!(fixture.review(DELETE_PATH, &review_of(OLD_POD)).await["allowed"], false);
}
