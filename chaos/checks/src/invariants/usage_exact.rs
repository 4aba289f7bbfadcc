//! `usage-exact`: a row of usage is the callers' own count, or says that it may be short.

use super::spans::{Spans, disabled};
use super::verdict::{Breach, Invariant, Verdict};
use crate::figures::{count, tokens};
use crate::oracle::{Account, History, Outcome, Request, Usage};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::policy::{Charging, OnStoreFailure};
use quorate_quota::verdict::Reason;

/// Usage is never more than was admitted, and less only if its row is marked. A request whose outcome the
/// caller cannot know may count or not.
#[derive(Clone, Copy, Debug)]
pub struct UsageExact;

/// A bucket's usage beside the callers' count.
#[derive(Clone, Copy, Debug)]
pub struct Comparison<'h> {
    account: &'h Account,
    pub usage: &'h Usage,
    /// The tokens that must count, and those that may.
    counted: (i64, i64),
}

impl Invariant for UsageExact {
    fn name(&self) -> &'static str {
        "usage-exact"
    }

    fn promise(&self) -> &'static str {
        "Usage is never more than callers were admitted, and less only in a row that is marked as lost."
    }

    fn check(&self, history: &History) -> Verdict {
        let mut rows = compare(history);
        if rows.is_empty() {
            return Verdict::NotApplicable { why: "no usage was read".into() };
        }
        rows.sort_by_key(|row| std::cmp::Reverse(row.difference().abs()));
        let wrong = rows.iter().filter(|row| row.difference() > 0 || row.is_short_unmarked());
        let breach = |row: &Comparison<'_>| Breach {
            detail: row.describe(),
            span: (Micros::ZERO, history.end),
            limit: row.account.limits.first().copied(),
            region: None,
        };
        Verdict::from_breaches(wrong.map(breach).collect(), || {
            let short = Vec::from_iter(rows.iter().map(Comparison::difference).filter(|less| *less < 0));
            let used = tokens(Tokens::whole(rows.iter().map(|row| row.usage.used).sum()));
            let rest = match -short.iter().sum::<i64>() {
                0 => "as the callers counted".into(),
                less => format!("{less} short in {}, all marked", count(short.len(), "row")),
            };
            Verdict::Held { detail: format!("{used} tokens in {}, {rest}", count(rows.len(), "row")) }
        })
    }
}

/// One for each bucket whose usage was read.
#[must_use]
pub fn compare(history: &History) -> Vec<Comparison<'_>> {
    let disabled = Vec::from_iter((0..history.regions.len()).map(|region| disabled(history, region)));
    let rows = history.accounts.iter().filter_map(|account| {
        let (usage, mut counted) = (account.usage.as_ref()?, (0, 0));
        for (number, request) in history.requests_of(account) {
            let (must, may) = counts(history, account, (number, request), &disabled);
            counted.0 += i64::from(must) * request.cost.floor();
            counted.1 += i64::from(may) * request.cost.floor();
        }
        Some(Comparison { account, usage, counted })
    });
    rows.collect()
}

/// Whether a request must count in the usage, and whether it may.
fn counts(
    history: &History,
    account: &Account,
    (number, request): (usize, &Request),
    disabled: &[Spans],
) -> (bool, bool) {
    let objections = history.objections_to(number);
    // An answer over gRPC does not say whether the store has failed.
    let may_lack_store = objections.iter().any(|objection| objection.reason == Reason::StoreUnavailable)
        || objections.is_empty() && disabled[request.region].overlaps(request.sent, request.answered);
    let policy = &account.policy;
    let forgets = matches!(policy.on_store_failure, OnStoreFailure::Allow | OnStoreFailure::Local);
    match request.outcome {
        Outcome::Allowed => (!(forgets && may_lack_store), true),
        Outcome::Denied => (false, may_lack_store || policy.charge == Charging::Always),
        Outcome::Unavailable | Outcome::Unknown => (false, !history.undelivered.contains(&number)),
    }
}

impl Comparison<'_> {
    /// The usage less the nearest count that the callers can have.
    #[must_use]
    pub fn difference(&self) -> i64 {
        self.usage.used - self.usage.used.clamp(self.counted.0, self.counted.1)
    }

    #[must_use]
    pub fn is_short_unmarked(&self) -> bool {
        self.difference() < 0 && self.usage.lost.is_empty()
    }

    fn describe(&self) -> String {
        let (name, used, (least, most)) = (&self.account.name, self.usage.used, self.counted);
        match self.difference() {
            more @ 1.. => {
                format!("`{name}` has used {used}, but at most {most} were admitted: {more} too many")
            }
            less => {
                format!("`{name}` has used {used} of the {least} admitted: {} short, and unmarked", -less)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::synthetic::*;
    use super::*;
    use crate::oracle::Mode;
    use Outcome::{Allowed, Denied, Unavailable, Unknown};

    const SERVED: &str = "on_fault: serve";

    /// Five admissions, the first without a store, a denial, and two requests that may count.
    fn verdict(keys: &str, used: i64, lost: &[&str]) -> Verdict {
        let mut history = history_of(1, vec![version(0, Mode::Approximate, 0, 100)]);
        let outcomes = [Allowed, Allowed, Allowed, Allowed, Allowed, Denied, Unavailable, Unknown, Unknown];
        outcomes.into_iter().for_each(|outcome| history.add_request(0, ms(1), ms(2), outcome));
        history.object(0, Reason::StoreUnavailable);
        history.undelivered.insert(8);
        let usage = Usage { used, lost: lost.iter().map(|&r| r.into()).collect(), was_marked: false };
        let keys =
            format!("limit: {{ quota: 100, per: day }}, usage: {{ keep: 1d }}, mode: approximate, {keys}");
        history.accounts.push(Account { usage: Some(usage), ..account(&keys) });
        UsageExact.check(&history)
    }

    #[test]
    fn lost_answers_count_either_way_but_a_refused_connection_does_not() {
        let broken = [4, 5, 6, 7, 8].map(|used| verdict(SERVED, used, &[]).is_broken());
        assert_eq!(broken, [true, false, false, false, true]);
    }

    #[test]
    fn a_mark_excuses_a_short_row_and_never_a_long_one() {
        assert_eq!(verdict(SERVED, 1, &["a"]).detail(), "1 tokens in 1 row, 4 short in 1 row, all marked");
        assert!(verdict(SERVED, 1, &[]).detail().ends_with("1 of the 5 admitted: 4 short, and unmarked"));
        assert!(verdict(SERVED, 9, &["a"]).detail().ends_with("at most 7 were admitted: 2 too many"));
    }

    #[test]
    fn allow_need_not_count_what_passes_without_a_store() {
        let broken = [3, 4].map(|used| verdict("on_store_failure: allow", used, &[]).is_broken());
        assert_eq!(broken, [true, false]);
    }
}
