//! The user's own limits on the two prices of a run. Each is judged like an invariant.

use super::Judgement;
use super::verdict::{Breach, Verdict};
use crate::prices::{Price, Prices};
use quorate_config::decode::format_percent;
use quorate_quota::amount::Micros;
use quorate_quota::policy::Fraction;
use std::collections::BTreeMap;

/// The price that a pass mark limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Measure {
    Oversold,
    Denied,
}

/// The most that each price may be. A mark without a policy is for all that have none of their own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PassMarks(pub BTreeMap<(Measure, Option<String>), Fraction>);

impl Measure {
    pub const ALL: [Self; 2] = [Self::Oversold, Self::Denied];

    /// That of its flag, and of its judgement.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Oversold => "max-oversold",
            Self::Denied => "max-denied",
        }
    }

    #[must_use]
    pub fn ratio(self, price: &Price) -> f64 {
        match self {
            Self::Oversold => price.oversold_ratio(),
            Self::Denied => price.denied.ratio(),
        }
    }

    #[must_use]
    pub fn text(self, price: &Price) -> String {
        match self {
            Self::Oversold => price.oversold_text(),
            Self::Denied => price.denied_text(),
        }
    }

    fn promise(self) -> &'static str {
        match self {
            Self::Oversold => "Your pass mark: no bucket exceeds its limit by a larger share.",
            Self::Denied => {
                "Your pass mark: no policy denies a larger share of the requests within its limit."
            }
        }
    }
}

impl PassMarks {
    /// One judgement for each price that has a mark, in a run that lasted until `end`.
    #[must_use]
    pub fn judge(&self, prices: &Prices, end: Micros) -> Vec<Judgement> {
        let is_set = |measure: &Measure| self.0.keys().any(|(of, _)| of == measure);
        let judgement = |measure: Measure| {
            let breach = |detail| Breach { detail, span: (Micros::ZERO, end), ..Breach::default() };
            let breaches = self.misses(measure, prices).into_iter().map(breach).collect();
            let verdict =
                Verdict::from_breaches(breaches, || Verdict::Held { detail: "no policy exceeds it".into() });
            Judgement { name: measure.name().into(), promise: measure.promise().into(), verdict }
        };
        Measure::ALL.into_iter().filter(is_set).map(judgement).collect()
    }

    /// A mark that could not be judged is missed too, so that it never passes unseen.
    fn misses(&self, measure: Measure, prices: &Prices) -> Vec<String> {
        let mark = |policy: Option<&String>| self.0.get(&(measure, policy.cloned())).copied();
        let exceeded = prices.0.iter().filter_map(|(policy, price)| {
            let most = mark(Some(policy)).or(mark(None))?;
            (measure.ratio(price) > f64::from(most.0) / f64::from(Fraction::ALL.0))
                .then(|| format!("`{policy}` {}; your mark is {}", measure.text(price), format_percent(most)))
        });
        let marked = self.0.keys().filter(|(of, _)| *of == measure);
        let unjudged = marked.filter_map(|(_, policy)| match policy {
            Some(policy) if !prices.0.contains_key(policy) => {
                Some(format!("`{policy}` has a mark, and this run has no figures for it"))
            }
            None if prices.0.is_empty() => Some("this run has no figures for any policy".into()),
            _ => None,
        });
        exceeded.chain(unjudged).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prices::{Excess, Share};

    /// `plan` has oversold half of its limit, and `backend` has denied 7%.
    fn missed(marks: &[(Measure, Option<&str>, u32)]) -> Vec<String> {
        let mut prices = Prices::default();
        prices.of("plan").add_excess(Excess { who: "acme".into(), served: 900, allowed: 600, within: None });
        prices.of("backend").denied = Share { part: 7, whole: 100 };
        let mark =
            |&(of, policy, most): &(_, Option<&str>, _)| ((of, policy.map(Into::into)), Fraction(most));
        let judged = PassMarks(marks.iter().map(mark).collect()).judge(&prices, Micros::ZERO);
        judged.iter().flat_map(|own| own.verdict.breaches()).map(|breach| breach.detail.clone()).collect()
    }

    #[test]
    fn a_price_may_reach_its_mark_and_not_exceed_it() {
        assert!(missed(&[(Measure::Oversold, None, 500_000), (Measure::Denied, None, 70_000)]).is_empty());
        assert_eq!(
            missed(&[(Measure::Oversold, None, 499_999), (Measure::Denied, None, 69_999)]),
            [
                "`plan` served 300 above its limit (acme got 900 where the limit allows 600: 50% more); \
                 your mark is 49.9999%",
                "`backend` denied 7 of 100 requests within its limit (7%); your mark is 6.9999%",
            ]
        );
    }

    #[test]
    fn a_policy_s_own_mark_comes_first() {
        let with =
            |all, own| missed(&[(Measure::Denied, None, all), (Measure::Denied, Some("backend"), own)]);
        assert_eq!([with(0, 70_000).len(), with(70_000, 0).len()], [0, 1]);
    }

    #[test]
    fn a_mark_that_cannot_be_judged_is_missed() {
        assert_eq!(missed(&[(Measure::Oversold, Some("logins"), 0)]).len(), 1);
        let marks = PassMarks([((Measure::Denied, None), Fraction::ALL)].into());
        assert!(marks.judge(&Prices::default(), Micros::ZERO)[0].verdict.is_broken());
    }
}
