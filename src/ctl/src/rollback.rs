//! `ctl rollback`: the controllers' part of `kubectl rds rollback`.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, SystemTime};

use clap::Args;
use commands::Failure;
use commands::table::Table;
use proto::operator::v1::{RollbackReply, RollbackRequest, RollbackTarget};
use state_machine::VolumeId;
use tokio::time::{Instant, sleep};

use super::call::{Client, any_replica};
use super::select::{self, Selection};
use super::{Access, OutputFormat, format_as, trash};

const UNDO: &str = "undo";
const UNDO_WITH_ENTRY: &str = "undo:";
/// Between two requests while the rollback runs. No request begins with less time than this.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(super) struct Rollback {
    /// A volume as its ID or NAMESPACE/CLAIM, and the ID of a snapshot, the ID of an entry of the trash, `undo`, or `undo:ENTRY`
    #[arg(value_name = "VOLUME=SOURCE", value_parser = target, required_unless_present = "give_up")]
    targets: Vec<(String, String)>,
    /// Only check the request, and show what it would do
    #[arg(long)]
    dry_run: bool,
    /// In a dry run: accept volumes that are still attached
    #[arg(long, requires = "dry_run")]
    assume_detached: bool,
    /// Accept a snapshot of another volume for this one; can be repeated
    #[arg(long, value_name = "VOLUME")]
    of_any_volume: Vec<String>,
    /// End the running rollback of this volume and of all that began with it. Some of them may have their new data already
    #[arg(long, value_name = "VOLUME", conflicts_with_all = ["targets", "dry_run", "of_any_volume"])]
    give_up: Option<String>,
}

fn target(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=') {
        Some((volume, source)) if !volume.is_empty() && !["", UNDO_WITH_ENTRY].contains(&source) => {
            Ok((volume.to_owned(), source.to_owned()))
        }
        Some(_) | None => Err("expected VOLUME=SNAPSHOT, VOLUME=ENTRY or VOLUME=undo"),
    }
}

impl Rollback {
    pub(super) async fn run(
        self,
        access: &Access,
        deadline: Duration,
        output: OutputFormat,
    ) -> Result<String, Failure> {
        let end = Instant::now() + deadline;
        let mut request = self.request()?;
        for target in &mut request.volumes {
            let selection = Selection { name: Some(target.volume_id.clone()), namespace: None };
            target.volume_id = selection.choose_for_change(access, deadline).await?.id;
        }
        let send = async |client: &mut Client| client.rollback(request.clone()).await;
        let is_repeatable = request.apply && !request.give_up;
        loop {
            match any_replica(access, end.saturating_duration_since(Instant::now()), &send).await {
                // A replica waits only for a limited time, and a repeated request joins the running one.
                Err(Failure::Unavailable(_)) if is_repeatable && Instant::now() + 2 * PAUSE < end => {
                    sleep(PAUSE).await
                }
                reply => return format_as(output, &reply?, render),
            }
        }
    }

    /// With the volumes as they were typed.
    fn request(&self) -> Result<RollbackRequest, Failure> {
        let is_target = |name: &String| self.targets.iter().any(|(volume, _)| volume == name);
        if let Some(name) = self.of_any_volume.iter().find(|name| !is_target(name)) {
            return Err(Failure::Usage(vec![format!("--of-any-volume: {name:?} is not one of the volumes")]));
        }
        let message = |(volume, source): &(String, String)| {
            let of_any_volume = self.of_any_volume.contains(volume);
            let mut target =
                RollbackTarget { volume_id: volume.clone(), of_any_volume, ..Default::default() };
            match source.as_str() {
                UNDO => target.undo = true,
                named if named.starts_with(UNDO_WITH_ENTRY) => {
                    target.undo = true;
                    named[UNDO_WITH_ENTRY.len()..].clone_into(&mut target.entry_id);
                }
                entry if entry.starts_with(VolumeId::PREFIX) => entry.clone_into(&mut target.entry_id),
                snapshot => snapshot.clone_into(&mut target.snapshot_id),
            }
            target
        };
        let given_up =
            self.give_up.clone().map(|volume_id| RollbackTarget { volume_id, ..Default::default() });
        Ok(RollbackRequest {
            give_up: given_up.is_some(),
            volumes: self.targets.iter().map(message).chain(given_up).collect(),
            apply: !self.dry_run,
            assume_detached: self.assume_detached,
            request_id: Some(RandomState::new().hash_one(SystemTime::now())),
        })
    }
}

fn render(reply: &RollbackReply) -> String {
    let mut table = Table::new(["VOLUME", "CLAIM", "SOURCE", "FROM", "STATE", "PREVIOUS DATA"]);
    for one in &reply.volumes {
        table.row([
            one.volume_id.clone(),
            select::claim(one.names.as_ref()),
            one.source.clone(),
            one.source_unix_ms.map(trash::time).unwrap_or_default(),
            one.state.clone(),
            one.kept_entry_id.clone(),
        ]);
    }
    let end = if reply.applied { "" } else { "Nothing was changed.\n" };
    table.render() + end
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        rollback: Rollback,
    }

    fn request(line: &str) -> Option<RollbackRequest> {
        Line::try_parse_from(["rollback"].into_iter().chain(line.split_whitespace()))
            .ok()?
            .rollback
            .request()
            .ok()
    }

    #[test]
    fn a_source_is_a_snapshot_an_entry_or_the_undo() {
        let request = request("a/b=snapshot-1 pvc-2=pvc-3 pvc-4=undo --of-any-volume a/b").unwrap();
        let found = request
            .volumes
            .iter()
            .map(|it| (it.snapshot_id.as_str(), it.entry_id.as_str(), it.undo, it.of_any_volume));
        assert_eq!(
            Vec::from_iter(found),
            [("snapshot-1", "", false, true), ("", "pvc-3", false, false), ("", "", true, false)]
        );
        assert!(request.apply && !request.give_up);
        let named = self::request("pvc-1=undo:pvc-2").unwrap();
        assert!(named.volumes[0].undo && named.volumes[0].entry_id == "pvc-2");
        assert_ne!(named.request_id, request.request_id);
    }

    #[test]
    fn flags_that_contradict_each_other_are_refused() {
        assert!(!request("pvc-1=undo --dry-run --assume-detached").unwrap().apply);
        assert!(request("--give-up pvc-1").unwrap().give_up);
        for wrong in [
            "",
            "pvc-1",
            "pvc-1=",
            "pvc-1=undo:",
            "pvc-1=undo --assume-detached",
            "pvc-1=undo --of-any-volume pvc-2",
            "pvc-1=undo --give-up pvc-1",
            "--give-up pvc-1 --dry-run",
        ] {
            assert_eq!(request(wrong), None, "{wrong}");
        }
    }
}
