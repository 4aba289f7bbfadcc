//! Counts the requests that match no policy, grouped by *kind*: their domain and set of keys. Such requests
//! are not limited at all, so nothing else would reveal a misspelt domain or key.
//!
//! Callers choose domains and keys, so everything here is bounded. Values may be secret, and are never kept.

use quorate_logging::text::excerpt;
use quorate_quota::matching::{Request, Subject};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The most kinds of unmatched request that are kept, and the most that one process logs.
const KINDS_MAX: usize = 100;
/// The most keys that are listed for one kind of unmatched request.
const KEYS_MAX: usize = 8;
/// The most characters that are kept of a domain.
const DOMAIN_CHARS_MAX: usize = 128;
/// A kind of unmatched request is reported for this long after its last request.
const KIND_SHOWN_FOR: Duration = Duration::from_secs(300);

/// The count of the unmatched requests that have one domain and set of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnmatchedKind {
    /// A hash of the domain and the keys.
    id: u64,
    pub domain: String,
    /// The keys, as text for people to read.
    pub keys: String,
    /// The version of the policies that the `count` requests failed to match.
    version: u64,
    pub count: u64,
}

/// A daemon's counts of the requests that match no policy, by domain and set of keys.
#[derive(Debug, Default)]
pub struct UnmatchedRequests(Mutex<UnmatchedTable>);

#[derive(Debug, Default)]
struct UnmatchedTable {
    /// The kinds by id, each with the time of its last request.
    seen: HashMap<u64, (UnmatchedKind, Instant)>,
    /// How many kinds have been logged, up to [`KINDS_MAX`].
    logged: usize,
}

impl UnmatchedRequests {
    /// Counts a request that matches none of the policies of this `version`, and logs the first of its kind.
    pub fn count(&self, request: &Request<'_>, version: u64) {
        let (id, mut kinds) = (id_of(request), self.lock());
        if kinds.add_to_known_kind(id, version, 1) {
            return;
        }
        let domain = request.domain.chars().take(DOMAIN_CHARS_MAX).collect();
        let kind = UnmatchedKind { id, domain, keys: keys_text(request), version, count: 1 };
        if kinds.logged < KINDS_MAX {
            kinds.logged += 1;
            quorate_logging::warn!(
                domain = %excerpt(&kind.domain),
                keys = %kind.keys,
                "a request matches no policy, so no limit applies; check its domain and keys"
            );
        }
        kinds.insert(kind);
    }

    /// The kinds of request that have recently matched none of the policies of this `version`, the most
    /// frequent first.
    #[must_use]
    pub fn recent(&self, version: u64) -> Vec<UnmatchedKind> {
        let kinds = self.lock();
        let recent =
            kinds.seen.values().filter(|(kind, at)| kind.version == version && at.elapsed() < KIND_SHOWN_FOR);
        let mut recent: Vec<_> = recent.map(|(kind, _)| kind.clone()).collect();
        recent.sort_by_key(|kind| (std::cmp::Reverse(kind.count), kind.id));
        recent
    }

    /// Returns the counts since the last call, and resets them. A replica sends them to its region's main
    /// daemon.
    #[must_use]
    pub fn take(&self) -> Vec<UnmatchedKind> {
        let mut kinds = self.lock();
        let counted = kinds.seen.values_mut().filter(|(kind, _)| kind.count > 0);
        counted
            .map(|(kind, _)| UnmatchedKind { count: std::mem::take(&mut kind.count), ..kind.clone() })
            .collect()
    }

    /// Adds the counts that a replica has sent. They are not logged here, since the replica has logged them.
    pub fn merge(&self, taken: Vec<UnmatchedKind>) {
        let mut kinds = self.lock();
        for kind in taken {
            if !kinds.add_to_known_kind(kind.id, kind.version, kind.count) {
                kinds.insert(kind);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, UnmatchedTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl UnmatchedTable {
    /// Adds `count` to the kind with this `id`, if it is in the table. Returns whether it is.
    fn add_to_known_kind(&mut self, id: u64, version: u64, count: u64) -> bool {
        let Some((kind, at)) = self.seen.get_mut(&id) else { return false };
        let before = if kind.version == version { kind.count } else { 0 };
        (kind.version, kind.count, *at) = (version, before.saturating_add(count), Instant::now());
        true
    }

    /// Adds a new kind. A full table drops the kind whose last request is the oldest.
    fn insert(&mut self, kind: UnmatchedKind) {
        if self.seen.len() >= KINDS_MAX
            && let Some(oldest) = self.seen.iter().min_by_key(|(_, (_, at))| *at).map(|(id, _)| *id)
        {
            self.seen.remove(&oldest);
        }
        self.seen.insert(kind.id, (kind, Instant::now()));
    }
}

fn for_each_key<'r>(request: &Request<'r>, mut visit: impl FnMut(&'r str)) {
    let mut all = |entries: &[(&'r str, &str)]| entries.iter().for_each(|(key, _)| visit(key));
    match request.subject {
        Subject::Attributes(entries) | Subject::Readings(entries) => all(entries),
        Subject::Descriptors(descriptors) => descriptors.iter().for_each(|one| all(one.entries)),
    }
}

/// The id of a request's kind: a hash of its domain and keys, whatever their order.
fn id_of(request: &Request<'_>) -> u64 {
    let hash = |text: &str| {
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        hasher.finish()
    };
    let mut id = hash(request.domain).rotate_left(1);
    for_each_key(request, |key| id = id.wrapping_add(hash(key)));
    id
}

/// The request's keys as text. They keep their order, which matters for a descriptor.
fn keys_text(request: &Request<'_>) -> String {
    let mut keys = Vec::new();
    for_each_key(request, |key| match keys.len() {
        ..KEYS_MAX => keys.push(excerpt(key)),
        KEYS_MAX => keys.push("…".to_owned()),
        _ => {}
    });
    if keys.is_empty() { "none".to_owned() } else { keys.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(unmatched: &UnmatchedRequests, domain: &str, keys: &[&str], version: u64) {
        let entries: Vec<_> = keys.iter().map(|key| (*key, "secret")).collect();
        unmatched.count(&Request { domain, subject: Subject::Attributes(&entries), cost: 1 }, version);
    }

    #[tokio::test(start_paused = true)]
    async fn a_kind_is_shown_until_its_requests_stop_or_the_policies_change() {
        let (member, replica) = (UnmatchedRequests::default(), UnmatchedRequests::default());
        count(&member, "api", &["b", "a\n"], 1);
        count(&replica, "api", &["a\n", "b"], 1);
        (0..2).for_each(|_| member.merge(replica.take()));
        let shown =
            |version| Vec::from_iter(member.recent(version).into_iter().map(|kind| (kind.keys, kind.count)));
        assert_eq!((shown(1), shown(2)), (vec![("`b`, `a\\n`".to_owned(), 2)], vec![]));
        tokio::time::advance(KIND_SHOWN_FOR).await;
        assert_eq!((shown(1), member.lock().logged), (vec![], 1));
    }

    #[test]
    fn a_flood_of_kinds_is_bounded() {
        let (unmatched, long) = (UnmatchedRequests::default(), "é".repeat(500));
        (0..1_000).for_each(|n| count(&unmatched, &format!("{n}{long}"), &[&*long; 64], 1));
        let kinds = unmatched.recent(1);
        assert_eq!((kinds.len(), unmatched.lock().logged), (KINDS_MAX, KINDS_MAX));
        assert!(kinds.iter().all(|kind| kind.domain.len() + kind.keys.len() < 1_000));
    }
}
