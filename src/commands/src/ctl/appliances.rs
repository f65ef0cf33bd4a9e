//! `ctl appliances`: the table of appliances.

use proto::operator::v1::{Appliance, Space};
use text::units;

use super::versions;
use crate::table::Table;

/// The name of the appliance of an installation that names none.
const DEFAULT: &str = "default";

/// Whether tables have to show this appliance's name. A replica of a release gives none.
pub(super) fn is_named(name: &str) -> bool {
    !name.is_empty() && name != DEFAULT
}

pub(super) fn render(appliances: &[Appliance]) -> String {
    let mut table = Table::new([
        "APPLIANCE",
        "KIND",
        "ADDRESS",
        "STATE",
        "VOLUMES",
        "SNAPSHOTS",
        "TOTAL",
        "FREE",
        "LABELS",
        "VERSION",
        "PROBLEM",
    ]);
    for one in appliances {
        let size =
            |of: fn(&Space) -> u64| one.space.as_ref().map(of).map(units::rounded_size).unwrap_or_default();
        let state = match (&one.space, one.closed) {
            (None, _) => "NO ANSWER",
            (Some(_), true) => "closed",
            (Some(_), false) => "open",
        };
        table.row([
            one.name.clone(),
            one.pair.as_ref().map_or_else(
                || one.kind.clone(),
                |pair| format!("{} pair ({} of 2 current)", one.kind, pair.current_copies),
            ),
            one.address.clone(),
            state.to_owned(),
            one.volumes.to_string(),
            one.snapshots.to_string(),
            size(|space| space.total_bytes),
            size(|space| space.free_bytes),
            Vec::from_iter(one.labels.iter().map(|(key, value)| format!("{key}={value}"))).join(","),
            versions::of_appliance(one),
            one.problem.clone(),
        ]);
    }
    table.render()
}

impl Table {
    /// Adds a column with each row's appliance after the first one, unless all are of the default appliance.
    pub(super) fn with_appliances<'a>(mut self, names: impl Iterator<Item = &'a String> + Clone) -> Self {
        if names.clone().any(|name| is_named(name)) {
            self.insert_column(1, "APPLIANCE", names.cloned());
        }
        self
    }
}
