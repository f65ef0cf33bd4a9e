//! Which pools a StorageClass may use: its parameters `pools` and `poolSelector`.

use std::collections::{BTreeMap, BTreeSet};

use types::ApplianceName;

use super::RequestError;
use super::field::{check_ignored_value, id, quoted};
use super::parameters::keys::{POOL_SELECTOR, POOLS};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Pools {
    /// The default appliance, or all if there is none.
    #[default]
    Unset,
    Named(BTreeSet<ApplianceName>),
    /// The appliances that have all of these labels.
    Labelled(BTreeMap<String, String>),
}

impl Pools {
    /// Reads the two parameters from those of a class, and ignores the others.
    pub fn parse(parameters: &BTreeMap<String, String>) -> Result<Self, RequestError> {
        let given = |key: &str| parameters.get(key).filter(|value| !value.trim().is_empty());
        let (names_field, selector_field) = (field(POOLS), field(POOL_SELECTOR));
        match (given(POOLS), given(POOL_SELECTOR)) {
            (None, None) => Ok(Self::Unset),
            (Some(_), Some(_)) => {
                Err(RequestError::invalid(selector_field, format!("cannot be combined with {POOLS}")))
            }
            (Some(names), None) => {
                let names = names.split(',').map(|name| id(&names_field, name.trim(), ApplianceName::parse));
                names.collect::<Result<_, _>>().map(Self::Named)
            }
            (None, Some(selector)) => parse_selector(&selector_field, selector).map(Self::Labelled),
        }
    }

    /// The parameter that an error about the choice names.
    pub fn field(&self) -> String {
        field(if matches!(self, Self::Labelled(_)) { POOL_SELECTOR } else { POOLS })
    }
}

fn field(key: &str) -> String {
    format!("parameters[{key}]")
}

fn parse_selector(field: &str, selector: &str) -> Result<BTreeMap<String, String>, RequestError> {
    let mut labels = BTreeMap::new();
    for term in selector.split(',') {
        let pair = term.split_once('=').map(|(key, value)| (key.trim(), value.trim()));
        let Some((key, value)) = pair.filter(|(key, value)| is_label_text(key) && is_label_text(value))
        else {
            let problem = format!("{} is not KEY=VALUE; separate several with commas", quoted(term));
            return Err(RequestError::invalid(field, problem));
        };
        check_ignored_value(field, key).and_then(|()| check_ignored_value(field, value))?;
        if labels.insert(key.to_owned(), value.to_owned()).is_some() {
            let problem = format!("has {} twice, and a pool has one value for it", quoted(key));
            return Err(RequestError::invalid(field, problem));
        }
    }
    Ok(labels)
}

/// Whether a selector can name this key or value of a label.
pub fn is_label_text(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(parameters: &[(&str, &str)]) -> Result<Pools, String> {
        let map = parameters.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        Pools::parse(&map).map_err(|error| error.to_string())
    }

    #[test]
    fn spaces_and_empty_values_are_accepted() {
        let names = ["a", "b"].map(|name| ApplianceName::parse(name).unwrap());
        assert_eq!(parse(&[("pools", " b, a"), ("poolSelector", "")]), Ok(Pools::Named(names.into())));
        let labels = [("site", "x"), ("tier", "fast")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(parse(&[("poolSelector", "tier = fast, site=x")]), Ok(Pools::Labelled(labels.into())));
    }

    #[test]
    fn a_mistake_names_its_parameter() {
        for (key, value) in [
            ("pools", "a,,b"),
            ("pools", "Fast"),
            ("poolSelector", "tier"),
            ("poolSelector", "tier!=fast"),
            ("poolSelector", "tier in (a)"),
            ("poolSelector", "tier=a,tier=b"),
        ] {
            let error = parse(&[(key, value)]).unwrap_err();
            assert!(error.starts_with(&format!("parameters[{key}]")), "{error}");
        }
        assert!(parse(&[("pools", "a"), ("poolSelector", "b=c")]).unwrap_err().contains("combined"));
    }
}
