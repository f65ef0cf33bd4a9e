//! Creates this replica's hotplug webhook and connects it to the metrics.

use observer::{Webhook, WebhookOutcome};

use crate::config::HotplugConfig;
use crate::kubernetes::Kubernetes;
use crate::metrics::Metrics;

pub(crate) fn webhook(config: &HotplugConfig, kubernetes: &Kubernetes, metrics: &Metrics) -> Webhook {
    let metrics = metrics.hotplug.clone();
    let count = move |happening| match happening {
        WebhookOutcome::Decided(reason) => metrics.decided(reason.name()),
        WebhookOutcome::Released(held) => metrics.released(held),
        WebhookOutcome::Mutated => metrics.mutated(),
    };
    Webhook::new(
        kubernetes.observer.clone(),
        kubernetes.events.clone(),
        kubernetes.client.clone(),
        config.settings(),
        count,
    )
}
