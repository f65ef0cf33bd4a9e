//! The fence: a number on the appliance that every change must exceed (`docs/design.md`, Fencing).
//!
//! A change carries `term << 32 | sequence`. The appliance stores the highest number that it has accepted.
//! The command that makes a change first compares and stores the number, and does nothing unless its own is
//! strictly greater. Therefore
//!
//! - the appliance rejects a leader of a lower term as soon as a later term has begun;
//! - it rejects a late copy of a change once it has accepted a later change: an add that arrives after the
//!   delete, or a remove that arrives after a re-create;
//! - a lost response is harmless, because a retry has a higher number.
//!
//! Only an accepted number invalidates copies that are still in flight. So a call succeeds, or fails for good, only
//! when the appliance has accepted a number at least as high as those of all earlier attempts. A state that is read
//! before that proves nothing, even if it is the desired one.
//!
//! An appliance may interleave the commands of two scripts. A script therefore reads the number again after
//! storing its own, and stops if it finds a different one. One gap remains between comparing and storing: if
//! a deposed leader's script is at that point when the next term begins, its change still takes effect, and
//! it restores the old number until the next change.

use parking_lot::{Mutex, MutexGuard};

use crate::error::BackendError;

/// Bits of a fence number that count the changes within a term.
const SEQUENCE_BITS: u32 = 32;
/// The highest term that fits into a fence number: the appliance's numbers are signed 64-bit integers.
pub const MAX_TERM: u64 = (1 << (63 - SEQUENCE_BITS)) - 1;

/// `term << 32 | sequence`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FenceNumber(u64);

impl FenceNumber {
    /// The first number of `term`; `None` if the term is too high.
    pub fn of_term(term: u64) -> Option<Self> {
        (term <= MAX_TERM).then_some(Self(term << SEQUENCE_BITS))
    }

    /// A number as stored on the appliance.
    pub fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    pub fn raw(self) -> u64 {
        self.0
    }

    pub fn term(self) -> u64 {
        self.0 >> SEQUENCE_BITS
    }

    /// The next number of the same term, if any is left.
    fn next(self) -> Option<Self> {
        let next = Self(self.0 + 1);
        (next.term() == self.term()).then_some(next)
    }
}

/// Issues the fence numbers of one client: strictly increasing, and only within the term that has begun.
#[derive(Debug, Default)]
pub struct FenceIssuer {
    numbers: Mutex<Numbers>,
}

#[derive(Debug, Default)]
struct Numbers {
    /// The last number of the term that has begun.
    last: Option<FenceNumber>,
    /// The last number before a term was started again. A change with this number may still be in flight.
    suspended: Option<FenceNumber>,
}

impl FenceIssuer {
    fn numbers(&self) -> MutexGuard<'_, Numbers> {
        self.numbers.lock()
    }

    /// Issues no numbers until [`begin`](Self::begin), because `term` is being started. Returns its first
    /// number.
    pub fn suspend(&self, term: u64) -> Result<FenceNumber, BackendError> {
        let mut numbers = self.numbers();
        numbers.suspended = numbers.last.take().or(numbers.suspended);
        FenceNumber::of_term(term).ok_or_else(|| BackendError::rejected("the term is too high"))
    }

    /// Starts a term. `stored` is the appliance's current number; this client continues above it, and above its own
    /// numbers of that term. Fails if a later term has begun.
    pub fn begin(&self, term: u64, stored: FenceNumber) -> Result<(), BackendError> {
        if stored.term() > term {
            return Err(BackendError::StaleTerm { highest: stored.term() });
        }
        let mut numbers = self.numbers();
        let own = numbers.last.or(numbers.suspended).filter(|own| own.term() == term);
        numbers.last = own.max(Some(stored));
        Ok(())
    }

    /// The current term.
    pub fn term(&self) -> Result<u64, BackendError> {
        self.numbers().last.map(FenceNumber::term).ok_or_else(no_term_error)
    }

    /// The fence number for the next change.
    pub fn next(&self) -> Result<FenceNumber, BackendError> {
        let last = &mut self.numbers().last;
        let current = last.ok_or_else(no_term_error)?;
        let next =
            current.next().ok_or_else(|| BackendError::rejected("this term has no fence numbers left"))?;
        *last = Some(next);
        Ok(next)
    }

    /// Handles a rejection: the appliance refused `ours` because it has `stored`. Ok if a retry with another
    /// number of this term can succeed. That is also the case if `stored` is lower, because the interleaved
    /// script of an earlier leader has restored its own number.
    pub fn refused(&self, ours: FenceNumber, stored: FenceNumber) -> Result<(), BackendError> {
        if stored.term() > ours.term() {
            return Err(BackendError::StaleTerm { highest: stored.term() });
        }
        let last = &mut self.numbers().last;
        if let Some(current) = *last
            && current.term() == stored.term()
        {
            *last = Some(current.max(stored));
        }
        Ok(())
    }
}

fn no_term_error() -> BackendError {
    BackendError::rejected("no term has begun in this pool")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_increase_within_a_term_and_stay_below_the_next_term() {
        let issuer = FenceIssuer::default();
        std::assert_matches!(issuer.next(), Err(BackendError::Rejected { .. }));
        issuer.begin(7, FenceNumber::of_term(7).unwrap()).unwrap();
        let first = issuer.next().unwrap();
        let second = issuer.next().unwrap();
        assert!(first < second && second < FenceNumber::of_term(8).unwrap());
        assert_eq!(second.term(), 7);
        issuer.suspend(8).unwrap();
        assert!(issuer.next().is_err());
    }

    #[test]
    fn a_term_that_begins_again_repeats_no_number() {
        let (issuer, stored) = (FenceIssuer::default(), FenceNumber::of_term(7).unwrap());
        issuer.begin(7, stored).unwrap();
        let unanswered = issuer.next().unwrap();
        issuer.suspend(7).unwrap();
        issuer.begin(7, stored).unwrap();
        assert!(issuer.next().unwrap() > unanswered);
    }

    #[test]
    fn the_issuer_never_overflows_into_the_next_term() {
        let issuer = FenceIssuer::default();
        issuer.begin(7, FenceNumber::from_raw(FenceNumber::of_term(8).unwrap().raw() - 1)).unwrap();
        std::assert_matches!(issuer.next(), Err(BackendError::Rejected { .. }));
    }

    #[test]
    fn the_highest_term_fits_the_appliances_signed_numbers() {
        let highest = FenceNumber::of_term(MAX_TERM).unwrap();
        assert!(highest.raw() | u64::from(u32::MAX) <= i64::MAX as u64);
        assert_eq!(FenceNumber::of_term(MAX_TERM + 1), None);
    }

    #[test]
    fn a_rejection_distinguishes_a_later_term_from_a_later_change() {
        let issuer = FenceIssuer::default();
        issuer.begin(7, FenceNumber::of_term(7).unwrap()).unwrap();
        let ours = issuer.next().unwrap();
        let later = FenceNumber::from_raw(ours.raw() + 10);
        issuer.refused(ours, later).unwrap();
        assert!(issuer.next().unwrap() > later);
        let other_term = FenceNumber::of_term(9).unwrap();
        assert_eq!(issuer.refused(ours, other_term), Err(BackendError::StaleTerm { highest: 9 }));
    }
}
