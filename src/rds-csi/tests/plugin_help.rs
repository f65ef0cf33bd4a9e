//! Checks that the kubectl plugin has the present help of `ctl`'s commands, which it shows without a cluster.
//!
//! To update it: `UPDATE_DOCS=1 cargo test -p rds-csi --test plugin_help`.
#![cfg(test)]

use std::path::Path;

use clap::{Command, CommandFactory};
use rds_csi::Arguments;

/// In a controller's pod, these have their defaults.
const HIDDEN: [&str; 5] = ["config", "endpoint", "ca", "cert", "key"];
const FORMATS: &str = "Output format: table, json or yaml; wide is the table, which has all columns";

fn sections(parent: &Command, before: &str) -> String {
    let shown = parent.get_subcommands().filter(|one| !one.is_hide_set() && one.get_name() != "help");
    let section = |one: &Command| {
        let words = format!("{before}{}", one.get_name());
        let help = one.clone().render_help().to_string();
        let help = String::from_iter(help.lines().flat_map(|line| [line.trim_end(), "\n"]));
        format!("==> {words}\n{help}{}", sections(one, &format!("{words} ")))
    };
    shown.map(section).collect()
}

#[test]
fn the_plugin_has_the_help_of_each_command() {
    let ctl = Arguments::command().find_subcommand("ctl").unwrap().clone();
    let mut ctl = ctl.bin_name("kubectl rds").term_width(0).mut_args(|flag| match flag.get_id().as_str() {
        "output" => flag.help(FORMATS).hide_possible_values(true),
        name if HIDDEN.contains(&name) => flag.hide(true),
        _ => flag,
    });
    ctl.build();
    // The plugin has a command of that name.
    let help = sections(&ctl, "").replace("kubectl rds rollback ", "kubectl rds ctl rollback ");
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../kubectl-rds/src/ctl-help.txt");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &help).unwrap();
    }
    assert!(std::fs::read_to_string(path).unwrap() == help, "update it as the first lines of this test say");
}
