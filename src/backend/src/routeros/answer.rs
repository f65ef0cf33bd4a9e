//! Interprets the appliance's responses.
//!
//! Only the text counts, because it is not proven on hardware whether messages go to standard output or
//! standard error, and with which exit status. A change that printed its end marker has succeeded; other
//! output is classified by the error messages that the appliance is known to use.

use types::{ClusterId, PoolId};

use super::script::{DONE, FENCE, FILE_WITHOUT_DISK, OTHER_OWNER, OWNER, STALE};
use crate::ssh::Answer;
use crate::{BackendError, FenceNumber, PoolIdentity};

/// RouterOS gives no figures.
const FULL_REMEDY: &str = "delete volumes, or request a smaller size";
/// Maximum length of an appliance message that is repeated in an error, in characters.
const MAX_MESSAGE_CHARS: usize = 200;

/// Error messages of the appliance that have no `BackendError` variant of their own.
const ERROR_MESSAGES: &[&str] = &[
    "failure: ",
    "no such item",
    "invalid parameter",
    "bad command name",
    "syntax error",
    "expected end of command",
    "not enough permissions",
];

/// The outcome of a change.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ChangeAnswer {
    /// The script ran to its end.
    Done,
    /// Nothing was changed: the appliance has already accepted this higher fence number.
    Stale(FenceNumber),
    /// The appliance rejected it. Earlier commands of the script may have taken effect.
    Refused(BackendError),
}

impl Answer {
    /// Standard output and standard error as text.
    fn text(&self) -> String {
        let mut text = String::from_utf8_lossy(&self.stdout).into_owned();
        text.push('\n');
        text.push_str(&String::from_utf8_lossy(&self.stderr));
        text
    }

    pub(super) fn change_outcome(&self) -> ChangeAnswer {
        let text = self.text();
        if last_line(&text) == Some(DONE) {
            return ChangeAnswer::Done;
        }
        match number_after(&text, STALE) {
            Some(stored) => ChangeAnswer::Stale(FenceNumber::from_raw(stored)),
            None => ChangeAnswer::Refused(self.error()),
        }
    }

    /// The fence number that [`super::script::begin_term`] or [`super::script::show_fence`] printed.
    pub(super) fn fence_number(&self) -> Result<FenceNumber, BackendError> {
        let text = self.text();
        let printed = last_line(&text).and_then(|line| line.strip_prefix(FENCE)?.parse().ok());
        printed.map(FenceNumber::from_raw).ok_or_else(|| self.error())
    }

    /// What [`super::script::show_owner`] printed.
    pub(super) fn identity(&self) -> Result<PoolIdentity, BackendError> {
        let text = self.text();
        let source =
            last_line(&text).and_then(|line| line.strip_prefix(OWNER)).ok_or_else(|| self.error())?;
        if source.is_empty() {
            return Ok(PoolIdentity::default());
        }
        let (pool, owner) = source.split_once(':').unwrap_or_default();
        match (PoolId::parse(pool), ClusterId::parse(owner)) {
            (Ok(pool), Ok(owner)) => Ok(PoolIdentity { pool: Some(pool), owner: Some(owner) }),
            _ => Err(BackendError::foreign(format!(
                "the script that names the pool's owner was changed to {:?}; remove it (its name is the fence's, with \
                 -owner), and run `rds-csi ctl rebuild`",
                one_line(source)
            ))),
        }
    }

    /// The output of a successful change before its end marker.
    pub(super) fn output_before_end(&self) -> &[u8] {
        let end = self.stdout.windows(DONE.len()).rposition(|text| text == DONE.as_bytes());
        &self.stdout[..end.unwrap_or(0)]
    }

    /// The error for this output. An unknown message is a rejection; without any output the result is
    /// unknown.
    pub(super) fn error(&self) -> BackendError {
        let text = self.text();
        let message = one_line(&text);
        if message.is_empty() {
            let status = self.exit_status.map_or("none".to_owned(), |status| status.to_string());
            return BackendError::unavailable(format!("the response was empty (exit status {status})"));
        }
        if text.contains(FILE_WITHOUT_DISK) {
            BackendError::conflict(FILE_WITHOUT_DISK)
        } else if text.contains(OTHER_OWNER) {
            BackendError::foreign("the pool was replaced, or another cluster has taken it over")
        } else if text.contains("not enough space") {
            BackendError::full(FULL_REMEDY)
        } else if text.contains("disk is in use") || text.contains("disk is busy") {
            BackendError::Busy { message }
        } else {
            BackendError::Rejected { message }
        }
    }

    /// The error in the response to a read, if it is a known one.
    pub(super) fn known_error(&self) -> Option<BackendError> {
        let text = self.text();
        ERROR_MESSAGES.iter().any(|known| text.contains(known)).then(|| self.error())
    }
}

fn last_line(text: &str) -> Option<&str> {
    text.lines().map(str::trim).rfind(|line| !line.is_empty())
}

fn number_after(text: &str, mark: &str) -> Option<u64> {
    let rest = &text[text.find(mark)? + mark.len()..];
    let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok()
}

/// `text` on one line, shortened and without control characters.
pub(super) fn one_line(text: &str) -> String {
    let printable: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    printable.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(MAX_MESSAGE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(stdout: &str, stderr: &str, exit_status: u32) -> Answer {
        Answer { stdout: stdout.into(), stderr: stderr.into(), exit_status: Some(exit_status) }
    }

    #[test]
    fn known_errors_are_recognised_on_either_stream_with_either_status() {
        let rejected = |words: &str| BackendError::Rejected { message: words.to_owned() };
        let busy = |words: &str| BackendError::Busy { message: words.to_owned() };
        for (words, expected) in [
            ("not enough space", BackendError::full(FULL_REMEDY)),
            ("disk is in use", busy("disk is in use")),
            ("failure: disk is busy", busy("failure: disk is busy")),
            ("failure: no such item", rejected("failure: no such item")),
            ("failure: file already exists", rejected("failure: file already exists")),
            ("invalid parameter", rejected("invalid parameter")),
            ("bad command name dsk (line 1 column 2)", rejected("bad command name dsk (line 1 column 2)")),
            ("syntax error (line 1 column 9)", rejected("syntax error (line 1 column 9)")),
            ("expected end of command", rejected("expected end of command")),
            ("an unknown message", rejected("an unknown message")),
        ] {
            for status in [0, 1] {
                for answer in
                    [answer(&format!("{words}\r\n"), "", status), answer("", &format!("{words}\r\n"), status)]
                {
                    assert_eq!(answer.change_outcome(), ChangeAnswer::Refused(expected.clone()));
                }
            }
        }
    }

    #[test]
    fn only_the_end_marker_means_success() {
        assert_eq!(answer("rds-csi-done\r\n", "", 0).change_outcome(), ChangeAnswer::Done);
        std::assert_matches!(
            answer("", "", 0).change_outcome(),
            ChangeAnswer::Refused(BackendError::Unavailable { .. })
        );
        std::assert_matches!(answer("rds-csi-do", "", 0).change_outcome(), ChangeAnswer::Refused(_));
        assert_eq!(
            answer("rds-csi-done\r\n", "not enough space\r\n", 1).change_outcome(),
            ChangeAnswer::Refused(BackendError::full(FULL_REMEDY))
        );
    }

    #[test]
    fn a_stale_fence_is_reported_with_its_number() {
        let stale = ChangeAnswer::Stale(FenceNumber::from_raw(30_064_771_073));
        assert_eq!(answer("stale fence 30064771073\r\n", "", 1).change_outcome(), stale);
        assert_eq!(answer("", "stale fence 30064771073 (line 1 column 5)\r\n", 0).change_outcome(), stale);
    }

    #[test]
    fn messages_are_one_short_line_without_control_characters() {
        assert_eq!(one_line(" a\r\n\u{1b}[2Jb\0 "), "a [2Jb");
        assert_eq!(one_line(&"x".repeat(999)).len(), MAX_MESSAGE_CHARS);
    }
}
