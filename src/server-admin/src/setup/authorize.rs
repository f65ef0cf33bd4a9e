//! `rds-csi storage-server authorize`: adds a key of the controllers, or makes it the only one.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use commands::output::print;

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
        let lines = storage_server::authorized_keys(&content);
        let own = lines.iter().find(|(_, found)| found.as_ref() == Ok(&key)).map(|(number, _)| *number);
        let name = key.fingerprint();
        ensure!(
            own.is_some() || !self.only,
            "--only: the key {name} is not authorized yet, so no controller can be using it"
        );
        let text = String::from_utf8_lossy(&content);
        let line = |number: u32| text.lines().nth(number as usize - 1).unwrap_or_default().to_owned();
        let done = match own {
            _ if self.dry_run => "can be authorized",
            None => {
                // Such as `from`, which an operator may have added.
                let options = lines.iter().find_map(|(number, other)| {
                    Some(line(*number).split_once(&other.as_ref().ok()?.to_string())?.0.to_owned())
                });
                system::append(
                    &path,
                    &options.map_or_else(|| key.authorized_line(), |options| format!("{options}{key}")),
                )?;
                "is authorized"
            }
            Some(_) if !self.only => "is authorized",
            Some(number) => {
                if lines.len() > 1 {
                    system::write(&path.with_extension("replaced"), &content, 0o600)?;
                    system::write(&path, format!("{}\n", line(number)).as_bytes(), 0o644)?;
                }
                logins::end(instance, config.pair.is_some())?;
                "is the only one"
            }
        };
        print(&format!("the key {name} {done}\n"))
    }
}
