//! The barrier between a node's connections to one export.
//!
//! A node that loses its connection connects again, and repeats its open writes. The disk or the network may still hold their first
//! copies, which would then land on top of later writes. The kernel frees the ID of an NVMe controller only when all of its
//! queues are closed and all of their commands have completed. So an export that has one possible ID admits the next connection
//! only when nothing of the last one can land any more. That needs no running program.
//!
//! The kernel marks its refusal as final, and newer nodes then fail all I/O. A rule of the packet filter clears that mark. The
//! data's safety does not depend on the rule, but an export gets the barrier only while the rule can be set.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use state_machine::Nqn;
use uuid::Uuid;

use super::{Nvmet, read, write};
use crate::durable::at;
use crate::firewall;

const LOWEST_ID: &str = "attr_cntlid_min";
const HIGHEST_ID: &str = "attr_cntlid_max";
/// All subsystems of a machine share the IDs. Those without a barrier take the lowest free one, and have 0xffef as their highest.
const IDS: RangeInclusive<u16> = 0x4000..=0xffee;
/// Another program may flush the packet filter.
const RULE_RENEWAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Barriers {
    /// By a subsystem's path and inode, so that an attachment does not read all subsystems.
    ids: Mutex<BTreeMap<(PathBuf, u64), u16>>,
    rule_set_at: Mutex<Option<Instant>>,
}

impl Nvmet {
    /// For a subsystem that is not offered yet. It works without a barrier, as on older kernels, and `check` names it then.
    pub(crate) fn add_barrier(&self, nqn: &Nqn) {
        if let Err(error) = self.set_rule_if_due().and_then(|()| self.allow_one_id(nqn)) {
            tracing::warn!(%nqn, %error, "cannot add the reconnect barrier; see `rds-csi storage-server check`");
        }
    }

    pub(crate) fn has_barrier(&self, nqn: &Nqn) -> io::Result<bool> {
        let subsystem = self.subsystem(nqn);
        let lowest = read(&subsystem.join(LOWEST_ID))?;
        Ok(!lowest.is_empty() && lowest == read(&subsystem.join(HIGHEST_ID))?)
    }

    /// Sets the rule again and again while an export has a barrier, which it keeps after the setting is switched off.
    pub(crate) fn keep_barrier_rule(&self) -> ! {
        loop {
            thread::sleep(RULE_RENEWAL);
            if self.has_port()
                && !self.taken_ids(&self.configfs.join("subsystems")).is_ok_and(|ids| ids.is_empty())
                && let Err(error) = self.set_rule_if_due()
            {
                tracing::error!(%error, "cannot renew the rule of the reconnect barrier; early reconnects may fail for good");
            }
        }
    }

    fn set_rule_if_due(&self) -> io::Result<()> {
        let mut set_at = self.barriers.rule_set_at.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.is_simulated && set_at.is_none_or(|at| at.elapsed() >= RULE_RENEWAL / 2) {
            firewall::let_hosts_retry_when_busy(self.listen.port())?;
            *set_at = Some(Instant::now());
        }
        Ok(())
    }

    fn allow_one_id(&self, nqn: &Nqn) -> io::Result<()> {
        let subsystems = self.configfs.join("subsystems");
        // The pools of a machine have separate locks.
        let lock = File::open(&subsystems).map_err(at(&subsystems))?;
        lock.lock().map_err(at(&subsystems))?;
        let id = free_id(nqn, &self.taken_ids(&subsystems)?)
            .ok_or_else(|| io::Error::other("all IDs for NVMe controllers are taken"))?;
        // Older kernels refuse the second write, which leaves a range that works as before.
        [HIGHEST_ID, LOWEST_ID]
            .iter()
            .try_for_each(|name| write(&self.subsystem(nqn).join(name), &id.to_string()))
    }

    fn taken_ids(&self, subsystems: &Path) -> io::Result<BTreeSet<u16>> {
        let mut known = self.barriers.ids.lock().unwrap_or_else(PoisonError::into_inner);
        let mut earlier = std::mem::take(&mut *known);
        for entry in fs::read_dir(subsystems).map_err(at(subsystems))? {
            let key = entry.map(|entry| (entry.path(), entry.ino())).map_err(at(subsystems))?;
            let id = match earlier.remove(&key) {
                Some(id) => Some(id),
                None => read(&key.0.join(HIGHEST_ID))?.parse().ok().filter(|id| IDS.contains(id)),
            };
            known.extend(id.map(|id| (key, id)));
        }
        Ok(known.values().copied().collect())
    }
}

/// The search begins at a place that depends on the name: the ID of an export that has just ended may still be in use.
fn free_id(nqn: &Nqn, taken: &BTreeSet<u16>) -> Option<u16> {
    let hash = Uuid::new_v5(&Uuid::NAMESPACE_OID, nqn.as_str().as_bytes()).as_u128();
    let first = (hash % IDS.len() as u128) as usize;
    IDS.skip(first).chain(IDS.take(first)).find(|id| !taken.contains(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_free_id_is_found_wherever_it_is() {
        let nqn = Nqn::parse("nqn.2000-02.com.example:1").unwrap();
        for free in [*IDS.start(), *IDS.end()] {
            assert_eq!(free_id(&nqn, &IDS.filter(|id| *id != free).collect()), Some(free));
        }
        assert_eq!(free_id(&nqn, &IDS.collect()), None);
    }
}
