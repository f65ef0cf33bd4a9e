//! What Kubernetes and KubeVirt decide: attachments, migrations and hotplugged volumes.

pub(crate) mod forecast;
pub(crate) mod hotplug;
pub(crate) mod kubernetes;
pub(crate) mod migrations;
