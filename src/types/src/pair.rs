//! What the ledger knows about a pool that is mirrored on two servers (`docs/design.md`, A mirrored pair).
//!
//! The record is also the servers' permission: each does what the record with the highest epoch allows, and ignores older ones.
//! A step that takes a permission away is therefore committed first, and the next one only after the server has reported
//! that epoch.

use serde::{Deserialize, Serialize};

/// An adoption begins at the next multiple of this, which the records of a lost ledger do not reach.
const ADOPTION_EPOCHS: u64 = 1 << 32;

/// One of the two servers. Each has its side in its own settings, so the order in the controllers' settings does not matter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    First,
    Second,
}

impl Side {
    pub const BOTH: [Self; 2] = [Self::First, Self::Second];

    pub fn other(self) -> Self {
        match self {
            Self::First => Self::Second,
            Self::Second => Self::First,
        }
    }

    /// As in the settings.
    pub fn name(self) -> &'static str {
        match self {
            Self::First => "first",
            Self::Second => "second",
        }
    }
}

/// A random number that a server draws whenever it attaches its disk. It does not outlive a reboot, and neither may the
/// disk's cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Incarnation(pub u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PairPhase {
    /// This ledger does not know the primary. The servers only raise their fence numbers, and report their last record.
    Adopting,
    /// The standby is stale, and the primary acknowledges writes without it.
    Alone,
    /// The primary acknowledges only what the standby has too.
    Mirrored,
    /// The primary steps down while both are connected.
    SwitchingOver,
    /// The standby cuts the link, after which the primary can acknowledge nothing.
    TakingOver,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pair {
    /// Drawn when the pair was made. Servers ignore the record of another pair.
    pub id: u32,
    /// Rises with each change.
    pub epoch: u64,
    /// The epoch of the last forced promotion, such as the founder's. A copy of another lineage is replaced completely.
    pub lineage: u64,
    /// Has no meaning during an adoption.
    pub primary: Side,
    pub phase: PairPhase,
    /// The standby has every acknowledged write, as long as it keeps this incarnation. `None`: it must not be promoted.
    pub standby: Option<Incarnation>,
    /// A primary that is alone may connect, and so begin a resynchronization.
    #[serde(default)]
    pub admits_standby: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum PairChange {
    /// Forgets what is known, and continues above this fence number of the servers.
    BeginAdoption {
        id: u32,
        above: u64,
    },
    /// Takes the primary from the newest record that either server has. The standby counts as stale.
    Adopt {
        primary: Side,
        lineage: u64,
    },
    GoAlone,
    /// The standby has noted that its disk's cache may hold a resynchronization.
    AdmitStandby,
    /// Ends the primary's permission to go on alone, or gives up a switch-over.
    Mirror,
    ConfirmStandby(Incarnation),
    BeginSwitchOver,
    BeginTakeover,
    /// Completes a switch-over or a takeover.
    Promote,
    /// An operator has accepted the loss of the writes that only the other server has.
    Force {
        id: u32,
        primary: Side,
        above: u64,
    },
}

impl Pair {
    /// What set-up gives the server that has the data, until a ledger adopts the pair.
    pub fn founded_by(id: u32, primary: Side) -> Self {
        Self {
            id,
            epoch: 1,
            lineage: 1,
            primary,
            phase: PairPhase::Alone,
            standby: None,
            admits_standby: false,
        }
    }

    /// The record after a change; `None` if the change is not allowed now.
    pub fn after(present: Option<Self>, change: PairChange) -> Option<Self> {
        use PairPhase::{Adopting, Alone, Mirrored, SwitchingOver, TakingOver};
        let beyond = |above: u64| {
            let highest = above.max(present.map_or(0, |pair| pair.epoch));
            (highest / ADOPTION_EPOCHS + 1).checked_mul(ADOPTION_EPOCHS)
        };
        let next = |allowed: &[PairPhase]| {
            let pair = present.filter(|pair| allowed.contains(&pair.phase))?;
            Some(Self { epoch: pair.epoch.checked_add(1)?, ..pair })
        };
        let with_standby = |allowed: &[PairPhase]| next(allowed).filter(|pair| pair.standby.is_some());
        Some(match change {
            PairChange::BeginAdoption { id, above } => {
                Self { epoch: beyond(above)?, phase: Adopting, ..Self::founded_by(id, Side::First) }
            }
            PairChange::Adopt { primary, lineage } => {
                Self { primary, lineage, phase: Alone, ..next(&[Adopting])? }
            }
            PairChange::GoAlone => {
                Self { phase: Alone, standby: None, ..next(&[Mirrored, SwitchingOver, TakingOver])? }
            }
            PairChange::AdmitStandby => Self { admits_standby: true, ..next(&[Alone])? },
            PairChange::Mirror => {
                Self { phase: Mirrored, admits_standby: false, ..next(&[Alone, SwitchingOver])? }
            }
            PairChange::ConfirmStandby(standby) => Self { standby: Some(standby), ..next(&[Mirrored])? },
            PairChange::BeginSwitchOver => Self { phase: SwitchingOver, ..with_standby(&[Mirrored])? },
            PairChange::BeginTakeover => {
                Self { phase: TakingOver, ..with_standby(&[Mirrored, SwitchingOver])? }
            }
            PairChange::Promote => {
                let pair = with_standby(&[SwitchingOver, TakingOver])?;
                let phase = if pair.phase == SwitchingOver { Mirrored } else { Alone };
                Self { primary: pair.primary.other(), phase, standby: None, ..pair }
            }
            PairChange::Force { id, primary, above } => {
                let epoch = beyond(above)?;
                Self { epoch, lineage: epoch, ..Self::founded_by(id, primary) }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use PairChange::{BeginSwitchOver, BeginTakeover, ConfirmStandby, GoAlone, Mirror, Promote};

    use super::*;

    fn after(changes: &[PairChange]) -> Option<Pair> {
        let first = Pair::founded_by(1, Side::First);
        changes.iter().try_fold(first, |pair, change| Pair::after(Some(pair), *change))
    }

    const CONFIRM: PairChange = ConfirmStandby(Incarnation(7));

    #[test]
    fn only_a_confirmed_standby_is_promoted() {
        for begin in [BeginSwitchOver, BeginTakeover] {
            let promoted = after(&[Mirror, CONFIRM, begin, Promote]).unwrap();
            assert_eq!((promoted.primary, promoted.standby, promoted.epoch), (Side::Second, None, 5));
            assert_eq!(after(&[begin]), None);
            assert_eq!(after(&[Mirror, begin]), None);
            assert_eq!(after(&[Mirror, CONFIRM, GoAlone, Mirror, begin]), None);
            assert_eq!(after(&[Mirror, CONFIRM, begin, GoAlone, Promote]), None);
        }
        assert_eq!(after(&[Mirror, CONFIRM, Promote]), None);
    }

    #[test]
    fn no_standby_is_confirmed_while_the_primary_may_go_on_alone() {
        assert_eq!(after(&[CONFIRM]), None);
    }

    #[test]
    fn an_adoption_passes_the_servers_fence_and_trusts_no_standby() {
        let adopting =
            after(&[Mirror, CONFIRM, PairChange::BeginAdoption { id: 1, above: ADOPTION_EPOCHS + 9 }]);
        assert_eq!(adopting.map(|pair| (pair.epoch, pair.standby)), Some((2 * ADOPTION_EPOCHS, None)));
        assert_eq!(after(&[PairChange::BeginAdoption { id: 1, above: u64::MAX }]), None);
    }
}
