//! Adds up usage rows by policy and by the keys in a query's `sum_by`. A usage row counts the tokens that one
//! bucket has used in one window.

use crate::status::bucket::parse_bucket_id;
use quorate_pool::UsageRow;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_server::state::UsageState;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// The name in `sum_by` that gives each window its own sum. If a policy has a key with this name too, a query
/// writes that key with [`KEY_PREFIX`], as CSV does.
pub const BY_WINDOW: &str = "start";
const KEY_PREFIX: &str = "values.";

/// What usage rows are grouped by to make sums. They are always grouped by policy too, since policies differ
/// in unit.
#[derive(Debug)]
pub struct Grouping {
    keys: Vec<String>,
    by_window: bool,
}

/// Identifies one sum of usage rows, and orders the sums across pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Cursor {
    /// The sum's customer, if the sums are by customer. A customer's usage rows are adjacent, so a page then
    /// need not read all other rows.
    customer: Option<CustomerId>,
    hash: BucketId,
}

impl Cursor {
    fn parse(text: &str) -> Option<Self> {
        let (hash, customer) = match text.split_once('-') {
            Some((hash, customer)) => (hash, Some(CustomerId(u64::from_str_radix(customer, 16).ok()?))),
            None => (text, None),
        };
        Some(Self { customer, hash: parse_bucket_id(hash)? })
    }

    fn text(self) -> String {
        self.customer.map_or_else(|| self.hash.to_string(), |id| format!("{}-{:016x}", self.hash, id.0))
    }

    /// The bucket id just before the first usage row of the cursor's customer.
    fn rows_after(self) -> Option<BucketId> {
        Some(CustomerId(self.customer?.0.checked_sub(1)?).mark(BucketId([u8::MAX; 16])))
    }
}

impl Grouping {
    /// Parses a comma-separated list of keys.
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

    /// The first `limit` sums that follow the cursor `after`, and the next cursor. `None` if `after` is
    /// invalid.
    ///
    /// `rows` returns the usage rows that follow a bucket, and `customer_key` returns a policy's customer
    /// key. Only one page is held in memory. The first page scans all rows, and so do later ones unless the
    /// sums are by customer.
    pub fn page<'a, Rows: Iterator<Item = UsageRow<'a>>>(
        &self,
        rows: impl Fn(Option<BucketId>) -> Rows,
        (after, limit): (Option<&str>, usize),
        customer_key: impl Fn(&str) -> &'a str,
        state: impl Fn(&UsageRow<'a>) -> UsageState,
    ) -> Option<(Vec<UsageState>, Option<String>)> {
        let after = after.map_or(Some(None), |after| Cursor::parse(after).map(Some))?;
        let by_customer = match after {
            Some(after) => after.customer.is_some(),
            None => rows(None).all(|row| self.is_by_customer(&row, customer_key(&row.period.policy))),
        };
        let (mut sums, mut has_more) = (BTreeMap::<Cursor, UsageState>::new(), false);
        for row in rows(after.and_then(Cursor::rows_after)) {
            let customer = by_customer.then(|| CustomerId::in_bucket(row.bucket));
            let id = Cursor { customer, hash: self.hash(&row) };
            if after.is_some_and(|after| id <= after) {
                continue;
            }
            // Skip sums beyond the full page. The page's highest id can only fall from now on, so a skipped
            // sum never enters it later half counted.
            if let Some((last, _)) =
                sums.last_key_value().filter(|(last, _)| sums.len() >= limit && **last < id)
            {
                has_more = true;
                if last.customer < customer {
                    break;
                }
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
        let next = sums.last_key_value().filter(|_| has_more).map(|(last, _)| last.text());
        Some((sums.into_values().collect(), next))
    }

    /// Whether the row's sum belongs to one customer: the sums are by `customer_key`, and the row is that
    /// customer's. A row from before its policy had this `customer_key` belongs to no customer.
    fn is_by_customer(&self, row: &UsageRow<'_>, customer_key: &str) -> bool {
        let owns =
            |(key, name)| key == customer_key && CustomerId::of(name) == CustomerId::in_bucket(row.bucket);
        self.keys.iter().any(|key| key == customer_key) && row.values.entries().any(owns)
    }

    /// A hash of the usage row's policy and grouping values, which identifies its sum.
    fn hash(&self, row: &UsageRow<'_>) -> BucketId {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&if self.by_window { row.period.window.start.0 } else { 0 }.to_le_bytes());
        let value = |key: &String| row.values.entries().find(|(of, _)| of == key).map(|(_, value)| value);
        for text in [Some(&*row.period.policy)].into_iter().chain(self.keys.iter().map(value)) {
            hasher.update(&text.map_or(u64::MAX, |text| text.len() as u64).to_le_bytes());
            hasher.update(text.unwrap_or_default().as_bytes());
        }
        let mut id = [0; 16];
        hasher.finalize_xof().fill(&mut id);
        BucketId(id)
    }
}

fn add(sum: &mut UsageState, row: UsageState) {
    // These times sort as text. A missing time, as prepaid credit has, means no bound.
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

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_fixtures::cluster::{A, apply, live_cluster_of};
    use quorate_pool::probes::take_work;
    use quorate_pool::{FEATURE_LEVEL, Op, Usage, UsageCount, UsageReport, UsageReportOrigin};
    use quorate_quota::amount::Micros;
    use quorate_quota::calendar::Window;
    use quorate_quota::usage::{UsagePeriod, Values};

    const CUSTOMERS: u64 = 500;
    const NOW: Micros = Micros::seconds(1_800_000_000);

    /// Each customer has used 1 token with each of three users of two models. The first `strays` rows are
    /// from before the policy had a `customer_key`.
    fn usage(strays: u64) -> Usage {
        let count = |n: u64| {
            let (name, bucket) = (format!("c{}", n / 6), BucketId(u128::from(n).to_le_bytes()));
            let values = Values::of([("c", name.clone()), ("model", (n % 2).to_string())].into_iter());
            UsageCount {
                bucket: if n < strays { bucket } else { CustomerId::of(&name).mark(bucket) },
                values,
                total: 1,
            }
        };
        let window = Window { start: NOW, end: NOW + Micros::seconds(60) };
        let period = UsagePeriod { policy: "p".into(), window, keep: Micros::seconds(60) };
        let mut pool = live_cluster_of(Vec::new(), FEATURE_LEVEL, NOW);
        let (periods, epoch) = (vec![(period, (0..6 * CUSTOMERS).map(count).collect())], pool.epoch(A).0);
        let report = UsageReport { region: A, epoch, seq: 1, periods, complete_until: Micros::ZERO };
        apply(&mut pool, 1, vec![Op::ReportUsage(Box::new(report), UsageReportOrigin::Store)]);
        pool.usage().clone()
    }

    /// The sums of all pages.
    fn sums(usage: &Usage, keys: &str) -> Vec<i64> {
        let state = |row: &UsageRow<'_>| UsageState { used: row.used, ..UsageState::default() };
        let (grouping, mut all, mut after) = (Grouping::parse(keys), Vec::new(), None);
        loop {
            let page = grouping.page(|after| usage.rows(None, after), (after.as_deref(), 7), |_| "c", state);
            let (sums, next) = page.unwrap();
            all.extend(sums.iter().map(|sum| sum.used));
            let Some(next) = next else { return all };
            after = Some(next);
        }
    }

    #[test]
    fn each_sum_is_on_one_page_and_whole() {
        for usage in [0, 3].map(usage) {
            assert_eq!(sums(&usage, "c"), [6; 500]);
            assert_eq!(sums(&usage, "model,c"), [3; 1_000]);
            assert_eq!(sums(&usage, "model"), [1_500; 2]);
        }
    }

    #[test]
    fn only_the_first_page_of_sums_by_customer_reads_all_rows() {
        let usage = usage(0);
        _ = take_work();
        sums(&usage, "c");
        assert!(take_work() < 3 * usage.size());
    }
}
