//! `ctl pools`: the table of appliances, which users know as pools.

use commands::table::Table;
use proto::operator::v1::Appliance;
use text::units;

use super::versions;

/// The name of the appliance of an installation that names none.
const DEFAULT: &str = "default";

/// Whether tables have to show this appliance's name. A replica of a release gives none.
pub(super) fn is_named(name: &str) -> bool {
    !name.is_empty() && name != DEFAULT
}

/// What new volumes can get; empty if that is unknown.
pub(super) fn available(appliance: &Appliance) -> String {
    let Some(space) = &appliance.space else { return String::new() };
    let bytes = space.available_bytes.unwrap_or(if appliance.closed { 0 } else { space.free_bytes });
    let thin = units::rounded_size(bytes);
    match space.available_preallocated_bytes.map(units::rounded_size) {
        Some(preallocated) if preallocated != thin => format!("{thin} ({preallocated} preallocated)"),
        Some(_) | None => thin,
    }
}

pub(super) fn render(appliances: &[Appliance]) -> String {
    let mut table = Table::new([
        "POOL",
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
        let state = match (&one.space, one.closed) {
            (None, _) => "NO ANSWER",
            (Some(_), true) => "closed",
            (Some(space), false) if !space.disabled_by.is_empty() => "DISABLED",
            (Some(space), false) if space.is_full => "FULL",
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
            one.space.as_ref().map(|space| units::rounded_size(space.total_bytes)).unwrap_or_default(),
            available(one),
            Vec::from_iter(one.labels.iter().map(|(key, value)| format!("{key}={value}"))).join(","),
            versions::of_appliance(one),
            one.space.as_ref().map_or(&one.problem, |space| &space.disabled_by).clone(),
        ]);
    }
    table.render()
}

/// Adds a column with each row's pool after the first one, unless all are of the default pool.
pub(super) fn add_pool_column<'a>(table: &mut Table, names: impl Iterator<Item = &'a String> + Clone) {
    if names.clone().any(|name| is_named(name)) {
        table.insert_column(1, "POOL", names.cloned());
    }
}
