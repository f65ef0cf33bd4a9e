//! I15: when the ledger frees an attachment, its export is gone, and it never returns. So no write lands through it
//! afterwards. Only the simulator records exports, on one clock with the ledger: there is no tolerance.

use std::collections::BTreeMap;

use crate::history::{Export, ExportEvent, History, LedgerFact, Micros};

use super::queries::time;

pub(super) fn check(history: &History) -> Vec<String> {
    let mut exports: BTreeMap<(&str, u64), Vec<&ExportEvent>> = BTreeMap::new();
    for event in &history.exports {
        exports.entry((&event.volume, event.generation)).or_default().push(event);
    }
    let found = history.ledger.iter().filter_map(|transition| {
        let LedgerFact::Detached { node, generation } = &transition.fact else { return None };
        let problem = outlived(exports.get(&(transition.volume.as_str(), *generation))?, transition.at)?;
        let (volume, at) = (&transition.volume, time(transition.at));
        Some(format!("attachment {generation} of {volume} to {node} was freed at {at}, but {problem}"))
    });
    found.collect()
}

fn outlived(events: &[&ExportEvent], freed: Micros) -> Option<String> {
    let (before, after) = events.split_at(events.partition_point(|event| event.at <= freed));
    let first =
        |change: Export| after.iter().find(|event| event.change == change).map(|event| time(event.at));
    let problem = if before.last().is_some_and(|event| event.change != Export::Withdrawn) {
        "its export still existed".to_owned()
    } else {
        format!("its export returned at {}", first(Export::Offered)?)
    };
    let write = first(Export::Written).map(|at| format!(", and a write landed through it at {at}"));
    Some(problem + &write.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::super::builder::*;
    use super::*;
    use Export::{Offered, Withdrawn, Written};

    fn in_use() -> Run {
        Run::with_volume().attach(1, "a", 1).export(2, 1, Offered).export(3, 1, Written)
    }

    #[test]
    fn an_export_may_return_while_its_attachment_counts() {
        let run = in_use().export(4, 1, Withdrawn).export(5, 1, Offered).export(6, 1, Withdrawn);
        assert_none(check(&run.detach(7, "a", 1).export(8, 2, Offered).history()));
    }

    #[test]
    fn an_attachment_that_is_freed_before_its_cut_is_reported() {
        let run = in_use().detach(4, "a", 1);
        assert_one(check(&run.clone().export(5, 1, Withdrawn).history()), "its export still existed");
        assert_one(check(&run.export(5, 1, Written).history()), "a write landed through it at 0.005000 s");
    }

    #[test]
    fn an_export_that_returns_is_reported() {
        let run = in_use().export(4, 1, Withdrawn).detach(5, "a", 1).export(6, 1, Offered);
        assert_one(check(&run.history()), "its export returned at 0.006000 s");
    }
}
