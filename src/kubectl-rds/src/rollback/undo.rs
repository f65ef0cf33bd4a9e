//! The undoing of a VM's last rollback. The trash says which claims that has changed.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use proto::operator::v1::{ListTrashReply, TrashEntry, Volume};

use super::vm::Disks;
use super::{Plan, volume_of};
use crate::entries::{self, Kind};
use crate::kubectl::{CTL_DEADLINE, Kubectl};
use crate::objects::{REPLACED_STATE, REPLACED_UUID};
use crate::replacement::{Source, Target};

struct History<'a> {
    disks: &'a Disks<'a>,
    /// The VM's claims that have a volume of the driver, by the volumes' IDs. No other is in a rollback.
    claims: BTreeMap<String, &'a str>,
    /// What the rollbacks of all VMs have replaced, oldest first.
    entries: Vec<TrashEntry>,
}

pub(super) fn plan(kubectl: &Kubectl, disks: &Disks<'_>) -> Result<Plan> {
    let controller = kubectl.controller()?;
    let mut plan = Plan { namespace: disks.vm.namespace().to_owned(), ..Plan::default() };
    let mut claims = BTreeMap::new();
    for name in disks.names() {
        let Ok(claim) = disks.claim(name) else { continue };
        let Ok(volume) = volume_of(kubectl, claim) else { continue };
        let found: Volume = controller.ctl_strictly(&["volume", CTL_DEADLINE, "--", &volume])?;
        // The ledger joins it if it is an interrupted undoing, and refuses otherwise.
        if found.rolling_back_to.is_some() {
            plan.targets.push(Target {
                claim: name.to_owned(),
                volume: volume.clone(),
                source: Source::Undo(None),
            });
        }
        claims.insert(volume, name);
    }
    if !plan.targets.is_empty() {
        return Ok(plan);
    }
    let mut trash: ListTrashReply = controller.ctl_strictly(&["trash", CTL_DEADLINE])?;
    entries::require_all_pools(&trash)?;
    trash.entries.retain(|entry| !entry.rollback_id.is_empty());
    trash.entries.sort_by_key(|entry| entry.deleted_unix_ms);
    History { disks, claims, entries: trash.entries }.complete(kubectl, plan)
}

impl History<'_> {
    fn complete(&self, kubectl: &Kubectl, mut plan: Plan) -> Result<Plan> {
        let newest = self.entries.iter().rfind(|entry| self.claim_of(entry).is_some());
        let newest = newest
            .context("the trash has nothing that a rollback of this VM has replaced; it may have expired")?;
        ensure!(
            self.is_whole(newest),
            "the last rollback has changed {} claims, and the trash has the data of only {}; undo single claims with `rollback pvc`",
            newest.rollback_volumes,
            self.members(newest).count()
        );
        for entry in self.members(newest) {
            match (self.claim_of(entry), &entry.names) {
                (Some(name), _) if self.disks.is_excepted(name) => {
                    plan.notes.push(format!("{name} stays as it is: --except names it"))
                }
                (Some(name), _) => {
                    let leave =
                        || format!("{name} cannot go back; to leave it as it is, add --except {name}");
                    plan.targets.push(self.target(kubectl, name, entry).with_context(leave)?);
                }
                (None, Some(names)) => {
                    plan.notes.push(format!("{} stays as it is: the VM no longer has it", names.claim))
                }
                (None, None) => bail!(
                    "the claim of the entry {} is unknown; undo single claims with `rollback pvc`, or `undelete ENTRY --replace`",
                    entry.id
                ),
            }
        }
        ensure!(!plan.targets.is_empty(), "--except names all claims of the last rollback");
        // A later entry replaces an earlier one.
        let last =
            BTreeMap::from_iter(self.entries.iter().filter_map(|entry| Some((self.claim_of(entry)?, entry))));
        let halves =
            last.into_iter().filter(|(name, entry)| !self.is_whole(entry) && !self.disks.is_excepted(name));
        plan.half_undone = halves.map(|(name, _)| name.to_owned()).collect();
        Ok(plan)
    }

    fn members<'a>(&'a self, one: &'a TrashEntry) -> impl Iterator<Item = &'a TrashEntry> {
        self.entries.iter().filter(|entry| entry.rollback_id == one.rollback_id)
    }

    /// Otherwise some entries of its rollback have expired, or were used up by an undoing.
    fn is_whole(&self, one: &TrashEntry) -> bool {
        self.members(one).count() >= one.rollback_volumes as usize
    }

    /// The VM's present claim for the data of an entry. Its volume is a new one after a migration or an undeletion.
    fn claim_of(&self, entry: &TrashEntry) -> Option<&str> {
        if let Some(name) = self.claims.get(&entry.former_id) {
            return Some(name);
        }
        let names = entry.names.as_ref().filter(|names| names.namespace == self.disks.vm.namespace())?;
        if entries::state_of(entry) == Some(self.disks.vm.name()) {
            return self.disks.state().map(|state| state.name());
        }
        self.disks.names().get(names.claim.as_str()).copied()
    }

    fn target(&self, kubectl: &Kubectl, name: &str, entry: &TrashEntry) -> Result<Target> {
        entries::require_data(entry)?;
        ensure!(Kind::of(entry) == Kind::Replaced, "its rollback is not complete; repeat that first");
        if self.disks.state().is_some_and(|state| state.name() == name) {
            self.check_firmware(entry)?;
        }
        let volume = volume_of(kubectl, self.disks.claim(name)?)?;
        let source = Source::Undo((volume != entry.former_id).then(|| entry.id.clone()));
        Ok(Target { claim: name.to_owned(), volume, source })
    }

    /// `undelete --replace` has changed the UUID together with the state.
    fn check_firmware(&self, state: &TrashEntry) -> Result<()> {
        let vm = &self.disks.vm;
        let Some(uuid) = vm.annotation(REPLACED_UUID) else { return Ok(()) };
        let present = &vm.firmware().uuid;
        ensure!(
            uuid == present || vm.annotation(REPLACED_STATE).is_some_and(|id| id != state.id),
            "that TPM belongs to another firmware; change the VM's spec.template.spec.domain.firmware.uuid from {present} to {uuid}"
        );
        Ok(())
    }
}
