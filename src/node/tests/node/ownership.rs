//! Only volumes in the ledger are disconnected, also when kubelet unstages them.

use crate::common::fixture::{Fixture, ext4, rwx};
use crate::common::gateway::{Answer, LedgerState, Received};
use crate::common::refused;
use crate::common::requests::{VOLUME, unstage};
use tonic::Code;

#[tokio::test]
async fn a_volume_not_in_the_ledger_is_unstaged_and_stays_connected() {
    for capability in [ext4(), rwx()] {
        let mut fixture = Fixture::start().await;
        fixture.stage(&capability).await.unwrap();
        fixture.gateway.received();
        fixture.gateway.ledger(VOLUME, LedgerState::Unknown);
        for _ in 0..2 {
            fixture.unstage().await.expect("a retry by kubelet would not help");
            assert!(fixture.is_connected(), "a foreign connection was closed");
            assert_eq!(fixture.mounts(), 0);
            assert_eq!(fixture.gateway.received(), [], "it is connected, so nothing is reported");
        }
        // It is added to the ledger.
        fixture.gateway.ledger(VOLUME, LedgerState::NotAttached);
        fixture.unstage().await.unwrap();
        assert!(!fixture.is_connected());
        std::assert_matches!(fixture.gateway.received().as_slice(), [Received::Disconnected(_)]);
    }
}

#[tokio::test]
async fn an_unstage_without_the_controllers_changes_nothing() {
    let mut fixture = Fixture::start().await;
    fixture.stage(&ext4()).await.unwrap();
    fixture.gateway.received();
    for code in [Code::Unavailable, Code::PermissionDenied] {
        fixture.gateway.fail_descriptions(Some(code));
        let mut request = tonic::Request::new(unstage(&fixture.staging));
        request.set_timeout(std::time::Duration::from_millis(700));
        let answer = fixture.node.client.node_unstage_volume(request).await;
        refused(answer, Code::Unavailable, &["no controller decided in time", "no description"]);
        assert!(fixture.is_connected());
        assert_eq!((fixture.mounts(), fixture.gateway.received()), (1, Vec::new()));
    }
    fixture.gateway.fail_descriptions(None);
    fixture.unstage().await.unwrap();
    assert!(!fixture.is_connected());
}

#[tokio::test]
async fn a_disconnected_volume_is_unstaged_without_asking_the_ledger() {
    let mut fixture = Fixture::start().await;
    fixture.gateway.fail_descriptions(Some(Code::Unavailable));
    fixture.unstage().await.unwrap();
    std::assert_matches!(fixture.gateway.received().as_slice(), [Received::Disconnected(_)]);
}

#[tokio::test]
async fn a_failed_stage_keeps_a_connection_not_in_the_ledger() {
    let mut fixture = Fixture::start().await;
    fixture.stage(&rwx()).await.unwrap();
    fixture.gateway.ledger(VOLUME, LedgerState::Unknown);
    fixture.gateway.next([Answer::Refused("the volume is not in the ledger")]);
    fixture.gateway.received();
    refused(fixture.stage(&rwx()).await, Code::FailedPrecondition, &["the volume is not in the ledger"]);
    assert!(fixture.is_connected(), "a foreign connection was closed");
    std::assert_matches!(fixture.gateway.received().as_slice(), [Received::Permit(_)]);
}
