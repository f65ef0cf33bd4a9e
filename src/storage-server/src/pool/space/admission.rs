//! Whether a request fits. Nothing is removed for one that is refused, or on a count that may still fall.
//!
//! Held entries of the trash stay. So that one tenant's churn cannot take all room for good, its short-lived entries count twice
//! against its own requests: it stops when they have as much as is left for the others.

use std::time::Duration;

use appliance::{BackendError, Requester};

use super::{Account, Space};
use crate::pool::census::Cost;
use crate::pool::trash::Reach;
use crate::pool::usage::size;

/// How long a request that would be refused reads images for the census, after which it is told to retry.
const CATCH_UP_TIME: Duration = Duration::from_secs(2);

impl Space {
    /// Makes room for a promise, or refuses it. The caller has the turn for the pool's data, and stores the promise next.
    ///
    /// `check` can refuse it too, before anything is removed.
    pub(crate) fn admit(
        &self,
        cost: impl Fn() -> Cost,
        requester: &Requester,
        check: impl FnOnce() -> Result<(), BackendError>,
    ) -> Result<(), BackendError> {
        // Whatever the tenant's churn is, it is a part of what is held.
        let has_plenty = |account: &Account, cost: Cost| {
            cost.firm_bytes == 0
                || cost.firm_bytes.saturating_add(account.trash.held_bytes) <= account.beside_trash_bytes()
        };
        let (account, first) = self.account_for(&cost, has_plenty)?;
        if has_plenty(&account, first) {
            return check();
        }
        let tenant = requester.tenant.as_str();
        let is_urgent = requester.is_urgent || planted::is(planted::Bug::HeldEntryEvicted);
        let churn_bytes = if is_urgent { 0 } else { self.trash.churn_bytes(tenant) };
        let room_bytes = if is_urgent {
            account.limit_bytes.saturating_sub(account.promised_bytes - account.trash.held_bytes)
        } else {
            account.free_bytes().saturating_sub(churn_bytes)
        };
        let refusal = |left_bytes| self.refusal(&account, first.firm_bytes, left_bytes, churn_bytes);
        if first.firm_bytes > room_bytes {
            return Err(refusal(room_bytes));
        }
        let tolerated_bytes = if is_urgent { account.usage.urgent_bytes() } else { 0 };
        let missing = |account: &Account, cost: Cost| {
            account.excess_bytes(cost.new_bytes).saturating_sub(tolerated_bytes)
        };
        let reach = match missing(&account, first) {
            0 => return check(),
            _ if account.unread_bytes > 0 => return Err(still_counting()),
            _ if is_urgent => Reach::All(Some(tenant)),
            // Without its churn, the tenant would not need the room of others.
            bytes if bytes <= churn_bytes => Reach::OwnYielding(tenant),
            _ => Reach::Yielding(Some(tenant)),
        };
        check()?;
        let reason = match tenant {
            "" => "a request needed its room".to_owned(),
            _ => format!("a request of the namespace {tenant} needed its room"),
        };
        // A snapshot's cost rises if it shares blocks with an entry that goes.
        if self.trash.give_way(reach, &reason, || Ok(missing(&self.indexed_account()?, cost())))? {
            return Ok(());
        }
        Err(refusal(account.beside_trash_bytes().saturating_sub(churn_bytes)))
    }

    /// Refuses what [`Space::admit`] would refuse to any tenant. Nothing is removed.
    pub(crate) fn check(&self, cost: impl Fn() -> Cost) -> Result<(), BackendError> {
        let fits = |account: &Account, cost: Cost| cost.firm_bytes <= account.free_bytes();
        let (account, cost) = self.account_for(cost, fits)?;
        self.check_against(&account, cost.firm_bytes)
    }

    pub(crate) fn check_against(&self, account: &Account, needed_bytes: u64) -> Result<(), BackendError> {
        if needed_bytes <= account.free_bytes() {
            return Ok(());
        }
        Err(self.refusal(account, needed_bytes, account.free_bytes(), 0))
    }

    /// For an undeletion or a rollback. Neither pushes out an entry, which may be the next disk of the same VM.
    pub(crate) fn check_beside_trash(
        &self,
        cost: impl Fn() -> Cost,
        outcome: &str,
    ) -> Result<(), BackendError> {
        let fits = |account: &Account, cost: Cost| cost.new_bytes <= account.beside_trash_bytes();
        let (account, cost) = self.account_for(cost, fits)?;
        if fits(&account, cost) {
            return Ok(());
        }
        if account.unread_bytes > 0 {
            return Err(still_counting());
        }
        let needed = size(cost.new_bytes);
        let left = size(account.beside_trash_bytes());
        let purge = match account.trash.bytes {
            0 => String::new(),
            _ => format!("`kubectl rds purge` other entries (the trash has {}), ", self.trash.name_largest()),
        };
        Err(BackendError::full(format!(
            "{needed} more are needed, and {left} are left, so {outcome}; {purge}delete snapshots, raise overcommit_percent on the \
             server, or {}",
            account.how_to_enlarge
        )))
    }

    /// Lets the census catch up unless the figures are good enough without that.
    fn account_for(
        &self,
        cost: impl Fn() -> Cost,
        is_enough: impl Fn(&Account, Cost) -> bool,
    ) -> Result<(Account, Cost), BackendError> {
        // The cost last: it rises if an image goes in between, whose blocks the account has then counted too.
        let (account, first) = (self.account()?, cost());
        if is_enough(&account, first) {
            return Ok((account, first));
        }
        self.census.review_holds();
        self.census.catch_up(CATCH_UP_TIME)?;
        Ok((self.account()?, cost()))
    }

    fn refusal(
        &self,
        account: &Account,
        needed_bytes: u64,
        left_bytes: u64,
        churn_bytes: u64,
    ) -> BackendError {
        let least_promised = account.promised_bytes.saturating_sub(account.unread_bytes);
        if account.unread_bytes > 0 && least_promised < account.limit_bytes {
            return still_counting();
        }
        let figures = format!("{} are needed, and {} are left", size(needed_bytes), size(left_bytes));
        if account.trash.held_bytes == 0 {
            return BackendError::full(format!("{figures}: {}", account.why_short()));
        }
        let churn = match churn_bytes {
            0 => String::new(),
            bytes => format!(
                "; {} of that are short-lived data of this namespace, which counts twice: give such claims a class with \
                 trashSeconds \"0\"",
                size(bytes)
            ),
        };
        BackendError::full(format!(
            "{figures}: the trash holds {} until its entries expire or `kubectl rds purge` destroys them: {}{churn}. Besides, {}",
            size(account.trash.held_bytes),
            self.trash.name_largest(),
            account.why_short()
        ))
    }
}

fn still_counting() -> BackendError {
    let message =
        "the server is still counting the blocks of its snapshots and its trash; retry in a few seconds";
    BackendError::Busy { message: message.to_owned() }
}
