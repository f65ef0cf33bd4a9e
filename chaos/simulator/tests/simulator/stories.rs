//! The stories of `src/scripted.rs`.

macro_rules! stories {
    ($($name:ident,)*) => {$(
        #[test]
        fn $name() {
            simulator::scripted::$name();
        }
    )*};
}

stories! {
    a_leader_without_a_quorum_is_judged_by_its_own_clock,
    no_disk_is_lost_until_the_replacement_of_a_wiped_one_is_committed,
    no_disk_is_lost_until_the_replacement_of_a_copied_one_is_committed,
    a_hung_request_arrives_late_unless_its_node_reboots,
    a_later_attachment_of_its_node_does_not_keep_the_operator_from_cutting_an_export,
    the_attacher_repeats_a_publish_that_a_backup_has_caught,
    a_volume_that_is_blank_again_after_an_undo_needs_no_place_in_the_trash,
    a_copy_that_is_completed_after_the_loss_of_the_ledger_is_no_orphan_of_the_next_one,
}

#[test]
fn the_stories_for_planted_bugs_pass_without_them() {
    for bug in simulator::exposures::bugs() {
        assert_eq!(simulator::exposures::play(bug.name()), Some(Vec::new()), "{}", bug.name());
    }
}
