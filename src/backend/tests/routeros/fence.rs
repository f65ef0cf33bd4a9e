//! Terms, and commands that arrive late, twice or from a deposed leader.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use super::*;

/// Cancels `call` before it can repeat its delayed command: the lost connection wakes it after the command is held.
async fn cancel_when_held(lab: &Lab, call: impl Future<Output = Result<(), BackendError>>) {
    let mut call = pin!(call);
    poll_fn(|context| match lab.simulator.held() {
        0 => call.as_mut().poll(context).map(|outcome| panic!("nothing was held: {outcome:?}")),
        _ => Poll::Ready(()),
    })
    .await;
}

#[tokio::test]
async fn begin_term_is_retried_after_a_lost_response() {
    let lab = lab().await;
    for (term, fault) in [(5, Fault::DropAfterEffect), (6, Fault::DropBeforeEffect)] {
        lab.simulator.inject(fault, Scope::Any, 1);
        let leader = lab.leader(term).await;
        leader.create(&spec("pvc-1", GIB)).await.unwrap();
    }
}

/// The add is delayed in the network. The leader has given up and deleted the volume.
#[tokio::test]
async fn an_add_delivered_after_the_delete_does_no_harm() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    lab.simulator.inject(Fault::DelayDelivery, adds(), 1);
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    leader.remove(&volume("pvc-1"), &directory()).await.unwrap();
    assert_eq!((lab.simulator.held(), added(&lab)), (1, 1));
    assert_eq!(lab.simulator.deliver_held(), 1);
    assert_eq!((lab.disks(), added(&lab)), (vec![], 1));
    assert_eq!(leader.presence(&volume("pvc-1"), &directory()).await.unwrap(), Presence::Absent);
}

/// The delete finds nothing, but must still invalidate the late add.
#[tokio::test]
async fn an_add_delivered_after_a_delete_that_found_nothing_does_no_harm() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    lab.simulator.inject(Fault::DelayDelivery, adds(), 1);
    // The caller drops the future as soon as the command is sent.
    let spec = spec("pvc-1", GIB);
    cancel_when_held(&lab, leader.create(&spec)).await;
    leader.remove(&spec.volume, &directory()).await.unwrap();
    assert_eq!(added(&lab), 0);
    assert_eq!(lab.simulator.deliver_held(), 1);
    assert_eq!(lab.disks(), []);
}

/// The removal gets no response either, and the disk is absent only because the add is still on its way.
#[tokio::test]
async fn a_removal_is_not_done_before_its_number_is_accepted() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    let spec = spec("pvc-1", GIB);
    lab.simulator.inject(Fault::DelayDelivery, adds(), 1);
    cancel_when_held(&lab, leader.create(&spec)).await;
    lab.simulator.inject(Fault::DropBeforeEffect, removes(), 1);
    leader.remove(&spec.volume, &directory()).await.unwrap();
    assert_eq!(
        (lab.simulator.armed_faults(), added(&lab)),
        (0, 0),
        "the removal was lost before any add ran"
    );
    assert_eq!(lab.simulator.deliver_held(), 1);
    assert_eq!(lab.disks(), []);
}

/// The reverse: the disk exists only because the removal is still on its way.
#[tokio::test]
async fn a_creation_is_not_done_before_its_number_is_accepted() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    let spec = spec("pvc-1", GIB);
    leader.create(&spec).await.unwrap();
    lab.simulator.inject(Fault::DelayDelivery, removes(), 1);
    cancel_when_held(&lab, leader.remove(&spec.volume, &directory())).await;
    lab.simulator.inject(Fault::DropBeforeEffect, adds(), 1);
    leader.create(&spec).await.unwrap();
    assert_eq!(lab.simulator.deliver_held(), 1);
    assert_eq!(lab.disks(), [("pvc-1".to_owned(), GIB)]);
}

#[tokio::test]
async fn a_change_is_unavailable_while_no_number_is_accepted() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    lab.simulator.inject(Fault::DropBeforeEffect, changes(), u32::MAX);
    assert_unavailable(leader.remove(&volume("pvc-1"), &directory()).await);
}

/// A conflict is final too: the caller gives up, so its earlier attempt must not take effect afterwards.
#[tokio::test]
async fn a_conflict_invalidates_an_earlier_attempt() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    leader.create(&spec("pvc-1", 2 * GIB)).await.unwrap();
    lab.simulator.inject(Fault::DelayDelivery, changes(), 1);
    cancel_when_held(&lab, leader.resize(&spec("pvc-1", 3 * GIB))).await;
    let outcome = leader.resize(&spec("pvc-1", GIB)).await;
    assert!(matches!(outcome, Err(BackendError::Conflict { .. })), "{outcome:?}");
    assert_eq!(lab.simulator.deliver_held(), 1);
    assert_eq!(lab.disks(), [("pvc-1".to_owned(), 2 * GIB)]);
}

#[tokio::test]
async fn a_list_of_hosts_that_looks_right_invalidates_an_earlier_attempt() {
    let lab = lab().await;
    let leader = RouterOs::new(ApplianceConfig { restrict_hosts: true, ..lab.config() }).unwrap();
    leader.begin_term(1).await.unwrap();
    let spec = spec("pvc-1", GIB);
    let only = |host: &str| BTreeSet::from([Nqn::parse(host).unwrap()]);
    leader.create(&spec).await.unwrap();
    leader.allow_hosts(&spec, &only("nqn.2014-08.a")).await.unwrap();
    lab.simulator.inject(Fault::DelayDelivery, changes(), 1);
    cancel_when_held(&lab, leader.allow_hosts(&spec, &only("nqn.2014-08.b"))).await;
    leader.allow_hosts(&spec, &only("nqn.2014-08.a")).await.unwrap();
    assert_eq!(lab.simulator.deliver_held(), 1);
    assert_eq!(lab.simulator.disks()[0].allowed_hosts, "nqn.2014-08.a");
}

#[tokio::test]
async fn a_remove_delivered_after_a_re_create_does_no_harm() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    lab.simulator.inject(Fault::DelayDelivery, removes(), 1);
    leader.remove(&volume("pvc-1"), &directory()).await.unwrap();
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    assert_eq!(lab.simulator.deliver_held(), 1);
    assert_eq!(leader.list().await.unwrap(), [disk_of(&spec("pvc-1", GIB))]);
    assert_eq!(lab.simulator.files().len(), 1);
}

#[tokio::test]
async fn a_duplicate_of_any_change_does_no_harm() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    lab.simulator.inject(Fault::DuplicateLater, adds(), 1);
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    leader.remove(&volume("pvc-1"), &directory()).await.unwrap();
    assert_eq!(lab.simulator.deliver_held(), 1);
    assert_eq!(lab.disks(), []);

    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    lab.simulator.inject(Fault::DuplicateLater, removes(), 1);
    leader.remove(&volume("pvc-1"), &directory()).await.unwrap();
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    lab.simulator.inject(Fault::DuplicateLater, Scope::Containing("file-size".to_owned()), 1);
    leader.resize(&spec("pvc-1", 2 * GIB)).await.unwrap();
    leader.resize(&spec("pvc-1", 3 * GIB)).await.unwrap();
    assert_eq!(lab.simulator.deliver_held(), 2);
    assert_eq!(lab.disks(), [("pvc-1".to_owned(), 3 * GIB)]);
}

/// A paused leader's command arrives after the next leader has begun its term, with no other change in
/// between.
#[tokio::test]
async fn a_late_command_of_a_deposed_leader_does_no_harm() {
    let lab = lab().await;
    let old = lab.leader(1).await;
    let spec = spec("pvc-1", GIB);
    lab.simulator.inject(Fault::DelayDelivery, adds(), 1);
    cancel_when_held(&lab, old.create(&spec)).await;
    let new = lab.leader(2).await;
    assert_eq!(lab.simulator.deliver_held(), 1);
    assert_eq!(lab.disks(), []);
    assert_eq!(old.create(&spec).await, Err(BackendError::StaleTerm { highest: 2 }));
    new.create(&spec).await.unwrap();
}

/// The same replica becomes leader again while a call of its earlier term is still retrying.
#[tokio::test]
async fn a_call_fails_once_a_new_term_has_begun() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    lab.simulator.inject(Fault::DropBeforeEffect, adds(), 100);
    let spec = spec("pvc-1", GIB);
    let (created, begun) = tokio::join!(leader.create(&spec), async {
        let seen = lab.simulator.commands_seen();
        wait_until("the create is retrying", || lab.simulator.commands_seen() > seen + 3).await;
        leader.begin_term(2).await
    });
    begun.unwrap();
    assert_eq!(created, Err(BackendError::StaleTerm { highest: 2 }));
}

#[tokio::test]
async fn a_term_that_begins_late_is_refused() {
    let lab = lab().await;
    let old = lab.connect();
    lab.simulator.inject(Fault::DelayDelivery, Scope::Any, 1);
    cancel_when_held(&lab, old.begin_term(1)).await;
    let new = lab.leader(2).await;
    lab.simulator.deliver_held();
    new.create(&spec("pvc-1", GIB)).await.unwrap();
}

#[tokio::test]
async fn changes_without_a_term_are_rejected() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    let other =
        RouterOs::new(ApplianceConfig { fence_name: "other-fence".to_owned(), ..lab.config() }).unwrap();
    let outcome = other.create(&spec("pvc-1", GIB)).await;
    assert!(matches!(outcome, Err(BackendError::Rejected { .. })), "{outcome:?}");
    // Installations with different fences do not affect each other.
    other.begin_term(1).await.unwrap();
    other.create(&spec("pvc-1", GIB)).await.unwrap();
    leader.create(&spec("pvc-2", GIB)).await.unwrap();
}

/// Two scripts interleave: the next leader begins its term while a script of the previous leader runs.
#[tokio::test]
async fn a_script_stops_if_its_stored_number_was_replaced() {
    let lab = lab().await;
    let old = lab.leader(1).await;
    lab.simulator.inject(Fault::PauseAfter(STORED), adds(), 1);
    let spec = spec("pvc-1", GIB);
    let (created, new) = tokio::join!(old.create(&spec), async {
        wait_until("the number is stored", || lab.simulator.paused() == 1).await;
        std::assert_matches!(lab.simulator.log().last().unwrap().effect, Effect::ScriptSet { .. });
        let new = lab.leader(2).await;
        lab.simulator.resume();
        new
    });
    assert_eq!(created, Err(BackendError::StaleTerm { highest: 2 }));
    assert_eq!(lab.disks(), []);
    new.create(&spec).await.unwrap();
}

/// The remaining gap: a script has compared the fence, but not stored its number yet. It restores the old
/// number, and the new leader detects this before its term counts as begun.
#[tokio::test]
async fn begin_term_detects_that_an_older_number_was_restored() {
    let lab = lab().await;
    let old = lab.leader(1).await;
    lab.simulator.inject(Fault::PauseAfter(COMPARED), adds(), 1);
    let (late, spec) = (spec("pvc-1", GIB), spec("pvc-2", GIB));
    let new = lab.connect();
    let (_, begun) = tokio::join!(old.create(&late), async {
        wait_until("the old leader has compared", || lab.simulator.paused() == 1).await;
        lab.simulator.inject(Fault::PauseAfter(STORED), Scope::Containing("rds-csi-fence=".to_owned()), 1);
        let (begun, ()) = tokio::join!(new.begin_term(2), async {
            wait_until("the new number is stored", || lab.simulator.paused() == 2).await;
            lab.simulator.resume_first();
            wait_until("the old number is restored", || lab.disks().len() == 1).await;
            lab.simulator.resume();
        });
        begun
    });
    begun.unwrap();
    assert_eq!(old.create(&spec).await, Err(BackendError::StaleTerm { highest: 2 }));
    assert_eq!(lab.disks(), [("pvc-1".to_owned(), GIB)]);
    new.create(&spec).await.unwrap();
}
