//! The barrier between a node's connections to one export.
//!
//! A node that loses its connection connects again, and repeats its open writes. The disk or the network may still hold their first
//! copies, which would then land on top of later writes. The kernel frees the ID of an NVMe controller only when all of its
//! queues are closed and all of their commands have completed. So an export that has one possible ID admits the next connection
//! only when nothing of the last one can land any more. That needs no running program.
//!
//! The kernel marks its refusal as final, and newer nodes then fail all I/O. A rule of the packet filter clears that mark. The
//! data's safety does not depend on the rule, but an export gets the barrier only while the rule can be set.

use std::time::Duration;

use parking_lot::MutexGuard;
use proto::BARRIER_IDS;
use types::Nqn;
use uuid::Uuid;

use super::Nvmet;
use super::listing::Listing;
use crate::error::{PoolError, Result};

const LOWEST_ID: &str = "attr_cntlid_min";
const HIGHEST_ID: &str = "attr_cntlid_max";
/// Another program may flush the packet filter.
pub(crate) const RULE_RENEWAL: Duration = Duration::from_secs(60);

impl Nvmet {
    /// For a subsystem that is not offered yet. It works without a barrier, as on older kernels, and `check` names it then.
    pub(crate) fn add_barrier(&self, nqn: &Nqn) {
        if let Err(error) = self.set_rule_if_due().and_then(|()| self.allow_one_id(nqn)) {
            tracing::warn!(%nqn, %error, "cannot add the reconnect barrier; see {}", self.check);
        }
    }

    pub(crate) fn has_barrier(&self, nqn: &Nqn) -> Result<bool> {
        let subsystem = self.subsystem(nqn);
        let lowest = self.configfs.read(&subsystem.join(LOWEST_ID))?;
        Ok(!lowest.is_empty() && lowest == self.configfs.read(&subsystem.join(HIGHEST_ID))?)
    }

    /// Sets the rule again if an export has a barrier, which it keeps after the setting is switched off.
    pub(crate) fn renew_barrier_rule(&self) -> Result<()> {
        if self.has_port() && !self.listing_with_ids().is_ok_and(|listing| listing.taken.is_empty()) {
            self.set_rule_if_due()?;
        }
        Ok(())
    }

    fn set_rule_if_due(&self) -> Result<()> {
        let mut set_at = self.rule_set_at.lock();
        if set_at.is_none_or(|at| tasks::now() - at >= RULE_RENEWAL / 2) {
            self.kernel.let_hosts_retry_when_busy(self.listen.port())?;
            *set_at = Some(tasks::now());
        }
        Ok(())
    }

    fn allow_one_id(&self, nqn: &Nqn) -> Result<()> {
        // The pools of a machine have separate locks.
        let _only_pool = self.configfs.lock(&self.root.join("subsystems"))?;
        let id = self.listing_with_ids().map(|listing| free_id(nqn, |id| listing.taken.contains_key(&id)))?;
        let id = id.ok_or_else(|| PoolError::Failed("all IDs for NVMe controllers are taken".to_owned()))?;
        // Older kernels refuse the second write, which leaves a range that works as before.
        [HIGHEST_ID, LOWEST_ID]
            .iter()
            .try_for_each(|name| self.write(&self.subsystem(nqn).join(name), &id.to_string()))?;
        // The next export need not read it back. The listing still forgets the ID when the subsystem is removed.
        let mut listing = self.listing.lock();
        if listing.unread.remove(nqn.as_str()) {
            listing.set_id(nqn.to_string(), id);
        }
        Ok(())
    }

    /// Reads the IDs that other processes have given out, as at a boot. Otherwise the next attachment does, and reports any error.
    pub(crate) fn read_ids_ahead(&self) {
        drop(self.listing_with_ids());
    }

    fn listing_with_ids(&self) -> Result<MutexGuard<'_, Listing>> {
        let mut listing = self.listing()?;
        for name in listing.unread.clone() {
            // First, as a subsystem gets no ID once it is offered.
            let is_offered = self.configfs.is_link(&self.port().join("subsystems").join(&name));
            let id = self.configfs.read(&self.root.join("subsystems").join(&name).join(HIGHEST_ID))?;
            match id.parse().ok().filter(|id| BARRIER_IDS.contains(id)) {
                Some(id) => listing.set_id(name.clone(), id),
                None if is_offered => {}
                None => continue,
            }
            listing.unread.remove(&name);
        }
        Ok(listing)
    }
}

/// The search begins at a place that depends on the name: the ID of an export that has just ended may still be in use.
fn free_id(nqn: &Nqn, is_taken: impl Fn(u16) -> bool) -> Option<u16> {
    let hash = Uuid::new_v5(&Uuid::NAMESPACE_OID, nqn.as_str().as_bytes()).as_u128();
    let first = (hash % BARRIER_IDS.len() as u128) as usize;
    BARRIER_IDS.skip(first).chain(BARRIER_IDS.take(first)).find(|id| !is_taken(*id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_free_id_is_found_wherever_it_is() {
        let nqn = Nqn::parse("nqn.2000-02.com.example:1").unwrap();
        for free in [*BARRIER_IDS.start(), *BARRIER_IDS.end()] {
            assert_eq!(free_id(&nqn, |id| id != free), Some(free));
        }
        assert_eq!(free_id(&nqn, |_| true), None);
    }
}
