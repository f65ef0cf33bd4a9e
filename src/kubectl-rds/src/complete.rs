//! Shell completion. kubectl runs [`PROGRAM`] with the words after `rds`, of which the last one is incomplete or empty. The
//! answer has a line for each choice, and a last line with a directive for the shell.

use clap::{Arg, ArgAction, Command, ValueHint};

/// The name under which the plugin completes: that of a link to it.
pub(crate) const PROGRAM: &str = "kubectl_complete-rds";

const WITH_FILES: &str = ":0\n";
const WITHOUT_FILES: &str = ":4\n";

/// The commands of `rds-csi ctl`. `tests/plugin` compares them with its help.
const CTL: [(&str, &str); 21] = [
    ("status", "Show the replicas and the leader"),
    ("pools", "List the pools"),
    ("pair", "Show a mirrored pair, or change its primary"),
    ("volumes", "List the volumes"),
    ("volume", "Show one volume"),
    ("snapshots", "List the snapshots"),
    ("migrations", "List running and recent migrations"),
    ("nodes", "List the nodes"),
    ("top", "Show the I/O of the volumes"),
    ("trash", "List the deleted and replaced data that can come back"),
    ("purge", "Remove an entry of the trash for good"),
    ("orphans", "List orphaned volumes and snapshots"),
    ("hotplug", "List attachment pods that cannot be deleted yet"),
    ("detach", "Force-detach volumes from a node"),
    ("recover", "Have a dead node's pods and VMs started elsewhere"),
    ("drill", "Measure a change of leader"),
    ("replicas", "List or change the members of the cluster"),
    ("backup", "Write a backup of the ledger"),
    ("restore", "Load a backup of the ledger"),
    ("adopt", "Import volumes that the ledger lacks"),
    ("rebuild", "Rebuild a lost ledger"),
];

pub(crate) fn choices(plugin: Command, words: &[String]) -> String {
    let (last, before) = words.split_last().map_or(("", words), |(last, before)| (last, before));
    let mut root = plugin.subcommands(CTL.map(|(name, about)| of_ctl(name).about(about)));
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

/// With the flag that all of them have.
fn of_ctl(name: &'static str) -> Command {
    let output =
        Arg::new("output").short('o').long("output").help("Output format").value_parser(["table", "json"]);
    Command::new(name).arg(output.action(ArgAction::Set))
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
