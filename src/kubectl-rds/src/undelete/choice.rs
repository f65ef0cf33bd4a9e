//! Which entries of the trash a command means, and which claim each is to get. It never guesses between two.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use proto::operator::v1::{ListTrashReply, TrashEntry};

use super::Options;
use crate::appliance_or_default;

/// The label by which KubeVirt finds the claim with a VM's state, and the start of that claim's name.
pub(super) const VM_STATE: &str = "persistent-state-for";

#[derive(Debug)]
pub(super) struct Wanted {
    /// As `ctl trash` lists it.
    pub(super) entry: TrashEntry,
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

    /// The VM whose TPM and EFI variables the claim holds.
    pub(super) fn state_of(&self) -> Option<&str> {
        let vm = self.entry.names.as_ref()?.vms.first()?.as_str();
        self.name.starts_with(VM_STATE).then_some(vm)
    }

    /// What only one claim can be. KubeVirt may replace the claim with a VM's state at each migration.
    fn role(&self) -> String {
        self.state_of()
            .map_or_else(|| self.to_string(), |vm| format!("the state of VM {}/{vm}", self.namespace))
    }

    fn of(entry: &TrashEntry, options: &Options) -> Result<Self> {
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
            namespace: or_former(options.to_namespace.as_ref(), &names.namespace)?,
            name: or_former(options.to_name.as_ref(), &names.claim)?,
            class: or_former(options.class.as_ref(), &entry.storage_class)?,
            access_modes: if is_known { entry.access_modes.clone() } else { vec![usual_mode.to_owned()] },
            volume_mode,
        };
        let Self { namespace, name, .. } = &wanted;
        ensure!(
            namespace.len() <= 63 && is_label(namespace),
            "--to-namespace: {namespace:?} is no valid name"
        );
        ensure!(name.len() <= 253 && name.split('.').all(is_label), "--to-name: {name:?} is no valid name");
        Ok(wanted)
    }
}

pub(super) fn deleted_at(entry: &TrashEntry) -> Timestamp {
    Timestamp::from_millisecond(entry.deleted_unix_ms.cast_signed()).unwrap_or_default()
}

fn is_label(text: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    !text.is_empty() && text.trim_matches('-') == text && text.bytes().all(is_allowed)
}

/// Whether CDI has used the claim during an import: `prime-UID-scratch`.
fn is_scratch(entry: &TrashEntry) -> bool {
    let Some(names) = &entry.names else { return false };
    let uid = names.claim.strip_prefix("prime-").and_then(|rest| rest.strip_suffix("-scratch"));
    uid.is_some_and(|uid| uid.split('-').map(str::len).eq([8, 4, 4, 4, 12]))
}

pub(super) fn choose(trash: &ListTrashReply, options: &Options) -> Result<Vec<Wanted>> {
    let mut chosen = BTreeMap::new();
    for name in options.names.iter().map(|name| Some(name.as_str())).chain(options.all.then_some(None)) {
        let found = matching(trash, name, options)?;
        chosen.extend(
            found.into_iter().map(|entry| ((&entry.id, appliance_or_default(&entry.appliance)), entry)),
        );
    }
    let mut all = chosen.values().map(|entry| Wanted::of(entry, options)).collect::<Result<Vec<_>>>()?;
    all.sort_by_cached_key(Wanted::role);
    if let Some(same @ [first, ..]) = all.chunk_by(|a, b| a.role() == b.role()).find(|same| same.len() > 1) {
        let role = first.role();
        let ids = Vec::from_iter(same.iter().map(Wanted::id)).join(", ");
        bail!(
            "several entries would become {role}: {ids}; choose by their IDs, or with --since and --before; `kubectl rds trash` has the times"
        );
    }
    // What expires first comes first.
    all.sort_by_key(|wanted| wanted.entry.left_ms());
    Ok(all)
}

/// `late` are the claims whose volumes are on their way into the trash. An entry of such a name may have older data.
pub(super) fn refuse_namesakes(all: &[Wanted], late: &[String], options: &Options) -> Result<()> {
    for wanted in all {
        let id = wanted.id();
        let names = wanted.entry.names.clone().unwrap_or_default();
        let former = format!("{}/{}", names.namespace, names.claim);
        let is_certain = options.before.is_some() || options.names.iter().any(|name| name == id);
        ensure!(
            is_certain || !late.contains(&former),
            "Kubernetes is still deleting a volume of {former}, and the entry {id} may be an earlier one; repeat the command later, or choose by ID"
        );
    }
    Ok(())
}

/// Without a name, all of the namespace. An ID wins over a name, which any user can choose.
fn matching<'a>(
    trash: &'a ListTrashReply,
    name: Option<&str>,
    options: &Options,
) -> Result<Vec<&'a TrashEntry>> {
    let entries = || trash.entries.iter();
    let by_id = Vec::from_iter(entries().filter(|entry| name == Some(entry.id.as_str())));
    if !by_id.is_empty() {
        return Ok(by_id);
    }
    if let Some((pool, why)) = trash.problems.first_key_value() {
        bail!(
            "the trash of {pool} is unknown: {why}; repeat the command later, or name entries of other pools by their IDs"
        );
    }
    let (namespace, name) = match (name.and_then(|name| name.split_once('/')), options.namespace.as_deref()) {
        (Some((namespace, name)), _) => (namespace, Some(name)),
        (None, Some(namespace)) => (namespace, name),
        (None, None) => bail!(
            "{:?} is no entry in `kubectl rds trash`; give a claim or a VM as NAMESPACE/NAME",
            name.unwrap_or_default()
        ),
    };
    let is_called = |entry: &TrashEntry, name: &str| {
        entry.names.as_ref().is_some_and(|names| names.claim == name || names.vms.iter().any(|vm| vm == name))
    };
    let is_meant = |entry: &&TrashEntry| {
        entry.names.as_ref().is_some_and(|names| names.namespace == namespace)
            && name.map_or_else(|| !is_scratch(entry), |name| is_called(entry, name))
    };
    let times = options.since.unwrap_or(Timestamp::MIN)..options.before.unwrap_or(Timestamp::MAX);
    let found = Vec::from_iter(entries().filter(is_meant).filter(|entry| times.contains(&deleted_at(entry))));
    ensure!(
        !found.is_empty(),
        "the trash has nothing of {namespace}/{}. It may be back already, or have expired; volumes that were never attached, and \
         those on RouterOS, are not kept. `kubectl rds trash` lists what is there",
        name.unwrap_or("*")
    );
    Ok(found)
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
        ]})
    }

    fn chosen(trash: &ListTrashReply, line: &str) -> Result<String> {
        let all = choose(trash, &Line::try_parse_from(format!("undelete {line}").split(' '))?.options)?;
        Ok(Vec::from_iter(all.iter().map(|wanted| format!("{}={wanted}", wanted.id()))).join(" "))
    }

    #[test]
    fn a_name_selects_only_in_its_namespace() {
        for (line, expected) in [
            ("shop/root --before 2026-12-31T09:00Z", "pvc-2=shop/root"),
            ("web root -n shop", "pvc-1=shop/data pvc-2=shop/root"),
            ("--all -n shop --to-namespace new", "pvc-1=new/data pvc-3=new/pvc-1 pvc-2=new/root"),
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
            ("other/root", "pvc-4, pvc-5; choose by their IDs"),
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
        for (name, is_accepted) in
            [("shop/root", false), ("shop/web", false), ("shop/data", true), ("pvc-2", true)]
        {
            let options = Line::parse_from(["undelete", name]).options;
            let all = choose(&trash(), &options).unwrap();
            assert_eq!(
                refuse_namesakes(&all, &["shop/root".to_owned()], &options).is_ok(),
                is_accepted,
                "{name}"
            );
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
