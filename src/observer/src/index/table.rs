//! The facts of one kind. A complete listing replaces them all, which also removes what was deleted between
//! watches. While the watch is broken the facts stay, but decisions must not use them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use tracing::warn;

use crate::budget::Budget;
use crate::facts::{Fact, Key, Kind, UnknownReason};

/// Facts kept of one kind. A kind with more objects is unknown, not partly known.
pub const MAX_FACTS_OF_A_KIND: usize = 200_000;

/// The state of the watch of one kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Health {
    NoKubernetes,
    /// The first listing is not complete.
    NotListed,
    /// Listed, and watched since.
    Current {
        /// When the last complete listing started: the facts are at least as new as that.
        as_of: Instant,
    },
    /// The watch or the first listing failed; it is retried.
    Broken {
        since: Instant,
        /// The error of the API server or of the connection.
        reason: String,
    },
    /// The API server does not have the kind, so there are no such objects. This is checked again.
    NotInstalled {
        /// The last check.
        as_of: Instant,
    },
}

/// An event of a watch or listing.
#[derive(Debug)]
pub(crate) enum Change<F> {
    ListingStarted(Instant),
    Listed(F),
    ListingDone,
    Updated(F),
    /// The object is too large to read. It belongs to the listing, if one is running.
    Unread(Key),
    Deleted(Key),
    /// The watch or the listing failed.
    Failed(Instant, String),
    /// The API server does not have the kind.
    NotInstalled(Instant),
}

#[derive(Debug, Clone)]
struct Facts<F> {
    read: BTreeMap<Key, F>,
    /// Objects that exist, but are too large to read or to keep.
    unread: BTreeSet<Key>,
    budget: Budget,
}

impl<F: Fact> Facts<F> {
    fn new() -> Self {
        Self { read: BTreeMap::new(), unread: BTreeSet::new(), budget: Budget::default() }
    }

    fn is_over_limit(&self) -> bool {
        self.read.len() + self.unread.len() > MAX_FACTS_OF_A_KIND
    }

    /// Without a fact, the object is unread.
    fn put(&mut self, kind: Kind, key: Key, fact: Option<F>) {
        // One fact above the limit is enough for `check_limit` to see that it is exceeded.
        if self.is_over_limit() {
            return;
        }
        let was_all_read = self.first_unread(&key.0).is_none();
        self.remove(&key);
        if let Some(fact) = fact.and_then(|fact| self.admitted(&key, fact)) {
            self.read.insert(key, fact);
            return;
        }
        if was_all_read {
            warn!(reason = %too_large(kind, &key), "object is treated as unknown");
        }
        self.unread.insert(key);
    }

    fn admitted(&mut self, key: &Key, mut fact: F) -> Option<F> {
        if self.budget.admit(fact.tenant().unwrap_or(&key.0), &fact) {
            return Some(fact);
        }
        fact.reduce();
        self.budget.admit(fact.tenant().unwrap_or(&key.0), &fact).then_some(fact)
    }

    /// Returns whether there was such an object.
    fn remove(&mut self, key: &Key) -> bool {
        let Some(fact) = self.read.remove(key) else { return self.unread.remove(key) };
        self.budget.release(fact.tenant().unwrap_or(&key.0), &fact);
        true
    }

    fn first_unread(&self, namespace: &str) -> Option<&Key> {
        self.unread.range((namespace.to_owned(), String::new())..).next().filter(|key| key.0 == namespace)
    }
}

fn too_large(kind: Kind, key: &Key) -> UnknownReason {
    let name = if key.1.is_empty() { key.0.clone() } else { format!("{}/{}", key.0, key.1) };
    UnknownReason::TooLarge(kind, name)
}

/// A listing that is not complete.
#[derive(Debug, Clone)]
struct Listing<F> {
    started: Instant,
    facts: Facts<F>,
}

#[derive(Debug, Clone)]
pub(crate) struct Table<F> {
    kind: Kind,
    facts: Facts<F>,
    listing: Option<Listing<F>>,
    health: Health,
    /// Whether the facts were ever complete.
    was_listed: bool,
}

impl<F: Fact> Table<F> {
    pub(super) fn new(kind: Kind) -> Self {
        Self { kind, facts: Facts::new(), listing: None, health: Health::NotListed, was_listed: false }
    }

    /// Applies a change and returns whether answers may differ now.
    pub(crate) fn apply(&mut self, change: Change<F>) -> bool {
        match change {
            Change::ListingStarted(started) => {
                self.listing = Some(Listing { started, facts: Facts::new() });
                return false;
            }
            Change::Listed(fact) => {
                if let Some(listing) = &mut self.listing {
                    listing.facts.put(self.kind, fact.key(), Some(fact));
                }
                return false;
            }
            Change::ListingDone => self.end_listing(),
            Change::Updated(fact) => {
                self.facts.put(self.kind, fact.key(), Some(fact));
                self.check_limit();
            }
            Change::Unread(key) => {
                if let Some(listing) = &mut self.listing {
                    listing.facts.put(self.kind, key, None);
                    return false;
                }
                self.facts.put(self.kind, key, None);
                self.check_limit();
            }
            Change::Deleted(key) => return self.facts.remove(&key),
            Change::Failed(at, reason) => self.fail(at, reason),
            Change::NotInstalled(as_of) => {
                self.listing = None;
                if self.was_listed {
                    // An API server that is starting may answer 404 for a kind that it has.
                    self.fail(as_of, "the API server no longer has the kind".to_owned());
                } else {
                    self.health = Health::NotInstalled { as_of };
                }
            }
        }
        true
    }

    fn end_listing(&mut self) {
        let Some(listing) = self.listing.take() else { return };
        self.facts = listing.facts;
        self.was_listed = true;
        self.health = Health::Current { as_of: listing.started };
        self.check_limit();
    }

    fn fail(&mut self, at: Instant, reason: String) {
        self.listing = None;
        let since = match &self.health {
            Health::Broken { since, .. } => *since,
            Health::NoKubernetes
            | Health::NotListed
            | Health::Current { .. }
            | Health::NotInstalled { .. } => at,
        };
        self.health = Health::Broken { since, reason };
    }

    fn check_limit(&mut self) {
        if !self.facts.is_over_limit() {
            return;
        }
        self.facts = Facts::new();
        self.was_listed = false;
        if let Health::Current { as_of } = &self.health {
            let reason = format!("there are more than {MAX_FACTS_OF_A_KIND} objects");
            self.health = Health::Broken { since: *as_of, reason };
        }
    }

    /// The current fact of one object; `None` if it is absent.
    pub(super) fn get(&self, namespace: &str, name: &str) -> Result<Option<&F>, UnknownReason> {
        let (facts, key) = (self.current()?, (namespace.to_owned(), name.to_owned()));
        if self.facts.unread.contains(&key) { Err(too_large(self.kind, &key)) } else { Ok(facts.get(&key)) }
    }

    /// The current facts, if no object in the namespace is unread.
    pub(super) fn current_in(&self, namespace: &str) -> Result<&BTreeMap<Key, F>, UnknownReason> {
        let facts = self.current()?;
        self.facts.first_unread(namespace).map_or(Ok(facts), |key| Err(too_large(self.kind, key)))
    }

    /// The facts, if they are listed and watched. Unread objects are missing: only [`Self::get`] and
    /// [`Self::current_in`] show that an object is absent.
    pub(super) fn current(&self) -> Result<&BTreeMap<Key, F>, UnknownReason> {
        match &self.health {
            Health::Current { .. } => Ok(&self.facts.read),
            Health::NoKubernetes => Err(UnknownReason::NoKubernetes),
            Health::NotListed => Err(UnknownReason::NotListed(self.kind)),
            Health::Broken { since, reason } => {
                Err(UnknownReason::Broken { kind: self.kind, since: *since, reason: reason.clone() })
            }
            Health::NotInstalled { .. } => Err(UnknownReason::NotInstalled(self.kind)),
        }
    }

    /// The facts, if they were listed at or after `moment` and are watched since.
    pub(super) fn newer_than(&self, moment: Instant) -> Result<&BTreeMap<Key, F>, UnknownReason> {
        let facts = self.current()?;
        match &self.health {
            Health::Current { as_of } if *as_of >= moment => Ok(facts),
            Health::Current { .. }
            | Health::NoKubernetes
            | Health::NotListed
            | Health::Broken { .. }
            | Health::NotInstalled { .. } => Err(UnknownReason::TooOld(self.kind)),
        }
    }

    /// The last known fact of one object, for names and notes.
    pub(super) fn last_of(&self, namespace: &str, name: &str) -> Option<&F> {
        self.facts.read.get(&(namespace.to_owned(), name.to_owned()))
    }

    /// The last known facts with this first name, or all.
    pub(super) fn last_in<'a>(&'a self, first: Option<&'a str>) -> impl Iterator<Item = &'a F> {
        let from = (first.unwrap_or_default().to_owned(), String::new());
        let facts = self.facts.read.range(from..);
        facts.take_while(move |((of, _), _)| first.is_none_or(|first| of == first)).map(|(_, fact)| fact)
    }

    /// An error until the first listing has ended, in whichever way.
    pub(super) fn has_started(&self) -> Result<(), UnknownReason> {
        if self.health == Health::NotListed { Err(UnknownReason::NotListed(self.kind)) } else { Ok(()) }
    }

    /// The facts, if they were ever complete: for values that do not change, or that only advise. An object
    /// that is missing here may still exist, unless the facts are current.
    pub(super) fn last_known(&self) -> Result<&BTreeMap<Key, F>, UnknownReason> {
        if self.was_listed { Ok(&self.facts.read) } else { self.current() }
    }
}

/// The methods of a table that do not depend on its kind.
pub(super) trait AnyTable {
    fn health(&self) -> &Health;
    fn set_health(&mut self, health: Health);
    fn len(&self) -> usize;
}

impl<F> AnyTable for Table<F> {
    fn health(&self) -> &Health {
        &self.health
    }

    fn set_health(&mut self, health: Health) {
        self.was_listed = match &health {
            Health::Current { .. } => true,
            Health::Broken { .. } => self.was_listed,
            Health::NoKubernetes | Health::NotListed | Health::NotInstalled { .. } => false,
        };
        self.health = health;
    }

    fn len(&self) -> usize {
        self.facts.read.len()
    }
}

pub(super) fn in_namespace<'a, F>(
    facts: &'a BTreeMap<Key, F>,
    namespace: &str,
) -> impl Iterator<Item = &'a F> {
    facts
        .range((namespace.to_owned(), String::new())..)
        .take_while(move |((of, _), _)| of == namespace)
        .map(|(_, fact)| fact)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::NodeFact;

    fn node(name: &str) -> NodeFact {
        NodeFact {
            has_recovery_taint: false,
            name: name.to_owned(),
            uid: format!("uid-{name}"),
            out_of_service: false,
            deleting: false,
        }
    }

    fn key(name: &str) -> Key {
        node(name).key()
    }

    fn has(table: &Table<NodeFact>, name: &str) -> Result<bool, UnknownReason> {
        table.current().map(|facts| facts.contains_key(&key(name)))
    }

    #[test]
    fn a_complete_listing_replaces_all_facts() {
        let mut table = Table::new(Kind::Node);
        let started = Instant::now();
        assert!(!table.apply(Change::ListingStarted(started)));
        assert!(!table.apply(Change::Listed(node("a"))));
        assert_eq!(
            has(&table, "a"),
            Err(UnknownReason::NotListed(Kind::Node)),
            "the listing is not complete"
        );
        assert!(table.apply(Change::ListingDone));
        assert_eq!((has(&table, "a"), has(&table, "b")), (Ok(true), Ok(false)));
        assert_eq!(table.health, Health::Current { as_of: started });

        table.apply(Change::Updated(node("b")));
        table.apply(Change::Deleted(key("a")));
        assert_eq!((has(&table, "a"), has(&table, "b")), (Ok(false), Ok(true)));

        table.apply(Change::ListingStarted(started));
        table.apply(Change::Listed(node("c")));
        assert_eq!((has(&table, "b"), has(&table, "c")), (Ok(true), Ok(false)));
        table.apply(Change::ListingDone);
        assert_eq!((has(&table, "b"), has(&table, "c")), (Ok(false), Ok(true)));
    }

    #[test]
    fn a_failed_listing_is_discarded() {
        let mut table = Table::new(Kind::Node);
        let at = Instant::now();
        table.apply(Change::ListingStarted(at));
        table.apply(Change::Listed(node("a")));
        table.apply(Change::Failed(at, "first".to_owned()));
        table.apply(Change::ListingDone);
        assert!(has(&table, "a").is_err());
        table.apply(Change::Failed(at + std::time::Duration::from_secs(1), "second".to_owned()));
        let expect = Health::Broken { since: at, reason: "second".to_owned() };
        assert_eq!(table.health, expect, "the time of the first failure, and the reason of the last");
        // An event on a broken watch does not repair it.
        table.apply(Change::Updated(node("a")));
        assert!(has(&table, "a").is_err());
    }

    #[test]
    fn a_kind_that_was_listed_is_broken_and_not_uninstalled_after_a_404() {
        let at = Instant::now();
        let mut table: Table<NodeFact> = Table::new(Kind::Vmi);
        table.apply(Change::NotInstalled(at));
        assert_eq!(table.health, Health::NotInstalled { as_of: at });
        table.apply(Change::ListingStarted(at));
        table.apply(Change::ListingDone);
        table.apply(Change::NotInstalled(at));
        std::assert_matches!(table.health, Health::Broken { .. });
    }

    #[test]
    fn a_kind_with_too_many_objects_is_unknown() {
        let mut table = Table::new(Kind::Node);
        let at = Instant::now();
        table.apply(Change::ListingStarted(at));
        for number in 0..MAX_FACTS_OF_A_KIND {
            table.apply(Change::Listed(node(&number.to_string())));
        }
        table.apply(Change::ListingDone);
        assert_eq!(has(&table, "0"), Ok(true));
        table.apply(Change::Updated(node("one more")));
        assert!(has(&table, "0").is_err());
        assert!(table.last_known().is_err() && table.facts.read.is_empty());
    }
}
