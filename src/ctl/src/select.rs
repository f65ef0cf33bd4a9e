//! Finds volumes by the names that people use: a claim, a VM, or the start of an ID.

use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use commands::Failure;
use proto::operator::v1::{Names, SnapshotNames, Volume};
use state_machine::VolumeId;

use super::Access;
use super::volumes::list_volumes;

/// The shortest start of an ID that selects it: `pvc-` and four digits.
const MIN_PREFIX_CHARACTERS: usize = 8;
/// `pvc-` and a UUID.
const ID_CHARACTERS: usize = 40;
const CANDIDATES_SHOWN: usize = 10;

/// Without a name and a namespace it selects everything.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct Selection {
    /// Only of this claim or VM, as NAME or NAMESPACE/NAME, or of the volume whose ID starts like this
    pub(super) name: Option<String>,
    /// Only of claims in this namespace
    #[arg(short, long)]
    pub(super) namespace: Option<String>,
}

impl Selection {
    pub(super) fn has(&self, volume: &str, names: Option<&Names>) -> bool {
        let is_in = |namespace: &str| names.is_some_and(|names| names.namespace == namespace);
        let is_called = |name: &str| {
            names.is_some_and(|names| names.claim == name || names.vms.iter().any(|vm| vm == name))
        };
        let has_name = |name: &str| match name.split_once('/') {
            Some((namespace, name)) => is_in(namespace) && is_called(name),
            None => {
                is_called(name)
                    || name == volume
                    || name.len() >= MIN_PREFIX_CHARACTERS && volume.starts_with(name)
            }
        };
        self.namespace.as_deref().is_none_or(is_in) && self.name.as_deref().is_none_or(has_name)
    }

    /// By the name of a VolumeSnapshot, or of its VirtualMachineSnapshot.
    pub(super) fn has_snapshot(&self, names: Option<&SnapshotNames>) -> bool {
        let Some(SnapshotNames { namespace, name, vm_snapshot, .. }) = names.cloned() else { return false };
        let vms = Vec::from_iter(Some(vm_snapshot).filter(|name| !name.is_empty()));
        self.has("", Some(&Names { namespace, claim: name, vms }))
    }

    /// What a list of `noun`s prints if it has no rows.
    pub(super) fn nothing(&self, noun: &str) -> String {
        match (&self.name, &self.namespace) {
            (None, None) => format!("No {noun}s."),
            (None, Some(namespace)) => format!("No {noun} matches the namespace {namespace:?}."),
            (Some(_), _) => format!("No {noun} matches {self}."),
        }
    }

    /// Fails unless it selects exactly one of these volumes. An ID wins over a name, which any user can choose.
    fn one_of(&self, volumes: &[Volume]) -> anyhow::Result<Option<Chosen>> {
        let mut found =
            Vec::from_iter(volumes.iter().filter(|volume| self.has(&volume.id, volume.names.as_ref())));
        if let Some(by_id) = found.iter().find(|volume| self.name.as_ref() == Some(&volume.id)) {
            found = vec![by_id];
        }
        let chosen = |volume: &&Volume| Chosen { id: volume.id.clone(), names: volume.names.clone() };
        if found.len() <= 1 {
            return Ok(found.first().map(chosen));
        }
        let lines: String =
            found.iter().take(CANDIDATES_SHOWN).map(|one| format!("\n  {}", chosen(one))).collect();
        Err(anyhow!("{self} matches {} volumes; give one's ID, or NAMESPACE/CLAIM:{lines}", found.len()))
    }

    /// Accepts only a whole ID, or a name with its namespace. The volume that is meant may have lost its claim or its VM, and a
    /// bare name would then select the one of another namespace.
    pub(super) async fn choose_for_change(
        &self,
        access: &Access,
        deadline: Duration,
    ) -> Result<Chosen, Failure> {
        let name = self.name.clone().unwrap_or_default();
        if self.namespace.is_some() || name.contains('/') {
            self.choose(access, deadline).await
        } else if name.starts_with(VolumeId::PREFIX) {
            Ok(Chosen { id: name, names: None })
        } else {
            Err(Failure::Usage(vec![format!(
                "{self} is no volume's ID; give a claim or a VM as NAMESPACE/NAME"
            )]))
        }
    }

    /// The one volume with this name. A name that matches nothing is taken for an ID, which the controllers then judge.
    pub(super) async fn choose(&self, access: &Access, deadline: Duration) -> Result<Chosen, Failure> {
        let name = self.name.clone().unwrap_or_default();
        let is_id = name.starts_with(VolumeId::PREFIX) && name.len() == ID_CHARACTERS;
        if is_id && self.namespace.is_none() {
            return Ok(Chosen { id: name, names: None });
        }
        match self.one_of(&list_volumes(access, deadline).await?.volumes)? {
            Some(chosen) => Ok(chosen),
            None if self.namespace.is_none() && name.starts_with(VolumeId::PREFIX) => {
                Ok(Chosen { id: name, names: None })
            }
            None => Err(anyhow!(
                "NOT_FOUND: {self} is not the claim, running VM or ID of a volume; `volumes` lists them"
            )
            .into()),
        }
    }
}

impl std::fmt::Display for Selection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.name.as_deref().unwrap_or_default())?;
        self.namespace.iter().try_for_each(|namespace| write!(f, " in the namespace {namespace:?}"))
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Chosen {
    pub(super) id: String,
    names: Option<Names>,
}

impl std::fmt::Display for Chosen {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.id)?;
        self.names.iter().try_for_each(|names| write!(f, " (claim {})", claim(Some(names))))
    }
}

/// For a table's column.
pub(super) fn claim(names: Option<&Names>) -> String {
    names.map(|names| format!("{}/{}", names.namespace, names.claim)).unwrap_or_default()
}

pub(super) fn snapshot(names: Option<&SnapshotNames>) -> String {
    match names {
        None => String::new(),
        Some(SnapshotNames { namespace, name, vm_snapshot, .. }) if vm_snapshot.is_empty() => {
            format!("{namespace}/{name}")
        }
        Some(SnapshotNames { namespace, name, vm_snapshot, .. }) => {
            format!("{namespace}/{name} (of {vm_snapshot})")
        }
    }
}

pub(super) fn vms(names: Option<&Names>) -> String {
    names.map(|names| names.vms.join(", ")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volumes() -> Vec<Volume> {
        let volume = |id: &str, namespace: &str, claim: &str, vms: &[&str]| Volume {
            id: id.to_owned(),
            names: Some(Names {
                namespace: namespace.to_owned(),
                claim: claim.to_owned(),
                vms: vms.iter().map(|vm| (*vm).to_owned()).collect(),
            }),
            ..Volume::default()
        };
        vec![
            volume("pvc-1111a", "shop", "root", &["web"]),
            volume("pvc-1111b", "shop", "data", &["db"]),
            volume("pvc-2222", "shop", "log", &["db"]),
            volume("pvc-3333", "test", "root", &[]),
            volume("pvc-4444", "test", "pvc-5555", &[]),
            Volume { id: "pvc-5555".to_owned(), ..Volume::default() },
        ]
    }

    fn choose(name: &str, namespace: Option<&str>) -> Result<Option<String>, String> {
        let selection = Selection { name: Some(name.to_owned()), namespace: namespace.map(str::to_owned) };
        selection.one_of(&volumes()).map(|found| found.map(|one| one.id)).map_err(|error| error.to_string())
    }

    #[test]
    fn a_name_selects_one_volume() {
        for (name, namespace, expected) in [
            ("data", None, Some("pvc-1111b")),
            ("web", None, Some("pvc-1111a")),
            ("shop/root", None, Some("pvc-1111a")),
            ("root", Some("test"), Some("pvc-3333")),
            ("pvc-1111b", None, Some("pvc-1111b")),
            ("pvc-5555", None, Some("pvc-5555")),
            ("pvc-2", None, None),
            ("dat", None, None),
            ("test/data", None, None),
            ("shop/root", Some("test"), None),
        ] {
            assert_eq!(choose(name, namespace), Ok(expected.map(str::to_owned)), "{name} in {namespace:?}");
        }
    }

    #[test]
    fn a_snapshot_is_selected_by_its_own_name_or_that_of_its_vm_snapshot() {
        let [namespace, name, vm_snapshot] = ["shop", "part", "whole"].map(str::to_owned);
        let names = SnapshotNames { namespace, name, vm_snapshot, ..SnapshotNames::default() };
        for (name, expected) in [("part", true), ("shop/whole", true), ("test/part", false), ("par", false)] {
            let selection = Selection { name: Some(name.to_owned()), namespace: None };
            assert_eq!(selection.has_snapshot(Some(&names)), expected, "{name}");
        }
    }

    #[test]
    fn a_name_of_several_volumes_is_refused_with_all_of_them() {
        for (name, other) in [("root", "test/root"), ("db", "shop/log"), ("pvc-1111", "shop/data")] {
            let refusal = choose(name, None).unwrap_err();
            assert!(refusal.contains("matches 2 volumes") && refusal.contains(other), "{refusal}");
        }
    }
}
