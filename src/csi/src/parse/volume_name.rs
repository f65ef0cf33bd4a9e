//! The name of a new volume: CSI 1.12, `CreateVolumeRequest.name`.

use types::{MAX_VOLUME_ID_BYTES, VolumeName};
use uuid::Uuid;

use super::RequestError;

/// For the version 5 UUIDs that replace names which the ledger does not allow.
const NAME_NAMESPACE: Uuid = Uuid::from_u128(0x2a0c_8a5e_63f4_5d0b_8f3a_94c1_7be2_0d96);

/// The ledger's name for the volume `text`. It must always be the same for the same text.
///
/// CSI allows any text without control characters. The ledger, also in older versions, only allows letters,
/// digits and some punctuation, so any other name is replaced with a UUID of the text.
pub(super) fn volume_name(field: &str, text: &str) -> Result<VolumeName, RequestError> {
    if text.is_empty() {
        return Err(RequestError::required(field));
    }
    if text.len() > MAX_VOLUME_ID_BYTES {
        return Err(RequestError::invalid(field, format!("is longer than {MAX_VOLUME_ID_BYTES} bytes")));
    }
    if text.chars().any(is_banned) {
        return Err(RequestError::invalid(field, "contains a control character"));
    }
    VolumeName::parse(text).or_else(|_| {
        let replacement = format!("name-{}", Uuid::new_v5(&NAME_NAMESPACE, text.as_bytes()));
        VolumeName::parse(&replacement).map_err(|error| RequestError::invalid(field, error.to_string()))
    })
}

/// The specification allows tabs and line breaks, and no other control characters.
fn is_banned(character: char) -> bool {
    character.is_control() && !matches!(character, '\t' | '\n' | '\r')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_the_ledger_does_not_allow_is_replaced() {
        let name = |text: &str| volume_name("name", text).map(String::from);
        for plain in ["pvc-0b4fb0c0-5f5a-4a53-a6d8-2f6f4b1ff001", "sanity-1", "a+b_c.d"] {
            assert_eq!(name(plain), Ok(plain.to_owned()));
        }
        // This value must never change: another name would be another volume.
        assert_eq!(name("Disk 1 (été)"), Ok("name-85f6289b-7ca7-504b-9e5f-64b7a328018f".to_owned()));
        assert_ne!(name("Disk 1"), name("Disk 2"));
        for allowed in ["a b", "../a", "-a", "a\tb\r\n", "\u{1f4be}", &"é".repeat(64), "\"; rm"] {
            assert!(name(allowed).is_ok_and(|name| name.starts_with("name-")), "{allowed:?}");
        }
        for banned in ["", "a\0b", "a\u{7f}", "a\u{85}b", "\u{1b}[0m", &"é".repeat(65)] {
            assert!(name(banned).is_err(), "{banned:?}");
        }
    }
}
