//! Shell completion. kubectl runs [`PROGRAM`] with the words after `rds`, of which the last one is incomplete or empty. The
//! answer has a line for each choice, and a last line with a directive for the shell.

use clap::{Arg, ArgAction, Command, ValueHint};

use crate::ctl;

/// The name under which the plugin completes: that of a link to it.
pub(crate) const PROGRAM: &str = "kubectl_complete-rds";

const WITH_FILES: &str = ":0\n";
const WITHOUT_FILES: &str = ":4\n";

pub(crate) fn choices(plugin: Command, words: &[String]) -> String {
    let (last, before) = words.split_last().map_or(("", words), |(last, before)| (last, before));
    let is_missing = |name: &str| !name.contains(' ') && plugin.find_subcommand(name).is_none();
    let others = Vec::from_iter(ctl::commands().filter(|(name, _)| is_missing(name)).map(of_ctl));
    let mut root = plugin.subcommands(others);
    root.build();
    // The flags that select the cluster are accepted everywhere.
    let flags = |command| {
        Command::get_arguments(command).chain(root.get_arguments().filter(|flag| takes_value(flag)))
    };
    let (mut command, mut awaits_value) = (&root, None);
    for word in before {
        if awaits_value.take().is_none() {
            awaits_value = flags(command).find(|flag| takes_value(flag) && names(flag).contains(word));
            command = command.find_subcommand(word).unwrap_or(command);
        }
    }
    let line = |name: &str, help: Option<String>| format!("{name}\t{}\n", help.unwrap_or_default());
    let mut lines: Vec<String> = match awaits_value {
        Some(flag) if is_file(flag) => return WITH_FILES.to_owned(),
        Some(flag) => {
            flag.get_possible_values().iter().map(|value| format!("{}\n", value.get_name())).collect()
        }
        None if last.starts_with('-') => flags(command)
            .filter_map(|flag| {
                Some(line(&format!("--{}", flag.get_long()?), flag.get_help().map(ToString::to_string)))
            })
            .collect(),
        None if command.get_positionals().any(is_file) => return WITH_FILES.to_owned(),
        None => (command.get_subcommands().filter(|one| !one.is_hide_set()))
            .map(|one| line(one.get_name(), one.get_about().map(ToString::to_string)))
            .collect(),
    };
    lines.retain(|line| line.starts_with(last));
    lines.sort();
    lines.dedup();
    lines.concat() + WITHOUT_FILES
}

/// Reads a command of `ctl` out of its help.
fn of_ctl((words, help): (&'static str, &'static str)) -> Command {
    let flag = |line: &'static str| {
        let (names, about) = line.trim_start().split_once("  ").unwrap_or((line.trim_start(), ""));
        let (short, rest) = names.split_once("--").filter(|_| names.starts_with('-'))?;
        let long = rest.split(' ').next().filter(|long| *long != "help")?;
        let action = if rest.contains('<') { ArgAction::Set } else { ArgAction::SetTrue };
        let flag = Arg::new(long).long(long).short(short.chars().nth(1)).help(about.trim()).action(action);
        Some(if long == "output" { flag.value_parser(ctl::FORMATS) } else { flag })
    };
    let below = ctl::commands()
        .filter(|(other, _)| other.rsplit_once(' ').is_some_and(|(parent, _)| parent == words));
    Command::new(words.rsplit(' ').next().unwrap_or(words))
        .about(help.lines().next().unwrap_or_default())
        .args(help.lines().filter(|line| !line.starts_with("        ")).filter_map(flag))
        .subcommands(below.map(of_ctl))
}

fn names(flag: &Arg) -> Vec<String> {
    let long = flag.get_long().map(|name| format!("--{name}"));
    long.into_iter().chain(flag.get_short().map(|letter| format!("-{letter}"))).collect()
}

fn takes_value(flag: &Arg) -> bool {
    flag.get_action().takes_values()
}

fn is_file(argument: &Arg) -> bool {
    argument.get_value_hint() == ValueHint::AnyPath || argument.get_id() == "kubeconfig"
}
