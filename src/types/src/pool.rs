//! The name, ID and owner of a pool, and what can be found wrong with it.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{IdError, check_characters, check_name, string_id};
use crate::is_default;

/// Longest name of an appliance, in bytes: that of a DNS label.
const MAX_NAME_BYTES: usize = 63;
/// Longest ID of a pool or a cluster, in bytes.
const MAX_ID_BYTES: usize = 64;

string_id!(
    /// The name of an appliance in the settings and in the ledger: a DNS label.
    ApplianceName,
    |text| check_label(text)
);

fn check_label(text: &str) -> Result<(), IdError> {
    check_characters(text, MAX_NAME_BYTES, "-", "lower-case letters, digits and '-'")?;
    if text.starts_with('-') || text.ends_with('-') || text.contains(|c: char| c.is_ascii_uppercase()) {
        return Err(IdError::Malformed("must be in lower case, with a letter or a digit at both ends"));
    }
    Ok(())
}

/// The appliance of every volume and snapshot whose encoding names none, so this name never changes.
impl Default for ApplianceName {
    fn default() -> Self {
        Self(arcstr::literal!("default"))
    }
}

impl ApplianceName {
    pub fn is_default(&self) -> bool {
        is_default(self)
    }
}

string_id!(
    /// The ID that a pool keeps for its whole life, also when it is copied to another disk.
    PoolId,
    |text| check_name(text, MAX_ID_BYTES)
);

string_id!(
    /// The ID that the replicas choose when they form a cluster.
    ClusterId,
    |text| check_name(text, MAX_ID_BYTES)
);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Severity {
    /// Volumes work, with a risk.
    Warning,
    Error,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// Something wrong on the appliance that the leader cannot repair. No decision depends on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Finding {
    pub severity: Severity,
    /// What is wrong, and the remedy.
    pub message: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Nqn;

    fn name(text: &str) -> ApplianceName {
        ApplianceName::parse(text).unwrap()
    }

    #[test]
    fn a_host_has_a_name_of_its_own_on_each_further_appliance() {
        let [own, other] =
            ["nqn.2014-08.org.example:a", "nqn.2014-08.org.example:b"].map(|it| Nqn::parse(it).unwrap());
        assert_eq!(own.as_host_on(&ApplianceName::default()), own);
        for appliance in [ApplianceName::default(), name("fast"), name(&"x".repeat(63))] {
            let host = own.as_host_on(&appliance);
            assert_eq!(Nqn::parse(host.as_str()).as_ref(), Ok(&host));
            assert_eq!(own.appliance_of_host(host.as_str()), Some(appliance));
            assert_eq!(other.appliance_of_host(host.as_str()), None);
        }
    }
}
