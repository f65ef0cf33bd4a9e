//! The I/O limits, which are the only parameters of a VolumeAttributesClass.

use std::collections::BTreeMap;

use types::{IoLimit, IoLimitChanges};

use super::RequestError;
use super::field::{check_key, quoted};
use super::parameters::{SIDECAR_PREFIX, keys};

/// CSI lets an absent key change nothing, so the removal of a limit needs a word.
const UNLIMITED: &str = "unlimited";

/// `None` for no limit.
pub(super) fn rate(field: &str, limit: IoLimit, text: &str) -> Result<Option<u64>, RequestError> {
    if text == UNLIMITED {
        return Ok(None);
    }
    let (range, described) = match limit {
        IoLimit::ReadIops | IoLimit::WriteIops => (10..=10_000_000_u64, "10 to 10M"),
        IoLimit::ReadBytes | IoLimit::WriteBytes => ((64 << 10)..=(100_u64 << 30), "64Ki to 100Gi"),
    };
    text::units::parse_size(text).filter(|rate| range.contains(rate)).map(Some).ok_or_else(|| {
        let text = quoted(text);
        let problem = format!("is {text}; use {UNLIMITED}, or {described} as a number, alone or with a unit such as k, M, Mi or MiB");
        RequestError::invalid(field, problem)
    })
}

pub(super) fn mutable_parameters(map: &BTreeMap<String, String>) -> Result<IoLimitChanges, RequestError> {
    let mut changes = IoLimitChanges::new();
    for (key, value) in map {
        check_key("mutable_parameters", key)?;
        let field = format!("mutable_parameters[{key}]");
        if let Some(limit) = IoLimit::named(key) {
            changes.insert(limit, rate(&field, limit, value)?);
        } else if !key.starts_with(SIDECAR_PREFIX) {
            let is_fixed =
                keys::ALL.contains(&key.as_str()) || key == keys::POOLS || key == keys::POOL_SELECTOR;
            let problem = if is_fixed { "cannot be changed" } else { "is not a parameter" };
            let names = IoLimit::ALL.map(IoLimit::name).join(", ");
            return Err(RequestError::invalid(
                field,
                format!("{problem}; a VolumeAttributesClass can have {names}"),
            ));
        }
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(key: &str, value: &str) -> Result<Vec<Option<u64>>, RequestError> {
        mutable_parameters(&[(key.to_owned(), value.to_owned())].into())
            .map(|changes| changes.into_values().collect())
    }

    #[test]
    fn a_rate_may_have_a_unit() {
        assert_eq!(parse("readIops", "10"), Ok(vec![Some(10)]));
        assert_eq!(parse("writeIops", "5k"), Ok(vec![Some(5_000)]));
        assert_eq!(parse("readBytesPerSecond", "100Gi"), Ok(vec![Some(100 << 30)]));
        for (text, rate) in
            [("1.5Gi", 3 << 29), ("5e7", 50_000_000), ("50MiB", 50 << 20), ("50MB", 50_000_000)]
        {
            assert_eq!(parse("readBytesPerSecond", text), Ok(vec![Some(rate)]));
        }
        assert_eq!(parse("writeBytesPerSecond", "unlimited"), Ok(vec![None]));
        assert_eq!(parse("csi.storage.k8s.io/pvc/name", "data"), Ok(Vec::new()));
    }

    #[test]
    fn a_mistake_names_its_field() {
        for (key, values, words) in [
            ("readIops", "|0|-50|+50|9|11M|50 |1.5.1k|max|é", "10 to 10M"),
            ("writeBytesPerSecond", "0|100|101Gi|10MX|10m|Mi|18446744073709551615Gi", "64Ki to 100Gi"),
            ("iops", "100", "is not a parameter"),
            ("fsType", "xfs", "cannot be changed"),
            ("pools", "fast", "cannot be changed"),
        ] {
            for value in values.split('|') {
                let error = parse(key, value).unwrap_err().to_string();
                assert!(
                    error.starts_with(&format!("mutable_parameters[{key}]: ")) && error.contains(words),
                    "{error}"
                );
            }
        }
    }
}
