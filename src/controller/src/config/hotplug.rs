//! `[hotplug]`: the admission webhook that protects KubeVirt's hotplugged volumes.

use std::net::SocketAddr;
use std::time::Duration;

use observer::hotplug::{Settings, WAITING_READY_LIMIT};
use observer::{TimeLimits, WebhookSettings};
use schemars::JsonSchema;
use serde::Deserialize;

/// Largest `max_hold_seconds`: a day.
const LONGEST_HOLD_SECONDS: u32 = 86_400;
const MAX_NAMESPACE_BYTES: usize = 63;

/// The webhook denies the deletion of an attachment pod while a VM still needs its volumes.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct HotplugConfig {
    /// Address to listen on for the API server, over HTTPS with the certificate of `[tls]`.
    pub listen: SocketAddr,
    /// Keep an attachment pod until all hotplugged volumes are Ready in the pod that replaces it, for two
    /// minutes at most.
    pub strict: bool,
    /// How long the deletion of an attachment pod is denied at most, in seconds from the first denial. If the
    /// VM's volumes change during that time, the hold restarts; all holds together last at most four times as
    /// long.
    pub max_hold_seconds: u32,
    /// Namespace of KubeVirt's controller. Only deletions by that controller are checked.
    pub kubevirt_namespace: String,
    /// Change new attachment pods so that they expose every volume of this driver that they list.
    pub mutate: bool,
}

impl Default for HotplugConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([0, 0, 0, 0], 9443)),
            strict: false,
            max_hold_seconds: 600,
            kubevirt_namespace: "kubevirt".to_owned(),
            mutate: true,
        }
    }
}

impl HotplugConfig {
    pub(super) fn mistakes(&self, kubernetes: bool, used: &[SocketAddr]) -> Vec<String> {
        let mut found = Vec::new();
        if !kubernetes {
            found.push("hotplug: needs kubernetes.enabled, to see pods and virtual machines".to_owned());
        }
        if self.listen.port() != 0 && used.iter().any(|other| other.port() == self.listen.port()) {
            found.push(format!("hotplug.listen: port {} is used by another setting", self.listen.port()));
        }
        if !(1..=LONGEST_HOLD_SECONDS).contains(&self.max_hold_seconds) {
            found.push(format!(
                "hotplug.max_hold_seconds: {} is not between 1 and {LONGEST_HOLD_SECONDS}",
                self.max_hold_seconds
            ));
        }
        if !is_namespace(&self.kubevirt_namespace) {
            found.push(format!(
                "hotplug.kubevirt_namespace: {:?} is not a valid namespace name",
                self.kubevirt_namespace
            ));
        }
        found
    }

    pub(crate) fn settings(&self) -> WebhookSettings {
        WebhookSettings {
            limits: TimeLimits::default(),
            guard: Settings {
                strict: self.strict,
                max_hold: Duration::from_secs(u64::from(self.max_hold_seconds)),
                waiting_ready_limit: WAITING_READY_LIMIT,
            },
            kubevirt_namespace: self.kubevirt_namespace.clone(),
            mutate: self.mutate,
        }
    }
}

/// Names of namespaces are DNS labels.
fn is_namespace(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=MAX_NAMESPACE_BYTES).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with('-')
        && !name.ends_with('-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid_and_a_used_port_is_refused() {
        let config = HotplugConfig::default();
        assert_eq!(config.mistakes(true, &[SocketAddr::from(([0, 0, 0, 0], 9809))]), Vec::<String>::new());
        let found = config.mistakes(true, &[SocketAddr::from(([127, 0, 0, 1], 9443))]);
        assert!(found.iter().any(|mistake| mistake.contains("port 9443")), "{found:?}");
    }

    #[test]
    fn a_namespace_is_a_dns_label() {
        for valid in ["kubevirt", "kubevirt-2", "a"] {
            assert!(is_namespace(valid), "{valid}");
        }
        for invalid in ["", "-a", "a-", "A", "a.b", "a b", &"a".repeat(64)] {
            assert!(!is_namespace(invalid), "{invalid}");
        }
    }
}
