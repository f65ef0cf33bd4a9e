//! Logs to standard error: readable text on a terminal, JSON otherwise.

mod repeated;

use std::io::{self, IsTerminal, Write};

use clap::{Args, ValueEnum};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::choice::Choice;
use repeated::Repeated;

const LEVELS: &str = "error, warn, info, debug, trace and off";
/// The modules that a filter may name without a level: the program's own, and libraries with useful logs.
const MODULES: [&str; 40] = [
    "appliance",
    "axum",
    "backend",
    "backoff",
    "bounded_http",
    "certificates",
    "commands",
    "controller",
    "csi",
    "ctl",
    "h2",
    "hyper",
    "hyper_util",
    "kube",
    "kube_client",
    "kube_runtime",
    "lab",
    "linux",
    "mio",
    "node",
    "observer",
    "openraft",
    "planted",
    "rds_csi",
    "replica",
    "routeros_simulator",
    "russh",
    "rustls",
    "schedules",
    "server_admin",
    "sled",
    "state_machine",
    "storage",
    "storage_server",
    "tasks",
    "text",
    "tls",
    "tonic",
    "tower",
    "types",
];
/// Released filters select the commands as modules of `commands`. Each has its place beside it.
const COMMANDS: [(&str, &str); 5] = [
    ("commands::cluster_certificates", "certificates::command"),
    ("commands::ctl", "ctl"),
    ("commands::server", "server_admin"),
    ("commands::services", "controller::command"),
    ("commands::services", "node::command"),
];

#[derive(Debug, Clone, Args)]
pub struct LoggingArguments {
    /// Format of the log
    #[arg(long, value_parser = Choice::<LogFormat>::new(), value_name = "FORMAT", default_value = "auto",
        global = true)]
    pub log_format: LogFormat,
    /// Log level, or levels by module such as `info,replica=debug` [default: info]. Levels: error, warn,
    /// info, debug, trace and off. At info, openraft logs only warnings, unless the filter names it
    #[arg(long, value_name = "FILTER", env = "RDS_CSI_LOG", global = true)]
    pub log: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// `human` on a terminal, `json` otherwise.
    #[default]
    Auto,
    /// Readable text.
    Human,
    /// One JSON object per line.
    Json,
}

/// Starts logging for the whole process, with `default_filter` if the arguments have none.
pub fn start(arguments: &LoggingArguments, default_filter: &str) -> Result<(), String> {
    let wanted = arguments.log.as_deref().filter(|text| !text.trim().is_empty()).unwrap_or(default_filter);
    let filter =
        directives(wanted).and_then(|text| EnvFilter::try_new(text).map_err(|error| error.to_string()));
    let filter = filter.map_err(|mistake| format!("--log (RDS_CSI_LOG): {wanted:?}: {mistake}"))?;
    let on_terminal = io::stderr().is_terminal();
    let is_human = match arguments.log_format {
        LogFormat::Auto => on_terminal,
        LogFormat::Human => true,
        LogFormat::Json => false,
    };
    // The subscriber would report a failed write with `eprintln!`, which panics if standard error is closed.
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| StandardError)
        .log_internal_errors(false);
    let started = if is_human {
        builder.with_ansi(on_terminal).finish().with(Repeated::default()).try_init()
    } else {
        builder.json().flatten_event(true).finish().with(Repeated::default()).try_init()
    };
    started.map_err(|error| format!("cannot start logging: {error}"))
}

/// Standard error without write errors: the program has to keep working after its log's reader is gone.
struct StandardError;

impl Write for StandardError {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _ = io::stderr().write_all(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Checks and normalizes a filter for `EnvFilter`, which accepts any word as a module: with a misspelt level
/// it would log nothing.
fn directives(text: &str) -> Result<String, String> {
    let mut general = None;
    let mut directives = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let is_plain = !part.contains(['[', ']', '{', '}']);
        let directive = match part.rsplit_once('=') {
            Some((module, wanted)) if is_plain => {
                let wanted = level(wanted)
                    .ok_or_else(|| format!("{:?} is not a level: use {LEVELS}", wanted.trim()))?;
                format!("{}={wanted}", module.trim())
            }
            None if is_plain => match level(part) {
                Some(wanted) => {
                    general = Some(wanted);
                    wanted.to_string()
                }
                None if is_module(part) => part.to_owned(),
                None => return Err(format!("{part:?} is not a level or a module; the levels are {LEVELS}")),
            },
            Some(_) | None => part.to_owned(),
        };
        // `rds_csi` selects the packages of the program's commands.
        match directive.strip_prefix("rds_csi") {
            Some(rest) => {
                directives.extend(with_commands(format!("commands{rest}")));
                directives.push(format!("lab{rest}"));
            }
            None => directives.extend(with_commands(directive)),
        }
    }
    // At `info`, openraft logs a hundred lines per second on a replica without a quorum.
    if general == Some(LevelFilter::INFO) && !directives.iter().any(|one| one.starts_with("openraft")) {
        directives.push("openraft=warn".to_owned());
    }
    Ok(directives.join(","))
}

/// The directive, and the same for each of the [`COMMANDS`] that it selects.
fn with_commands(directive: String) -> Vec<String> {
    let (module, level) = directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
    let mut directives = vec![directive.clone()];
    for (name, place) in COMMANDS {
        if module == "commands" {
            directives.push(format!("{place}{level}"));
        } else if let Some(rest) = directive.strip_prefix(name) {
            directives.push(format!("{place}{rest}"));
        }
    }
    directives
}

fn level(word: &str) -> Option<LevelFilter> {
    let word = word.trim();
    if word.eq_ignore_ascii_case("warning") { Some(LevelFilter::WARN) } else { word.parse().ok() }
}

/// Whether `word` is one of [`MODULES`] or a path inside one.
fn is_module(word: &str) -> bool {
    let root = word.split("::").next().unwrap_or_default();
    MODULES.contains(&root)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_ignore_case_and_spaces() {
        for (text, read) in [
            ("info", "info,openraft=warn"),
            (" INFO ", "info,openraft=warn"),
            ("warning", "warn"),
            ("Warn", "warn"),
            ("debug", "debug"),
            ("off", "off"),
            ("info, replica = Debug", "info,replica=debug,openraft=warn"),
            ("info,openraft=info", "info,openraft=info"),
            ("warn,openraft::raft=debug", "warn,openraft::raft=debug"),
            ("replica", "replica"),
            ("rds_csi::ctl=debug", "commands::ctl=debug,ctl=debug,lab::ctl=debug"),
            ("commands::server::setup", "commands::server::setup,server_admin::setup"),
            (
                "commands=warn",
                "commands=warn,certificates::command=warn,ctl=warn,server_admin=warn,controller::command=warn,node::command=warn",
            ),
            ("info,[call{id=3}]=debug", "info,[call{id=3}]=debug,openraft=warn"),
        ] {
            assert_eq!(directives(text).as_deref(), Ok(read), "{text:?}");
            assert!(EnvFilter::try_new(read).is_ok(), "{read}");
        }
    }

    #[test]
    fn an_unknown_level_or_module_is_refused() {
        for text in ["verbose", "err", "info,verbose", "wran", "replica=verbose", "inof,replica=debug"] {
            let mistake = directives(text).unwrap_err();
            assert!(mistake.contains("error, warn, info, debug, trace"), "{text}: {mistake}");
        }
    }

    #[test]
    fn every_crate_of_the_program_is_a_known_module() {
        let crates = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).unwrap();
        for path in crates.map(|entry| entry.unwrap().path().join("Cargo.toml")).filter(|path| path.exists())
        {
            let manifest: toml::Table = std::fs::read_to_string(&path).unwrap().parse().unwrap();
            let name = manifest["package"]["name"].as_str().unwrap().replace('-', "_");
            // The kubectl plugin is another program.
            assert!(is_module(&name) || name == "kubectl_rds", "{name}");
        }
    }
}
