//! Evaluates the conditions (`only`, `except` and `prices`) of all of a domain's policies at once. A
//! condition holds if all its *clauses* do, and each clause tests one key of the request.
//!
//! Each distinct [`Clause`] gets a number. A request's values are looked up once, which gives its *facts*:
//! the numbers of the clauses that hold. A [`ConditionTable`] then finds the conditions that those fulfil.

use super::values::{RouteIndex, ValueIndex};
use crate::policy::{Clause, Condition, Pattern, loose_path};
use ahash::AHashMap;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) type ClauseId = usize;
/// The ids of the clauses that hold for one request.
pub(super) type Facts = SmallVec<[ClauseId; 8]>;

/// The distinct clauses in the conditions of one domain's policies, indexed by the key that they test.
#[derive(Clone, Debug, Default)]
pub(super) struct Clauses {
    ids: AHashMap<Clause, ClauseId>,
    by_key: BTreeMap<Arc<str>, KeyClauses>,
}

/// The clauses that test one key, indexed by the values that they accept.
#[derive(Clone, Debug, Default)]
struct KeyClauses {
    /// The clauses that hold if the key is missing or empty.
    absent: Vec<ClauseId>,
    /// The clauses' patterns as written.
    exact: Patterns,
    /// The path patterns again, [normalized](loose_path) to match a normalized path.
    loose: Patterns,
    /// Whether [normalizing](loose_path) changes any path pattern.
    has_normalized_patterns: bool,
}

/// An index from value patterns and routes to the clauses that list them.
#[derive(Clone, Debug, Default)]
struct Patterns {
    values: ValueIndex<Vec<ClauseId>>,
    routes: RouteIndex<ClauseId>,
}

impl Patterns {
    fn add(&mut self, pattern: &Pattern, id: ClauseId) {
        match pattern {
            Pattern::Value(value) => self.values.slot(value).push(id),
            Pattern::Route(route) => self.routes.insert(route, id),
            Pattern::Absent => {}
        }
    }

    fn visit(&self, value: &str, mut each: impl FnMut(&ClauseId)) {
        self.values.matching(value).flatten().for_each(&mut each);
        self.routes.visit(value, &mut each);
    }
}

impl Clauses {
    pub(super) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.by_key.keys().map(|key| &**key)
    }

    fn id(&mut self, clause: &Clause) -> ClauseId {
        if let Some(id) = self.ids.get(clause) {
            return *id;
        }
        let (id, of_key) = (self.ids.len(), self.by_key.entry(Arc::clone(&clause.key)).or_default());
        for pattern in &clause.patterns {
            of_key.absent.extend((*pattern == Pattern::Absent).then_some(id));
            of_key.exact.add(pattern, id);
            if let Some(loose) = pattern.loosened() {
                of_key.has_normalized_patterns |= loose != *pattern;
                of_key.loose.add(&loose, id);
            }
        }
        self.ids.insert(clause.clone(), id);
        id
    }

    /// The clauses that hold for a request exactly as it is spelt. If further clauses hold once its paths are
    /// normalized, the second result has both sets together.
    pub(super) fn facts<'v>(&self, value_of: impl Fn(&str) -> Option<&'v str>) -> (Facts, Option<Facts>) {
        let (mut exact, mut further) = (Facts::new(), Facts::new());
        for (key, clauses) in &self.by_key {
            let Some(value) = value_of(key).filter(|value| !value.is_empty()) else {
                exact.extend_from_slice(&clauses.absent);
                continue;
            };
            clauses.exact.visit(value, |id| exact.push(*id));
            if let Some(path) =
                loose_path(value).filter(|path| clauses.has_normalized_patterns || path != value)
            {
                clauses.loose.visit(&path, |id| further.push(*id));
            }
        }
        let sorted = |mut facts: Facts| {
            facts.sort_unstable();
            facts.dedup();
            facts
        };
        let exact = sorted(exact);
        further.retain(|id| exact.binary_search(id).is_err());
        let loose = (!further.is_empty()).then(|| sorted(exact.iter().copied().chain(further).collect()));
        (exact, loose)
    }
}

/// A map from conditions to `T`. Each condition is indexed under just one of its clauses.
#[derive(Clone, Debug)]
pub(super) struct ConditionTable<T>(AHashMap<ClauseId, Vec<ConditionRow<T>>>);

/// All clauses of one condition, and its value.
type ConditionRow<T> = (Box<[ClauseId]>, T);

impl<T> Default for ConditionTable<T> {
    fn default() -> Self {
        Self(AHashMap::new())
    }
}

impl<T: Copy> ConditionTable<T> {
    pub(super) fn insert(&mut self, clauses: &mut Clauses, any_of: &[Condition], value: T) {
        for Condition(all) in any_of {
            let ids: Box<[ClauseId]> = all.iter().map(|clause| clauses.id(clause)).collect();
            // File the condition under its clause with the fewest rows. Lists then stay short, both for many
            // routes with one method and for many methods of one route.
            if let Some(id) = ids.iter().copied().min_by_key(|id| self.0.get(id).map_or(0, Vec::len)) {
                self.0.entry(id).or_default().push((ids, value));
            }
        }
    }

    /// The values whose conditions hold, in any order and with repeats. `facts` are the sorted ids of the
    /// clauses that hold.
    pub(super) fn holding<'s>(&'s self, facts: &'s [ClauseId]) -> impl Iterator<Item = T> {
        let filed = facts.iter().filter_map(|id| self.0.get(id)).flatten();
        filed.filter(|(all, _)| all.iter().all(|id| facts.binary_search(id).is_ok())).map(|(_, value)| *value)
    }
}
