//! The record of a scenario: its steps, their checks and measurements.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use serde::Serialize;

/// A step failed, so the scenario cannot continue. The reason is in the timeline.
#[derive(Debug)]
pub(crate) struct Aborted;

#[derive(Debug)]
pub(crate) struct Timeline {
    scenario: &'static str,
    prints: bool,
    began: Instant,
    steps: Vec<Step>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Step {
    name: String,
    at_ms: u64,
    took_ms: u64,
    checks: Vec<Check>,
    measured_ms: BTreeMap<String, f64>,
    /// Ledger records and log lines.
    #[serde(rename = "told")]
    notes: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Check {
    what: String,
    #[serde(rename = "held")]
    passed: bool,
    expected: String,
    #[serde(rename = "came")]
    actual: String,
}

/// The JSON output.
#[derive(Debug, Serialize)]
pub(crate) struct Report<'a> {
    scenario: &'a str,
    all_checks_held: bool,
    checks: usize,
    failed_checks: usize,
    took_ms: u64,
    steps: &'a [Step],
}

impl Timeline {
    pub(crate) fn new(scenario: &'static str, prints: bool) -> Self {
        Self { scenario, prints, began: Instant::now(), steps: Vec::new() }
    }

    /// Runs one step and records it. An error in the step aborts the scenario.
    pub(crate) async fn step<T>(
        &mut self,
        name: &str,
        run: impl AsyncFnOnce(&mut Step) -> anyhow::Result<T>,
    ) -> Result<T, Aborted> {
        let began = Instant::now();
        let mut step = Step {
            name: name.to_owned(),
            at_ms: whole_ms(began - self.began),
            took_ms: 0,
            checks: Vec::new(),
            measured_ms: BTreeMap::new(),
            notes: Vec::new(),
        };
        let outcome = run(&mut step).await;
        step.took_ms = whole_ms(began.elapsed());
        let outcome = outcome.map_err(|error| {
            step.check("the step", false, "success".to_owned(), format!("{error:#}"));
            Aborted
        });
        if self.prints {
            commands::output::print_progress(&step.render());
        }
        self.steps.push(step);
        outcome
    }

    fn checks(&self) -> impl Iterator<Item = &Check> {
        self.steps.iter().flat_map(|step| &step.checks)
    }

    pub(crate) fn failed_checks(&self) -> usize {
        self.checks().filter(|check| !check.passed).count()
    }

    pub(crate) fn summary(&self) -> String {
        let (all, failed) = (self.checks().count(), self.failed_checks());
        let took = whole_ms(self.began.elapsed());
        match failed {
            0 => format!("\n{}: all {all} checks passed in {took} ms", self.scenario),
            _ => format!("\n{}: {failed} of {all} checks FAILED in {took} ms", self.scenario),
        }
    }

    pub(crate) fn report(&self) -> Report<'_> {
        let failed_checks = self.failed_checks();
        Report {
            scenario: self.scenario,
            all_checks_held: failed_checks == 0,
            checks: self.checks().count(),
            failed_checks,
            took_ms: whole_ms(self.began.elapsed()),
            steps: &self.steps,
        }
    }
}

impl Step {
    /// Records whether `actual` is equal to `expected`.
    pub(crate) fn equal(&mut self, what: impl Into<String>, expected: impl Display, actual: impl Display) {
        let (expected, actual) = (expected.to_string(), actual.to_string());
        self.check(what, expected == actual, expected, actual);
    }

    /// Records the result of a check; `expected` and `actual` describe it.
    pub(crate) fn check(&mut self, what: impl Into<String>, passed: bool, expected: String, actual: String) {
        self.checks.push(Check { what: what.into(), passed, expected, actual });
    }

    pub(crate) fn measure(&mut self, what: impl Into<String>, time: Duration) {
        self.measured_ms.insert(what.into(), (time.as_secs_f64() * 10_000.0).round() / 10.0);
    }

    /// Records a ledger record or a log line.
    pub(crate) fn note(&mut self, line: impl Into<String>) {
        self.notes.push(line.into());
    }

    fn render(&self) -> String {
        let mut text = format!("{:>7} ms  {}  ({} ms)\n", self.at_ms, self.name, self.took_ms);
        for check in &self.checks {
            let Check { what, expected, actual, .. } = check;
            text += &match check.passed {
                true => format!("              ok      {what}: {actual}\n"),
                false => format!("              FAILED  {what}: expected {expected}, got {actual}\n"),
            };
        }
        for line in &self.notes {
            text += &format!("              note    {line}\n");
        }
        for (what, ms) in &self.measured_ms {
            text += &format!("              time    {what}: {ms} ms\n");
        }
        text
    }
}

fn whole_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[tokio::test]
    async fn a_failed_check_is_counted_and_does_not_abort_the_scenario() {
        let mut timeline = Timeline::new("test", false);
        timeline
            .step("one", async |step| {
                step.equal("sum", 4, 2 + 2);
                step.equal("difference", 1, 2 - 2);
                step.measure("nothing", Duration::from_micros(1234));
                Ok(())
            })
            .await
            .unwrap();
        assert_eq!(timeline.failed_checks(), 1);
        let report = serde_json::to_value(timeline.report()).unwrap();
        assert_eq!(report["all_checks_held"], false);
        assert_eq!(report["steps"][0]["checks"][1]["came"], "0");
        assert_eq!(report["steps"][0]["measured_ms"]["nothing"], 1.2);
        assert!(timeline.steps[0].render().contains("FAILED  difference: expected 1, got 0"));
    }

    #[tokio::test]
    async fn an_error_aborts_the_scenario_and_is_a_failed_check() {
        let mut timeline = Timeline::new("test", false);
        let result = timeline.step("one", async |_| -> anyhow::Result<()> { bail!("no answer") }).await;
        assert!(result.is_err());
        assert_eq!(timeline.failed_checks(), 1);
        assert!(timeline.summary().contains("1 of 1 checks FAILED"), "{}", timeline.summary());
    }
}
