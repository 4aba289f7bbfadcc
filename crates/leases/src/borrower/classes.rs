//! Estimates the demand on a bucket that several classes of request (`yield`) or several tenants (`fair_by`)
//! share. Such a bucket may deny a request although it has tokens, because they are *kept back* for others.

use super::estimate::DemandEstimate;
use quorate_pool::{DemandMix, DemandMixPart, ShareSample, Tenants};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::policy::{Class, Fraction};
use std::sync::Arc;

/// After a request is denied because it had to leave tokens for other classes or tenants, the planner treats
/// those tokens as unavailable for this long.
const KEPT_BACK_FOR: Micros = Micros::seconds(1);

/// The demand on one shared bucket in this region, split by class of request and by tenant.
#[derive(Clone, Debug, Default)]
pub(super) struct DemandByClass {
    /// The demand of each class, indexed by its rank.
    estimates: Vec<DemandEstimate>,
    /// The tenants, each with its fraction of its class's demand.
    tenants: Arc<[DemandMixPart]>,
    /// When the last sample was taken.
    sampled_at: Option<Micros>,
    /// The tokens that denied requests last had to leave for others ([`ShareSample::kept_back`]), and when
    /// that was sampled.
    kept_back: (Tokens, Micros),
}

impl DemandByClass {
    /// Adds a `sample` by class. `offered` and `waiting` are the whole bucket's offered and waiting tokens.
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

    /// The tokens in the store that denied callers may not take, because they are kept for other classes or
    /// tenants.
    pub(super) fn kept_back(&self, now: Micros) -> Tokens {
        let (tokens, at) = self.kept_back;
        if now < at + KEPT_BACK_FOR { tokens } else { Tokens::ZERO }
    }

    /// The total demand of all classes, and its split by class and tenant.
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
