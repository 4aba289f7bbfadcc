//! The rules of a plain counter for a request that must leave a mark.

use super::counter::Outcome;
use crate::judge::bucket::Bucket;
use crate::judge::history::{Call, Said};
use crate::judge::marks::Mark;
use crate::judge::rules::Rule;
use crate::judge::story::time;
use crate::marks;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::policy::KEPT_PERCENT;
use quorate_quota::verdict::Reason;

/// A retry time may be off by this, since it counts from the answer and may include a lease.
const RETRY_ERROR: Micros = Micros::seconds(1);

/// One call, and what each counter has for it. Amounts are whole tokens.
pub struct Share<'a> {
    mark: Mark,
    cost: i64,
    /// A retry time leaves out the refill of the reserve. Under `keep` it may count only that of the kept
    /// part. It goes by at least this part of the rate.
    slowest: f64,
    outcomes: &'a [Outcome],
}

impl<'a> Share<'a> {
    pub fn new(bucket: &Bucket<'_>, call: &Call, outcomes: &'a [Outcome]) -> Self {
        let (reserved, rate) = (bucket.reserves(call.span.to, false).rate, bucket.rate_at(call.span.to));
        let percent = if bucket.plans_to_keep() { KEPT_PERCENT } else { 100 };
        let slowest = (rate - reserved).percent(percent).0 as f64 / rate.0.max(1) as f64;
        Self { mark: bucket.mark(call), slowest, cost: call.asked().unwrap_or(0), outcomes }
    }

    fn kept(&self, part: f64, outcome: &Outcome) -> Tokens {
        marks::tokens(part, outcome.size, Tokens::whole(self.cost))
    }

    fn least_kept(&self, outcome: &Outcome) -> i64 {
        self.kept(self.mark.least, outcome).floor()
    }

    fn most_kept(&self, outcome: &Outcome) -> i64 {
        self.kept(self.mark.most, outcome).ceil_to_whole().floor()
    }

    /// What may remain above the mark.
    pub fn remaining(&self) -> impl Iterator<Item = i64> {
        let most = |of: &Outcome| self.kept(self.mark.most_next, of).ceil_to_whole().floor();
        let above =
            move |of: &Outcome| [self.least_kept(of), most(of)].map(|kept| (of.remaining - kept).max(0));
        self.outcomes.iter().flat_map(above)
    }

    /// Whether every counter has the cost above the mark.
    pub fn must_pass(&self) -> bool {
        self.outcomes.iter().all(|outcome| self.cost + self.most_kept(outcome) <= outcome.left)
    }

    /// Judges an admission that the limit itself allows.
    pub fn admission(&self) -> Option<(Rule, String)> {
        let spare = |outcome: &Outcome| outcome.left - self.cost - self.least_kept(outcome);
        let lacking = -self.outcomes.iter().map(spare).max()?;
        (self.mark.least > 0.0 && lacking > 0)
            .then(|| (Rule::AdmittedBelowMark, format!("it leaves {lacking} less than its mark")))
    }

    /// Judges `yielded`.
    pub fn yielding(&self) -> Option<(Rule, String)> {
        let most = self.outcomes.iter().map(|outcome| outcome.left).max()?;
        if self.mark.most == 0.0 || self.must_pass() {
            return Some((Rule::FalseYield, "it has no mark, or its cost is there above it".into()));
        }
        (self.cost > most.max(0)).then(|| (Rule::HiddenOverLimit, format!("only {most} are left")))
    }

    /// Judges the retry time of a denial by the limit or the mark.
    pub fn retry_time(&self, said: &Said) -> Option<(Rule, String)> {
        let is_judged = self.mark.most > 0.0 && matches!(said.reason, Reason::Yielded | Reason::OverLimit);
        if !is_judged || self.outcomes.iter().any(|outcome| Tokens::whole(self.cost) > outcome.size) {
            return None;
        }
        let times = |part: f64, rounding: i64, of_rate: f64| {
            let lacking =
                move |of: &Outcome| Tokens::whole(self.cost - of.left - rounding) + self.kept(part, of);
            self.outcomes.iter().filter_map(move |of| {
                Rate((of.rate.0 as f64 * of_rate) as i64).time_for(lacking(of).or_zero())
            })
        };
        let soonest = times(self.mark.fixed, 1, 1.0).min()?;
        let latest = times(self.mark.most, -1, self.slowest).max()?;
        let rule = match said.retry {
            None => Rule::RetryMissing,
            Some(retry) if retry + RETRY_ERROR < soonest => Rule::RetryEarly,
            Some(retry) if retry > latest.percent(105) + RETRY_ERROR => Rule::RetryLate,
            Some(_) => return None,
        };
        Some((rule, format!("it fits in {} to {}", time(Some(soonest)), time(Some(latest)))))
    }
}
