//! Sizes as Kubernetes writes them.

const UNITS: [(&str, u64); 11] = [
    ("", 1),
    ("k", 1_000),
    ("M", 1_000_000),
    ("G", 1_000_000_000),
    ("T", 1_000_000_000_000),
    ("P", 1_000_000_000_000_000),
    ("Ki", 1 << 10),
    ("Mi", 1 << 20),
    ("Gi", 1 << 30),
    ("Ti", 1 << 40),
    ("Pi", 1 << 50),
];

/// Of the canonical form, which the API server returns. It has no decimal point.
pub(crate) fn bytes(quantity: &str) -> Option<u64> {
    let (digits, unit) = quantity.split_at(quantity.bytes().take_while(u8::is_ascii_digit).count());
    let number: u64 = digits.parse().ok()?;
    if unit == "m" {
        return Some(number.div_ceil(1_000));
    }
    let factor = match unit.strip_prefix('e') {
        Some(exponent) => 10_u64.checked_pow(exponent.parse().ok()?)?,
        None => UNITS.iter().find(|(name, _)| *name == unit)?.1,
    };
    number.checked_mul(factor)
}

/// Kubernetes shortens a quantity only within its kind of unit.
pub(crate) fn of(bytes: u64) -> String {
    if bytes.is_multiple_of(1024) { format!("{}Ki", bytes / 1024) } else { bytes.to_string() }
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_canonical_form_is_read() {
        for (quantity, bytes) in [
            ("100M", Some(100_000_000)),
            ("3Gi", Some(3 << 30)),
            ("12e6", Some(12_000_000)),
            ("1181116006400m", Some(1_181_116_007)),
            ("512", Some(512)),
            ("99999Pi", None),
            ("", None),
        ] {
            assert_eq!(super::bytes(quantity), bytes, "{quantity}");
        }
    }
}
