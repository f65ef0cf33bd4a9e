//! The volume condition in NodeGetVolumeStats.

use proto::csi::v1::{NodeGetVolumeStatsResponse, VolumeCondition};
use tonic::{Code, Status};

use crate::common::fixture::{Fixture, ext4, rwx};
use crate::common::refused;
use crate::common::requests::{VOLUME, expand, stats};

const GONE: &str = "pvc-0b4fb0c0-5f5a-4a53-a6d8-2f6f4b1ff002";

async fn ask(fixture: &mut Fixture) -> Result<NodeGetVolumeStatsResponse, Status> {
    let request = stats(&fixture.target);
    fixture.node.client.node_get_volume_stats(request).await.map(|answer| answer.into_inner())
}

/// Asserts that the condition is abnormal and its message has these words. Returns the number of usages:
/// without any, kubelet ignores the condition.
async fn abnormal(fixture: &mut Fixture, words: &[&str]) -> usize {
    let answer = ask(fixture).await.unwrap();
    let VolumeCondition { abnormal, message } = answer.volume_condition.unwrap();
    assert!(abnormal, "{message}");
    assert!(words.iter().all(|word| message.contains(word)), "{words:?}: {message}");
    answer.usage.len()
}

async fn published() -> Fixture {
    let mut fixture = Fixture::start().await;
    fixture.stage(&ext4()).await.unwrap();
    fixture.publish(&ext4()).await.unwrap();
    let condition = ask(&mut fixture).await.unwrap().volume_condition.unwrap();
    assert!(!condition.abnormal, "{}", condition.message);
    fixture
}

#[tokio::test]
async fn an_unhealthy_file_system_is_reported_with_the_reason() {
    type Changes = &'static [(&'static str, &'static str)];
    let rows: [(Changes, &[&str], usize); 4] = [
        (&[("logged_errors = 0", "logged_errors = 3")], &["logged 3 errors", "backup"], 2),
        (&[("options = [\"rw\",", "options = [\"rw\", \"ro\",")], &["has stopped", "delete the pods"], 2),
        (&[("hangs = false", "hangs = true")], &["did not answer"], 1),
        (&[(VOLUME, GONE)], &["no longer exists", "delete the pods"], 1),
    ];
    for (changes, words, usages) in rows {
        let mut fixture = published().await;
        fixture.change_mount(&fixture.target, changes);
        assert_eq!(abnormal(&mut fixture, words).await, usages, "{words:?}");
    }
}

#[tokio::test]
async fn a_lost_connection_is_reported_for_file_systems_and_block_volumes() {
    for capability in [ext4(), rwx()] {
        let mut fixture = Fixture::start().await;
        fixture.stage(&capability).await.unwrap();
        fixture.publish(&capability).await.unwrap();
        let connection = fixture.node.directory.join("machine/connected").join(VOLUME);
        let text = std::fs::read_to_string(&connection).unwrap();
        std::fs::write(&connection, format!("lost = \"connecting\"\n{text}")).unwrap();
        assert!(abnormal(&mut fixture, &["is connecting", "check the server"]).await > 0);
        // The connection is removed.
        std::fs::remove_file(&connection).unwrap();
        assert_eq!(abnormal(&mut fixture, &["no longer exists"]).await, 1);
        let answer = fixture.node.client.node_expand_volume(expand(&fixture.target, 5 << 30)).await;
        refused(answer, Code::FailedPrecondition, &["gone"]);
    }
}

#[tokio::test]
async fn a_path_without_the_volume_has_no_condition() {
    let mut fixture = published().await;
    fixture.unpublish().await.unwrap();
    refused(ask(&mut fixture).await, Code::NotFound, &["is not at"]);
}
