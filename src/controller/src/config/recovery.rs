//! `[recovery]`: the recovery of dead nodes.

use backend::ApplianceKind;
use schemars::JsonSchema;
use serde::Deserialize;

/// Largest `min_interval_seconds`: a week.
const LONGEST_INTERVAL_SECONDS: u32 = 604_800;

/// It needs a Linux server, `kubernetes.enabled`, and `recovery` in the nodes' settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RecoveryConfig {
    /// `automatic`; `manual`, which reports dead nodes and leaves them to `ctl recover`; or `report`, which changes nothing.
    #[schemars(with = "String", extend("default" = "automatic"))]
    pub mode: RecoveryMode,
    /// How long after the start of a recovery no other one starts by itself, in seconds.
    pub min_interval_seconds: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecoveryMode {
    Automatic,
    Manual,
    Report,
}

impl Default for RecoveryConfig {
    fn default() -> Self {
        Self { mode: RecoveryMode::Automatic, min_interval_seconds: 600 }
    }
}

impl RecoveryConfig {
    pub(super) fn mistakes(&self, appliance: ApplianceKind, has_kubernetes: bool) -> Vec<String> {
        let mut found = Vec::new();
        if appliance != ApplianceKind::Linux {
            found.push(
                "recovery: needs a Linux server. RouterOS cannot cut off a single node, so a node that only seems dead would \
                 write beside its successor"
                    .to_owned(),
            );
        }
        if !has_kubernetes {
            found.push("recovery: needs kubernetes.enabled".to_owned());
        }
        if self.min_interval_seconds > LONGEST_INTERVAL_SECONDS {
            found.push(format!("recovery.min_interval_seconds: must be at most {LONGEST_INTERVAL_SECONDS}"));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routeros_is_refused_with_the_reason() {
        let config = RecoveryConfig::default();
        assert_eq!(config.mistakes(ApplianceKind::Linux, true), [""; 0]);
        assert!(config.mistakes(ApplianceKind::RouterOs, true).concat().contains("cannot cut off"));
        assert!(config.mistakes(ApplianceKind::Linux, false).concat().contains("kubernetes.enabled"));
    }
}
