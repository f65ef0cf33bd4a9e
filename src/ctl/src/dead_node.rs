//! `ctl recover`: recovers the pods of a dead node (docs/dead-nodes.md).

use std::io;
use std::time::Duration;

use clap::Args;
use commands::Failure;
use commands::table::Table;
use proto::operator::v1::{RecoverNodeReply, RecoverNodeRequest};

use super::access::Access;
use super::{OutputFormat, call, confirm, format_as};

#[derive(Debug, Args)]
pub(super) struct Recover {
    /// The dead node
    node: String,
    /// Only show what would happen to each pod; also for a healthy node
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask for the node's name
    #[arg(long)]
    yes: bool,
}

impl Recover {
    pub(super) async fn run(
        &self,
        access: &Access,
        deadline: Duration,
        output: OutputFormat,
    ) -> Result<String, Failure> {
        let ask = async |apply: bool| {
            let request = RecoverNodeRequest { node_id: self.node.clone(), apply };
            call::any_replica(access, deadline, async |client: &mut call::Client| {
                client.recover_node(request.clone()).await
            })
            .await
        };
        let mut reply = ask(self.yes).await?;
        if !self.yes && !self.dry_run && has(&reply, "recoverable") {
            let warning = text::printable(&render(&reply))
                + "The recoverable pods are cut off from their volumes and deleted. They lose what they have not written yet.";
            confirm::by_node_name(&self.node, &warning, &mut io::stdin().lock(), &mut io::stderr())?;
            reply = ask(true).await?;
        }
        let text = format_as(output, &reply, render)?;
        if self.dry_run || !has(&reply, "left alone") {
            return Ok(text);
        }
        commands::output::print(&text::printable(&text))?;
        Err(anyhow::anyhow!("node {} keeps the pods that are left alone", self.node).into())
    }
}

fn has(reply: &RecoverNodeReply, state: &str) -> bool {
    reply.pods.iter().any(|pod| pod.state == state)
}

fn render(reply: &RecoverNodeReply) -> String {
    let mut table = Table::new(["POD", "STATE", "REASON"]);
    for pod in &reply.pods {
        let name = match pod.name.as_str() {
            "" => format!("none, volume {}", pod.volume_ids.join(" ")),
            name => format!("{}/{name}", pod.namespace),
        };
        table.row([name, pod.state.clone(), pod.reason.clone()]);
    }
    let hint = if has(reply, "pending") {
        "The leader goes on with the pending pods; `nodes` shows how far it is.\n"
    } else {
        ""
    };
    table.render_or("The node has no pod with a volume of this driver.") + hint
}
