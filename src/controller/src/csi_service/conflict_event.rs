//! The Kubernetes event for a publish that was refused because other nodes have the volume.

use observer::{Answer, Event, EventReason};
use state_machine::{NodeId, State, VolumeId};

use super::ControllerService;

impl ControllerService {
    /// Posts the event on the volume's claim. Retries repeat the same event until the attachments change.
    pub(super) fn post_conflict(&self, volume: &VolumeId, node: &NodeId, reason: &str) {
        let Answer::Known(claim) = self.observer.index_of(volume).claim(volume) else { return };
        let generations = self.replica.read_local(|state| attachment_generations(state, volume));
        let message = format!("{volume} is not attached to {node}: {reason}");
        let key = format!("{node} {generations}");
        self.events.post(Event {
            about: claim.into(),
            reason: EventReason::AttachmentConflict,
            message,
            key,
        });
    }
}

fn attachment_generations(state: &State, volume: &VolumeId) -> String {
    let attachments = state.volume(volume).into_iter().flat_map(|volume| volume.attachments.values());
    attachments.map(|attachment| attachment.generation.to_string()).collect::<Vec<_>>().join(",")
}
