//! Settings files and chart values of a released version are accepted.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tests::tools;

use crate::files::{path, root};
use crate::releases::{RELEASES, Release};

/// Type and default of each setting, by the heading of its table and its name.
type Settings = BTreeMap<(String, String), [String; 2]>;

/// Parses the tables of a `configuration.md`, which is generated from the programs' settings structs.
fn settings(text: &str) -> Settings {
    let (mut program, mut table) = ("", "");
    let mut found = Settings::new();
    for line in text.lines() {
        if let Some(heading) = line.strip_prefix("## ") {
            (program, table) = (heading, "");
        } else if let Some(heading) = line.strip_prefix("### ") {
            table = heading;
        }
        let cells: Vec<_> = line.split('|').map(str::trim).collect();
        if let ["", name, kind, default, ..] = cells[..]
            && name.starts_with('`')
        {
            let entry = [kind.to_owned(), default.to_owned()];
            found.insert((format!("{program} {table}"), name.to_owned()), entry);
        }
    }
    found
}

/// The reasons why a settings file that `released` accepted could be refused now.
fn refusals(released: &Settings, now: &Settings) -> Vec<String> {
    let mut found = Vec::new();
    for (setting, [kind, _]) in released {
        match now.get(setting) {
            None => found.push(format!("the setting {setting:?} was removed")),
            Some([other, _]) if other != kind => {
                found.push(format!("the setting {setting:?} changed its type from {kind} to {other}"))
            }
            Some(_) => {}
        }
    }
    for (setting, [_, default]) in now.iter().filter(|(_, [_, default])| default == "required") {
        let table_was_there = released.keys().any(|(table, _)| *table == setting.0);
        let was_required = released.get(setting).is_some_and(|[_, before]| before == default);
        if table_was_there && !was_required {
            found.push(format!("the setting {setting:?} is now required"));
        }
    }
    found
}

#[test]
fn released_settings_files_are_accepted() -> Result<()> {
    let now = settings(&fs::read_to_string(root().join("docs/configuration.md"))?);
    for Release { commit, .. } in RELEASES {
        let released = settings(&fs::read_to_string(path(&format!("{commit}/configuration.md")))?);
        ensure!(released.len() > 60, "found only {} released settings", released.len());
        let refusals = refusals(&released, &now);
        ensure!(refusals.is_empty(), "{}", refusals.join("\n"));
    }
    Ok(())
}

#[test]
fn incompatible_settings_are_reported() {
    let table = |rows: &str| settings(&format!("## Controller\n### `[timing]`\n| Setting | Type |\n{rows}"));
    let released = table("| `a_ms` | number | `1` | A. |\n| `b` | string | required | B. |\n");
    assert!(refusals(&released, &released).is_empty());
    let now = table("| `b` | number | required | B. |\n| `c` | string | required | C. |\n");
    assert_eq!(refusals(&released, &now).len(), 3, "{:?}", refusals(&released, &now));
}

#[test]
fn released_chart_values_are_accepted() -> Result<()> {
    for Release { commit, .. } in RELEASES {
        let mut helm = Command::new(tools::helm()?);
        helm.current_dir(root()).args(["template", "rds-csi", "deploy/chart", "--kube-version", "1.32.0"]);
        // The released defaults, and the values without a default.
        helm.arg("-f")
            .arg(path(&format!("{commit}/values.yaml")))
            .args(["-f", "tests/deploy/values/minimal.yaml"]);
        let output = helm.output().context("cannot start helm")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}
