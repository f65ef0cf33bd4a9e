//! The steps of staging and unstaging, for metrics and for tests that kill the plugin after a given step.
//!
//! A step is timed only if it was needed and succeeded: there is no `connected` for a volume that was already
//! connected. The cleanup after a failed stage counts as unstaging. Those tests check that a retry of the
//! same request completes or undoes whatever a killed plugin left.

use std::future::Future;
use std::time::Instant;

use rustix::process::{Signal, getpid, kill_process};
use types::VolumeId;

use crate::monitoring::metrics::Metrics;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The controllers confirmed the attachment.
    Permitted,
    /// The volume is connected and has a device.
    Connected,
    /// The content of the device is known.
    Probed,
    /// The device was empty, and a file system was made.
    Formatted,
    /// The file system was checked.
    Checked,
    /// The file system is mounted at the staging path.
    Mounted,
    /// The staging path has no mount any more.
    Unmounted,
    /// The device was not in use, and the connection was closed.
    Disconnected,
    /// The links to block targets were removed.
    Forgotten,
    /// The controllers have the report that the volume is not connected.
    Reported,
}

impl Step {
    /// The steps of staging in their order, then those of unstaging.
    pub const ALL: [Self; 10] = [
        Self::Permitted,
        Self::Connected,
        Self::Probed,
        Self::Formatted,
        Self::Checked,
        Self::Mounted,
        Self::Unmounted,
        Self::Disconnected,
        Self::Forgotten,
        Self::Reported,
    ];

    /// The step's name in metrics, logs and the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Self::Permitted => "permitted",
            Self::Connected => "connected",
            Self::Probed => "probed",
            Self::Formatted => "formatted",
            Self::Checked => "checked",
            Self::Mounted => "mounted",
            Self::Unmounted => "unmounted",
            Self::Disconnected => "disconnected",
            Self::Forgotten => "forgotten",
            Self::Reported => "reported",
        }
    }

    /// Whether the step belongs to staging, not to unstaging.
    pub fn is_of_stage(self) -> bool {
        match self {
            Self::Permitted
            | Self::Connected
            | Self::Probed
            | Self::Formatted
            | Self::Checked
            | Self::Mounted => true,
            Self::Unmounted | Self::Disconnected | Self::Forgotten | Self::Reported => false,
        }
    }

    /// The step of this name. The error lists all names.
    pub(crate) fn parse(name: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|step| step.name() == name).ok_or_else(|| {
            format!("{name:?} is not a step; the steps are {}", Self::ALL.map(Self::name).join(", "))
        })
    }
}

/// Runs and times steps. Kills the process after step `die_after`, for tests.
#[derive(Debug, Clone)]
pub(crate) struct Steps {
    metrics: Metrics,
    die_after: Option<Step>,
}

impl Steps {
    pub(crate) fn new(metrics: Metrics, die_after: Option<Step>) -> Self {
        if let Some(step) = die_after {
            tracing::warn!(
                step = step.name(),
                "die_after_step is set: this node plugin kills itself after that step"
            );
        }
        Self { metrics, die_after }
    }

    /// Runs `work`, and times it if it succeeds.
    pub(crate) async fn take<T, E>(
        &self,
        step: Step,
        volume: &VolumeId,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let begun = Instant::now();
        let done = work.await?;
        let took = begun.elapsed();
        self.metrics.step(step.name(), took);
        let duration_ms = took.as_secs_f64() * 1000.0;
        tracing::debug!(%volume, step = step.name(), duration_ms, "step finished");
        if self.die_after == Some(step) {
            tracing::error!(
                %volume, step = step.name(),
                "ending itself with SIGKILL, as die_after_step requests"
            );
            kill_process(getpid(), Signal::KILL).ok();
        }
        Ok(done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus::Registry;

    #[test]
    fn each_step_is_listed_once_and_parsed_by_its_name() {
        for (index, step) in Step::ALL.into_iter().enumerate() {
            assert_eq!(Step::parse(step.name()), Ok(step));
            assert_eq!(Step::ALL.iter().position(|other| *other == step), Some(index));
        }
        let of_stage = Step::ALL.iter().take_while(|step| step.is_of_stage()).count();
        assert!(
            Step::ALL[of_stage..].iter().all(|step| !step.is_of_stage()),
            "the steps of staging come first"
        );
        let mistake = Step::parse("mount").unwrap_err();
        assert!(Step::ALL.iter().all(|step| mistake.contains(step.name())), "{mistake}");
    }

    #[tokio::test]
    async fn only_successful_steps_are_timed() {
        let metrics = Metrics::new(&Registry::new()).unwrap();
        let (steps, volume) = (Steps::new(metrics.clone(), None), VolumeId::parse("pvc-1").unwrap());
        steps.take(Step::Mounted, &volume, async { Ok::<_, ()>(()) }).await.unwrap();
        steps.take(Step::Checked, &volume, async { Err::<(), _>(()) }).await.unwrap_err();
        let text = metrics.render().unwrap();
        assert!(text.contains("rds_csi_node_step_duration_seconds_count{step=\"mounted\"} 1"), "{text}");
        assert!(!text.contains("checked"), "{text}");
    }
}
