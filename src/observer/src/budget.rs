//! Limits the memory of what is kept of large objects. An ordinary object always fits, whatever other namespaces have.

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Write};

/// Only what an object needs beyond this counts.
const ORDINARY_BYTES: usize = 4 << 10;
/// What a namespace gets even if others have used up the total. A VM with many disks needs some of it.
const ASSURED_BYTES: usize = 512 << 10;
const MAX_NAMESPACE_BYTES: usize = 16 << 20;
const MAX_TOTAL_BYTES: usize = 64 << 20;
/// A string in a list is written in four pieces, and needs about 32 bytes beside its text.
const BYTES_PER_PIECE: usize = 8;

struct Estimate(usize);

impl Write for Estimate {
    fn write_str(&mut self, piece: &str) -> fmt::Result {
        self.0 += piece.len() + BYTES_PER_PIECE;
        Ok(())
    }
}

/// The value's memory beyond that of an ordinary object. It is estimated from the derived `Debug`, which omits no field.
pub(crate) fn excess_bytes(value: &impl Debug) -> usize {
    let mut estimate = Estimate(0);
    // `Estimate` never fails.
    let _ = write!(estimate, "{value:?}");
    estimate.0.saturating_sub(ORDINARY_BYTES)
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Budget {
    total_bytes: usize,
    namespace_bytes: BTreeMap<String, usize>,
}

impl Budget {
    /// Returns whether the value fits, and counts it if so.
    pub(crate) fn admit(&mut self, namespace: &str, value: &impl Debug) -> bool {
        let bytes = excess_bytes(value);
        let used = self.namespace_bytes.get(namespace).copied().unwrap_or(0) + bytes;
        let fits = bytes == 0
            || used <= ASSURED_BYTES
            || (used <= MAX_NAMESPACE_BYTES && self.total_bytes + bytes <= MAX_TOTAL_BYTES);
        if fits && bytes > 0 {
            self.total_bytes += bytes;
            self.namespace_bytes.insert(namespace.to_owned(), used);
        }
        fits
    }

    /// For a value that was admitted.
    pub(crate) fn release(&mut self, namespace: &str, value: &impl Debug) {
        let Some(used) = self.namespace_bytes.get_mut(namespace) else { return };
        let bytes = excess_bytes(value).min(*used);
        self.total_bytes -= bytes;
        *used -= bytes;
        if *used == 0 {
            self.namespace_bytes.remove(namespace);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_values_have_a_share_for_each_namespace_and_ordinary_ones_always_fit() {
        let (mut budget, large) = (Budget::default(), "x".repeat(MAX_NAMESPACE_BYTES));
        let admitted = ["a", "a", "b", "c", "d", "e"].map(|namespace| budget.admit(namespace, &large));
        assert_eq!(admitted, [true, false, true, true, true, false]);
        assert!(budget.admit("a", &"small") && budget.admit("e", &"small"));
        let medium = "x".repeat(ASSURED_BYTES);
        assert!(budget.admit("f", &medium) && !budget.admit("f", &medium) && budget.admit("a", &"small"));
        budget.release("f", &medium);
        budget.release("a", &large);
        assert!(budget.admit("e", &large));
    }
}
