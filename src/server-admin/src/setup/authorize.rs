//! `rds-csi storage-server authorize`: adds a key of the controllers, or makes it the only one.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use commands::output::print;
use storage_server::PublicKey;

use super::{login, system};
use crate::instance::Instance;
use crate::logins;

#[derive(Debug, Args)]
pub(crate) struct AuthorizeArguments {
    /// The public half of the key; - for standard input
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// Remove all other keys, and end the present logins. The key has to be authorized already
    #[arg(long)]
    only: bool,
    /// The file with the controllers' SSH keys [default: .ssh/authorized_keys of the pool's user]
    #[arg(long, value_name = "FILE")]
    authorized_keys: Option<PathBuf>,
    /// Check the key and the pool, and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl AuthorizeArguments {
    pub(crate) fn run(&self, instance: &Instance, settings: &Path) -> Result<()> {
        let config = crate::read(instance, settings).map_err(|mistakes| anyhow!(mistakes.join("; ")))?;
        let key = login::read_key(&self.key)?;
        let path = self.authorized_keys.clone().unwrap_or_else(|| instance.authorized_keys());
        let content =
            system::read(&path)?.with_context(|| format!("{} does not exist; run setup", path.display()))?;
        let text = String::from_utf8_lossy(&content);
        let lines = Vec::from_iter(text.lines().filter_map(|line| Some((line, split(line)?))));
        let own = lines.iter().find(|(_, (_, found))| *found == key).map(|(line, _)| line);
        let name = key.fingerprint();
        ensure!(
            own.is_some() || !self.only,
            "--only: the key {name} is not authorized yet, so no controller can be using it"
        );
        let done = match own {
            _ if self.dry_run => "can be authorized",
            None => {
                // The new key has to start the same command, under the same conditions.
                let options = lines.first().map(|(_, (options, _))| format!("{options}{key}"));
                system::append(&path, &options.unwrap_or_else(|| key.authorized_line()))?;
                "is authorized"
            }
            Some(_) if !self.only => "is authorized",
            Some(line) => {
                if lines.len() > 1 {
                    system::write(&path.with_extension("replaced"), &content, 0o600)?;
                    system::write(&path, format!("{line}\n").as_bytes(), 0o644)?;
                }
                logins::end(instance, config.pair.is_some())?;
                "is the only one"
            }
        };
        print(&format!("the key {name} {done}\n"))
    }
}

/// The options of a line of `authorized_keys`, and its key. The line may be written by hand.
fn split(line: &str) -> Option<(&str, PublicKey)> {
    let after_spaces = line.match_indices([' ', '\t']).map(|(at, _)| at + 1);
    let mut starts = [0].into_iter().chain(after_spaces).filter(|_| !line.trim_start().starts_with('#'));
    starts.find_map(|at| Some((&line[..at], PublicKey::parse(&line[at..]).ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_options_of_any_line_are_found() {
        let key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJdD7y3aLq454yWBdwLWbieU1ebz9/cu7/QEXn9OIeZJ";
        for options in ["", "restrict,command=\"/opt/rds-csi storage-server login\",from=\"192.0.2.*\" "] {
            let line = format!("{options}{key} a comment");
            assert_eq!(split(&line), Some((options, PublicKey::parse(key).unwrap())));
        }
        assert_eq!(split(&format!("# {key}")), None);
    }
}
