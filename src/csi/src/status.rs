//! The gRPC status of an invalid request (CSI 1.12, "Error Scheme"), and the length of each message.

use tonic::{Code, Status};

use crate::parse::RequestError;

/// The longest message of a status. Kubernetes rejects an attachment's error if it is longer than 1024 bytes,
/// and the sidecars add a prefix.
pub const MAX_STATUS_BYTES: usize = 900;
/// The end of a longer message is kept, because it says what to do next.
const KEPT_END_BYTES: usize = 250;
/// Replaces the part that is cut out.
const CUT_MARK: &str = " [...] ";

/// The status with a shortened message; `None` if it is short enough. The caller must log the whole message.
pub(crate) fn shortened(status: &Status) -> Option<Status> {
    let text = status.message();
    if text.len() <= MAX_STATUS_BYTES {
        return None;
    }
    let start = text.floor_char_boundary(MAX_STATUS_BYTES - KEPT_END_BYTES - CUT_MARK.len());
    let end = text.ceil_char_boundary(text.len() - KEPT_END_BYTES);
    let text = format!("{}{CUT_MARK}{}", &text[..start], &text[end..]);
    let details = status.details().to_vec().into();
    Some(Status::with_details_and_metadata(status.code(), text, details, status.metadata().clone()))
}

impl From<RequestError> for Status {
    fn from(error: RequestError) -> Self {
        let code = match error {
            RequestError::Invalid { .. } => Code::InvalidArgument,
            RequestError::OutOfRange { .. } => Code::OutOfRange,
            RequestError::NotFound { .. } => Code::NotFound,
            RequestError::WrongTopology { .. } => Code::ResourceExhausted,
            RequestError::InvalidToken { .. } => Code::Aborted,
        };
        Self::new(code, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_message_keeps_its_start_and_end_in_whole_characters() {
        for shift in 0..4 {
            let text = format!("{}start {} then try again", "x".repeat(shift), "\u{1d11e}".repeat(500));
            let cut = shortened(&Status::aborted(text)).unwrap();
            assert_eq!(cut.code(), Code::Aborted);
            let text = cut.message();
            assert!((MAX_STATUS_BYTES - 8..=MAX_STATUS_BYTES).contains(&text.len()), "{}", text.len());
            assert!(text.contains("start ") && text.contains(" [...] "), "{text}");
            assert!(text.ends_with(" then try again"), "{text}");
        }
        assert!(shortened(&Status::aborted("x".repeat(MAX_STATUS_BYTES))).is_none());
    }
}
