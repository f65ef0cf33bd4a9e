//! What the plugin reads and changes of kubelet's files and of its pods.

pub(crate) mod files;
pub(crate) mod pod_processes;
