//! Turns the output of kubectl, Helm and `ctl` into types. Their fields differ between versions, so one that is missing or
//! `null` is empty, and an unknown one is ignored. A field of the wrong type is reported with its path.

use anyhow::{Result, anyhow};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Declares structs with only those fields of a document that the plugin reads. The first argument is the style of its keys.
macro_rules! partial {
    ($style:literal; $($(#[$meta:meta])* struct $name:ident { $($(#[$field_meta:meta])* $field:ident: $kind:ty),* $(,)? })*) => {$(
        #[derive(Debug, Clone, Default, serde::Deserialize)]
        #[serde(default, rename_all = $style)]
        $(#[$meta])*
        pub(crate) struct $name {
            $($(#[$field_meta])* pub(crate) $field: $kind,)*
        }
    )*};
}

pub(crate) use partial;

/// `what` names the document in the error.
pub(crate) fn parse<T: DeserializeOwned + Default>(what: &str, document: Value) -> Result<T> {
    let (parsed, mistakes) = salvage(document);
    if mistakes.is_empty() { Ok(parsed) } else { Err(anyhow!("cannot read {what}: {}", mistakes.join("; "))) }
}

/// One odd field must not keep the plugin from examining the rest of the cluster.
pub(crate) fn parse_or_warn<T: DeserializeOwned + Default>(what: &str, document: Value) -> T {
    let (parsed, mistakes) = salvage(document);
    for mistake in mistakes {
        eprintln!("warning: {}", text::printable(&format!("ignoring a field of {what}: {mistake}")));
    }
    parsed
}

/// The document without its fields of the wrong type, and a message about each of those.
fn salvage<T: DeserializeOwned + Default>(mut document: Value) -> (T, Vec<String>) {
    remove_nulls(&mut document);
    if let Ok(parsed) = T::deserialize(&document) {
        return (parsed, Vec::new());
    }
    let mut mistakes = Vec::new();
    prune(&mut document, "", &|part| T::deserialize(&part).map(drop), &mut mistakes);
    match T::deserialize(&document) {
        Ok(parsed) => (parsed, mistakes),
        Err(error) if mistakes.is_empty() => (T::default(), vec![error.to_string()]),
        Err(_) => (T::default(), mistakes),
    }
}

fn remove_nulls(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(remove_nulls);
    } else if let Value::Array(items) = value {
        items.iter_mut().for_each(remove_nulls);
    }
}

/// Removes the innermost parts of `value` that `check` refuses, as serde's errors have no path. Each field is optional, so
/// it can be checked alone. Returns `false` if `value` itself has to go.
fn prune(
    value: &mut Value,
    path: &str,
    check: &dyn Fn(Value) -> serde_json::Result<()>,
    mistakes: &mut Vec<String>,
) -> bool {
    let Err(error) = check(value.clone()) else { return true };
    if let Value::Object(fields) = value
        && check(json!({})).is_ok()
    {
        fields.retain(|key, field| {
            prune(field, &format!("{path}.{key}"), &|part| check(json!({key: part})), mistakes)
        });
    } else if let Value::Array(items) = value
        && check(json!([])).is_ok()
    {
        let mut index = 0;
        items.retain_mut(|item| {
            let path = format!("{path}[{index}]");
            index += 1;
            prune(item, &path, &|part| check(json!([part])), mistakes)
        });
    } else {
        mistakes.push(if path.is_empty() { error.to_string() } else { format!("{path}: {error}") });
        return false;
    }
    true
}

/// A test's JSON as a type.
#[cfg(test)]
macro_rules! typed {
    ($($json:tt)+) => {
        $crate::json::parse("the example", serde_json::json!($($json)+)).unwrap()
    };
}

#[cfg(test)]
pub(crate) use typed;

#[cfg(test)]
mod tests {
    use proto::operator::v1::Volume;
    use proto::status::{Report, Verdict};

    use super::*;
    use crate::objects::Pod;

    #[test]
    fn missing_null_and_unknown_fields_are_no_mistakes() {
        let report: Report = typed!({"verdict": "later", "later": [1], "leader_id": 7, "findings": null});
        assert_eq!((report.verdict, report.reply.leader_id), (Verdict::Unknown, Some(7)));
    }

    #[test]
    fn a_field_of_the_wrong_type_is_named() {
        let volume = json!({"id": "pvc-1", "attachments": [{}, {"since_ms": "soon"}]});
        assert_eq!(
            parse::<Volume>("the volume", volume).unwrap_err().to_string(),
            "cannot read the volume: .attachments[1].since_ms: invalid type: string \"soon\", expected u64"
        );
        assert!(parse::<Volume>("the volume", json!(7)).is_err());
    }

    #[test]
    fn the_other_fields_of_an_odd_object_are_kept() {
        let (pod, mistakes) =
            salvage::<Pod>(json!({"metadata": {"name": "web", "labels": {"a": 1, "b": "2"}}, "spec": "odd"}));
        assert_eq!((pod.name(), pod.label("a"), pod.label("b")), ("web", None, Some("2")));
        assert!(mistakes.len() == 2 && mistakes[0].starts_with(".metadata.labels.a: "), "{mistakes:?}");
    }
}
