//! The on-disk encoding and its versions.
//!
//! The `FORMAT` file has the version of the directory's layout. Each record has its own version: the variant
//! of [`Record`]. A variant never changes; a new version is appended as a new variant, and old ones stay
//! readable. Tests pin the bytes of each version. The ledger chooses the layout of its commands and its state
//! itself: `src/state-machine/src/format`.

use std::path::Path;

use bincode::Options;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use state_machine::UnsupportedVersion;

use crate::error::StorageError;

/// The file with the version of the layout.
pub(crate) const FORMAT_FILE: &str = "FORMAT";
/// The first version.
pub(crate) const FORMAT_1: &str = "rds-csi storage format 1\n";
/// The version from when the identity has a name. Older programs then report an unsupported format and change
/// nothing, instead of reporting a damaged identity.
pub(crate) const FORMAT_2: &str = "rds-csi storage format 2\n";
/// The version from when the ledger has cluster version 7. 0.2.0 then changes nothing, instead of reporting a damaged log or
/// applying it by its own rules.
pub(crate) const FORMAT_3: &str = "rds-csi storage format 3\n";
/// The supported versions, for messages.
pub(crate) const FORMATS: &str = "rds-csi storage format 1, 2 or 3";

/// Maximum size of an encoded log entry or another value in the log, in bytes.
///
/// sled writes each leaf of its tree as one piece. It writes pieces of more than 128 KiB to separate files in
/// `blobs/`, which it never syncs. A leaf has up to 17 values, and 3 more after it was merged with a small
/// neighbour, so twenty values of the maximum size must fit into 128 KiB.
pub const MAX_ENTRY_BYTES: u64 = 6 * 1024;
/// Maximum size of the encoded state in a snapshot, in bytes. A volume with a full history needs about 4 KiB,
/// so this is several times enough for a million volumes.
pub const MAX_STATE_BYTES: u64 = 16 << 30;

/// A value with its version. References and owned values have the same encoding.
#[derive(Debug, Serialize, Deserialize)]
enum Record<T> {
    V1(T),
}

fn options(limit_bytes: u64) -> impl Options {
    bincode::DefaultOptions::new().with_fixint_encoding().with_limit(limit_bytes).reject_trailing_bytes()
}

/// Encodes `value`; fails if the result exceeds `limit_bytes`.
pub(crate) fn encode<T: Serialize>(
    what: &'static str,
    value: &T,
    limit_bytes: u64,
) -> Result<Vec<u8>, StorageError> {
    encode_record(what, &Record::V1(value), limit_bytes)
}

/// As [`encode`], for a type with versions of its own: an enum whose first variant is version 1.
pub(crate) fn encode_record<T: Serialize>(
    what: &'static str,
    record: &T,
    limit_bytes: u64,
) -> Result<Vec<u8>, StorageError> {
    let failed = |error: bincode::Error| StorageError::Encoding { what, problem: error.to_string() };
    let size_bytes = options(u64::MAX).serialized_size(record).map_err(failed)?;
    if size_bytes > limit_bytes {
        return Err(StorageError::TooLarge { what, size_bytes, limit_bytes });
    }
    // With a limit, bincode would compute the size again.
    let mut bytes = Vec::with_capacity(usize::try_from(size_bytes).unwrap_or_default());
    options(limit_bytes).with_no_limit().serialize_into(&mut bytes, record).map_err(failed)?;
    Ok(bytes)
}

/// Decodes a value. `path` is only for the error message.
pub(crate) fn decode<T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
    limit_bytes: u64,
    path: &Path,
) -> Result<T, StorageError> {
    let Record::V1(value) = decode_record(what, bytes, limit_bytes, path)?;
    Ok(value)
}

/// As [`decode`], for a type with versions of its own.
pub(crate) fn decode_record<T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
    limit_bytes: u64,
    path: &Path,
) -> Result<T, StorageError> {
    let decoded = options(limit_bytes).deserialize(bytes);
    decoded.map_err(|error| match error.to_string() {
        problem if problem.starts_with(UnsupportedVersion::PREFIX) => {
            StorageError::UnsupportedLedger { path: path.to_owned(), problem }
        }
        problem => StorageError::damaged(path, format!("{what} cannot be decoded: {problem}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailing_bytes_unknown_versions_and_large_values_are_refused() {
        let path = Path::new("somewhere");
        let bytes = encode("a number", &7u64, 64).unwrap();
        assert_eq!(bytes, [0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(decode::<u64>("a number", &bytes, 64, path).unwrap(), 7);

        let mut longer = bytes.clone();
        longer.push(0);
        std::assert_matches!(decode::<u64>("a number", &longer, 64, path), Err(StorageError::Damaged { .. }));
        let mut newer = bytes.clone();
        newer[0] = 1;
        std::assert_matches!(decode::<u64>("a number", &newer, 64, path), Err(StorageError::Damaged { .. }));
        std::assert_matches!(
            decode::<u64>("a number", &bytes[..5], 64, path),
            Err(StorageError::Damaged { .. })
        );
        std::assert_matches!(
            encode("a text", &"x".repeat(64), 64),
            Err(StorageError::TooLarge { size_bytes: 76, limit_bytes: 64, .. })
        );
    }
}
