//! `ctl trash` and `ctl purge`, and the controllers' part of `kubectl rds undelete`.

use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use commands::Failure;
use commands::table::Table;
use jiff::Timestamp;
use proto::operator::v1::{ListTrashReply, ListTrashRequest, PurgeRequest, TrashEntry, UndeleteRequest};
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

/// By namespace and claim, and then oldest first.
pub(super) async fn list(
    selection: &Selection,
    access: &Access,
    deadline: Duration,
) -> Result<ListTrashReply, Failure> {
    let list = async |client: &mut Client| client.list_trash(ListTrashRequest {}).await;
    let mut reply = any_replica(access, deadline, list).await?;
    reply.entries.retain(|entry| {
        [&entry.id, &entry.former_id].iter().any(|id| selection.has(id, entry.names.as_ref()))
    });
    reply.entries.sort_by_cached_key(|entry| (select::claim(entry.names.as_ref()), entry.deleted_unix_ms));
    Ok(reply)
}

pub(super) fn render(reply: &ListTrashReply, selection: &Selection) -> String {
    let mut table = Table::new(["ENTRY", "CLAIM", "VM", "SIZE", "DATA", "DELETED", "TIME LEFT"]);
    for entry in &reply.entries {
        let deleted = Timestamp::from_second((entry.deleted_unix_ms / 1_000).cast_signed());
        table.row([
            entry.id.clone(),
            match &entry.names {
                None if !entry.former_id.is_empty() => format!("unknown; was {}", entry.former_id),
                names => select::claim(names.as_ref()),
            },
            select::vms(entry.names.as_ref()),
            units::size(entry.size_bytes),
            units::rounded_size(entry.data_bytes),
            deleted.map(|time| time.to_string()).unwrap_or_default(),
            entry.left_ms.map_or_else(|| "half undeleted; repeat `undelete`".to_owned(), units::duration),
        ]);
    }
    add_pool_column(&mut table, reply.entries.iter().map(|entry| &entry.appliance));
    let unknown = reply.problems.iter().map(|(name, why)| format!("The trash of {name} is unknown: {why}\n"));
    let none = reply
        .without_trash
        .iter()
        .map(|name| format!("Pool {name} has no trash: RouterOS and servers before 0.4.0 delete at once.\n"));
    table.render_or(&selection.nothing("deleted volume")) + String::from_iter(unknown.chain(none)).as_str()
}

impl Purge {
    pub(super) async fn run(
        self,
        access: &Access,
        deadline: Duration,
        output: OutputFormat,
    ) -> Result<String, Failure> {
        let selection = Selection { name: Some(self.entry.clone()), namespace: None };
        let found = list(&selection, access, deadline).await?;
        let refuse = |why: &str| {
            Err(anyhow!("nothing was removed: {why}\n{}", render(&found, &selection).trim_end()).into())
        };
        // Never by a name, which the next deleted claim may have too.
        let Some(TrashEntry { id, appliance, left_ms, .. }) =
            found.entries.iter().find(|entry| entry.id == self.entry)
        else {
            return refuse("give the whole ID of an entry, as `trash` lists it");
        };
        if left_ms.is_none() {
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
