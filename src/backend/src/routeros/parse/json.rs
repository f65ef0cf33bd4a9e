//! Parses the JSON that `:serialize to=json` makes of `print as-value`.

use serde_json::{Map, Value};
use text::json::Limits;

use super::{ParseError, Record};

/// Integers up to this one are exact in an `f64`.
const MAX_EXACT_FLOAT: f64 = 9_007_199_254_740_992.0;
/// 10,000 disks with 60 properties each. The size of a response limits its strings.
const LIMITS: Limits = Limits { values: 610_000, string_bytes: usize::MAX };

/// Parses `N` consecutive lists of items. The appliance may print a list of one item as the item itself.
pub(crate) fn lists<const N: usize>(output: &[u8]) -> Result<[Vec<Record>; N], ParseError> {
    LIMITS.check(output).map_err(|why| ParseError::new(format!("JSON: the output {why}")))?;
    let values = serde_json::Deserializer::from_slice(output).into_iter::<Value>();
    let lists = values
        .map(|value| list(value.map_err(|error| ParseError::new(format!("JSON: {error}")))?))
        .collect::<Result<Vec<_>, ParseError>>()?;
    let found = lists.len();
    lists.try_into().map_err(|_| ParseError::new(format!("{found} lists, expected {N}")))
}

fn list(value: Value) -> Result<Vec<Record>, ParseError> {
    match value {
        Value::Array(items) => items
            .into_iter()
            .map(|item| match item {
                Value::Object(item) => record(item),
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
                    Err(ParseError::new("JSON: a list contains something other than items"))
                }
            })
            .collect(),
        Value::Object(item) if !item.is_empty() => Ok(vec![record(item)?]),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Object(_) => {
            Err(ParseError::new("JSON: neither a list nor an item"))
        }
    }
}

fn record(item: Map<String, Value>) -> Result<Record, ParseError> {
    let mut record = Record::default();
    for (key, value) in item {
        let text = match value {
            Value::Null => String::new(),
            Value::Bool(true) => "yes".to_owned(),
            Value::Bool(false) => "no".to_owned(),
            Value::String(text) => text,
            Value::Number(number) => number
                .as_u64()
                .map(|integer| integer.to_string())
                .or_else(|| number.as_f64().and_then(exact_integer))
                // Properties that are read have integers only.
                .unwrap_or_else(|| number.to_string()),
            // No property that is read has a list.
            Value::Array(_) | Value::Object(_) => continue,
        };
        record.insert(key, text)?;
    }
    Ok(record)
}

/// An integer that was printed with decimals, such as `443.000000`; `None` if it may have been rounded.
fn exact_integer(float: f64) -> Option<String> {
    (float.fract() == 0.0 && (0.0..MAX_EXACT_FLOAT).contains(&float)).then(|| format!("{float:.0}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(output: &[u8]) -> Result<Vec<Record>, ParseError> {
        lists::<1>(output).map(|[records]| records)
    }

    #[test]
    fn integers_may_have_decimals_and_may_be_strings() {
        for size in ["53687091200", "53687091200.000000", "\"53687091200\"", "\"53 687 091 200\""] {
            let found = records(format!("[{{\"size\":{size}}}]\r\n").as_bytes()).unwrap();
            assert_eq!(found[0].number("size").unwrap(), 53_687_091_200, "{size}");
        }
    }

    #[test]
    fn numbers_that_may_have_been_rounded_are_rejected() {
        for size in ["1.5", "9007199254740993.000000", "-1", "1e30", "\"50.0GiB\"", "\"\"", "null", "[1]"] {
            let found = records(format!("[{{\"size\":{size}}}]").as_bytes()).unwrap();
            assert!(found[0].number("size").is_err(), "{size}");
        }
    }

    #[test]
    fn only_an_empty_json_list_is_an_empty_list() {
        assert_eq!(records(b"[]\r\n").unwrap(), Vec::new());
        for text in ["", "{}", "null", "\"\"", "0", "[", "[[]]", "[null]", "[] []", "failure: no such item"] {
            assert!(records(text.as_bytes()).is_err(), "{text:?}");
        }
        assert_eq!(lists::<2>(b"[]\r\n[]\r\n").unwrap(), [vec![], vec![]]);
        assert!(lists::<2>(b"[]\r\n").is_err(), "the second list is missing");
    }

    /// The human-readable form wraps long lines at any place, with an indent.
    #[test]
    fn wrapped_or_truncated_output_is_never_misread() {
        let complete = "[{\"slot\":\"pvc-1\",\"size\":53687091200,\"nvme-tcp-export\":true}]";
        let expected = records(complete.as_bytes()).unwrap();
        for at in 1..complete.len() {
            let (head, tail) = complete.split_at(at);
            assert!(records(head.as_bytes()).is_err(), "cut at {at}");
            let wrapped = records(format!("{head}\r\n      {tail}\r\n").as_bytes());
            assert!(wrapped.is_err() || wrapped == Ok(expected.clone()), "wrapped at {at}: {wrapped:?}");
        }
    }
}
