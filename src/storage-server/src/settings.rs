//! The settings of a process that serves for weeks: they follow their file.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use appliance::Remedy;
use parking_lot::Mutex;

use crate::config::ServerConfig;

/// Reads the settings file, or returns its mistakes.
pub type ReadSettings = Arc<dyn Fn() -> Result<ServerConfig, Vec<String>> + Send + Sync>;

/// Why the settings in effect differ from the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Unapplied {
    Invalid(String),
    /// The names of changed settings that a process reads only at its start, and the command that restarts it.
    Fixed(Vec<&'static str>, String),
}

/// Dereferences to the settings in effect, so that there is no stale copy to read by mistake.
pub(crate) struct Settings {
    first: ServerConfig,
    read: Mutex<Option<ReadSettings>>,
    latest: Mutex<Latest>,
}

#[derive(Default)]
struct Latest {
    /// Never freed, as other threads may still read it. That costs about 200 bytes for each edit of the file.
    changed: Option<&'static ServerConfig>,
    unapplied: Option<Unapplied>,
}

impl Settings {
    pub(crate) fn new(first: ServerConfig) -> Self {
        Self { first, read: Mutex::default(), latest: Mutex::default() }
    }

    pub(crate) fn follow(&self, read: ReadSettings) {
        *self.read.lock() = Some(read);
    }

    /// Applies what the file has now. Returns what could not be applied.
    pub(crate) fn reload(&self) -> Option<Unapplied> {
        let read = self.read.lock().clone()?;
        let (found, mut latest) = (read(), self.latest.lock());
        let unapplied = match found {
            Err(mistakes) => Some(Unapplied::Invalid(mistakes.join("; "))),
            Ok(new) => {
                let (new, fixed) = self.with_fixed_settings(new);
                if new != *latest.changed.unwrap_or(&self.first) {
                    tracing::info!(settings = ?new, "applied changed settings");
                    latest.changed = Some(Box::leak(Box::new(new)));
                }
                (!fixed.is_empty()).then(|| Unapplied::Fixed(fixed, self.first.command(Remedy::EndLogins)))
            }
        };
        if let Some(why) = unapplied.as_ref().filter(|_| unapplied != latest.unapplied) {
            tracing::warn!(%why, "cannot apply changed settings");
        }
        latest.unapplied.clone_from(&unapplied);
        unapplied
    }

    /// Puts back the settings that cannot change, and names those that differed.
    fn with_fixed_settings(&self, new: ServerConfig) -> (ServerConfig, Vec<&'static str>) {
        let ServerConfig { directory, listen, state_directory, simulated_nvmet, pair, .. } =
            self.first.clone();
        let differences = [
            ("directory", new.directory != directory),
            ("listen", new.listen != listen),
            ("state_directory", new.state_directory != state_directory),
            ("simulated_nvmet", new.simulated_nvmet != simulated_nvmet),
            ("pair", new.pair != pair),
        ];
        let fixed = differences.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name).collect();
        (ServerConfig { directory, listen, state_directory, simulated_nvmet, pair, ..new }, fixed)
    }
}

impl Deref for Settings {
    type Target = ServerConfig;

    fn deref(&self) -> &ServerConfig {
        self.latest.lock().changed.unwrap_or(&self.first)
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        ServerConfig::fmt(self, formatter)
    }
}

impl fmt::Display for Unapplied {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid(mistakes) => write!(
                formatter,
                "{mistakes}; the last valid settings stay in effect, but a reboot or a restart of the exports would fail: correct the file"
            ),
            Self::Fixed(names, restart) => write!(
                formatter,
                "the change of {} applies only after a restart of the service; run {restart} on the server",
                names.join(" and ")
            ),
        }
    }
}
