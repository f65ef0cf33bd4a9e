//! The node's session with the leader: its reports, and how it carries out orders.

use std::fs;
use std::time::{Duration, Instant};

use crate::common::fixture::{Fixture, ext4, rwx};
use crate::common::gateway::{LedgerState, Received};
use crate::common::requests::{GENERATION, VOLUME, stage};
use crate::common::{BOOT, get, wait_for};
use proto::node::v1::{Cut, LeaderOrder, NodeReport, VolumeReport};
use tonic::Code;

/// Shorter than the interval of reports, longer than that of checks for changed connections.
const SOON: Duration = Duration::from_secs(6);
const METRIC: &str = "rds_csi_node_session_connected ";

/// Waits for a report that meets `condition`. An unchanged report is returned with the content of the one
/// before.
async fn report(fixture: &Fixture, what: &str, condition: impl Fn(&NodeReport) -> bool) -> NodeReport {
    let mut found = None;
    wait_for(what, async || {
        found = complete(fixture.gateway.reports()).into_iter().rev().find(&condition);
        found.is_some()
    })
    .await;
    found.unwrap()
}

/// The reports. Unchanged ones get the content of the one before.
fn complete(mut reports: Vec<NodeReport>) -> Vec<NodeReport> {
    for index in 1..reports.len() {
        if reports[index].unchanged {
            let (before, after) = reports.split_at_mut(index);
            after[0].volumes = before[index - 1].volumes.clone();
            after[0].incomplete = before[index - 1].incomplete.clone();
        }
    }
    reports
}

fn of_volume(report: &NodeReport) -> Option<&VolumeReport> {
    report.volumes.iter().find(|volume| volume.volume_id == VOLUME)
}

fn is_idle(report: &NodeReport) -> bool {
    of_volume(report).is_some_and(|volume| volume.connected && !volume.busy && volume.held_by.is_empty())
}

fn report_order(number: u64) -> LeaderOrder {
    LeaderOrder { number, ..LeaderOrder::default() }
}

fn disconnect_order(number: u64, generation: u64) -> LeaderOrder {
    LeaderOrder { cuts: vec![Cut { volume_id: VOLUME.to_owned(), generation }], ..report_order(number) }
}

/// Waits until an order was carried out with this status.
async fn wait_for_order(fixture: &Fixture, status: &str) {
    let line = format!("rds_csi_volume_operations_total{{operation=\"cut\",status=\"{status}\"}} 1");
    wait_for("the end of the ordered operation", async || {
        get(&fixture.node.http, "/metrics").await.contains(&line)
    })
    .await;
}

async fn with_session() -> Fixture {
    let fixture = Fixture::start().await;
    report(&fixture, "the first report", |_| true).await;
    fixture
}

async fn staged() -> Fixture {
    let mut fixture = with_session().await;
    fixture.stage(&rwx()).await.unwrap();
    report(&fixture, "the connection", is_idle).await;
    fixture.gateway.received();
    fixture
}

#[tokio::test]
async fn the_first_report_has_the_identity_and_no_volumes() {
    let fixture = with_session().await;
    let first = fixture.gateway.reports().remove(0);
    assert_eq!((first.node_id.as_str(), first.boot_id.as_str()), ("node-a", BOOT));
    assert_eq!(first.host_nqn, "nqn.2014-08.org.example:node-a");
    assert_eq!((first.echo, first.unchanged, first.incomplete.as_str()), (0, false, ""));
    assert_eq!(first.volumes, []);
    assert_eq!(fixture.metric(METRIC).await, 1.0);
    fixture.node.stop().await;
}

#[tokio::test]
async fn each_change_of_a_volume_is_reported_at_once() {
    let mut fixture = with_session().await;
    // A stage that waits for its permission is reported as busy.
    fixture.gateway.permit_gate.forget_permits(tokio::sync::Semaphore::MAX_PERMITS);
    let (mut client, request) = (fixture.node.client.clone(), stage(&fixture.staging, ext4()));
    let staging = tokio::spawn(async move { client.node_stage_volume(request).await });
    wait_for("the request for permission", async || !fixture.gateway.received().is_empty()).await;
    fixture.gateway.order(report_order(3));
    let busy = report(&fixture, "the answer to the order", |report| report.echo == 3).await;
    assert!(of_volume(&busy).is_some_and(|volume| volume.busy && !volume.connected), "{busy:?}");
    fixture.gateway.permit_gate.add_permits(1_000_000);
    staging.await.unwrap().unwrap();
    let is_staged = |report: &NodeReport| {
        of_volume(report).is_some_and(|volume| {
            volume.connected && !volume.busy && volume.held_by.iter().any(|who| who.contains("mounted at"))
        })
    };
    report(&fixture, "the staged file system", is_staged).await;
    fixture.unstage().await.unwrap();
    report(&fixture, "the disconnect", |report| of_volume(report).is_none() && report.echo == 3).await;

    let before = fixture.gateway.reports();
    fixture.gateway.order(report_order(4));
    let same = report(&fixture, "the report after the order", |report| report.echo == 4).await;
    assert!(same.unchanged && same.since_boot_ns > before.last().unwrap().since_boot_ns, "{same:?}");
    assert!(before.windows(2).all(|pair| pair[0].since_boot_ns < pair[1].since_boot_ns));
}

#[tokio::test]
async fn an_idle_volume_is_disconnected_as_ordered() {
    for (state, generation) in [(LedgerState::Revoking, GENERATION), (LedgerState::NotAttached, 0)] {
        let fixture = staged().await;
        fixture.gateway.ledger(VOLUME, state);
        fixture.gateway.order(disconnect_order(5, generation));
        wait_for("the disconnect", async || !fixture.is_connected()).await;
        report(&fixture, "its absence", |report| report.echo == 5 && report.volumes.is_empty()).await;
        assert!(
            matches!(fixture.gateway.received().as_slice(), [Received::Disconnected(_)]),
            "the disconnect must be reported"
        );
        fixture.node.stop().await;
    }
}

#[tokio::test]
async fn an_outdated_order_is_ignored() {
    for (state, generation) in [
        (LedgerState::Granted, GENERATION),
        (LedgerState::Granted, 0),
        (LedgerState::Revoking, GENERATION - 1),
        (LedgerState::Revoking, 0),
        (LedgerState::NotAttached, GENERATION),
        (LedgerState::Unknown, 0),
    ] {
        let fixture = staged().await;
        fixture.gateway.ledger(VOLUME, state);
        fixture.gateway.order(disconnect_order(5, generation));
        wait_for_order(&fixture, "success").await;
        assert!(
            fixture.is_connected(),
            "disconnected in state {state:?} by an order for generation {generation}"
        );
        assert_eq!(fixture.gateway.received(), []);
        fixture.node.stop().await;
    }
}

#[tokio::test]
async fn a_volume_in_use_stays_connected_and_its_holder_is_reported() {
    let fixture = staged().await;
    fixture.gateway.ledger(VOLUME, LedgerState::Revoking);
    fixture.write_state("held", "4711 (qemu-kvm)");
    fixture.gateway.order(disconnect_order(5, GENERATION));
    let is_held = |report: &NodeReport| {
        let names = |volume: &VolumeReport| volume.held_by == ["simulated process 4711 (qemu-kvm)"];
        report.echo == 5 && of_volume(report).is_some_and(|volume| !volume.busy && names(volume))
    };
    report(&fixture, "the holder's name", is_held).await;
    assert!(fixture.is_connected(), "it was disconnected while it was in use");
    assert_eq!(fixture.gateway.received(), []);
    fixture.remove_state("held");
    fixture.gateway.order(disconnect_order(6, GENERATION));
    wait_for("the disconnect", async || !fixture.is_connected()).await;
}

#[tokio::test]
async fn nothing_is_disconnected_without_the_ledger() {
    let fixture = staged().await;
    fixture.gateway.fail_descriptions(Some(Code::FailedPrecondition));
    fixture.gateway.order(disconnect_order(5, GENERATION));
    wait_for_order(&fixture, "failure").await;
    assert!(fixture.is_connected() && fixture.gateway.received().is_empty());
}

#[tokio::test]
async fn volumes_that_cannot_be_read_are_not_reported_absent() {
    let fixture = staged().await;
    let kubelet = fixture.node.directory.join("kubelet");
    let away = fixture.node.directory.join("kubelet is not mounted");
    fs::rename(&kubelet, &away).unwrap();
    fixture.gateway.order(report_order(5));
    let unseen = report(&fixture, "a report", |report| report.echo == 5).await;
    let volume = of_volume(&unseen).expect("it is connected");
    assert!(volume.connected && volume.unseen.contains("kubelet"), "{unseen:?}");
    fs::rename(&away, &kubelet).unwrap();

    let connected = fixture.node.directory.join("machine/connected");
    fs::rename(&connected, &away).unwrap();
    fixture.gateway.order(report_order(6));
    let unseen = report(&fixture, "a report", |report| report.echo == 6).await;
    assert!(!unseen.incomplete.is_empty() && unseen.volumes.is_empty(), "{unseen:?}");
    fs::rename(&away, &connected).unwrap();
    report(&fixture, "a complete report without an order", |report| {
        report.echo == 6 && report.incomplete.is_empty()
    })
    .await;
}

/// A node that waits for the interval is never in time. A busy machine can delay any one attempt.
#[tokio::test]
async fn changes_are_reported_before_the_interval_ends() {
    let mut times = Vec::new();
    while times.last().is_none_or(|took| *took >= SOON) {
        assert!(times.len() < 5, "reported after {times:?}");
        times.push(time_to_report_two_changes().await);
    }
}

async fn time_to_report_two_changes() -> Duration {
    let mut fixture = with_session().await;
    fixture.stage(&ext4()).await.unwrap();
    fixture.gateway.order(report_order(5));
    let users = |report: &NodeReport| of_volume(report).map_or(0, |volume| volume.held_by.len());
    report(&fixture, "the staged file system", |report| report.echo == 5 && users(report) == 1).await;
    // The connections do not change, so the end of the operation has to cause the report.
    let begun = Instant::now();
    fixture.publish(&ext4()).await.unwrap();
    report(&fixture, "the target", |report| users(report) == 2).await;
    // A connection that ends without an operation.
    fixture.remove_state("connected");
    report(&fixture, "its absence", |report| report.volumes.is_empty() && report.echo == 5).await;
    begun.elapsed()
}

#[tokio::test]
async fn a_lost_session_is_replaced_by_a_new_one() {
    let fixture = staged().await;
    fixture.gateway.order(report_order(5));
    report(&fixture, "the echo", |report| report.echo == 5).await;
    fixture.gateway.refuse_sessions(Some(Code::Unavailable));
    fixture.gateway.end_session();
    wait_for("the end", async || fixture.metric(METRIC).await == 0.0).await;
    fixture.gateway.refuse_sessions(None);
    wait_for("another session", async || fixture.gateway.sessions() == 2).await;
    let is_first = |report: &NodeReport| !report.host_nqn.is_empty() && is_idle(report) && report.echo == 0;
    report(&fixture, "its first report", is_first).await;

    // With this error the node registers again.
    fixture.gateway.received_all();
    fixture.gateway.refuse_sessions(Some(Code::Aborted));
    fixture.gateway.end_session();
    let is_registration = |received: &Received| matches!(received, Received::Register(_));
    wait_for("a registration", async || fixture.gateway.received_all().iter().any(is_registration)).await;
    fixture.gateway.refuse_sessions(None);
    wait_for("a third session", async || fixture.gateway.sessions() == 3).await;
}

/// An older leader would take a receipt for an invalid report, and end the session.
#[tokio::test]
async fn an_order_is_confirmed_before_its_report_and_only_on_request() {
    let fixture = with_session().await;
    for (number, wants_receipt) in [(1, false), (2, true)] {
        fixture.gateway.order(LeaderOrder { wants_receipt, ..report_order(number) });
        report(&fixture, "the answer", |report| report.echo == number).await;
        let mut before = fixture.gateway.reports().into_iter().take_while(|report| report.echo != number);
        assert_eq!(before.any(|report| report.is_receipt), wants_receipt);
    }
    fixture.node.stop().await;
}
