//! I16: a cluster changes nothing in a pool that belongs to another one, not even its fence.

use crate::history::{ForeignChange, History};

use super::queries::time;

pub(super) fn check(history: &History) -> Vec<String> {
    let describe =
        |change: &ForeignChange| format!("at {} a second cluster {}", time(change.at), change.what);
    history.foreign_changes.iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::super::builder::*;
    use super::*;

    #[test]
    fn each_change_is_reported() {
        let mut history = good_migration().history();
        assert_none(check(&history));
        history.foreign_changes.push(ForeignChange { at: 5, what: "raised the fence".to_owned() });
        assert_one(check(&history), "a second cluster raised the fence");
    }
}
