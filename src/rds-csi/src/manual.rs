//! The man page and the completions for shells, both made from the command line's definition.

use std::io::{self, Write};

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;

use crate::arguments::Arguments;

pub(crate) fn completions(shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "rds-csi", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// One page, with a section for each command.
pub(crate) fn man_page() -> io::Result<String> {
    let (mut program, mut page) = (Arguments::command().disable_help_subcommand(true), Vec::new());
    program.build();
    let man = Man::new(program.clone());
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    write_commands(&program, &mut page)?;
    Ok(String::from_utf8_lossy(&page).into_owned())
}

fn write_commands(parent: &Command, page: &mut Vec<u8>) -> io::Result<()> {
    for command in
        parent.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help")
    {
        // A flag of several commands stands once, at the command that has them.
        let is_inherited =
            |flag: &clap::Arg| parent.get_arguments().any(|other| other.get_id() == flag.get_id());
        let own = command.clone().mut_args(|flag| if is_inherited(&flag) { flag.hide(true) } else { flag });
        let (man, mut sections) = (Man::new(own), Vec::new());
        man.render_synopsis_section(&mut sections)?;
        man.render_description_section(&mut sections)?;
        man.render_options_section(&mut sections)?;
        writeln!(page, ".SH \"{}\"", command.get_bin_name().unwrap_or(command.get_name()))?;
        for line in String::from_utf8_lossy(&sections).lines() {
            writeln!(page, "{}", if line.starts_with(".SH ") { ".PP" } else { line })?;
        }
        write_commands(command, page)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_have_the_innermost_commands_and_their_flags() {
        let page = man_page().unwrap();
        for part in [".TH rds-csi 1", ".SH \"rds-csi ctl replicas add\"", "node\\-is\\-off"] {
            assert!(page.contains(part), "{part} is not in {page}");
        }
        assert_eq!(page.matches("Addresses of the replicas").count(), 1, "{page}");
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            assert!(completions(shell).contains("node-is-off"), "{shell}");
        }
    }
}
