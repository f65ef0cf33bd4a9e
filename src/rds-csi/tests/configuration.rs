//! Checks that `docs/configuration.md` matches the settings structs, from which it is generated.
//!
//! To update it: `UPDATE_DOCS=1 cargo test -p rds-csi --test configuration`.

// Tests may panic.
#![allow(clippy::unwrap_used)]

use std::fmt::Write;
use std::path::Path;

use controller::ControllerConfig;
use node::NodeConfig;
use schemars::{JsonSchema, schema_for};
use serde_json::Value;
use storage_server::ServerConfig;

const INTRODUCTION: &str = "\
# Configuration

Controllers and node plugins read one TOML file each, which the Helm chart creates from its values. Unknown settings and
invalid values are refused at the start, and all of them are reported together. A chart value can have its own default.

This page is generated from the source code. To update it: `UPDATE_DOCS=1 cargo test -p rds-csi --test configuration`.
";

/// Generates the reference of one program.
struct Reference {
    definitions: Value,
    /// The chart's template of the settings file.
    template: &'static str,
    text: String,
}

/// The chart value that `template` writes to a setting, or that enables it.
fn chart_value(template: &'static str, section: &str, setting: &str) -> Option<&'static str> {
    let (mut present, mut condition) = ("", None);
    for line in template.lines().map(str::trim) {
        let value = line
            .split(".Values.")
            .nth(1)
            .or_else(|| line.split('$').find(|rest| rest.starts_with("appliance.")));
        let value = value.and_then(|rest| rest.split([' ', ')']).next());
        if line.starts_with('[') {
            (present, condition) = (line.trim_matches(['[', ']']), None);
        } else if line.starts_with("{{- end") {
            condition = None;
        } else if line.starts_with("{{") {
            condition = value.or(condition);
        } else if present == section && line.starts_with(&format!("{setting} = ")) {
            return value.or(condition);
        }
    }
    None
}

impl Reference {
    fn of<T: JsonSchema>(title: &str, start: &str, template: &'static str) -> String {
        let schema = serde_json::to_value(schema_for!(T)).unwrap();
        let definitions = schema["$defs"].clone();
        let mut reference = Self { definitions, template, text: format!("\n## {title}\n\n`{start}`\n") };
        reference.table("", &schema);
        reference.text
    }

    /// Follows references and `Option` to the schema of the value.
    fn resolve(&self, schema: &Value) -> Value {
        if let Some(name) = schema["$ref"].as_str().and_then(|path| path.strip_prefix("#/$defs/")) {
            return self.definitions[name].clone();
        }
        let alternatives = schema["anyOf"].as_array().into_iter().flatten();
        match alternatives.clone().find(|one| one["type"] != "null") {
            Some(one) => self.resolve(one),
            None => schema.clone(),
        }
    }

    /// Writes the settings of one table, then its subtables.
    fn table(&mut self, section: &str, schema: &Value) {
        let mut rows = Vec::new();
        let mut sections = Vec::new();
        for (name, property) in schema["properties"].as_object().into_iter().flatten() {
            let resolved = self.resolve(property);
            let is_required =
                schema["required"].as_array().is_some_and(|names| names.contains(&name.as_str().into()));
            let path = if section.is_empty() { name.clone() } else { format!("{section}.{name}") };
            let [items, entries] =
                ["items", "additionalProperties"].map(|inner| self.resolve(&resolved[inner]));
            if let Some(found) = subtable(&path, &resolved, &items, &entries) {
                let note = if is_required { "Required. " } else { "" };
                sections.push((found, format!("{note}{}", description(property))));
                continue;
            }
            let default = if is_required {
                "required".to_owned()
            } else if property["default"].is_null() {
                "none".to_owned()
            } else {
                format!("`{}`", property["default"])
            };
            let chart = chart_value(self.template, section, name).map(|value| format!(" Chart: `{value}`."));
            let chart = chart.unwrap_or_default();
            rows.push((
                !is_required,
                format!("| `{name}` | {} | {default} | {}{chart} |", kind(&resolved), description(property)),
            ));
        }
        rows.sort();
        if !rows.is_empty() {
            self.text += "\n| Setting | Type | Default | Meaning |\n|---|---|---|---|\n";
        }
        for (_, row) in rows {
            writeln!(self.text, "{row}").unwrap();
        }
        for ((heading, inner), note) in sections {
            // Does not repeat text that is in the comments of both the field and its type.
            let comment = description(&inner);
            let both = if comment.starts_with(note.trim_end_matches('.')) {
                comment
            } else if note.contains(&comment) {
                note
            } else {
                format!("{note}\n\n{comment}")
            };
            writeln!(self.text, "\n### `{heading}`\n\n{both}").unwrap();
            let path = heading.trim_matches(['[', ']']).to_owned();
            self.variants_or_table(&path, &inner);
        }
    }

    fn variants_or_table(&mut self, path: &str, schema: &Value) {
        let Some(variants) = schema["oneOf"].as_array() else { return self.table(path, schema) };
        for variant in variants {
            let mut variant = variant.clone();
            let kind = variant["properties"]["kind"]["const"].as_str().unwrap_or_default().to_owned();
            writeln!(self.text, "\nWith `kind = \"{kind}\"`: {}", description(&variant)).unwrap();
            if let Some(properties) = variant["properties"].as_object_mut() {
                properties.remove("kind");
            }
            self.table(path, &variant);
        }
    }
}

/// The heading and the schema of a setting that is a table, or an array or a map of tables.
fn subtable(path: &str, schema: &Value, items: &Value, entries: &Value) -> Option<(String, Value)> {
    let is_table = |schema: &Value| schema["properties"].is_object() || schema["oneOf"].is_array();
    if is_table(schema) {
        Some((format!("[{path}]"), schema.clone()))
    } else if is_table(items) {
        Some((format!("[[{path}]]"), items.clone()))
    } else if is_table(entries) {
        Some((format!("[{path}.NAME]"), entries.clone()))
    } else {
        None
    }
}

fn kind(schema: &Value) -> String {
    // An optional setting has two types, one of which is null.
    let types = schema["type"].as_array().into_iter().flatten();
    let name = types.clone().find(|one| *one != "null").unwrap_or(&schema["type"]);
    match name.as_str() {
        Some("array") => format!("list of {}s", kind(&schema["items"])),
        Some("object") => "table of strings".to_owned(),
        Some("integer") => "number".to_owned(),
        Some(other) => other.to_owned(),
        None => panic!("a setting has an unknown type: {schema}"),
    }
}

/// The comment in one line, for a table cell.
fn description(schema: &Value) -> String {
    let text = schema["description"].as_str().unwrap_or_default();
    text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|")
}

fn reference() -> String {
    let controller = "rds-csi controller --config FILE";
    let node = "rds-csi node --config FILE";
    format!(
        "{INTRODUCTION}{}{}{}",
        Reference::of::<ControllerConfig>(
            "Controller",
            controller,
            include_str!("../../../deploy/chart/templates/controller/config.yaml")
        ),
        Reference::of::<NodeConfig>(
            "Node plugin",
            node,
            include_str!("../../../deploy/chart/templates/node/config.yaml")
        ),
        Reference::of::<ServerConfig>("Linux server", "/etc/rds-csi/storage-server.toml", ""),
    )
}

#[test]
fn the_reference_matches_the_structs() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/configuration.md");
    let expected = reference();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &expected).unwrap();
    }
    let found = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        found == expected,
        "docs/configuration.md does not match the settings structs; update it with:\n  \
         UPDATE_DOCS=1 cargo test -p rds-csi --test configuration"
    );
}

#[test]
fn every_setting_has_a_description_and_a_default_or_is_required() {
    for row in reference().lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.trim_matches('|').split(" | ").map(str::trim).collect();
        assert!(cells.len() == 4 && cells.iter().all(|cell| !cell.is_empty()), "{row}");
    }
}
