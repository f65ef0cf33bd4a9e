//! Tests the commands, values, examples and messages in the user documentation against the program and the
//! chart.

use std::fs;
use std::path::Path;

use clap::Parser;
use clap::error::ErrorKind;
use rds_csi::Arguments;
use serde_json::Value;

use crate::appliance::HOST_KEY;
use crate::chart::{render_values, values_of_chart};

use crate::strict::mistakes;
use crate::{expect_none, root};

pub(crate) const PAGES: [&str; 56] = [
    "CHANGELOG.md",
    "README.md",
    "SECURITY.md",
    "deploy/README.md",
    "docs/README.md",
    "docs/backups.md",
    "docs/check.md",
    "docs/concepts.md",
    "docs/dead-nodes.md",
    "docs/design.md",
    "docs/develop/benchmarks.md",
    "docs/develop/cluster.md",
    "docs/develop/defragmentation.md",
    "docs/develop/server.md",
    "docs/develop/tests.md",
    "docs/develop/threat-model.md",
    "docs/disasters.md",
    "docs/encryption.md",
    "docs/expand.md",
    "docs/hotplug.md",
    "docs/inspect.md",
    "docs/install.md",
    "docs/io-limits.md",
    "docs/kubevirt-hotplug.md",
    "docs/kubevirt-migration.md",
    "docs/kubevirt.md",
    "docs/limits.md",
    "docs/linux-server.md",
    "docs/metrics.md",
    "docs/move-from-go-driver.md",
    "docs/nested-clusters.md",
    "docs/network-policy.md",
    "docs/node-failures.md",
    "docs/node-privileges.md",
    "docs/nodes.md",
    "docs/orphans.md",
    "docs/pair.md",
    "docs/performance.md",
    "docs/pools.md",
    "docs/production.md",
    "docs/recover.md",
    "docs/rollback.md",
    "docs/routeros.md",
    "docs/schedules.md",
    "docs/security.md",
    "docs/sizing.md",
    "docs/snapshots.md",
    "docs/status.md",
    "docs/storage-class.md",
    "docs/trash.md",
    "docs/trial.md",
    "docs/troubleshooting.md",
    "docs/tutorial.md",
    "docs/upgrade.md",
    "examples/README.md",
    "lab/validate-on-hardware.md",
];
/// Names the programs' settings, which look like chart values. Its generator tests it.
const GENERATED_PAGE: &str = "docs/configuration.md";
/// The chart, as `deploy/build` leaves it.
const CHART: &str = "target/install/rds-csi.tgz";
/// The commands that `kubectl rds` does not pass to `ctl`.
const PLUGIN_COMMANDS: [&str; 12] = [
    "bench",
    "bundle",
    "check",
    "explain",
    "page",
    "recover-cluster",
    "recover-ledger",
    "replace-controller",
    "rollback",
    "rotate-key",
    "undelete",
    "version",
];
/// Directories in `examples`.
const EXAMPLES: [&str; 6] = ["block", "cloud-vm", "filesystem", "linux-server", "migrating-vm", "routeros"];
/// The header of a table whose first column has values of the Go driver's chart.
const VALUES_OF_THE_GO_DRIVER: &str = "| Go driver's chart | Here |";
/// Messages of Kubernetes and KubeVirt.
const KUBERNETES_MESSAGES: [&str; 2] = ["Multi-Attach error for volume", "unresponsive command server"];

/// The code on a page.
#[derive(Debug, Default)]
pub(crate) struct Page {
    /// Commands in code blocks and code spans, with continued lines joined.
    pub(crate) commands: Vec<String>,
    /// Those in `sh` blocks without a further word, which tests/kubernetes runs.
    pub(crate) script: Vec<String>,
    /// Code spans.
    spans: Vec<String>,
    /// Code spans in the first column of tables.
    first_cells: Vec<String>,
    /// YAML blocks.
    pub(crate) yaml: Vec<String>,
}

impl Page {
    pub(crate) fn read(name: &str) -> Self {
        let text = fs::read_to_string(root().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
        let mut page = Self::default();
        let (mut block, mut prose, mut in_go_table) = (None::<(String, String)>, String::new(), false);
        for line in text.lines() {
            match (&mut block, line.trim_start().strip_prefix("```")) {
                (None, Some(language)) => block = Some((language.to_owned(), String::new())),
                (Some(_), Some(_)) => {
                    let (language, content) = block.take().unwrap_or_default();
                    page.add_block(&language, content);
                }
                (Some((_, content)), None) => *content += &format!("{line}\n"),
                (None, None) => {
                    in_go_table = line == VALUES_OF_THE_GO_DRIVER || (in_go_table && line.starts_with('|'));
                    let mut cells = line.strip_prefix('|').into_iter().flat_map(|cells| cells.splitn(2, '|'));
                    let (first, rest) = (cells.next(), cells.next());
                    page.first_cells.extend(spans(first.unwrap_or_default()));
                    prose += if in_go_table { rest.unwrap_or_default() } else { line };
                    prose.push('\n');
                }
            }
        }
        page.spans = spans(&prose);
        let is_command =
            |span: &&String| ["kubectl ", "helm ", "rds-csi "].iter().any(|it| span.contains(it));
        let commands = page.spans.iter().filter(is_command).cloned();
        page.commands.extend(commands);
        page
    }

    fn add_block(&mut self, language: &str, content: String) {
        match language {
            "yaml" => self.yaml.push(content),
            "sh" => {
                let joined = content.replace("\\\n", " ").replace("|\n", "| ");
                let lines = joined.lines().map(str::trim).map(str::to_owned);
                self.script.extend(lines.clone());
                self.commands.extend(lines);
            }
            _ => {}
        }
    }
}

fn spans(text: &str) -> Vec<String> {
    let words = |span: &str| span.split_whitespace().collect::<Vec<_>>().join(" ");
    text.split('`').skip(1).step_by(2).map(words).collect()
}

/// The words of a command up to the shell's next operator, with examples for placeholders.
fn arguments(command: &str) -> Vec<String> {
    let shell = |word: &&str| !["|", "<", ">", "#"].iter().any(|sign| word.starts_with(sign));
    let example = |word: &str| match word {
        "ID" => "7".to_owned(),
        word => word.replace('…', "1"),
    };
    command.split_whitespace().take_while(shell).map(example).collect()
}

/// The arguments that `ctl` gets from a command with `kubectl rds`.
fn passed_by_plugin(command: &str) -> Option<Vec<String>> {
    let mut words = arguments(command.split_once("kubectl rds ")?.1);
    if words.first()? == "--driver-namespace" {
        words = words.into_iter().skip(2).collect();
    }
    if words.first()? == "ctl" {
        words.remove(0);
    }
    (!PLUGIN_COMMANDS.contains(&words.first()?.as_str())).then_some(words)
}

fn parse_mistake(command: &str, words: Vec<String>) -> Option<String> {
    let line = ["rds-csi", "ctl"].into_iter().map(str::to_owned).chain(words);
    let error = Arguments::try_parse_from(line).err()?;
    (error.kind() != ErrorKind::DisplayHelp).then(|| format!("{command}: {error}"))
}

/// The mistake in a command that runs `ctl` through `kubectl rds`.
fn plugin_mistake(command: &str) -> Option<String> {
    let words = passed_by_plugin(command)?;
    let has = |word: &str| words.iter().any(|known| known == word);
    if ["backup", "restore", "adopt", "rebuild"].into_iter().any(has) && !has("-") && !has("pair") {
        return Some(format!("needs `-` as its file, as it runs in a pod: {command}"));
    }
    parse_mistake(command, words)
}

/// The mistake in a command that runs `rds-csi ctl` through `kubectl exec`.
fn exec_mistake(command: &str) -> Option<String> {
    let (before, after) = command.split_once("rds-csi ctl ")?;
    let words = arguments(after);
    let has = |word: &str| words.iter().any(|known| known == word);
    if !before.contains("kubectl -n rds-csi") || !before.ends_with(" -- ") {
        return Some(format!("does not run in a pod: {command}"));
    }
    if has("-") && !has("backup") && !before.contains("exec -i ") {
        return Some(format!("needs `exec -i` to read its standard input: {command}"));
    }
    if (has("--node-is-off") || has("--cut")) && !has("--yes") && !before.contains("exec -it ") {
        return Some(format!("needs `exec -it` to ask for confirmation: {command}"));
    }
    parse_mistake(command, words)
}

fn ctl_mistake(command: &str) -> Option<String> {
    plugin_mistake(command).or_else(|| exec_mistake(command))
}

#[test]
fn ctl_commands_are_complete_and_valid() {
    let runs_ctl = |command: &str| command.contains("rds-csi ctl ") || passed_by_plugin(command).is_some();
    let mut tried = 0;
    for name in PAGES {
        let page = Page::read(name);
        tried += page.commands.iter().filter(|command| runs_ctl(command)).count();
        let found: Vec<_> = page.commands.iter().filter_map(|command| ctl_mistake(command)).collect();
        expect_none(name, &found);
    }
    assert!(tried > 40, "only {tried} commands were found");
    let exec = "kubectl -n rds-csi exec sts/rds-csi-controller -- rds-csi ctl";
    for wrong in [
        "rds-csi ctl status".to_owned(),
        format!("{exec} state"),
        format!("{exec} restore - < file"),
        format!("{exec} detach pvc-1 node-a --node-is-off"),
        "kubectl rds state".to_owned(),
        "kubectl rds --driver-namespace other state".to_owned(),
        "kubectl rds backup ledger.backup".to_owned(),
    ] {
        assert!(ctl_mistake(&wrong).is_some(), "{wrong}");
    }
}

#[test]
fn the_readme_has_the_commands_of_the_installation() {
    let (readme, installation) = (Page::read("README.md").script, Page::read("docs/install.md").script);
    assert!(!installation.is_empty() && readme.ends_with(&installation), "{readme:#?}");
}

#[test]
fn the_tutorial_has_the_commands_of_the_installation() {
    let (mut tutorial, installation) =
        (Page::read("docs/tutorial.md").script, Page::read("docs/install.md").script);
    tutorial.retain(|command| installation.contains(command));
    assert_eq!(tutorial, installation);
}

#[test]
fn every_page_is_checked() {
    for directory in ["docs", "docs/develop"] {
        for entry in fs::read_dir(root().join(directory)).expect(directory) {
            let name = format!("{directory}/{}", entry.expect("an entry").file_name().to_string_lossy());
            if name.ends_with(".md") && name != GENERATED_PAGE {
                assert!(PAGES.contains(&name.as_str()), "add {name} to PAGES");
            }
        }
    }
}

/// `my-values.yaml` of docs/routeros.md.
pub(crate) fn example_values() -> String {
    fs::read_to_string(root().join("examples/routeros/values.yaml")).expect("the values for RouterOS")
}

fn values_with_snapshots() -> String {
    fs::read_to_string(root().join("tests/deploy/values/linux.yaml")).expect("the values for a Linux server")
}

/// The `--set` arguments of a command.
pub(crate) fn sets(command: &str) -> Vec<&str> {
    let words: Vec<_> = command.split_whitespace().collect();
    words.windows(2).filter(|pair| pair[0] == "--set").map(|pair| pair[1]).collect()
}

/// Whether Helm installs or upgrades the chart.
pub(crate) fn uses_chart(command: &str) -> bool {
    command.starts_with("helm ") && (command.contains(CHART) || command.contains(" CHART "))
}

#[test]
fn helm_accepts_the_commands() {
    // `build.rs` runs this installation, with the files that it needs.
    let installation = Page::read("docs/install.md").script;
    let mut tried = 0;
    for name in PAGES {
        for command in Page::read(name).commands.iter().filter(|command| !installation.contains(command)) {
            assert!(!command.contains("deploy/chart"), "{name}: does not use {CHART}: {command}");
            if !uses_chart(command) {
                continue;
            }
            let ways = ["--values my-values.yaml", "--reset-then-reuse-values"];
            assert!(ways.iter().any(|way| command.contains(way)), "{name}: loses the values: {command}");
            // Recovery and backups need a Linux server, and backups also the snapshot CRDs.
            let needed = matches!(name, "docs/backups.md" | "docs/dead-nodes.md")
                .then_some(["appliance.kind=linux", "snapshots.enabled=true"]);
            render_values(
                &example_values(),
                &Vec::from_iter(sets(command).into_iter().chain(needed.into_iter().flatten())),
            );
            tried += 1;
        }
    }
    assert!(tried > 5, "only {tried} commands were found");
}

/// The path of a chart value that `span` begins with, if it looks like one.
fn value_path<'a>(span: &'a str, values: &Value) -> Option<&'a str> {
    let path = span.split(':').next()?;
    let is_path = path.split('.').count() > 1
        && path.split('.').all(|part| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric()));
    let is_value = values.get(path.split('.').next()?).is_some();
    (is_path && is_value && path != "rds.csi.srvlab.io").then_some(path)
}

#[test]
fn named_values_exist_in_the_chart() {
    let values = values_of_chart();
    let is_there = |path: &&str| match path.split('.').collect::<Vec<_>>()[..] {
        ["appliances", _] | ["appliances", _, "topology" | "exclusiveVolumePaths"] => true,
        ["appliances", _, name] => values["appliance"].get(name).is_some(),
        _ => values.pointer(&format!("/{}", path.replace('.', "/"))).is_some(),
    };
    let mut tried = 0;
    for name in PAGES {
        let page = Page::read(name);
        let paths: Vec<_> = page.spans.iter().filter_map(|span| value_path(span, &values)).collect();
        tried += paths.len();
        let unknown = paths.iter().filter(|path| !is_there(path)).map(|path| (*path).to_owned());
        expect_none(name, &unknown.collect::<Vec<_>>());
    }
    assert!(tried > 30, "only {tried} values were found");
}

/// Checks objects against their types, and values by rendering them after `base_values`. Returns the number
/// of documents.
fn check_example(name: &str, yaml: &str, base_values: &str) -> usize {
    let documents: Vec<Value> = serde_saphyr::from_multiple(yaml).expect("YAML");
    for document in &documents {
        if document.get("kind").is_some() {
            expect_none(name, &mistakes(document));
        } else {
            let yaml = yaml.replace("ssh-ed25519 AAAA...", HOST_KEY);
            render_values(&format!("{base_values}\n{yaml}"), &[]);
        }
    }
    documents.len()
}

#[test]
fn examples_are_valid() {
    let mut tried = 0;
    for name in PAGES {
        for yaml in Page::read(name).yaml {
            let base = if yaml.contains("schedules:") { values_with_snapshots() } else { example_values() };
            tried += check_example(name, &yaml, &base);
        }
    }
    assert!(tried >= 8, "only {tried} examples were found");
    for directory in EXAMPLES {
        let mut tried = 0;
        for entry in fs::read_dir(root().join("examples").join(directory)).expect(directory) {
            let path = entry.expect("an entry").path();
            if path.extension().is_some_and(|extension| extension == "yaml") {
                let yaml = fs::read_to_string(&path).expect("an example");
                tried += check_example(&path.to_string_lossy(), &yaml, "");
            }
        }
        assert!(tried > 0, "examples/{directory} has no example");
    }
}

/// Appends all sources below `directory`, with string literals that continue on the next line joined.
fn sources(directory: &Path, into: &mut String) {
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            sources(&path, into);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(&path).expect("a source");
            let mut joined = source.split("\\\n");
            *into += joined.next().unwrap_or_default();
            joined.for_each(|rest| *into += rest.trim_start());
        }
    }
}

/// Users search for the exact text of a message.
#[test]
fn documented_messages_are_in_the_source() {
    let mut all = String::new();
    for directory in ["src", "storage/src"] {
        sources(&root().join(directory), &mut all);
    }
    let is_message = |span: &&String| {
        span.contains(' ')
            && !["kubectl ", "rds-csi ", "helm "].iter().any(|program| span.contains(program))
            && !KUBERNETES_MESSAGES.contains(&span.as_str())
    };
    let is_in_source = |span: &&String| {
        let parts = span.replace("NODE", "…").replace("controller-1", "…").replace("controller-2", "…");
        parts.split('…').map(str::trim).filter(|part| !part.is_empty()).all(|part| all.contains(part))
    };
    let mut tried = 0;
    for name in ["docs/troubleshooting.md", "docs/kubevirt-migration.md"] {
        let page = Page::read(name);
        let messages: Vec<_> = page.first_cells.iter().filter(is_message).collect();
        tried += messages.len();
        let unknown = messages.into_iter().filter(|span| !is_in_source(span)).cloned();
        expect_none(name, &unknown.collect::<Vec<_>>());
    }
    assert!(tried > 20, "only {tried} messages were found");
}

/// After a refused snapshot, KubeVirt keeps the guest frozen until this deadline.
#[test]
fn the_snapshot_of_a_vm_has_a_short_deadline() {
    let yaml = fs::read_to_string(root().join("examples/snapshots/vm-snapshot.yaml")).expect("the example");
    let snapshot: Value = serde_saphyr::from_str(&yaml).expect("YAML");
    let deadline = snapshot["spec"]["failureDeadline"].as_str();
    let seconds = deadline.and_then(|text| text.strip_suffix('s')?.parse::<u32>().ok());
    assert!(matches!(seconds, Some(1..=60)), "{deadline:?}");
}
