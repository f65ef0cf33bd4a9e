//! `kubectl rds page`: forwards a local port to the leader's status page.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use proto::status::Report;

use crate::kubectl::{self, Kubectl};
use crate::say;

const PORT_IN_POD: u16 = 9880;
const OPENER: &str = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The port on this machine; 0 is any free one
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// Only print the address
    #[arg(long)]
    no_browser: bool,
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let namespace = kubectl.driver_namespace()?;
    let Report { reply, .. } = kubectl.controller()?.ctl(&["status"])?;
    // Without a leader, each controller shows what it knows.
    let id = reply.leader_id.unwrap_or(reply.responder_id);
    let pod = &reply
        .replicas
        .iter()
        .find(|one| one.id == id)
        .context("the controllers have formed no cluster yet")?
        .name;
    ensure!(
        kubectl.settings_of(&namespace, pod)?.contains_key("status_page_address"),
        "the page is off; set the chart's value controller.statusPage to true"
    );
    let ports = format!("{}:{PORT_IN_POD}", options.port);
    let mut command = kubectl.command();
    command.args([
        "port-forward",
        "--namespace",
        &namespace,
        "--address=127.0.0.1",
        &format!("pod/{pod}"),
        &ports,
    ]);
    let mut forward = kubectl::spawn(command.stdout(Stdio::piped()))?;
    // To its end, as kubectl writes a line for each connection.
    for line in BufReader::new(forward.stdout.take().context("kubectl has no output")?).lines() {
        let line = line?;
        let Some(address) = line.strip_prefix("Forwarding from ").and_then(|rest| rest.split(' ').next())
        else {
            continue;
        };
        let url = format!("http://{address}/");
        say(&format!("The page of {pod} is at {url} until you press Ctrl-C."))?;
        if !options.no_browser {
            // It may last as long as the browser. Without one, the address is enough.
            std::thread::spawn(move || {
                Command::new(OPENER).arg(url).stdout(Stdio::null()).stderr(Stdio::null()).status()
            });
        }
    }
    forward.wait()?;
    bail!("the connection to {pod} has ended")
}
