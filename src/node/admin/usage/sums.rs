//! Adds rows of usage up, by policy and by chosen keys.

use quorate_pool::UsageRow;
use quorate_quota::bucket::BucketId;
use quorate_server::state::UsageState;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Keeps windows apart. As in CSV, a key of that name is written with [`KEY_PREFIX`].
pub const BY_WINDOW: &str = "start";
const KEY_PREFIX: &str = "values.";

/// What the rows of one sum have in common. That is always the policy too, since policies differ in unit.
#[derive(Debug)]
pub struct Grouping {
    keys: Vec<String>,
    by_window: bool,
}

impl Grouping {
    /// Reads names with commas between them.
    pub fn parse(text: &str) -> Self {
        let names = || text.split(',').map(str::trim).filter(|name| !["", "policy"].contains(name));
        let keys = names().filter(|name| *name != BY_WINDOW);
        Self {
            keys: keys.map(|name| name.strip_prefix(KEY_PREFIX).unwrap_or(name).to_owned()).collect(),
            by_window: names().any(|name| name == BY_WINDOW),
        }
    }

    pub fn keys(&self) -> &[String] {
        &self.keys
    }

    /// The first `limit` sums that follow the cursor `after`, and the next cursor. It walks all `rows`, but
    /// holds only one page.
    pub fn page<'a>(
        &self,
        rows: impl Iterator<Item = UsageRow<'a>>,
        (after, limit): (Option<BucketId>, usize),
        state: impl Fn(&UsageRow<'a>) -> UsageState,
    ) -> (Vec<UsageState>, Option<BucketId>) {
        let (mut sums, mut has_more) = (BTreeMap::<[u8; 16], UsageState>::new(), false);
        for row in rows {
            let id = self.id(&row);
            if after.is_some_and(|after| id <= after.0) {
                continue;
            }
            // The last id of a full page only falls, so a sum that was left out never returns.
            if sums.len() >= limit && sums.last_key_value().is_some_and(|(last, _)| *last < id) {
                has_more = true;
                continue;
            }
            match sums.entry(id) {
                Entry::Occupied(sum) => add(sum.into_mut(), state(&row)),
                Entry::Vacant(place) => {
                    place.insert(state(&row)).values.retain(|key, _| self.keys.contains(key));
                }
            }
            has_more |= sums.len() > limit && sums.pop_last().is_some();
        }
        let next = sums.last_key_value().filter(|_| has_more).map(|(last, _)| BucketId(*last));
        (sums.into_values().collect(), next)
    }

    /// A hash of what the row shares with the others of its sum.
    fn id(&self, row: &UsageRow<'_>) -> [u8; 16] {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&if self.by_window { row.period.window.start.0 } else { 0 }.to_le_bytes());
        let value = |key: &String| row.values.entries().find(|(of, _)| of == key).map(|(_, value)| value);
        for text in [Some(&*row.period.policy)].into_iter().chain(self.keys.iter().map(value)) {
            hasher.update(&text.map_or(u64::MAX, |text| text.len() as u64).to_le_bytes());
            hasher.update(text.unwrap_or_default().as_bytes());
        }
        let mut id = [0; 16];
        hasher.finalize_xof().fill(&mut id);
        id
    }
}

fn add(sum: &mut UsageState, row: UsageState) {
    // These times sort as text. A missing one, as prepaid credit has, is the widest.
    sum.start = sum.start.take().min(row.start);
    sum.end = sum.end.take().zip(row.end).map(|(end, other)| end.max(other));
    sum.used = sum.used.saturating_add(row.used);
    sum.held = sum.held.saturating_add(row.held);
    sum.abandoned = sum.abandoned.saturating_add(row.abandoned);
    sum.limit = sum.limit.zip(row.limit).map(|(limit, other)| limit.saturating_add(other));
    sum.is_final &= row.is_final;
    sum.incomplete |= row.incomplete;
    sum.wrong_clock |= row.wrong_clock;
    sum.plan.take_if(|plan| Some(&*plan) != row.plan.as_ref());
    sum.lost.extend(row.lost);
    sum.lost.sort_unstable();
    sum.lost.dedup();
}
