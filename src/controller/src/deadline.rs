//! The deadline of a request.

use std::time::Duration;

use tasks::Instant;
use tonic::metadata::MetadataMap;

/// Subtracted from the caller's timeout, so that our error reaches the caller before it gives up.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);

/// The caller's own timeout, at most `longest`, minus [`ANSWER_MARGIN`].
pub(crate) fn of(request: &MetadataMap, longest: Duration) -> Instant {
    let timeout = csi::caller_timeout(request).map_or(longest, |timeout| timeout.min(longest));
    tasks::now() + timeout.saturating_sub(ANSWER_MARGIN)
}
