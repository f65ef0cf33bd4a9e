//! I18: a volume or a snapshot is never on two appliances at the same time, however often its creation is repeated. The
//! exception is one that a rollback of a pool has lost or brought back.

use std::collections::BTreeMap;

use crate::history::{ApplianceChange, History, Mutation};

use super::queries::time;

pub(super) fn check(history: &History) -> Vec<String> {
    let (mut found, mut places) = (Vec::new(), BTreeMap::new());
    for Mutation { on, at, volume, change, .. } in &history.appliance {
        match change {
            ApplianceChange::Created => {
                if let Some(other) = places.insert(volume, on).filter(|other| *other != on)
                    && !history.was_rolled_back(volume)
                {
                    found.push(format!(
                        "{volume} was created on appliance {on} at {}, while appliance {other} had it",
                        time(*at)
                    ));
                }
            }
            ApplianceChange::Removed if places.get(volume) == Some(&on) => drop(places.remove(volume)),
            ApplianceChange::Removed
            | ApplianceChange::Grown
            | ApplianceChange::Exported
            | ApplianceChange::Unexported => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::super::builder::*;
    use super::*;
    use ApplianceChange::{Created, Removed};

    #[test]
    fn a_second_appliance_gets_a_volume_only_after_the_first_has_removed_it() {
        let run = Run::default().mutate(None, V, Created).mutate(None, V, Created);
        assert_none(check(&run.clone().mutate(None, V, Removed).mutate(None, V, Created).on(1).history()));
        let twice = run.mutate(None, V, Removed).on(1).mutate(None, V, Created).on(1);
        assert_one(check(&twice.history()), "while appliance 0 had it");
    }
}
