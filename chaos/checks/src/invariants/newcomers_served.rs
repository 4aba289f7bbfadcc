//! `newcomers-served`: with `on_partition: local`, a region needs no leader to serve a new tenant.

use super::spans::disabled;
use super::verdict::{Breach, Invariant, Verdict};
use crate::figures::count;
use crate::oracle::{History, Outcome, Request};

/// One request in so many may be denied, since `local` takes about a second to begin. Fewer are not judged.
const ONE_IN: usize = 20;

/// Regions that are not disabled admit [newcomers](History::newcomers) within the limit, under `local`.
#[derive(Clone, Copy, Debug)]
pub struct NewcomersServed;

impl Invariant for NewcomersServed {
    fn name(&self) -> &'static str {
        "newcomers-served"
    }

    fn promise(&self) -> &'static str {
        "With on_partition: local, a region whose daemon and store are alive serves new tenants, whatever the leader does."
    }

    fn check(&self, history: &History) -> Verdict {
        let disabled = Vec::from_iter((0..history.regions.len()).map(|region| disabled(history, region)));
        let is_promised = |request: &&Request| {
            let version = history.limits.get(request.limit).and_then(|limit| limit.version_at(request.sent));
            version.is_some_and(|v| v.is_local() && !v.changing && request.cost <= v.burst)
                && !disabled[request.region].overlaps(request.sent, request.answered)
        };
        let asked = Vec::from_iter(
            history.newcomers.iter().flat_map(|limit| history.demand(*limit)).filter(is_promised),
        );
        if asked.len() < ONE_IN {
            return Verdict::NotApplicable { why: "too few new tenants asked under `local`".into() };
        }
        let denied = Vec::from_iter(asked.iter().filter(|request| request.outcome != Outcome::Allowed));
        let detail = format!("{} of {} denied", denied.len(), count(asked.len(), "new tenant"));
        let span = denied.iter().map(|r| r.sent).min().zip(denied.iter().map(|r| r.answered).max());
        match span.filter(|_| denied.len() * ONE_IN > asked.len()) {
            Some(span) => Verdict::Broken { breaches: vec![Breach { detail, span, ..Breach::default() }] },
            None => Verdict::Held { detail },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::synthetic::*;
    use super::*;
    use crate::oracle::Mode;
    use quorate_quota::policy::OnPartition;

    fn history(on_partition: OnPartition, denied: i64) -> History {
        let limit = LimitVersion { on_partition: Some(on_partition), ..version(0, Mode::Approximate, 0, 5) };
        let mut history = history_of(2, vec![limit]);
        history.newcomers.insert(0);
        for n in 0..40 {
            let outcome = if n < denied { Outcome::Denied } else { Outcome::Allowed };
            history.add_request(0, ms(n * 1_000), ms(n * 1_000 + 1), outcome);
        }
        history
    }

    #[test]
    fn more_than_one_denial_in_twenty_is_a_breach_unless_the_region_is_disabled() {
        assert!(!NewcomersServed.check(&history(OnPartition::Local, 2)).is_broken());
        assert!(!NewcomersServed.check(&history(OnPartition::Keep, 30)).is_broken());
        let mut history = history(OnPartition::Local, 3);
        history.fault(1, ms(0), ms(2_000), "another region is frozen").disables = true;
        let verdict = NewcomersServed.check(&history);
        assert!(verdict.is_broken() && verdict.detail() == "3 of 40 new tenants denied", "{verdict:?}");
        history.faults[0].regions = vec![0];
        assert!(!NewcomersServed.check(&history).is_broken());
    }
}
