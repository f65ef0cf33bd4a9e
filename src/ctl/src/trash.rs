//! `ctl trash` and `ctl purge`, and the controllers' part of `kubectl rds undelete`.

use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use commands::Failure;
use commands::table::Table;
use jiff::Timestamp;
use proto::operator::v1::{
    EarlyRemoval, ListTrashReply, ListTrashRequest, PurgeRequest, TrashEntry, UndeleteRequest,
};
use text::units;

use super::appliances::add_pool_column;
use super::call::{Client, any_replica};
use super::select::{self, Selection};
use super::{Access, OutputFormat, format_as};

#[derive(Debug, Args)]
pub(super) struct Purge {
    /// The entry's whole ID, from `trash`
    entry: String,
    /// Remove it; without this flag, only show it
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Args)]
pub(super) struct Undeletion {
    #[arg(value_name = "POOL")]
    appliance: String,
    id: String,
    /// The volume has its claim, so its entry can go
    #[arg(long)]
    finish: bool,
}

#[derive(Debug, Args)]
pub(super) struct SnapshotUndeletion {
    #[arg(value_name = "POOL")]
    appliance: String,
    id: String,
}

/// By namespace and claim, and then oldest first.
pub(super) async fn list(
    selection: &Selection,
    only: Option<&str>,
    access: &Access,
    deadline: Duration,
) -> Result<ListTrashReply, Failure> {
    let request = ListTrashRequest { only_id: only.unwrap_or_default().to_owned() };
    let list = async |client: &mut Client| client.list_trash(request.clone()).await;
    let mut reply = any_replica(access, deadline, list).await?;
    reply.entries.retain(|entry| {
        [&entry.id, &entry.former_id].iter().any(|id| selection.has(id, entry.names.as_ref()))
            || selection.has_snapshot(entry.snapshot_names.as_ref())
    });
    // A replica before 0.5.0 sends all.
    reply.entries.retain(|entry| only.is_none_or(|only| entry.id == only));
    reply.entries.sort_by_cached_key(|entry| (select::claim(entry.names.as_ref()), entry.deleted_unix_ms));
    Ok(reply)
}

pub(super) fn render(reply: &ListTrashReply, selection: &Selection) -> String {
    let mut table = Table::new([
        "ENTRY",
        "CLAIM",
        "VM",
        "SIZE",
        "DATA",
        "DELETED",
        "TIME LEFT",
        "HELD FOR",
        "FREES",
        "KIND",
    ]);
    for entry in &reply.entries {
        table.row([
            entry.id.clone(),
            match &entry.names {
                None if !entry.former_id.is_empty() => format!("unknown; was {}", entry.former_id),
                names => select::claim(names.as_ref()),
            },
            select::vms(entry.names.as_ref()),
            units::size(entry.size_bytes),
            units::rounded_size(entry.data_bytes),
            time(entry.deleted_unix_ms),
            match entry.left_ms {
                _ if entry.early_removal.is_some() => "REMOVED EARLY".to_owned(),
                Some(left_ms) => units::duration(left_ms),
                None => "half undeleted; repeat `undelete`".to_owned(),
            },
            if entry.held_ms > 0 { units::duration(entry.held_ms) } else { String::new() },
            entry.frees_bytes.map(units::rounded_size).unwrap_or_default(),
            format!("{} {}", entry.kind, select::snapshot(entry.snapshot_names.as_ref())).trim().to_owned(),
        ]);
    }
    add_pool_column(&mut table, reply.entries.iter().map(|entry| &entry.appliance));
    let removals = reply.entries.iter().filter_map(|entry| {
        let EarlyRemoval { at_unix_ms, reason } = entry.early_removal.as_ref()?;
        Some(format!("The data of {} was removed at {}, because {reason}.\n", entry.id, time(*at_unix_ms)))
    });
    let unknown = reply.problems.iter().map(|(name, why)| format!("The trash of {name} is unknown: {why}\n"));
    let none = reply
        .without_trash
        .iter()
        .map(|name| format!("Pool {name} has no trash: RouterOS keeps only the volumes of classes with trashSeconds, and a server before 0.4.0 none.\n"));
    let nothing = selection.nothing("deleted volume")
        + " A claim is listed once Kubernetes has detached and deleted its volume.";
    table.render_or(&nothing) + String::from_iter(removals.chain(unknown).chain(none)).as_str()
}

pub(super) fn time(unix_ms: u64) -> String {
    Timestamp::from_second((unix_ms / 1_000).cast_signed()).map(|time| time.to_string()).unwrap_or_default()
}

impl Purge {
    pub(super) async fn run(
        self,
        access: &Access,
        deadline: Duration,
        output: OutputFormat,
    ) -> Result<String, Failure> {
        let selection = Selection { name: Some(self.entry.clone()), namespace: None };
        let found = list(&selection, None, access, deadline).await?;
        let refuse = |why: &str| {
            Err(anyhow!("nothing was removed: {why}\n{}", render(&found, &selection).trim_end()).into())
        };
        // Never by a name, which the next deleted claim may have too.
        let Some(TrashEntry { id, appliance, left_ms, early_removal, .. }) =
            found.entries.iter().find(|entry| entry.id == self.entry)
        else {
            return refuse("give the whole ID of an entry, as `trash` lists it");
        };
        if left_ms.is_none() && early_removal.is_none() {
            return refuse(
                "the volume has left the trash; repeat `kubectl rds undelete`, and then delete its claim",
            );
        }
        if !self.yes {
            return refuse("add --yes to destroy this data for good");
        }
        let request = PurgeRequest { appliance: appliance.clone(), id: id.clone(), only_if_undeleted: false };
        let purge = async |client: &mut Client| client.purge(request.clone()).await;
        format_as(output, &any_replica(access, deadline, purge).await?, |_| {
            format!("{id} was removed for good\n")
        })
    }
}

impl SnapshotUndeletion {
    /// Always prints JSON.
    pub(super) async fn run(self, access: &Access, deadline: Duration) -> Result<String, Failure> {
        let request = UndeleteRequest { appliance: self.appliance, id: self.id };
        let undelete = async |client: &mut Client| client.undelete_snapshot(request.clone()).await;
        format_as(OutputFormat::Json, &any_replica(access, deadline, undelete).await?, |_| String::new())
    }
}

impl Undeletion {
    /// Always prints JSON.
    pub(super) async fn run(self, access: &Access, deadline: Duration) -> Result<String, Failure> {
        let Self { appliance, id, finish } = self;
        if finish {
            let request = PurgeRequest { appliance, id, only_if_undeleted: true };
            let purge = async |client: &mut Client| client.purge(request.clone()).await;
            return format_as(OutputFormat::Json, &any_replica(access, deadline, purge).await?, |_| {
                String::new()
            });
        }
        let request = UndeleteRequest { appliance, id };
        let undelete = async |client: &mut Client| client.undelete(request.clone()).await;
        format_as(OutputFormat::Json, &any_replica(access, deadline, undelete).await?, |_| String::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_removal_is_listed_with_its_reason() {
        let early_removal =
            Some(EarlyRemoval { at_unix_ms: 0, reason: "a guest needed its room".to_owned() });
        let entry = TrashEntry { id: "pvc-1".to_owned(), early_removal, ..TrashEntry::default() };
        let text =
            render(&ListTrashReply { entries: vec![entry], ..Default::default() }, &Selection::default());
        assert!(text.contains("REMOVED EARLY") && !text.contains("half undeleted"), "{text}");
        assert!(
            text.ends_with("removed at 1970-01-01T00:00:00Z, because a guest needed its room.\n"),
            "{text}"
        );
    }
}
