//! Sizes as Kubernetes writes them.

pub(crate) use text::units::quantity as bytes;

/// Kubernetes shortens a quantity only within its kind of unit.
pub(crate) fn of(bytes: u64) -> String {
    if bytes.is_multiple_of(1024) { format!("{}Ki", bytes / 1024) } else { bytes.to_string() }
}
