//! The verdicts, and their output.

use clap::ValueEnum;
use serde_json::{Value, json};

/// A longer list of nodes is cut in the table.
const NODES_SHOWN: usize = 8;

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Format {
    Table,
    Json,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    Ok,
    /// It could not be checked.
    Unknown,
    /// The driver works, with a risk or without a feature.
    Warning,
    Failed,
}

impl Status {
    fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Unknown => "unknown",
            Self::Warning => "warning",
            Self::Failed => "failed",
        }
    }

    pub(super) fn with(self, message: impl Into<String>, remedy: impl Into<String>) -> Verdict {
        Verdict { status: self, message: message.into(), remedy: remedy.into(), value: None }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) status: Status,
    pub(super) message: String,
    pub(super) remedy: String,
    /// A value of the chart that is the remedy, with its name as for `--set`.
    value: Option<(&'static str, Value)>,
}

impl Verdict {
    pub(super) fn setting(self, name: &'static str, value: impl Into<Value>) -> Self {
        Self { value: Some((name, value.into())), ..self }
    }
}

#[derive(Debug)]
pub(super) struct Row {
    pub(super) check: &'static str,
    /// `None` if it is about no appliance, or the default one is the only one.
    pub(super) appliance: Option<String>,
    pub(super) verdict: Verdict,
    /// Empty if it is about the cluster.
    pub(super) nodes: Vec<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Report {
    /// `None` if the check has ended at the values.
    pub(super) is_installed: Option<bool>,
    pub(super) rows: Vec<Row>,
}

impl Report {
    pub(super) fn of_refusal(reasons: String) -> Self {
        let remedy = "Correct --values or --set; `helm show values` describes the chart's values. \
            A list is [a, b] in a file, and {a,b} after --set.";
        let mut report = Self::default();
        report.add("values", None, None, Status::Failed.with(reasons, remedy));
        report
    }

    /// Nodes with the same verdict share a row.
    pub(super) fn add(
        &mut self,
        check: &'static str,
        appliance: Option<&str>,
        node: Option<&str>,
        verdict: Verdict,
    ) {
        let nodes = Vec::from_iter(node.map(str::to_owned));
        let appliance = appliance.map(str::to_owned);
        match self
            .rows
            .iter_mut()
            .find(|row| row.check == check && row.appliance == appliance && row.verdict == verdict)
        {
            Some(row) => row.nodes.extend(nodes),
            None => self.rows.push(Row { check, appliance, verdict, nodes }),
        }
    }

    fn count(&self, status: Status) -> usize {
        self.rows.iter().filter(|row| row.verdict.status == status).count()
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.count(Status::Failed) > 0
    }

    pub(crate) fn render(&self, format: Format) -> String {
        text::printable(&match format {
            Format::Table => {
                self.rows.iter().map(Row::lines).collect::<String>() + &self.values_to_add() + &self.summary()
            }
            Format::Json => {
                let checks = Value::from_iter(self.rows.iter().map(Row::json));
                let mut report =
                    json!({"installed": self.is_installed, "failed": self.has_failed(), "checks": checks});
                if let Some(values) = self.values() {
                    report["values"] = values;
                }
                format!("{report:#}\n")
            }
        })
    }

    /// The remedies that are values of the chart. One on which the nodes disagree is left out.
    fn values(&self) -> Option<Value> {
        let all = Vec::from_iter(self.rows.iter().filter_map(|row| row.verdict.value.as_ref()));
        let mut values = Value::Null;
        for (name, value) in
            all.iter().filter(|one| all.iter().all(|other| other.0 != one.0 || other.1 == one.1))
        {
            *name.split('.').fold(&mut values, |section, key| &mut section[key]) = value.clone();
        }
        (!values.is_null()).then_some(values)
    }

    fn values_to_add(&self) -> String {
        let Some(Value::Object(sections)) = self.values() else { return String::new() };
        // JSON is YAML too.
        let lines = String::from_iter(sections.iter().map(|(name, section)| format!("{name}: {section}\n")));
        format!("\nAdd these values, as a further file for --values:\n\n{lines}")
    }

    fn summary(&self) -> String {
        let state = match self.is_installed {
            Some(true) => "The driver is installed",
            Some(false) => "The driver is not installed",
            None => "Helm refuses these values, so nothing else was checked",
        };
        match [Status::Failed, Status::Warning, Status::Unknown].map(|status| self.count(status)) {
            [0, 0, 0] => format!("\n{state}. Nothing is missing.\n"),
            [failed, warnings, unknown] => {
                format!(
                    "\n{state}. Failed: {failed}, warnings: {warnings}, could not be checked: {unknown}.\n"
                )
            }
        }
    }
}

impl Row {
    fn lines(&self) -> String {
        let Verdict { status, message, remedy, .. } = &self.verdict;
        let nodes = match self.nodes.split_at_checked(NODES_SHOWN) {
            _ if self.nodes.is_empty() => String::new(),
            _ if *status == Status::Ok && self.nodes.len() > 1 => format!("{} nodes: ", self.nodes.len()),
            Some((shown, rest)) if !rest.is_empty() => {
                format!("{} and {} more: ", shown.join(", "), rest.len())
            }
            Some(_) | None => format!("{}: ", self.nodes.join(", ")),
        };
        let line = |status: &str, check: &str, text: &str| {
            format!("{status:8} {check:19} {}\n", text.trim().replace('\n', " "))
        };
        let appliance = self.appliance.as_ref().map(|name| format!("pool {name}: ")).unwrap_or_default();
        let first = line(status.name(), self.check, &format!("{appliance}{nodes}{message}"));
        if remedy.is_empty() { first } else { first + &line("", "", remedy) }
    }

    fn json(&self) -> Value {
        let Verdict { status, message, remedy, .. } = &self.verdict;
        let mut row = json!({"check": self.check, "status": status.name(), "nodes": self.nodes, "message": message, "remedy": remedy});
        if let Some(name) = &self.appliance {
            row["appliance"] = json!(name);
        }
        row
    }
}
