//! Which entries of the trash a command means, and which claim each is to get. It never guesses between two.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use proto::operator::v1::{ListTrashReply, TrashEntry};
use text::units;
use types::{TrashDetails, VM_STATE_LABEL, VmIdentity};

use super::Options;
use crate::entries::{self, Kind};
use crate::{appliance_or_default, time};

#[derive(Debug, Default)]
pub(super) struct Choice {
    pub(super) claims: Vec<Wanted>,
    pub(super) snapshots: Vec<(TrashEntry, TrashDetails)>,
    /// What was removed early.
    pub(super) lost: Vec<String>,
    /// What a name has matched, but stays in the trash.
    pub(super) notes: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Wanted {
    /// As `ctl trash` lists it.
    pub(super) entry: TrashEntry,
    /// Empty if the trash has none.
    pub(super) details: TrashDetails,
    pub(super) is_chosen_by_id: bool,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) class: String,
    pub(super) volume_mode: String,
    pub(super) access_modes: Vec<String>,
}

impl fmt::Display for Wanted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl Wanted {
    pub(super) fn id(&self) -> &str {
        &self.entry.id
    }

    pub(super) fn appliance(&self) -> &str {
        appliance_or_default(&self.entry.appliance)
    }

    /// Under another name, it is a copy to look at, which belongs to no VM or manifest.
    pub(super) fn is_renamed(&self) -> bool {
        self.entry.names.as_ref().is_none_or(|names| names.claim != self.name)
    }

    /// The VM whose TPM and EFI variables the claim holds.
    pub(super) fn state_of(&self) -> Option<&str> {
        if !self.name.starts_with(VM_STATE_LABEL) {
            return None;
        }
        self.details.labels.get(VM_STATE_LABEL).map(String::as_str).or_else(|| entries::state_of(&self.entry))
    }

    pub(super) fn vm(&self) -> Option<&str> {
        let listed = self.entry.names.as_ref().and_then(|names| names.vms.first());
        let last = self.details.vm.as_ref().map(|vm| &vm.name).or(listed).map(String::as_str);
        if self.is_renamed() { self.state_of() } else { self.state_of().or(last) }
    }

    /// The firmware of its VM, if that is known.
    pub(super) fn identity(&self) -> Option<&VmIdentity> {
        let identity = self.details.vm.as_ref()?;
        (identity.firmware_uuid.is_some() && self.vm() == Some(&identity.name)).then_some(identity)
    }

    /// Only on RouterOS does an entry have the ID of its volume.
    pub(super) fn keeps_id(&self) -> bool {
        self.entry.former_id == self.entry.id
    }

    /// Why this is not the state that its VM had last.
    pub(super) fn outdated(&self) -> Option<&'static str> {
        self.state_of()?;
        let labels = &self.details.labels;
        if self.details.is_superseded {
            return Some("a migration has replaced this TPM and EFI state");
        }
        let is_unused =
            labels.contains_key("kubevirt.io/migrationName") && !labels.contains_key(VM_STATE_LABEL);
        is_unused.then_some("it was the target of a migration that did not complete")
    }

    fn describe(&self) -> String {
        let data = match self.entry.early_removal {
            Some(_) => "removed early".to_owned(),
            None => format!("{} of data", units::rounded_size(self.entry.data_bytes)),
        };
        format!("{}: deleted {}, {data}", self.id(), time(self.entry.deleted_unix_ms))
    }

    /// What only one claim can be. KubeVirt may replace the claim with a VM's state at each migration.
    fn role(&self) -> String {
        self.state_of()
            .map_or_else(|| self.to_string(), |vm| format!("the state of VM {}/{vm}", self.namespace))
    }

    fn of(entry: &TrashEntry, details: TrashDetails, options: &Options) -> Result<Self> {
        let is_known = entry.names.is_some();
        let names = entry.names.clone().unwrap_or_default();
        let or_former = |given: Option<&String>, former: &str| {
            given.cloned().or_else(|| is_known.then(|| former.to_owned())).with_context(|| {
                format!(
                    "the claim of {} is unknown; add --to-namespace, --to-name, --class and --volume-mode",
                    entry.id
                )
            })
        };
        ensure!(!is_known || options.volume_mode.is_none(), "--volume-mode: a known claim keeps its mode");
        let volume_mode = or_former(options.volume_mode.as_ref(), &entry.volume_mode)?;
        let usual_mode = if volume_mode == "Block" { "ReadWriteMany" } else { "ReadWriteOnce" };
        let wanted = Self {
            entry: entry.clone(),
            details,
            is_chosen_by_id: options.names.contains(&entry.id),
            namespace: or_former(options.to_namespace.as_ref(), &names.namespace)?,
            name: or_former(options.to_name.as_ref(), &names.claim)?,
            class: or_former(options.class.as_ref(), &entry.storage_class)?,
            access_modes: if is_known { entry.access_modes.clone() } else { vec![usual_mode.to_owned()] },
            volume_mode,
        };
        check_names(&wanted.namespace, &wanted.name)?;
        Ok(wanted)
    }
}

pub(super) fn check_names(namespace: &str, name: &str) -> Result<()> {
    ensure!(namespace.len() <= 63 && is_label(namespace), "--to-namespace: {namespace:?} is no valid name");
    ensure!(name.len() <= 253 && name.split('.').all(is_label), "--to-name: {name:?} is no valid name");
    Ok(())
}

fn deleted_at(entry: &TrashEntry) -> Timestamp {
    Timestamp::from_millisecond(entry.deleted_unix_ms.cast_signed()).unwrap_or_default()
}

fn is_label(text: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    !text.is_empty() && text.trim_matches('-') == text && text.bytes().all(is_allowed)
}

/// Whether CDI has used the claim or snapshot only during an import or a clone, as `prime-UID-scratch`.
pub(super) fn is_temporary(name: &str) -> bool {
    let name = name.trim_suffix("-scratch");
    let uid = ["prime-", "tmp-pvc-", "tmp-source-pvc-", "tmp-snapshot-"]
        .iter()
        .find_map(|start| name.strip_prefix(start));
    uid.is_some_and(|uid| uid.split('-').map(str::len).eq([8, 4, 4, 4, 12]))
}

pub(super) fn choose(
    trash: &ListTrashReply,
    options: &Options,
    details_of: impl Fn(&TrashEntry) -> Result<TrashDetails>,
) -> Result<Choice> {
    let mut chosen = BTreeMap::new();
    for name in options.names.iter().map(|name| Some(name.as_str())).chain(options.all.then_some(None)) {
        let found = matching(trash, name, options)?;
        chosen.extend(
            found.into_iter().map(|entry| ((&entry.id, appliance_or_default(&entry.appliance)), entry)),
        );
    }
    let mut choice = Choice::default();
    for entry in chosen.into_values() {
        match Kind::of(entry) {
            Kind::Snapshot => choice.snapshots.push((entry.clone(), details_of(entry)?)),
            Kind::Other => {
                bail!("the entry {} belongs to a rollback that is not complete; repeat that", entry.id)
            }
            Kind::Volume | Kind::Replaced => {
                let wanted = Wanted::of(entry, details_of(entry)?, options)?;
                match wanted.outdated() {
                    Some(why) if !wanted.is_chosen_by_id => choice.notes.push(format!("{wanted}: {why}")),
                    Some(_) | None => choice.claims.push(wanted),
                }
            }
        }
    }
    // Before the lost ones are sorted out, or an empty successor would be taken for its predecessor.
    refuse_rivals(&mut choice.claims)?;
    choice.claims.retain(|wanted| {
        let loss = entries::require_data(&wanted.entry).err();
        choice.lost.extend(loss.as_ref().map(|error| format!("{wanted}: {error}; restore a backup")));
        loss.is_none()
    });
    // A VM that has its disks starts, and would get a new state. Then comes what expires first.
    choice.claims.sort_by_key(|wanted| (wanted.state_of().is_none(), wanted.entry.left_ms()));
    Ok(choice)
}

fn refuse_rivals(all: &mut [Wanted]) -> Result<()> {
    all.sort_by_cached_key(|wanted| (wanted.role(), wanted.entry.deleted_unix_ms));
    let Some(same @ [first, ..]) = all.chunk_by(|a, b| a.role() == b.role()).find(|same| same.len() > 1)
    else {
        return Ok(());
    };
    bail!(
        "several entries would become {}; choose by their IDs, or with --since and --before\n{}",
        first.role(),
        Vec::from_iter(same.iter().map(Wanted::describe)).join("\n")
    )
}

/// `late` are the claims whose volumes are on their way into the trash. An entry of such a name may have older data.
pub(super) fn refuse_namesakes(all: &[Wanted], late: &[String], options: &Options) -> Result<()> {
    for wanted in all.iter().filter(|wanted| options.before.is_none() && !wanted.is_chosen_by_id) {
        let names = wanted.entry.names.clone().unwrap_or_default();
        let former = format!("{}/{}", names.namespace, names.claim);
        let states = wanted.state_of().map(|vm| format!("{}/{VM_STATE_LABEL}-{vm}", names.namespace));
        let is_state =
            |claim: &str| claim.rsplit_once('-').is_some_and(|(start, _)| Some(start) == states.as_deref());
        if let Some(claim) = late.iter().find(|claim| **claim == former || is_state(claim)) {
            bail!(
                "Kubernetes is still deleting a volume of {claim}, and the entry {} may be an earlier one; repeat the command later, or choose by ID",
                wanted.id()
            );
        }
    }
    Ok(())
}

/// Without a name, all of the namespace. An ID wins over a name, which any user can choose. Only an ID selects replaced data.
fn matching<'a>(
    trash: &'a ListTrashReply,
    name: Option<&str>,
    options: &Options,
) -> Result<Vec<&'a TrashEntry>> {
    let by_id = Vec::from_iter(trash.entries.iter().filter(|entry| name == Some(entry.id.as_str())));
    if !by_id.is_empty() {
        return Ok(by_id);
    }
    entries::require_all_pools(trash)?;
    let (namespace, name) = match (name.and_then(|name| name.split_once('/')), options.namespace.as_deref()) {
        (Some((namespace, name)), _) => (namespace, Some(name)),
        (None, Some(namespace)) => (namespace, name),
        (None, None) => bail!(
            "{:?} is no entry in `kubectl rds trash`; give a claim, a VM or a snapshot as NAMESPACE/NAME",
            name.unwrap_or_default()
        ),
    };
    let times = options.since.unwrap_or(Timestamp::MIN)..options.before.unwrap_or(Timestamp::MAX);
    let in_time = || trash.entries.iter().filter(|entry| times.contains(&deleted_at(entry)));
    let mut found = Vec::from_iter(in_time().filter(|entry| is_claim(entry, namespace, name)));
    // A snapshot often has the name of its claim or VM.
    if !options.without_snapshots && (name.is_none() || found.is_empty()) {
        found.extend(in_time().filter(|entry| is_snapshot(entry, namespace, name)));
    }
    ensure!(
        !found.is_empty(),
        "the trash has nothing of {namespace}/{}. It may be back already, or have expired; empty volumes that were never \
         attached, and on RouterOS those of a class without trashSeconds, are not kept. `kubectl rds trash` lists what is there",
        name.unwrap_or("*")
    );
    Ok(found)
}

fn is_claim(entry: &TrashEntry, namespace: &str, name: Option<&str>) -> bool {
    let Some(names) = &entry.names else { return false };
    let is_called = |name: &str| {
        names.claim == name || names.vms.iter().any(|vm| vm == name) || entries::state_of(entry) == Some(name)
    };
    Kind::of(entry) == Kind::Volume
        && names.namespace == namespace
        && name.map_or(!is_temporary(&names.claim), is_called)
}

fn is_snapshot(entry: &TrashEntry, namespace: &str, name: Option<&str>) -> bool {
    let Some(names) = &entry.snapshot_names else { return false };
    Kind::of(entry) == Kind::Snapshot
        && names.namespace == namespace
        && name.map_or(!is_temporary(&names.name), |name| names.name == name || names.vm_snapshot == name)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;
    use crate::json::typed;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    fn trash() -> ListTrashReply {
        let entry = |id: &str, namespace: &str, claim: &str, vms: &[&str]| json!({"id": id, "names": {"namespace": namespace, "claim": claim, "vms": vms}});
        typed!({"entries": [
            entry("pvc-1", "shop", "data", &["web"]),
            entry("pvc-2", "shop", "root", &["web"]),
            entry("pvc-3", "shop", "pvc-1", &[]),
            entry("pvc-4", "other", "root", &["web"]),
            entry("pvc-5", "other", "root", &[]),
            {"id": "pvc-6"},
            entry("pvc-7", "tpm", "persistent-state-for-web-a", &["web"]),
            entry("pvc-8", "tpm", "persistent-state-for-web-b", &["web"]),
            entry("pvc-9", "shop", "prime-00000000-0000-4000-8000-000000000001-scratch", &[]),
            entry("pvc-superseded", "moved", "persistent-state-for-db-a", &["db"]),
            entry("pvc-10", "moved", "persistent-state-for-db-b", &[]),
            entry("pvc-unused", "moved", "persistent-state-for-db-c", &["db"]),
            {"id": "pvc-11", "kind": "replaced", "names": {"namespace": "shop", "claim": "root", "vms": ["web"]}},
            {"id": "pvc-12", "kind": "replacing", "names": {"namespace": "shop", "claim": "data"}},
            {"id": "pvc-13", "kind": "snapshot", "names": {"namespace": "shop", "claim": "root", "vms": ["web"]},
             "snapshot_names": {"namespace": "shop", "name": "root", "vm_snapshot": "monday"}},
            {"id": "pvc-14", "names": {"namespace": "lost", "claim": "root"}, "early_removal": {}},
            entry("pvc-15", "lost", "root", &[]),
        ]})
    }

    fn details(entry: &TrashEntry) -> Result<TrashDetails> {
        Ok(match entry.id.as_str() {
            "pvc-superseded" => typed!({"is_superseded": true}),
            "pvc-unused" => typed!({"labels": {"kubevirt.io/migrationName": "move"}}),
            _ => TrashDetails::default(),
        })
    }

    fn chosen(trash: &ListTrashReply, line: &str) -> Result<String> {
        let options = Line::try_parse_from(format!("undelete {line}").split(' '))?.options;
        let choice = choose(trash, &options, details)?;
        let claims = choice.claims.iter().map(|wanted| format!("{}={wanted}", wanted.id()));
        Ok(Vec::from_iter(claims.chain(choice.snapshots.into_iter().map(|(entry, _)| entry.id))).join(" "))
    }

    #[test]
    fn a_name_selects_only_in_its_namespace() {
        for (line, expected) in [
            ("shop/root --before 2026-12-31T09:00Z", "pvc-2=shop/root"),
            ("web root -n shop", "pvc-1=shop/data pvc-2=shop/root"),
            ("--all -n shop --to-namespace new", "pvc-1=new/data pvc-3=new/pvc-1 pvc-2=new/root pvc-13"),
            ("--all -n shop --without-snapshots", "pvc-1=shop/data pvc-3=shop/pvc-1 pvc-2=shop/root"),
            ("shop/monday", "pvc-13"),
            ("pvc-11", "pvc-11=shop/root"),
            ("moved/db", "pvc-10=moved/persistent-state-for-db-b"),
            ("pvc-superseded", "pvc-superseded=moved/persistent-state-for-db-a"),
            ("pvc-14", ""),
            ("pvc-1 -n shop --to-name old", "pvc-1=shop/old"),
            ("pvc-6 --to-namespace a --to-name b --class c --volume-mode Block", "pvc-6=a/b"),
        ] {
            assert_eq!(chosen(&trash(), line).unwrap(), expected);
        }
    }

    #[test]
    fn what_is_unclear_is_refused_with_the_way_on() {
        for (line, expected) in [
            ("data", "as NAMESPACE/NAME"),
            ("other/data", "has nothing of other/data"),
            ("other/root", "choose by their IDs, or with --since and --before\npvc-4: deleted"),
            ("lost/root", "removed early\npvc-15: deleted"),
            ("pvc-12", "a rollback that is not complete"),
            ("shop/web --to-name one", "several entries would become shop/one"),
            ("pvc-6", "is unknown; add --to-namespace"),
            ("pvc-1 --to-name Old", "--to-name: "),
            ("pvc-1 --to-namespace a.b", "--to-namespace: "),
            ("pvc-1 --volume-mode Block", "--volume-mode: "),
            ("tpm/web", "would become the state of VM tpm/web"),
            ("shop/root --since 2026-12-31T09:00Z", "has nothing"),
            ("--all", "--namespace"),
        ] {
            let error = chosen(&trash(), line).unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn an_earlier_claim_is_not_taken_for_one_that_is_still_being_deleted() {
        for (name, is_accepted) in [
            ("shop/root", false),
            ("shop/web", false),
            ("shop/data", true),
            ("pvc-2", true),
            ("moved/db", false),
        ] {
            let options = Line::parse_from(["undelete", name]).options;
            let all = choose(&trash(), &options, details).unwrap().claims;
            let late = ["shop/root", "moved/persistent-state-for-db-d"].map(str::to_owned);
            assert_eq!(refuse_namesakes(&all, &late, &options).is_ok(), is_accepted, "{name}");
        }
    }

    #[test]
    fn a_pool_that_does_not_answer_may_have_a_further_disk() {
        let mut trash = trash();
        trash.problems = typed!({"fast": "timed out"});
        assert!(chosen(&trash, "shop/web").unwrap_err().to_string().contains("fast is unknown: timed out"));
        assert!(chosen(&trash, "pvc-1").is_ok());
    }
}
