//! Search for a linearization (Wing and Gong): can overlapping calls be put into one sequence that a simple
//! model of a volume answers in the same way?
//!
//! A call takes effect at one moment between its start and its end. An unanswered call takes effect at any
//! moment after its start, or never. The search processes the ends of calls in order, and keeps a set of
//! possible configurations; it linearizes a call only if an end requires it. If two configurations differ
//! only in the unanswered calls that took effect, the one that used fewer can do everything that the other
//! can, and the other is dropped.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::history::Micros;

/// Limit for the end of one call, because configurations are kept in memory. Above it the result is
/// undecided.
const MOST_CONFIGURATIONS_PER_CALL: usize = 10_000;
/// Limit for one volume.
const MOST_CONFIGURATIONS: usize = 2_000_000;
/// The driver rounds sizes up to a multiple of this.
const GRANULE_BYTES: u64 = 4096;

/// The state of a volume in the model.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Model {
    /// None if the volume does not exist.
    pub(super) size_bytes: Option<u64>,
    pub(super) nodes: BTreeSet<String>,
}

/// What a call does to the volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    Create {
        size_bytes: u64,
    },
    Delete,
    Attach {
        node: String,
    },
    /// From all nodes if `node` is empty.
    Detach {
        node: String,
    },
    Expand {
        size_bytes: u64,
    },
    /// A read that returned this state.
    Read(Model),
}

impl Action {
    /// The state afterwards; none if the action is impossible in this state.
    fn on(&self, model: &Model, most_nodes: usize) -> Option<Model> {
        let Model { size_bytes: present, nodes } = model;
        let mut after = model.clone();
        match self {
            Self::Create { size_bytes } => match present {
                Some(present) if present < size_bytes => return None,
                Some(_) => {}
                None => after.size_bytes = Some(*size_bytes),
            },
            Self::Delete if !nodes.is_empty() => return None,
            Self::Delete => after.size_bytes = None,
            Self::Attach { node } => {
                if present.is_none() || !nodes.contains(node) && nodes.len() >= most_nodes {
                    return None;
                }
                after.nodes.insert(node.clone());
            }
            Self::Detach { node } => after.nodes.retain(|held| !node.is_empty() && held != node),
            Self::Expand { size_bytes } => after.size_bytes = Some((*present)?.max(*size_bytes)),
            Self::Read(seen) if seen != model => return None,
            Self::Read(_) => {}
        }
        Some(after)
    }
}

/// A size as the driver rounds it.
pub(super) fn rounded(size_bytes: u64) -> u64 {
    size_bytes.checked_next_multiple_of(GRANULE_BYTES).unwrap_or(size_bytes)
}

#[derive(Debug, Clone)]
pub(super) struct Call {
    pub(super) action: Action,
    pub(super) started: Micros,
    /// None if the call was not answered: it may take effect at any later time, or never.
    pub(super) ended: Option<Micros>,
}

/// The result of a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    Linearizable,
    /// No order lets this call end. `before` has the possible states before that.
    Broken {
        call: usize,
        before: BTreeSet<Model>,
    },
    /// The search exceeded its limits.
    Undecided,
}

/// A possible state of the search.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Configuration {
    model: Model,
    /// Calls that took effect and have not ended yet.
    done: BTreeSet<usize>,
    used: Used,
}

/// For each action, the number of unanswered calls that took effect.
type Used = BTreeMap<Action, usize>;

/// Searches for a linearization of the calls.
pub(super) fn search(calls: &[Call], most_nodes: usize) -> Verdict {
    // The quick search uses unanswered calls only if an end requires them. Only the thorough search can show
    // that there is no linearization.
    match Search::new(calls, most_nodes, false).run() {
        Verdict::Linearizable => Verdict::Linearizable,
        Verdict::Broken { .. } | Verdict::Undecided => Search::new(calls, most_nodes, true).run(),
    }
}

struct Search<'a> {
    calls: &'a [Call],
    most_nodes: usize,
    thorough: bool,
    /// Calls that have started and will end.
    running: BTreeSet<usize>,
    /// For each action, the number of unanswered calls that have started.
    unanswered: BTreeMap<&'a Action, usize>,
    explored: usize,
    exceeded: bool,
}

impl<'a> Search<'a> {
    fn new(calls: &'a [Call], most_nodes: usize, thorough: bool) -> Self {
        let (running, unanswered) = (BTreeSet::new(), BTreeMap::new());
        Self { calls, most_nodes, thorough, running, unanswered, explored: 0, exceeded: false }
    }

    fn run(mut self) -> Verdict {
        // Starts sort before ends: a call that starts when another ends overlaps it.
        let begins = self.calls.iter().enumerate().map(|(call, seen)| (seen.started, false, call));
        let ends = self.calls.iter().enumerate().filter_map(|(call, seen)| Some((seen.ended?, true, call)));
        let mut events: Vec<_> = begins.chain(ends).collect();
        events.sort_unstable();
        let mut configurations = vec![Configuration::default()];
        for (_, is_end, call) in events {
            if !is_end {
                self.begin(call);
                continue;
            }
            let before = configurations.clone();
            configurations = self.end(configurations, call);
            if self.exceeded {
                return Verdict::Undecided;
            }
            if configurations.is_empty() {
                return Verdict::Broken {
                    call,
                    before: before.into_iter().map(|configuration| configuration.model).collect(),
                };
            }
            self.running.remove(&call);
        }
        Verdict::Linearizable
    }

    fn begin(&mut self, call: usize) {
        let Some(seen) = self.calls.get(call) else { return };
        if seen.ended.is_some() {
            self.running.insert(call);
        } else {
            *self.unanswered.entry(&seen.action).or_default() += 1;
        }
    }

    /// The configurations after the end of `call`.
    fn end(&mut self, configurations: Vec<Configuration>, call: usize) -> Vec<Configuration> {
        let after = self.explore(&configurations, call, self.thorough);
        if after.is_empty() && !self.thorough && !self.exceeded {
            return self.explore(&configurations, call, true);
        }
        after
    }

    /// All configurations in which `call` took effect last.
    fn explore(
        &mut self,
        configurations: &[Configuration],
        call: usize,
        use_unanswered: bool,
    ) -> Vec<Configuration> {
        let (mut reached, mut known) = (Configurations::default(), Configurations::default());
        let mut left: VecDeque<Configuration> = configurations.iter().cloned().collect();
        let most = MOST_CONFIGURATIONS.min(self.explored + MOST_CONFIGURATIONS_PER_CALL);
        while let Some(mut configuration) = left.pop_front() {
            self.linearize_reads(&mut configuration);
            if !known.insert(&configuration) {
                continue;
            }
            self.explored += 1;
            if self.explored > most {
                self.exceeded = true;
                return Vec::new();
            }
            if configuration.done.remove(&call) {
                reached.insert(&configuration);
                continue;
            }
            left.extend(self.running.iter().filter_map(|next| self.linearize(&configuration, *next)));
            if use_unanswered {
                left.extend(
                    self.unanswered.iter().filter_map(|(action, began)| {
                        self.linearize_unanswered(&configuration, action, *began)
                    }),
                );
            }
        }
        reached.into_vec()
    }

    /// Reads that match the state take effect at once: they change nothing, so nothing is lost by it.
    fn linearize_reads(&self, configuration: &mut Configuration) {
        let right = self.running.iter().copied().filter(
            |call| matches!(&self.calls[*call].action, Action::Read(seen) if *seen == configuration.model),
        );
        configuration.done.extend(right);
    }

    fn linearize(&self, configuration: &Configuration, call: usize) -> Option<Configuration> {
        if configuration.done.contains(&call) {
            return None;
        }
        let model = self.calls[call].action.on(&configuration.model, self.most_nodes)?;
        let mut next = Configuration { model, ..configuration.clone() };
        next.done.insert(call);
        Some(next)
    }

    /// The configuration after an unanswered call took effect; none if it would change nothing.
    fn linearize_unanswered(
        &self,
        configuration: &Configuration,
        action: &Action,
        began: usize,
    ) -> Option<Configuration> {
        if configuration.used.get(action).is_some_and(|used| *used >= began) {
            return None;
        }
        let model =
            action.on(&configuration.model, self.most_nodes).filter(|model| *model != configuration.model)?;
        let mut next = Configuration { model, ..configuration.clone() };
        *next.used.entry(action.clone()).or_default() += 1;
        Some(next)
    }
}

/// A set of configurations without those that can do less than another one.
#[derive(Default)]
struct Configurations(BTreeMap<(Model, BTreeSet<usize>), Vec<Used>>);

impl Configurations {
    /// Adds the configuration unless the set has one that can do at least as much.
    fn insert(&mut self, configuration: &Configuration) -> bool {
        let alike = self.0.entry((configuration.model.clone(), configuration.done.clone())).or_default();
        if alike.iter().any(|used| is_within(used, &configuration.used)) {
            return false;
        }
        alike.retain(|used| !is_within(&configuration.used, used));
        alike.push(configuration.used.clone());
        true
    }

    fn into_vec(self) -> Vec<Configuration> {
        let configurations = self.0.into_iter().flat_map(|((model, done), alike)| {
            alike.into_iter().map(move |used| Configuration {
                model: model.clone(),
                done: done.clone(),
                used,
            })
        });
        configurations.collect()
    }
}

/// Whether `less` used no unanswered call that `more` did not use.
fn is_within(less: &Used, more: &Used) -> bool {
    less.iter().all(|(action, used)| more.get(action).is_some_and(|other| other >= used))
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const SIZE: u64 = 4096;

    fn call(started: Micros, ended: impl Into<Option<Micros>>, action: Action) -> Call {
        Call { action, started, ended: ended.into() }
    }

    fn attach(node: &str) -> Action {
        Action::Attach { node: node.to_owned() }
    }

    fn detach(node: &str) -> Action {
        Action::Detach { node: node.to_owned() }
    }

    fn read(nodes: &[&str]) -> Action {
        let nodes = nodes.iter().map(|node| (*node).to_owned()).collect();
        Action::Read(Model { size_bytes: Some(SIZE), nodes })
    }

    /// Searches for a linearization of the creation of the volume, followed by these calls.
    fn after_creation(calls: &[Call]) -> Verdict {
        let mut all = vec![call(0, 1, Action::Create { size_bytes: SIZE })];
        all.extend(calls.iter().cloned());
        search(&all, 2)
    }

    fn is_linearizable(calls: &[Call]) -> bool {
        after_creation(calls) == Verdict::Linearizable
    }

    #[test]
    fn sequential_calls_have_one_order() {
        assert!(is_linearizable(&[call(2, 3, attach("a")), call(4, 5, read(&["a"]))]));
        assert!(!is_linearizable(&[call(2, 3, attach("a")), call(4, 5, read(&[]))]));
        assert!(!is_linearizable(&[call(2, 3, read(&["a"])), call(4, 5, attach("a"))]));
    }

    #[test]
    fn overlapping_calls_may_take_effect_in_either_order() {
        for nodes in [&[][..], &["a"]] {
            assert!(is_linearizable(&[call(2, 9, attach("a")), call(4, 5, read(nodes))]));
        }
        let back = [call(2, 9, attach("a")), call(3, 4, read(&["a"])), call(5, 6, read(&[]))];
        assert!(!is_linearizable(&back), "a later read does not see less");
        let there = [call(2, 9, attach("a")), call(3, 4, read(&[])), call(5, 6, read(&["a"]))];
        assert!(is_linearizable(&there));
    }

    #[test]
    fn a_call_without_effect_may_have_come_first() {
        let calls = [
            call(2, 3, attach("a")),
            call(4, 9, attach("a")),
            call(5, 6, detach("a")),
            call(10, 11, read(&[])),
        ];
        assert!(is_linearizable(&calls));
    }

    #[test]
    fn an_unanswered_call_takes_effect_once_at_any_time_or_never() {
        let unanswered = call(2, None, attach("a"));
        for nodes in [&[][..], &["a"]] {
            assert!(is_linearizable(&[unanswered.clone(), call(100, 101, read(nodes))]));
        }
        let twice = [
            unanswered.clone(),
            call(10, 11, read(&["a"])),
            call(12, 13, detach("a")),
            call(14, 15, read(&["a"])),
        ];
        assert!(!is_linearizable(&twice));
        let second = [&twice[..3], &[call(3, None, attach("a"))], &twice[3..]].concat();
        assert!(is_linearizable(&second));
        assert!(
            !is_linearizable(&[call(10, 11, read(&["a"])), call(12, None, attach("a"))]),
            "not before it began"
        );
    }

    #[test]
    fn impossible_actions_have_no_order() {
        assert!(!is_linearizable(&[
            call(2, 3, attach("a")),
            call(4, 5, attach("b")),
            call(6, 7, attach("c"))
        ]));
        assert!(!is_linearizable(&[call(2, 3, attach("a")), call(4, 5, Action::Delete)]));
        assert!(!is_linearizable(&[call(2, 3, Action::Delete), call(4, 5, attach("a"))]));
        assert!(!is_linearizable(&[call(2, 3, Action::Create { size_bytes: 2 * SIZE })]));
        assert!(is_linearizable(&[
            call(2, 3, attach("a")),
            call(4, 5, detach("")),
            call(6, 7, Action::Delete)
        ]));
    }

    #[test]
    fn the_thorough_search_finds_an_unanswered_call_that_must_come_first() {
        // The deletion must precede the creation, though the creation could end without it.
        let calls = [
            call(2, None, Action::Delete),
            call(3, 4, Action::Create { size_bytes: SIZE }),
            call(5, 6, Action::Expand { size_bytes: 2 * SIZE }),
            call(7, 8, Action::Create { size_bytes: SIZE }),
            call(9, 10, read(&[])),
        ];
        assert!(is_linearizable(&calls));
    }

    #[test]
    fn a_broken_history_names_the_call_that_cannot_end() {
        let verdict = after_creation(&[call(2, 3, attach("a")), call(4, 5, read(&[]))]);
        let Verdict::Broken { call: 2, before } = verdict else { panic!("{verdict:?}") };
        assert_eq!(before.len(), 1);
    }

    #[test]
    fn a_wrong_read_is_found_among_many_unanswered_calls() {
        let mut calls = Vec::new();
        for round in 0..40 {
            for node in ["a", "b"] {
                calls.push(call(10 * round + 2, None, attach(node)));
                calls.push(call(10 * round + 3, None, detach(node)));
            }
        }
        assert!(is_linearizable(&[calls.clone(), vec![call(1_000, 1_001, read(&["a", "b"]))]].concat()));
        calls.push(call(1_000, 1_001, read(&["c"])));
        std::assert_matches!(after_creation(&calls), Verdict::Broken { .. });
    }

    #[test]
    fn a_search_with_too_many_configurations_is_undecided() {
        let mut calls = vec![call(0, 1, Action::Create { size_bytes: SIZE })];
        // These calls can take effect in any order, and no order explains the last read.
        for n in 0..14 {
            calls.push(call(2, 90, Action::Expand { size_bytes: SIZE * (2 + n) }));
        }
        calls.push(call(100, 101, read(&["a"])));
        assert_eq!(search(&calls, 2), Verdict::Undecided);
    }

    #[test]
    fn many_unanswered_calls_are_handled() {
        let mut calls = Vec::new();
        for round in 0..200 {
            let at = 10 * round + 2;
            let node = ["a", "b", "c"][round as usize % 3];
            calls.push(call(at, None, attach(node)));
            calls.push(call(at, None, detach(node)));
            calls.push(call(at + 1, at + 5, attach(node)));
            calls.push(call(at + 2, at + 6, read(&[node])));
            calls.push(call(at + 7, at + 8, detach("")));
        }
        assert!(is_linearizable(&calls));
    }

    /// Random calls that are linearizable by construction. With `wrong`, one read has a random result.
    fn random_calls(rng: &mut StdRng, wrong: bool) -> Vec<Call> {
        let nodes = ["a", "b", "c"].map(str::to_owned);
        let (mut model, mut calls) = (Model::default(), Vec::new());
        for n in 0..rng.random_range(3..8) {
            let at = 10 * n + 20;
            let node = nodes[rng.random_range(0..nodes.len())].clone();
            let action = match rng.random_range(0..8) {
                0 | 1 => Action::Create { size_bytes: SIZE },
                2 => Action::Delete,
                3 | 4 => Action::Attach { node },
                5 => Action::Detach { node },
                _ => Action::Read(model.clone()),
            };
            let after = action.on(&model, 2);
            let is_unanswered = rng.random_bool(0.3) && !matches!(action, Action::Read(_));
            let (before, later) = (rng.random_range(0..20), rng.random_range(1..20));
            if after.is_some() && !(is_unanswered && rng.random_bool(0.5)) {
                model = after.unwrap_or_default();
            } else if !is_unanswered {
                continue;
            }
            calls.push(call(at - before, (!is_unanswered).then_some(at + later), action));
        }
        if wrong {
            let random = Model {
                size_bytes: Some(SIZE),
                nodes: nodes[..rng.random_range(0..3)].iter().cloned().collect(),
            };
            calls.push(call(15, rng.random_range(16..120), Action::Read(random)));
        }
        calls
    }

    /// Tries all orders.
    fn has_order(calls: &[Call], taken: u32, model: &Model) -> bool {
        let left = || calls.iter().enumerate().filter(|(n, _)| taken & (1 << n) == 0);
        let Some(first_end) = left().filter_map(|(_, call)| call.ended).min() else { return true };
        // A call that starts after the end of another cannot precede it.
        left().filter(|(_, call)| call.started <= first_end).any(|(n, call)| {
            call.action.on(model, 2).is_some_and(|after| has_order(calls, taken | 1 << n, &after))
        })
    }

    #[test]
    fn the_search_agrees_with_trying_all_orders() {
        let mut rng = StdRng::seed_from_u64(7);
        let mut linearizable = 0;
        for n in 0..4_000 {
            let calls = random_calls(&mut rng, n % 2 == 1);
            let expected = has_order(&calls, 0, &Model::default());
            let verdict = search(&calls, 2);
            assert_eq!(verdict == Verdict::Linearizable, expected, "{calls:#?}: {verdict:?}");
            assert!(expected || n % 2 == 1, "{calls:#?} are linearizable by construction");
            linearizable += usize::from(expected);
        }
        assert!((2_000..3_900).contains(&linearizable), "{linearizable} of 4000 are linearizable");
    }
}
