//! Formats sizes and durations for tables, and parses sizes.

const SIZE_UNITS: [(&str, u64); 5] =
    [("PiB", 1 << 50), ("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

/// Formats a size: `10 GiB` or `1.5 TiB` if that is exact, `~10.0 GiB` if it is rounded.
pub fn size(bytes: u64) -> String {
    match SIZE_UNITS.iter().find(|(_, unit)| bytes >= *unit) {
        None => format!("{bytes} B"),
        Some((name, unit)) if bytes.is_multiple_of(*unit) => format!("{} {name}", bytes / unit),
        Some((name, unit)) => {
            let tenths = u128::from(bytes) * 10 / u128::from(*unit);
            let mark = if (u128::from(bytes) * 10).is_multiple_of(u128::from(*unit)) { "" } else { "~" };
            format!("{mark}{}.{} {name}", tenths / 10, tenths % 10)
        }
    }
}

/// Formats a measured size, rounded.
pub fn rounded_size(bytes: u64) -> String {
    size(bytes).trim_start_matches('~').to_owned()
}

/// Parses a quantity of Kubernetes, such as `1.5Gi`, `2T` or `5e7`, and rounds it up as Kubernetes does.
pub fn quantity(text: &str) -> Option<u64> {
    let (number, unit) = split_number(text);
    let (scaled, divisor) = scale(number, unit)?;
    scaled.div_ceil(divisor).try_into().ok()
}

/// Parses such a quantity, or a size as people write it: `2TiB`, `2 Ti` or `3.84TB`. It rounds down.
pub fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = split_number(text);
    let mut letters = unit.trim_start().chars();
    let first = letters.next().map(|letter| letter.to_ascii_uppercase());
    let unit = match (first, letters.as_str().to_ascii_lowercase().as_str()) {
        (Some(first), "i" | "ib") => format!("{first}i"),
        (Some('K'), "b") => "k".to_owned(),
        (Some(first), "b") => first.to_string(),
        // In Kubernetes it is a thousandth, and in other tools a million.
        _ if unit == "m" => return None,
        _ => unit.to_owned(),
    };
    let (scaled, divisor) = scale(number, &unit)?;
    (scaled / divisor).try_into().ok()
}

fn split_number(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(|byte| byte.is_ascii_digit() || *byte == b'.').count())
}

/// The value as a fraction, for a unit of Kubernetes.
fn scale(number: &str, unit: &str) -> Option<(u128, u128)> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    let power = |units: [&str; 7], base: u128| {
        units.into_iter().zip(0..).find(|(name, _)| *name == unit).map(|(_, at)| base.pow(at))
    };
    let factor = power(["", "k", "M", "G", "T", "P", "E"], 1_000)
        .or_else(|| power(["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"], 1_024))
        .or_else(|| 10_u128.checked_pow(unit.strip_prefix(['e', 'E'])?.parse().ok()?));
    match factor {
        Some(factor) => Some((digits.checked_mul(factor)?, divisor)),
        None if unit == "m" => Some((digits, divisor.checked_mul(1_000)?)),
        None => None,
    }
}

/// Formats a duration: `640 ms`, `12.3 s`, `5 min 20 s`, `3 h 12 min`.
pub fn duration(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0 => format!("{ms} ms"),
        1..60 => format!("{seconds}.{} s", ms % 1000 / 100),
        60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        _ => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_read() {
        let table: &[(&str, Option<u64>)] = &[
            ("0", Some(0)),
            ("1024", Some(1024)),
            ("2Gi", Some(2 << 30)),
            ("1.5Gi", Some(3 << 29)),
            ("2048Mi", Some(2 << 30)),
            ("4G", Some(4_000_000_000)),
            ("1e9", Some(1_000_000_000)),
            ("12E6", Some(12_000_000)),
            ("1E", Some(1_000_000_000_000_000_000)),
            ("1Ei", Some(1 << 60)),
            ("1500m", Some(2)),
            ("1181116006400m", Some(1_181_116_007)),
            ("99999Pi", None),
            ("", None),
            ("Gi", None),
            ("-1Gi", None),
            ("1 Gi", None),
            ("1GiB", None),
            ("1.2.3", None),
            ("NaN", None),
            ("inf", None),
            ("1e9999999999", None),
            ("1\u{e9}", None),
        ];
        for (text, expect) in table {
            assert_eq!(quantity(text), *expect, "{text:?}");
        }
    }

    #[test]
    fn sizes_are_read_as_people_write_them() {
        for (text, expected) in [
            ("2T", Some(2_000_000_000_000)),
            ("3.84TB", Some(3_840_000_000_000)),
            ("2 tib", Some(2 << 40)),
            ("50MiB", Some(50 << 20)),
            ("1kB", Some(1_000)),
            ("5e7", Some(50_000_000)),
            ("10m", None),
            ("2t", None),
            ("2 Ti ", None),
        ] {
            assert_eq!(parse_size(text), expected, "{text:?}");
        }
    }

    #[test]
    fn rounded_sizes_are_marked() {
        for (bytes, text) in [
            (0, "0 B"),
            (4096, "4 KiB"),
            (10 << 30, "10 GiB"),
            (3 << 39, "1.5 TiB"),
            (53_687_091_200, "50 GiB"),
            ((10 << 30) + 4096, "~10.0 GiB"),
            (u64::MAX, "~16383.9 PiB"),
        ] {
            assert_eq!(size(bytes), text);
        }
    }

    #[test]
    fn durations_have_at_most_two_units() {
        for (ms, text) in [
            (0, "0 ms"),
            (999, "999 ms"),
            (12_345, "12.3 s"),
            (320_000, "5 min 20 s"),
            (11_520_000, "3 h 12 min"),
        ] {
            assert_eq!(duration(ms), text);
        }
    }
}
