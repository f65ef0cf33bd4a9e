//! The tables that the benchmarks print.

use std::time::Duration;

use commands::table::Table;

use super::samples::Samples;

pub(crate) type Rows = Vec<(String, Samples)>;

/// One column of a table. Each name ends with its unit.
pub(crate) type Figures = Vec<(&'static str, f64)>;

pub(crate) fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

/// The cell is empty if nothing was measured.
pub(crate) fn fixed(value: Option<f64>, decimals: usize) -> String {
    value.map(|value| format!("{value:.decimals$}")).unwrap_or_default()
}

/// The number of samples, their rate, the median, the 99th percentile and the maximum.
pub(crate) fn latency_cells(samples: &Samples) -> [String; 5] {
    let [p50, p99, max] = [0.5, 0.99, 1.0].map(|share| fixed(samples.quantile_ms(share), 2));
    [samples.len().to_string(), fixed(samples.per_second(), 0), p50, p99, max]
}

pub(crate) fn latencies(rows: &Rows) -> String {
    let mut table = Table::new(["WHAT", "SAMPLES", "PER SECOND", "P50 MS", "P99 MS", "MAX MS"]);
    for (what, samples) in rows {
        let [count, rate, p50, p99, max] = latency_cells(samples);
        table.row([what.clone(), count, rate, p50, p99, max]);
    }
    table.render()
}

pub(crate) fn values(figures: Figures) -> String {
    let mut table = Table::new(["WHAT", "VALUE"]);
    for (what, value) in figures {
        table.row([what.to_owned(), format!("{value:.2}")]);
    }
    table.render()
}

/// Completes a table whose columns are the name, the two figures, and the ratio of the second to the first.
pub(crate) fn compare(mut table: Table, [base, other]: [Figures; 2]) -> String {
    for ((what, base), (_, other)) in base.into_iter().zip(other) {
        let ratio = other / base;
        table.row([what.to_owned(), format!("{base:.2}"), format!("{other:.2}"), format!("{ratio:.2}")]);
    }
    table.render()
}
