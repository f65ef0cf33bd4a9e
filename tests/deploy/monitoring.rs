//! Alerts and dashboards use only metrics in docs/metrics.md, which a test of the driver compares with its
//! metrics.

use std::collections::BTreeSet;
use std::fs;

use proto::problem::Code;
use serde_json::Value;

use crate::chart::{objects_of, render, template_flags};
use crate::objects::{list, text};
use crate::{expect_none, root};

/// Suffixes of a histogram's time series.
const HISTOGRAM_SUFFIXES: [&str; 3] = ["_bucket", "_count", "_sum"];

/// The names of the driver's metrics in `text`.
fn metrics_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("rds_csi_")).collect()
}

fn documentation() -> String {
    fs::read_to_string(root().join("docs/metrics.md")).expect("docs/metrics.md")
}

/// The metrics in `queries` that are not documented.
fn undocumented(queries: &str) -> Vec<String> {
    let documentation = documentation();
    let known = metrics_in(&documentation);
    let is_known = |metric: &str| {
        let stem = HISTOGRAM_SUFFIXES.iter().find_map(|end| metric.strip_suffix(end)).unwrap_or(metric);
        known.contains(metric) || known.contains(stem)
    };
    metrics_in(queries).into_iter().filter(|metric| !is_known(metric)).map(str::to_owned).collect()
}

fn alerts() -> Vec<Value> {
    let objects = render("everything");
    let rules = objects.of_kind("PrometheusRule").flat_map(|rule| list(rule, "spec/groups").to_vec());
    let alerts: Vec<_> = rules.flat_map(|group| list(&group, "rules").to_vec()).collect();
    assert!(alerts.len() >= 8, "only {} alerts", alerts.len());
    alerts
}

#[test]
fn alerts_use_existing_metrics_and_link_to_their_runbook() {
    let troubleshooting =
        fs::read_to_string(root().join("docs/troubleshooting.md")).expect("docs/troubleshooting.md");
    for alert in alerts() {
        let name = text(&alert, "alert");
        let expression = text(&alert, "expr");
        assert!(!metrics_in(expression).is_empty(), "{name} uses none of the driver's metrics");
        assert!(!expression.contains("{{"), "{name}: {expression}");
        expect_none(name, &undocumented(expression));
        for annotation in ["summary", "description"] {
            assert!(
                text(&alert, &format!("annotations/{annotation}")).len() > 20,
                "{name} has no {annotation}"
            );
        }
        let heading = format!("\n## {name}\n");
        assert!(troubleshooting.contains(&heading), "docs/troubleshooting.md has no section {name}");
        let anchor = format!("https://git.example/docs/troubleshooting.md#{}", name.to_lowercase());
        assert_eq!(text(&alert, "annotations/runbook_url"), anchor);
        assert!(["critical", "warning", "info"].contains(&text(&alert, "labels/severity")), "{name}");
    }
}

/// A receiver of alerts cannot open a relative path.
#[test]
fn without_a_url_alerts_name_their_section() {
    let objects = objects_of(&template_flags("minimal", &["--set=monitoring.prometheusRule=true"]));
    let rules = objects.find("PrometheusRule", "rds-csi").expect("the rules");
    let alert = &rules["spec"]["groups"][0]["rules"][0];
    assert_eq!(text(alert, "annotations/runbook_url"), "");
    assert!(text(alert, "annotations/runbook").contains(text(alert, "alert")), "{alert}");
}

#[test]
fn dashboards_use_existing_metrics() {
    let mut boards = 0;
    for entry in fs::read_dir(root().join("deploy/dashboards")).expect("deploy/dashboards") {
        let path = entry.expect("a file").path();
        let board: Value =
            serde_json::from_str(&fs::read_to_string(&path).expect("a dashboard")).expect("JSON");
        let queries: Vec<_> =
            list(&board, "panels").iter().flat_map(|panel| list(panel, "targets")).collect();
        assert!(queries.len() > 5, "{} has {} queries", path.display(), queries.len());
        for query in queries {
            let expression = text(query, "expr");
            assert!(!metrics_in(expression).is_empty(), "{expression:?} uses none of the driver's metrics");
            expect_none(&path.display().to_string(), &undocumented(expression));
        }
        boards += 1;
    }
    assert_eq!(boards, 2);
}

#[test]
fn an_unknown_metric_is_detected() {
    let query = "rate(rds_csi_raft[1m]) + rds_csi_operation_duration_seconds_bucket + rds_csi_typo_total";
    assert_eq!(undocumented(query), ["rds_csi_typo_total"]);
}

#[test]
fn each_problem_is_documented_with_its_severity_and_an_alert() {
    let manual = fs::read_to_string(root().join("docs/inspect.md")).expect("docs/inspect.md");
    let alerts = alerts();
    for code in Code::ALL {
        let start = format!("| `{}` | {} |", code.name(), code.severity());
        let row = manual.lines().find(|line| line.starts_with(&start)).unwrap_or_default();
        let is_linked = |alert: &Value| row.contains(&format!("#{})", text(alert, "alert").to_lowercase()));
        assert!(alerts.iter().any(is_linked), "{start}");
    }
    for (_, rest) in alerts.iter().filter_map(|alert| text(alert, "expr").split_once("code=")) {
        assert!(Code::ALL.iter().any(|code| rest.starts_with(&format!("{:?}", code.name()))), "{rest}");
    }
}
