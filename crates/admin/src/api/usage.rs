//! Answers the admin API's queries for usage, from a copy of the pool's usage table.
//!
//! A *row* of that table counts the tokens that one bucket has used in one window. A *gap* is a time for
//! which a region may have lost usage. A *running* window is one that has not ended yet.

mod gaps;
mod range;
mod sums;

use super::customers::time_text;
use crate::Admin;
use crate::status::bucket::parse_bucket_id;
pub(super) use gaps::end_gaps;
use quorate_config::error::{did_you_mean, excerpt};
use quorate_pool::{FormerTerms, NO_LIMIT, SetBacks, Usage, UsageGaps, UsageRow};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, Customers};
use quorate_quota::limit::{Amount, Period};
use quorate_quota::policy::Policy;
use quorate_quota::redaction::Redaction;
use quorate_quota::usage::{UsagePeriod, Values};
use quorate_server::admin::{ApplyError, TimeRange, UsageQuery, UsageScan};
use quorate_server::state::{UnitState, UsageGap, UsagePage, UsageState};
use range::WindowRule;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use sums::{BY_WINDOW, Grouping};

/// How many usage rows an export encodes at a time.
const CHUNK_ROWS: usize = 10_000;
/// How many sums of usage rows an export encodes at a time. Each chunk of sums may scan all rows, so this is
/// larger than `CHUNK_ROWS`.
const CHUNK_SUMS: usize = 50_000;

/// A fraction of a limit, such as the `80%` in `above=80%`, in hundredths of a percent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Threshold(u32);

impl Threshold {
    fn parse(text: &str) -> Option<Self> {
        let number = text.strip_suffix('%')?;
        let (whole, part) = number.split_once('.').unwrap_or((number, "0"));
        let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        (is_digits(whole) && is_digits(part) && part.len() <= 2).then_some(())?;
        format!("{whole}{part:0<2}").parse().ok().map(Self)
    }

    fn is_reached(self, used: i64, limit: u64) -> bool {
        used > 0 && i128::from(used) * 10_000 >= i128::from(limit) * i128::from(self.0)
    }
}

/// The buckets of these usage `rows`, grouped by policy name and in the rows' order.
pub(super) fn buckets_by_policy<'a>(
    rows: impl Iterator<Item = UsageRow<'a>>,
) -> BTreeMap<&'a str, Vec<BucketId>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    rows.for_each(|row| all.entry(&*row.period.policy).or_default().push(row.bucket));
    all
}

/// A query for usage, with copies of all that it reads from the pool.
pub(super) struct UsageSelection {
    usage: Usage,
    gaps: UsageGaps,
    /// The gaps in usage within the query's time range, or within the windows that it selects.
    listed_gaps: Vec<UsageGap>,
    former_terms: FormerTerms,
    set_backs: SetBacks,
    customer_map: Customers,
    /// The tokens that operators' resets and corrections have added to each bucket in its current window.
    corrected: BTreeMap<BucketId, i64>,
    /// The selected policies in force, by name. A usage row's policy is missing here if it has been removed.
    policies: BTreeMap<Arc<str>, Arc<Policy>>,
    query: UsageQuery,
    /// Selects only the rows that have used at least this fraction of their limit.
    above: Option<Threshold>,
    /// Selects only the rows that have fewer than this many tokens left.
    left_below: Option<i64>,
    grouping: Option<Grouping>,
    rule: WindowRule,
    redaction: Redaction,
    /// The one customer that the query selects, if any. Only that customer's rows are then scanned.
    owner: Option<CustomerId>,
    now: Micros,
    /// The reasons why the usage may lack the latest requests.
    stale: Vec<String>,
}

impl UsageSelection {
    pub(super) fn new(admin: &Admin, query: UsageQuery) -> Result<Self, ApplyError> {
        let ((usage, gaps, set_backs), former_terms, customer_map, mut policies) = {
            let pool = admin.raft().pool();
            let pool = pool.read();
            let policies: BTreeMap<_, _> = pool
                .policies()
                .map(|view| (Arc::clone(&view.policy.name), Arc::clone(view.policy)))
                .collect();
            (
                (pool.usage().clone(), pool.usage_gaps().clone(), pool.set_backs().clone()),
                pool.former_terms().clone(),
                pool.customers().clone(),
                policies,
            )
        };
        let corrected = admin.raft().pool().read().all_corrected();
        let counted = usage.policies();
        if let Some(name) = query.policy.as_deref().filter(|name| !counted.contains(name)) {
            match policies.get(name) {
                None => return Err(ApplyError::NotFound(format!("there is no policy {}", excerpt(name)))),
                Some(policy) if policy.keeps_usage.is_none() => {
                    return Err(ApplyError::Refused(format!(
                        "`{name}` counts no usage; add `usage: {{ keep: 40d }}` to it"
                    )));
                }
                Some(_) => {}
            }
        }
        let now = admin.core().time().now().unwrap_or_default();
        let in_force = policies.values().filter(|policy| policy.keeps_usage.is_some());
        let names = in_force.map(|policy| &*policy.name).chain(counted.iter().copied());
        let names: BTreeSet<String> = names.map(str::to_owned).collect();
        let is_selected = |name: &str| query.policy.as_deref().is_none_or(|policy| policy == name);
        policies.retain(|name, policy| {
            is_selected(name) && (policy.keeps_usage.is_some() || counted.contains(&**name))
        });
        let has_removed = counted.iter().any(|name| is_selected(name) && !policies.contains_key(*name));
        let redaction = admin.core().redaction().clone();
        let (above, left_below, grouping, owner) = (None, None, None, None);
        let usage = usage.clone();
        let mut selection = Self {
            usage,
            gaps,
            listed_gaps: Vec::new(),
            former_terms,
            set_backs,
            customer_map,
            corrected,
            policies,
            query,
            above,
            left_below,
            grouping,
            rule: WindowRule::default(),
            redaction,
            owner,
            now,
            stale: super::staleness::reasons(admin),
        };
        selection.extract_options(has_removed)?;
        selection.listed_gaps =
            gaps::list((&selection.usage, &selection.gaps), &names, selection.span(), now);
        if !has_removed {
            selection.check_keys()?;
            selection.owner = selection.only_selected_customer();
        }
        Ok(selection)
    }

    fn extract_options(&mut self, has_removed: bool) -> Result<(), ApplyError> {
        let invalid = |problem| ApplyError::Invalid(vec![problem]);
        if let Some(text) = self.extract_option(UsageQuery::ABOVE, has_removed) {
            let problem = || format!("above: is no percentage: {}; write one such as 80%", excerpt(&text));
            self.above = Some(Threshold::parse(&text).ok_or_else(|| invalid(problem()))?);
        }
        if let Some(text) = self.extract_option(UsageQuery::LEFT_BELOW, has_removed) {
            let problem =
                || format!("left_below: is no whole amount: {}; write one such as 50000", excerpt(&text));
            let amount = text.parse().ok().filter(|amount| *amount >= 0);
            self.left_below = Some(amount.ok_or_else(|| invalid(problem()))?);
        }
        if let Some(text) = self.extract_option(UsageQuery::SELECT_BY, has_removed) {
            let problem = || format!("select_by: is {}; write `end`, `start` or `overlap`", excerpt(&text));
            self.rule = WindowRule::named(&text).ok_or_else(|| invalid(problem()))?;
        }
        self.grouping = self.extract_option(UsageQuery::SUM_BY, has_removed).as_deref().map(Grouping::parse);
        let mut keys = self.grouping.iter().flat_map(Grouping::keys);
        // Search the usage rows too: an old one may have a key that its policy no longer has.
        let Some(unknown) = keys.find(|key| !self.is_key(key, true)) else { return Ok(()) };
        let known = self.policies.values().flat_map(|policy| &policy.matches).map(|m| &*m.key);
        let hint = did_you_mean(unknown, &Vec::from_iter(BTreeSet::from_iter(known.chain([BY_WINDOW]))));
        Err(invalid(format!("sum_by: {} is no key of these policies; {hint}", excerpt(unknown))))
    }

    /// Removes an option such as `above` from the query's values, and returns its value. `names` are the
    /// option's two spellings. A spelling that is also a policy's key is a filter, and stays among the
    /// values.
    fn extract_option(&mut self, names: [&str; 2], has_removed: bool) -> Option<String> {
        let mut taken = None;
        for name in names {
            let Some(at) = self.query.values.iter().position(|(key, _)| key == name) else { continue };
            if !self.is_key(name, has_removed) {
                taken = Some(self.query.values.remove(at).1);
            }
        }
        taken
    }

    /// Whether a selected policy matches on the key `name`. With `in_rows`, the keys of the policies' usage
    /// rows count too.
    fn is_key(&self, name: &str, in_rows: bool) -> bool {
        let mut rows = self.usage.rows(None, None).filter(|row| self.is_of_policy(row));
        self.policies.values().flat_map(|policy| &policy.matches).any(|m| &*m.key == name)
            || in_rows && rows.any(|row| row.values.entries().any(|(key, _)| key == name))
    }

    fn is_of_policy(&self, row: &UsageRow<'_>) -> bool {
        self.query.policy.as_ref().is_none_or(|policy| *row.period.policy == **policy)
    }

    fn is_in_range(&self, period: &UsagePeriod) -> bool {
        let zone = || self.policies.get(&period.policy).and_then(|policy| policy.zone());
        self.query.from.or(self.query.to).is_none() || self.rule.selects(&self.query, period.window, zone())
    }

    /// The query's time range, widened to cover the windows that it selects. The endless window of prepaid
    /// credit is left out.
    fn span(&self) -> TimeRange {
        let (mut from, mut to) = (self.query.from, self.query.to);
        let is_asked = |period: &&UsagePeriod| {
            self.query.policy.as_ref().is_none_or(|policy| *period.policy == **policy)
                && period.window != Period::Never.window_at(period.window.start)
                && self.is_in_range(period)
        };
        for period in
            self.usage.periods().take_while(|_| self.query.from.or(self.query.to).is_some()).filter(is_asked)
        {
            from = from.map(|from| from.min(period.window.start));
            to = to.map(|to| to.max(period.window.end));
        }
        TimeRange { from, to }
    }

    /// Whether the usage row passes the query's `above` and `left_below` filters. If either is set, a row
    /// whose window has ended passes only if the query has a time range.
    fn passes_limit_filters(&self, row: &UsageRow<'_>) -> bool {
        if self.above.is_none() && self.left_below.is_none() {
            return true;
        }
        let Some(limit) = self.limit(row) else { return false };
        let corrected = self.running_policy(row).and(self.corrected.get(&row.bucket));
        let spent = (row.used - row.held).max(0).saturating_sub(corrected.copied().unwrap_or(0));
        let left = i128::from(limit) - i128::from(spent);
        (self.query.from.or(self.query.to).is_some() || self.running_policy(row).is_some())
            && self.above.is_none_or(|threshold| threshold.is_reached(spent, limit))
            && self.left_below.is_none_or(|amount| left < amount.into())
    }

    /// The usage row's policy, if that is still in force and the row's window has not ended.
    fn running_policy(&self, row: &UsageRow<'_>) -> Option<&Arc<Policy>> {
        self.policies.get(&row.period.policy).filter(|_| self.now < row.period.window.end)
    }

    /// The limit of the usage row's bucket. `None` for a policy that only meters usage.
    fn limit(&self, row: &UsageRow<'_>) -> Option<u64> {
        let limit = self.running_policy(row).and_then(|policy| {
            self.customer_map.limit(policy, row.bucket).as_ref().unwrap_or(&policy.limit).amount()
        });
        if let Some(Amount::Quota(quota)) = limit {
            Some(quota)
        } else {
            (row.limit != NO_LIMIT).then_some(row.limit)
        }
    }

    /// Refuses a query with an unknown key: a misspelt parameter must not look like a month without usage.
    fn check_keys(&self) -> Result<(), ApplyError> {
        let mut known: BTreeSet<&str> =
            self.policies.values().flat_map(|policy| &policy.matches).map(|m| &*m.key).collect();
        let Some((key, _)) = self.query.values.iter().find(|(key, _)| !known.contains(key.as_str())) else {
            return Ok(());
        };
        known.extend([
            "policy",
            "customer",
            "from",
            "to",
            "above",
            "left_below",
            "sum_by",
            "select_by",
            "after",
            "limit",
            "format",
        ]);
        let hint = did_you_mean(key, &Vec::from_iter(known));
        Err(ApplyError::Invalid(vec![format!(
            "{} is neither a parameter nor a key of these policies; {hint}",
            excerpt(key)
        )]))
    }

    /// The one customer to which the query limits all selected policies, if there is one.
    fn only_selected_customer(&self) -> Option<CustomerId> {
        let owner = |policy: &Arc<Policy>| {
            let key = policy.customer_key()?;
            let given = self.query.values.iter().find(|(of, _)| of == key).map(|(_, value)| value);
            Some(CustomerId::of(&self.redaction.display_once(key, self.query.customer.as_ref().or(given)?)))
        };
        self.policies.values().map(owner).reduce(|all, next| all.filter(|_| all == next))?
    }

    fn rows(&self, after: Option<BucketId>) -> impl Iterator<Item = UsageRow<'_>> {
        self.usage.rows(self.owner, after).filter(|row| self.selects(row))
    }

    /// The bucket of every usage row, with true if the row is selected, has a limit and is in its current
    /// window. Unlike [`Self::rows`] this skips no row, so each step of the iterator takes bounded time.
    pub(super) fn running_buckets(&self, after: Option<BucketId>) -> impl Iterator<Item = (BucketId, bool)> {
        self.usage.rows(self.owner, after).map(|row| {
            let has_limit = self.running_policy(&row).is_some_and(|policy| policy.meter.is_none());
            (row.bucket, has_limit && self.selects(&row))
        })
    }

    /// A bucket's usage row in the admin API's form, and the name of its customer.
    pub(super) fn describe(&self, bucket: BucketId) -> Option<(UsageState, Option<String>)> {
        let row = self.state(&self.usage.row(bucket)?);
        let customer = row.values.get(self.customer_key(&row.policy)).cloned();
        Some((row, customer))
    }

    fn customer_key(&self, policy: &str) -> &str {
        self.policies.get(policy).and_then(|policy| policy.customer_key()).unwrap_or("customer")
    }

    fn selects(&self, row: &UsageRow<'_>) -> bool {
        let (UsageQuery { customer, values, .. }, name) = (&self.query, &row.period.policy);
        let has = |key: &str, value: &str| {
            let value = self.redaction.display_once(key, value);
            row.values.entries().any(|entry| entry == (key, Values::shortened(&value)))
        };
        // For a removed policy, the customer is the value whose id is encoded in the bucket's id.
        let is_in_bucket_id = |customer: &str| {
            let marks = |key| {
                CustomerId::of(&self.redaction.display_once(key, customer))
                    == CustomerId::in_bucket(row.bucket)
            };
            !self.policies.contains_key(name)
                && row.values.entries().any(|(key, _)| has(key, customer) && marks(key))
        };
        self.is_of_policy(row)
            && self.is_in_range(row.period)
            && customer
                .as_ref()
                .is_none_or(|customer| has(self.customer_key(name), customer) || is_in_bucket_id(customer))
            && values.iter().all(|(key, value)| has(key, value))
            && self.passes_limit_filters(row)
    }

    /// The regions whose usage in this row may be wrong, because they have lost some or their clock was
    /// wrong.
    fn regions_with_gaps(&self, row: &UsageRow<'_>) -> Vec<String> {
        let marking = self.gaps.marking(row, (self.query.from, self.query.to), self.now);
        let regions = marking.map(|gap| Arc::clone(&gap.region)).chain(self.usage.lost_in(row.period.window));
        let misdated =
            self.set_backs.concerning(row.period.window).flat_map(|wrong| wrong.regions.iter().cloned());
        BTreeSet::from_iter(regions.chain(misdated)).iter().map(ToString::to_string).collect()
    }

    fn state(&self, row: &UsageRow<'_>) -> UsageState {
        let (name, window) = (&row.period.policy, row.period.window);
        let time = |time| (window != Period::Never.window_at(window.start)).then(|| time_text(time));
        UsageState {
            policy: name.to_string(),
            values: row.values.entries().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            start: time(window.start),
            end: time(window.end),
            // Releases up to 0.5.0 could refund more than was charged.
            used: row.used.max(0),
            held: row.held,
            abandoned: row.abandoned,
            limit: self.limit(row),
            unit: self.policies.get(name).and_then(|policy| UnitState::of(policy)),
            is_final: row.is_final,
            lost: self.regions_with_gaps(row),
            wrong_clock: self.set_backs.concerning(window).next().is_some(),
            incomplete: row.is_incomplete,
            plan: self.former_terms.plan_of(row, &self.customer_map, self.now).as_deref().map(str::to_owned),
        }
    }
}

impl UsageScan for UsageSelection {
    fn page(&self, after: Option<&str>, limit: usize) -> Option<UsagePage> {
        let (mut usage, next) = if let Some(grouping) = &self.grouping {
            let customer_key = |policy: &str| self.customer_key(policy);
            grouping.page(|after| self.rows(after), (after, limit), customer_key, |row| self.state(row))?
        } else {
            let after = match after {
                Some(after) => Some(parse_bucket_id(after)?),
                None => None,
            };
            let mut rows = self.rows(after);
            let page: Vec<UsageRow<'_>> = rows.by_ref().take(limit).collect();
            let next = rows.next().and(page.last()).map(|last| last.bucket.to_string());
            (page.iter().map(|row| self.state(row)).collect(), next)
        };
        usage.sort_by(|a, b| (&a.values, &a.policy, &a.start).cmp(&(&b.values, &b.policy, &b.start)));
        Some(UsagePage { usage, next, gaps: self.listed_gaps.clone(), stale: self.stale.clone() })
    }

    fn keys(&self) -> Vec<String> {
        if let Some(grouping) = &self.grouping {
            return BTreeSet::from_iter(grouping.keys()).into_iter().cloned().collect();
        }
        let of_policies = self.policies.values().flat_map(|policy| &policy.matches).map(|m| &*m.key);
        let of_rows = self.rows(None).flat_map(|row| row.values.entries()).map(|(key, _)| key);
        let mut keys = BTreeSet::new();
        of_policies.chain(of_rows).for_each(|key| _ = keys.insert(key));
        keys.into_iter().map(str::to_owned).collect()
    }

    fn chunk(&self) -> usize {
        if self.grouping.is_some() { CHUNK_SUMS } else { CHUNK_ROWS }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_threshold_is_a_percentage_and_is_reached_exactly() {
        for (text, parts) in [("80%", 8_000), ("99.5%", 9_950), ("0.01%", 1), ("150%", 15_000)] {
            assert_eq!(Threshold::parse(text), Some(Threshold(parts)));
        }
        for text in ["80", "0.8", "%", "-1%", "+1%", "1.%", "1.234%", "1e2%", "99999999999%"] {
            assert_eq!(Threshold::parse(text), None, "{text}");
        }
        let most = 10_u64.pow(15);
        let cases = [(800, 1_000), (799, 1_000), (i64::MAX, most), (1, 0), (0, 0), (-1, 0)];
        let reached = cases.map(|(used, limit)| Threshold(8_000).is_reached(used, limit));
        assert_eq!(reached, [true, false, true, true, false, false]);
    }
}
