//! The demand on a bucket with `yield` or `fair_by`, by class and tenant.

use super::estimate::DemandEstimate;
use quorate_pool::{DemandMix, DemandMixPart, ShareSample, Tenants};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::policy::{Class, Fraction};
use std::sync::Arc;

/// What a denied request had to leave counts as out of reach for this long.
const KEPT_BACK_FOR: Micros = Micros::seconds(1);

#[derive(Clone, Debug, Default)]
pub(super) struct Classes {
    /// By the rank of the class.
    estimates: Vec<DemandEstimate>,
    /// Each is a part of its class's demand.
    tenants: Arc<[DemandMixPart]>,
    /// When the last sample was taken.
    sampled_at: Option<Micros>,
    /// See [`ShareSample::kept_back`], and its time.
    kept_back: (Tokens, Micros),
}

impl Classes {
    /// Adds a `sample`. The bucket's own has `offered` this much, and requests may be `waiting`.
    pub(super) fn add(
        &mut self,
        now: Micros,
        sample: ShareSample,
        (offered, waiting): (Tokens, Tokens),
        lag: Micros,
    ) {
        let before = self.sampled_at.replace(now);
        // The first sample reaches back to before the bucket was tracked.
        let all: Tokens = sample.classes.iter().map(|class| class.cost).sum();
        let recent = if before.is_none() { offered.min(all) } else { all };
        let count = self.estimates.len().max(sample.classes.len());
        self.estimates.resize(count, DemandEstimate::new(before.unwrap_or(now)));
        for (rank, estimate) in self.estimates.iter_mut().enumerate() {
            let class = sample.classes.get(rank).copied().unwrap_or_default();
            estimate.add(now, class.cost.mul_div(recent.0, all.0), class.largest, lag);
        }
        self.tenants = sample.parts;
        if let Some(tokens) = sample.kept_back.or(waiting.is_positive().then_some(self.kept_back(now))) {
            self.kept_back = (tokens, now);
        }
    }

    /// The tokens in the store that are of no use to the callers who lack some.
    pub(super) fn kept_back(&self, now: Micros) -> Tokens {
        let (tokens, at) = self.kept_back;
        if now < at + KEPT_BACK_FOR { tokens } else { Tokens::ZERO }
    }

    /// The demand of all classes, and whose it is.
    pub(super) fn demand(&self, now: Micros) -> (Rate, DemandMix) {
        let rates = Vec::from_iter(self.estimates.iter().map(|estimate| estimate.steady_rate(now)));
        let all: Rate = rates.iter().copied().sum();
        let of_class = |(class, rate): (Class, Rate)| {
            let mut parts = Vec::from_iter(self.tenants.iter().copied().filter(|part| part.class == class));
            if parts.is_empty() {
                parts.push(DemandMixPart { class, tenants: Tenants::Several(1), part: Fraction::ALL });
            }
            parts.into_iter().map(move |one| {
                let part = Tokens(one.part.0.into()).mul_div_up(rate.0, all.0);
                DemandMixPart { part: Fraction(u32::try_from(part.0).unwrap_or(0)), ..one }
            })
        };
        let classes = (0..=u8::MAX).map(Class).zip(rates).filter(|(_, rate)| rate.is_positive());
        (all, DemandMix::of(classes.flat_map(of_class)))
    }
}
