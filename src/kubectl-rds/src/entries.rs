//! What an entry of `ctl trash` means.

use anyhow::{Result, bail};
use proto::operator::v1::{ListTrashReply, TrashEntry};
use types::VM_STATE_LABEL;

use crate::time;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Volume,
    Snapshot,
    /// What a volume had before a rollback.
    Replaced,
    /// Of a rollback that is still running, or of a later release.
    Other,
}

impl Kind {
    pub(crate) fn of(entry: &TrashEntry) -> Self {
        match entry.kind.as_str() {
            // Controllers before 0.5.0 name none.
            "" | "volume" => Self::Volume,
            "snapshot" => Self::Snapshot,
            "replaced" => Self::Replaced,
            _ => Self::Other,
        }
    }
}

/// The VM whose TPM and EFI state the entry's claim had. Release 0.4.0 has recorded none for the target of a migration, whose
/// name is `persistent-state-for-VM-RANDOM`.
pub(crate) fn state_of(entry: &TrashEntry) -> Option<&str> {
    let names = entry.names.as_ref()?;
    let rest = names.claim.strip_prefix(VM_STATE_LABEL)?.strip_prefix('-')?;
    let by_name = rest.rsplit_once('-').map_or(rest, |(vm, _)| vm);
    Some(names.vms.first().map_or(by_name, String::as_str))
}

pub(crate) fn require_data(entry: &TrashEntry) -> Result<()> {
    let Some(removal) = &entry.early_removal else { return Ok(()) };
    bail!("its data was removed from the trash at {}, because {}", time(removal.at_unix_ms), removal.reason)
}

/// A pool that does not answer may have a further disk of a VM, or a namesake.
pub(crate) fn require_all_pools(trash: &ListTrashReply) -> Result<()> {
    let Some((pool, why)) = trash.problems.first_key_value() else { return Ok(()) };
    bail!(
        "the trash of {pool} is unknown: {why}; repeat the command later, or name entries of other pools by their IDs"
    )
}
