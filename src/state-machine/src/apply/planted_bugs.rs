//! The planted bugs of a publish. Each hides attachments from the rule, so the rule itself has no branch for them.

use std::borrow::Cow;

use planted::Bug;

use types::{AttachmentMode, NodeId};

use crate::volume::{Attachment, AttachmentPhase, Volume};

/// The volume as a publish to `node` sees it. Without `--cfg planted` that is always the volume itself.
pub(super) fn seen_by_publish<'a>(
    volume: &'a Volume,
    node: &NodeId,
    mode: AttachmentMode,
) -> Cow<'a, Volume> {
    let is_hidden = |holder: &NodeId, held: &Attachment| {
        let is_revoking = held.phase == AttachmentPhase::Revoking;
        if holder == node {
            planted::is(Bug::RetryDuplicates) && !is_revoking && held.mode == mode
        } else {
            planted::is(Bug::NoNodeLimit) || planted::is(Bug::RevokingNotCounted) && is_revoking
        }
    };
    let mut seen = Cow::Borrowed(volume);
    for (holder, _) in volume.attachments.iter().filter(|(holder, held)| is_hidden(holder, held)) {
        seen.to_mut().attachments.remove(holder);
    }
    seen
}
