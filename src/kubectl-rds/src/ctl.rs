//! The commands that are passed to `rds-csi ctl` in a controller's pod. Their help needs no cluster.

use std::process::{ExitCode, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::kubectl::{self, Kubectl};
use crate::print;

/// The help of each command, after a line with [`HEADING`] and its words. A test of `rds-csi` writes the file.
const HELP: &str = include_str!("ctl-help.txt");
const HEADING: &str = "==> ";
pub(crate) const FORMATS: [&str; 4] = ["table", "wide", "json", "yaml"];

/// The words and the help of each command and subcommand.
pub(crate) fn commands() -> impl Iterator<Item = (&'static str, &'static str)> {
    HELP.split(HEADING).filter_map(|section| section.split_once('\n'))
}

/// For the plugin's own help, which has the commands in `own` already.
pub(crate) fn overview(own: &[&str]) -> String {
    let listed = commands().filter(|(name, _)| !name.contains(' ') && !own.contains(name));
    listed.map(|(name, help)| format!("  {name:18}  {}\n", help.lines().next().unwrap_or_default())).collect()
}

pub(crate) fn run(kubectl: &Kubectl, words: &[String]) -> Result<ExitCode> {
    let words = command_first(words);
    if let Some(help) = help_for(&words) {
        return print(help).map(|()| ExitCode::SUCCESS);
    }
    check_files(&words)?;
    let (words, is_yaml) = with_formats_of_ctl(&words);
    let words = with_former_names(&words);
    let words = Vec::from_iter(words.iter().map(String::as_str));
    if !is_yaml {
        return kubectl.controller()?.pass_through(&words, Stdio::inherit());
    }
    let is_stream =
        words.first() == Some(&"backup") || words.iter().any(|word| ["--watch", "-w"].contains(word));
    ensure!(!is_stream, "-o yaml: is not for backup or --watch");
    let output = tempfile::tempfile()?;
    let status = kubectl.controller()?.pass_through(&words, output.try_clone()?.into())?;
    let text = kubectl::read(output)?;
    if !text.is_empty() {
        let document: Value =
            serde_json::from_str(&text).with_context(|| format!("ctl printed no JSON: {text}"))?;
        print(&serde_saphyr::to_string(&document)?)?;
    }
    Ok(status)
}

/// `None` leaves the question to the controller, which may be of a later release.
fn help_for(words: &[&str]) -> Option<&'static str> {
    words.iter().find(|word| ["--help", "-h"].contains(word))?;
    let matching = commands().filter(|(name, _)| words.starts_with(&Vec::from_iter(name.split(' '))));
    matching.max_by_key(|(name, _)| name.len()).map(|(_, help)| help)
}

/// Translates what users of kubectl type. Lists have all namespaces and all columns anyway. Also returns whether YAML was asked for.
fn with_formats_of_ctl<'a>(words: &[&'a str]) -> (Vec<&'a str>, bool) {
    let (mut translated, mut is_yaml, mut words) = (Vec::new(), false, words.iter().copied().peekable());
    while let Some(word) = words.next() {
        let is_own = |format: &&str| ["yaml", "wide"].contains(format);
        let format = match word {
            "-A" | "--all-namespaces" => continue,
            "-o" | "--output" => words.next_if(is_own),
            _ => ["--output=", "-o=", "-o"].iter().find_map(|start| word.strip_prefix(start)).filter(is_own),
        };
        is_yaml |= format == Some("yaml");
        translated.push(match format {
            Some("yaml") => "--output=json",
            Some(_) => "--output=table",
            None => word,
        });
    }
    (translated, is_yaml)
}

/// Moves the flags before `ctl`'s command behind it.
pub(crate) fn command_first(words: &[String]) -> Vec<&str> {
    let mut words: Vec<&str> = words.iter().map(String::as_str).skip_while(|word| *word == "ctl").collect();
    let mut flags = 0;
    while let Some(flag) = words.get(flags).filter(|word| word.starts_with('-')) {
        flags += if is_followed_by_value(flag) { 2 } else { 1 };
    }
    if flags < words.len() {
        words.rotate_left(flags);
    }
    words
}

/// For a flag that may precede the command.
fn is_followed_by_value(flag: &str) -> bool {
    let is_long = flag.starts_with("--") && !flag.contains('=');
    ["-o", "-n"].contains(&flag)
        || is_long && !["--watch", "--help", "--version", "--all-namespaces"].contains(&flag)
}

/// Before 0.4.0, `ctl` knows only `appliances` and `--appliance`. Later releases have them as aliases.
fn with_former_names(words: &[&str]) -> Vec<String> {
    let has_flag = matches!(words, ["pair" | "adopt" | "rebuild", ..]);
    let renamed = words.iter().copied().enumerate().map(|(index, word)| {
        let is_command = index == 0 && word == "pools";
        let is_flag = has_flag && (word == "--pool" || word.starts_with("--pool="));
        if is_command || is_flag { word.replacen("pool", "appliance", 1) } else { word.to_owned() }
    });
    renamed.collect()
}

/// A backup that was written to a path would stay in the pod.
fn check_files(words: &[&str]) -> Result<()> {
    let has_file = matches!(words, ["backup" | "restore" | "adopt" | "rebuild", ..]);
    ensure!(
        !has_file || words.iter().any(|word| ["-", "--from-json=-", "--help", "-h"].contains(word)),
        "this command runs in a controller's pod, which does not have your files; give `-` as the file and redirect, as in \
         `kubectl rds backup - > FILE` or `kubectl rds restore - < FILE`"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_formats_of_kubectl_are_translated() {
        for (line, expected, is_yaml) in [
            ("volumes -A -o yaml", "volumes --output=json", true),
            ("volumes --all-namespaces -owide", "volumes --output=table", false),
            ("volume yaml --output=yaml", "volume yaml --output=json", true),
            ("volume wide -o json", "volume wide -o json", false),
        ] {
            let found = with_formats_of_ctl(&Vec::from_iter(line.split(' ')));
            assert_eq!((found.0.join(" ").as_str(), found.1), (expected, is_yaml));
        }
    }

    #[test]
    fn an_older_controller_gets_the_names_that_it_knows() {
        for (line, expected) in [
            ("pools -o json", "appliances -o json"),
            ("pair --pool pools", "pair --appliance pools"),
            ("rebuild --pool=pool", "rebuild --appliance=pool"),
            ("volumes pools --pool", "volumes pools --pool"),
        ] {
            assert_eq!(with_former_names(&Vec::from_iter(line.split(' '))).join(" "), expected);
        }
    }

    #[test]
    fn a_path_that_would_be_in_the_pod_is_refused() {
        assert!(check_files(&["backup", "ledger.backup"]).is_err());
        assert!(check_files(&["backup", "-"]).is_ok());
        let words = ["ctl", "--deadline", "60", "-ojson", "backup", "file"].map(str::to_owned);
        assert!(check_files(&command_first(&words)).is_err());
        assert!(check_files(&["volume", "backup"]).is_ok());
        assert!(check_files(&["pair", "adopt"]).is_ok());
    }
}
