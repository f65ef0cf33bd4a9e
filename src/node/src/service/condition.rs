//! A volume's health as CSI reports it: CSI 1.12, `VolumeCondition` in "NodeGetVolumeStats".
//!
//! Each message names the problem and what to do. Kubernetes shows it in the pod's events.

/// What was observed of a volume's device, connection and file system.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct VolumeHealth {
    /// The path still refers to a device that no longer exists.
    pub(crate) device_gone: bool,
    /// The state of the connection, if I/O does not go through.
    pub(crate) connection_lost: Option<String>,
    pub(crate) is_stalled: bool,
    /// Why the file system has stopped, if it has.
    pub(crate) stopped: Option<String>,
    /// Errors that the file system has logged since its last check.
    pub(crate) logged_errors: u64,
    /// Why the usage could not be measured in time.
    pub(crate) usage_timeout: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Condition {
    pub(crate) abnormal: bool,
    pub(crate) message: String,
}

impl VolumeHealth {
    pub(crate) fn condition(&self) -> Condition {
        let mut problems = Vec::new();
        if self.device_gone {
            problems.push(
                "the device at this path no longer exists: delete the pods that use the volume on this \
                 node; it is connected again for the next pod"
                    .to_owned(),
            );
        }
        if let Some(state) = &self.connection_lost {
            problems.push(format!(
                "the connection to the server is {state}, and I/O waits or fails: check the server \
                 and the network to it"
            ));
        } else if self.is_stalled {
            problems.push(
                "I/O has made no progress for a minute: check the server's disks, and the network to it"
                    .to_owned(),
            );
        }
        if let Some(why) = &self.stopped {
            problems.push(format!(
                "the file system has stopped ({why}): delete the pods that use it on this node; it is \
                 checked and mounted again for the next pod"
            ));
        }
        if self.logged_errors > 0 {
            problems.push(format!(
                "the file system has logged {} errors: make a backup, then delete the pods that use it on \
                 this node; it is checked before the next mount",
                self.logged_errors
            ));
        }
        if let Some(reason) = &self.usage_timeout {
            problems.push(format!("the usage is unknown: {reason}"));
        }
        if problems.is_empty() {
            return Condition { abnormal: false, message: "connected, no known errors".to_owned() };
        }
        Condition { abnormal: true, message: problems.join("; ") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_problem_is_reported_with_what_to_do() {
        let text = |text: &str| Some(text.to_owned());
        let healthy = VolumeHealth::default();
        let rows: [(VolumeHealth, &[&str]); 7] = [
            (VolumeHealth { is_stalled: true, ..healthy.clone() }, &["no progress", "check the server"]),
            (VolumeHealth { device_gone: true, ..healthy.clone() }, &["no longer exists", "delete the pods"]),
            (
                VolumeHealth { connection_lost: text("connecting"), ..healthy.clone() },
                &["is connecting", "check the server"],
            ),
            (
                VolumeHealth { stopped: text("shutdown"), ..healthy.clone() },
                &["has stopped (shutdown)", "delete the pods"],
            ),
            (VolumeHealth { logged_errors: 3, ..healthy.clone() }, &["has logged 3 errors", "backup"]),
            (VolumeHealth { usage_timeout: text("5000 ms"), ..healthy.clone() }, &["unknown: 5000 ms"]),
            (
                VolumeHealth { connection_lost: text("dead"), logged_errors: 1, ..healthy.clone() },
                &["is dead", "; ", "has logged 1 errors"],
            ),
        ];
        for (health, words) in rows {
            let Condition { abnormal, message } = health.condition();
            assert!(abnormal, "{health:?}");
            assert!(words.iter().all(|word| message.contains(word)), "{message}");
        }
        assert!(!healthy.condition().abnormal);
    }
}
