//! `ctl detach`: force-detaches volumes from a node (docs/design.md, Proof of detachment).
//!
//! On a running node, `--node-is-off` can destroy data and `--cut` stops the volume's users. So the operator has to confirm
//! either by typing the node's name.

use std::io::{self, BufRead, Write};
use std::time::Duration;

use clap::Args;
use commands::Failure;
use proto::operator::v1::{
    DetachVolumeReply, DetachVolumeRequest, ListVolumesReply, ListVolumesRequest, Volume,
};
use serde::Serialize;

use super::OutputFormat;
use super::access::Access;
use super::select::Selection;
use super::{call, confirm, format_as};

#[derive(Debug, Clone, Args)]
pub(super) struct Detach {
    /// The volume: its whole ID, or its claim or VM as NAMESPACE/NAME; with --all, the node
    #[arg(value_name = "VOLUME")]
    first: String,
    /// Node to detach from
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    node: Option<String>,
    /// Detach all volumes of the node: `detach --all NODE --node-is-off`
    #[arg(long, requires = "proof")]
    all: bool,
    /// Have the server cut the node off, which is safe even if it still runs: its I/O fails. Needs a Linux server
    #[arg(long, group = "proof")]
    cut: bool,
    /// Confirm that the node is powered off or disconnected from the storage server.
    /// If it still runs, two nodes write to the volume and destroy its data
    #[arg(long, group = "proof")]
    node_is_off: bool,
    /// Confirm the same for every machine that has used the node's name, after a node was cloned
    #[arg(long, requires = "node_is_off")]
    every_machine: bool,
    /// Do not ask for the node's name
    #[arg(long)]
    yes: bool,
    /// Namespace of the claim or VM
    #[arg(short, long, conflicts_with = "all")]
    namespace: Option<String>,
}

/// The result for one volume of `--all`.
#[derive(Debug, Serialize)]
struct Outcome {
    volume_id: String,
    was_attached: bool,
    /// Empty on success.
    error: String,
}

impl Detach {
    /// The node, and the volume unless `--all` is set.
    fn target(&self) -> (&str, Option<&str>) {
        match &self.node {
            Some(node) => (node, Some(&self.first)),
            None => (&self.first, None),
        }
    }

    fn node(&self) -> &str {
        self.target().0
    }

    pub(super) async fn run(
        &self,
        access: &Access,
        deadline: Duration,
        output: OutputFormat,
    ) -> Result<String, Failure> {
        if let (_, Some(name)) = self.target() {
            let selection = Selection { name: Some(name.to_owned()), namespace: self.namespace.clone() };
            let volume = selection.choose_for_change(access, deadline).await?;
            self.confirm(&text::printable(&format!("Volume {volume}")))?;
            let reply = self.detach(access, deadline, &volume.id).await?;
            return format_as(output, &reply, |reply| self.render(&volume.to_string(), reply));
        }
        // The controllers refuse the list if they do not know the node.
        let request =
            ListVolumesRequest { known_node_id: Some(self.node().to_owned()), ..Default::default() };
        let all = super::volumes::list_pages(request, access, deadline).await?;
        let volumes = volumes_of(self.node(), &all);
        if !volumes.is_empty() {
            self.confirm(&format!("{} volumes ({})", volumes.len(), volumes.join(", ")))?;
        }
        let mut outcomes = Vec::new();
        for volume_id in volumes {
            let (was_attached, error) = match self.detach(access, deadline, &volume_id).await {
                Ok(reply) => (reply.was_attached, String::new()),
                Err(failure) => (false, failure.to_string()),
            };
            outcomes.push(Outcome { volume_id, was_attached, error });
        }
        let text = format_as(output, &outcomes, |outcomes| self.render_all(outcomes))?;
        let failed = outcomes.iter().filter(|outcome| !outcome.error.is_empty()).count();
        if failed > 0 {
            commands::output::print(&text)?;
            return Err(
                anyhow::anyhow!("{failed} volumes were not detached from node {}", self.node()).into()
            );
        }
        Ok(text)
    }

    async fn detach(
        &self,
        access: &Access,
        deadline: Duration,
        volume: &str,
    ) -> Result<DetachVolumeReply, Failure> {
        let request = DetachVolumeRequest {
            volume_id: volume.to_owned(),
            node_id: self.node().to_owned(),
            node_is_off: self.node_is_off,
            every_machine_is_off: self.every_machine,
            cut: self.cut,
        };
        let detach = async |client: &mut call::Client| client.detach_volume(request.clone()).await;
        call::any_replica(access, deadline, detach).await
    }

    /// Without either flag there is no prompt: the controllers refuse the request and explain the flag.
    fn confirm(&self, what: &str) -> Result<(), Failure> {
        if (self.node_is_off || self.cut) && !self.yes {
            self.prompt(what, &mut io::stdin().lock(), &mut io::stderr())?;
        }
        Ok(())
    }

    fn prompt(&self, what: &str, input: &mut impl BufRead, output: &mut impl Write) -> Result<(), Failure> {
        let node = self.node();
        let danger = if self.cut {
            format!(
                "Whatever still uses it on node {node} gets I/O errors, and loses what it has not written yet."
            )
        } else {
            format!(
                "If node {node} still runs, even if Kubernetes cannot reach it, both nodes write and destroy\n\
                 the data. Power the node off first, or disconnect it from the storage server."
            )
        };
        let warning = format!("{what} can be attached to another node immediately afterwards.\n{danger}");
        confirm::by_node_name(node, &warning, input, output)
    }

    fn render(&self, volume: &str, reply: &DetachVolumeReply) -> String {
        let node = self.node();
        if reply.was_attached {
            format!("volume {volume} was force-detached from node {node}\n")
        } else {
            format!("volume {volume} was not attached to node {node}; nothing was changed\n")
        }
    }

    fn render_all(&self, outcomes: &[Outcome]) -> String {
        if outcomes.is_empty() {
            return format!("no volume is attached to node {}; nothing was changed\n", self.node());
        }
        let line = |outcome: &Outcome| match outcome {
            Outcome { volume_id, error, .. } if !error.is_empty() => format!("volume {volume_id}: {error}\n"),
            Outcome { volume_id, was_attached, .. } => {
                self.render(volume_id, &DetachVolumeReply { was_attached: *was_attached })
            }
        };
        outcomes.iter().map(line).collect()
    }
}

/// The volumes that are attached to `node`.
fn volumes_of(node: &str, reply: &ListVolumesReply) -> Vec<String> {
    let is_attached =
        |volume: &&Volume| volume.attachments.iter().any(|attachment| attachment.node_id == node);
    reply.volumes.iter().filter(is_attached).map(|volume| volume.id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use proto::operator::v1::Attachment;

    use super::*;

    fn detach() -> Detach {
        let (first, node) = ("pvc-1".to_owned(), Some("node-a".to_owned()));
        Detach {
            first,
            node,
            namespace: None,
            all: false,
            cut: false,
            node_is_off: true,
            every_machine: false,
            yes: false,
        }
    }

    #[test]
    fn only_the_nodes_name_is_a_confirmation() {
        for (typed, confirmed) in
            [("node-a\n", true), (" node-a \n", true), ("yes\n", false), ("node-b\n", false), ("", false)]
        {
            let mut shown = Vec::new();
            let result = detach().prompt("Volume pvc-1", &mut typed.as_bytes(), &mut shown);
            assert_eq!(result.is_ok(), confirmed, "{typed:?}");
            let shown = String::from_utf8(shown).unwrap();
            assert!(shown.contains("If node node-a still runs") && shown.contains("pvc-1"), "{shown}");
        }
    }

    #[test]
    fn there_is_no_prompt_without_node_is_off_or_with_yes() {
        assert!(Detach { node_is_off: false, ..detach() }.confirm("Volume pvc-1").is_ok());
        assert!(Detach { yes: true, ..detach() }.confirm("Volume pvc-1").is_ok());
    }

    #[test]
    fn the_output_tells_whether_anything_was_changed() {
        let render = |was_attached| detach().render("pvc-1", &DetachVolumeReply { was_attached });
        assert!(render(true).contains("was force-detached") && render(false).contains("nothing was changed"));
        assert!(detach().render_all(&[]).contains("nothing was changed"));
    }

    #[test]
    fn only_volumes_that_are_attached_to_the_node_are_selected() {
        let volume = |id: &str, node: &str| Volume {
            id: id.to_owned(),
            attachments: vec![Attachment { node_id: node.to_owned(), ..Attachment::default() }],
            ..Volume::default()
        };
        let reply = ListVolumesReply {
            next: None,
            volumes: vec![volume("pvc-1", "node-a"), volume("pvc-2", "node-b"), volume("pvc-3", "node-a")],
        };
        assert_eq!(volumes_of("node-a", &reply), ["pvc-1", "pvc-3"]);
    }
}
