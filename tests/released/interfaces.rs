//! The commands, flags, protocols, metrics and class parameters of a release are still offered. More may be added.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tests::tools;

use crate::files::{path, root};
use crate::releases::{RELEASES, V0_4};

/// Lists what a text offers.
type Parser = fn(&str) -> BTreeSet<String>;

/// The commit and the file `name` of each release since 0.4.0. Earlier recordings lack these files.
fn recorded(name: &str) -> Result<Vec<(&'static str, String)>> {
    let mut found = Vec::new();
    for release in RELEASES.iter().skip_while(|release| release.commit != V0_4.commit) {
        found.push((release.commit, fs::read_to_string(path(&format!("{}/{name}", release.commit)))?));
    }
    Ok(found)
}

fn expect_kept(parse: Parser, released: &str, now: &str) -> Result<()> {
    let released = parse(released);
    ensure!(!released.is_empty(), "cannot parse the recorded text");
    let missing = &released - &parse(now);
    ensure!(missing.is_empty(), "removed or changed: {missing:?}");
    Ok(())
}

fn expect_file_kept(parse: Parser, directory: &str, name: &str) -> Result<()> {
    let now = fs::read_to_string(root().join(directory).join(name))?;
    for (commit, released) in recorded(name)? {
        expect_kept(parse, &released, &now).with_context(|| format!("{name} of {commit}"))?;
    }
    Ok(())
}

/// In the file `name`, a line `### COMMAND` begins the help of each subcommand.
fn expect_help_kept(program: &Path, name: &str) -> Result<()> {
    for (commit, text) in recorded(name)? {
        let text = text.strip_prefix("### ").map_or_else(|| format!("\n{text}"), str::to_owned);
        for section in text.split("\n### ") {
            let (command, released) = section.split_once('\n').context("a command has no help")?;
            let words = command.trim_start_matches("kubectl-rds").split_whitespace();
            let output = Command::new(program).arg("help").args(words).output()?;
            ensure!(output.status.success(), "`{command}` of {commit}: {output:?}");
            expect_kept(flags, released, &String::from_utf8(output.stdout)?)
                .with_context(|| format!("`{command}` of {commit}"))?;
        }
    }
    Ok(())
}

/// The flags in a command's help, and their listed values.
fn flags(help: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut flag = "";
    for line in help.lines().map(str::trim) {
        if let Some(item) = line.strip_prefix("- ") {
            found.extend(item.split(':').next().map(|value| format!("{flag} {value}")));
            continue;
        }
        for word in line.split_whitespace().take_while(|word| word.starts_with('-')) {
            flag = word.trim_end_matches(',');
            found.insert(flag.to_owned());
        }
    }
    found
}

/// The statements of a `.proto` file, each with the blocks around it.
fn declarations(protocol: &str) -> BTreeSet<String> {
    let code = Vec::from_iter(protocol.lines().filter_map(|line| line.split("//").next())).join(" ");
    let mut found = BTreeSet::new();
    let mut blocks = Vec::new();
    for piece in code.split_inclusive(['{', '}', ';']) {
        let statement = Vec::from_iter(piece.split_whitespace()).join(" ");
        if statement.ends_with('{') {
            blocks.push(statement);
        } else if statement.ends_with('}') {
            blocks.pop();
        } else if statement.ends_with(';') {
            found.insert(format!("{} {statement}", blocks.join(" ")));
        }
    }
    found
}

/// The metrics of each program in `metrics.md`, with their types, their labels and the labels' values.
fn metrics(page: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut program = "";
    for line in page.lines() {
        program = line.strip_prefix("## ").unwrap_or(program);
        if let ["", name, kind, labels, ..] = cells(line)[..]
            && name.starts_with('`')
        {
            let quoted = labels.split('`').skip(1).step_by(2);
            found.extend(quoted.chain([kind]).map(|word| format!("{program}: {name} {word}")));
        }
    }
    found
}

/// The parameters in `storage-class.md`, with their defaults.
fn parameters(page: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for line in page.lines() {
        if let ["", name, _meaning, default, ..] = cells(line)[..]
            && name.starts_with('`')
        {
            found.insert(format!("{name}: {default}"));
        }
    }
    found
}

fn cells(row: &str) -> Vec<&str> {
    row.split('|').map(str::trim).collect()
}

#[test]
fn released_commands_and_flags_are_kept() -> Result<()> {
    expect_help_kept(&tools::rds_csi()?, "help.txt")?;
    expect_help_kept(&tools::kubectl_rds()?, "kubectl-rds.help.txt")
}

#[test]
fn released_calls_and_fields_are_kept() -> Result<()> {
    for protocol in ["csi", "leader", "node", "operator", "peer", "storage"] {
        expect_file_kept(declarations, "proto", &format!("{protocol}.proto"))?;
    }
    Ok(())
}

/// Other tests compare these pages with the programs.
#[test]
fn released_metrics_and_class_parameters_are_kept() -> Result<()> {
    expect_file_kept(metrics, "docs", "metrics.md")?;
    expect_file_kept(parameters, "docs", "storage-class.md")
}

#[test]
fn a_change_is_reported_and_an_addition_is_not() -> Result<()> {
    let changes: [(Parser, &str, &str); 8] = [
        (flags, "-o, --output <FORMAT>", "--output <FORMAT>"),
        (flags, "--output\n- json: JSON", "--output\n- yaml: YAML"),
        (declarations, "message A { bool b = 1; }", "message A { bool b = 2; }"),
        (declarations, "message A { bool b = 1; }", "message A {} message B { bool b = 1; }"),
        (metrics, "| `a` | gauge | |", "| `a` | counter | |"),
        (metrics, "| `a` | gauge | `b`: `c`, `d` |", "| `a` | gauge | `b`: `c` |"),
        (parameters, "| `a` | A | 1 |", "| `b` | A | 1 |"),
        (parameters, "| `a` | A | 1 |", "| `a` | A | 2 |"),
    ];
    for (parse, released, changed) in changes {
        ensure!(expect_kept(parse, released, changed).is_err(), "{changed}");
        expect_kept(parse, released, &format!("{released}\n{changed}"))?;
    }
    Ok(())
}
