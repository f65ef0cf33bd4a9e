//! Runs seeds until one violates an invariant, and prints the result.

use crate::statistics::Statistics;
use crate::world::{Violation, run};

/// Number of events that are printed for a failed seed.
const EVENTS_SHOWN: usize = 120;
/// From this many seeds on, each fault and each change of the record has to occur.
const COVERING_SEEDS: u64 = 100;

/// Stops after this many seeds or simulated hours, whichever comes first.
pub fn search(first: u64, seeds: u64, hours: u64) -> Result<(), String> {
    println!("first seed {first}");
    let mut totals = Statistics::default();
    while totals.seeds < seeds && totals.hours() < hours {
        let seed = first.wrapping_add(totals.seeds);
        let outcome = run(seed, false);
        totals.merge(&outcome.statistics);
        if let Some(Violation { invariant, what }) = outcome.violation {
            let story = run(seed, true).story;
            println!("last events of seed {seed}, in tenths of a second:");
            story.iter().skip(story.len().saturating_sub(EVENTS_SHOWN)).for_each(|line| println!("  {line}"));
            println!("violation: {invariant}: {what}");
            println!("found: after {} seeds", totals.seeds);
            return Err(format!(
                "an invariant is violated; repeat it with: chaos pair --first {seed} --seeds 1"
            ));
        }
    }
    println!("{totals}, 0 violations");
    let never = totals.uncovered();
    if totals.seeds >= COVERING_SEEDS && !never.is_empty() {
        return Err(format!("never occurred: {}", never.join(", ")));
    }
    Ok(())
}
