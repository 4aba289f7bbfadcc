//! The figures of one pass through a trace.

use super::answer::Answer;
use super::ideal::Ideal;
use quorate_quota::amount::{Micros, Tokens};
use std::collections::BTreeSet;

/// Envoy's default timeout for a rate limit service.
const SLOW: Micros = Micros::millis(20);

/// A part of a whole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Ratio {
    pub part: u64,
    pub whole: u64,
}

impl Ratio {
    /// Zero if the whole is empty.
    #[must_use]
    pub fn value(self) -> f64 {
        if self.whole == 0 { 0.0 } else { self.part as f64 / self.whole as f64 }
    }

    #[must_use]
    pub fn percent(self) -> f64 {
        100.0 * self.value()
    }

    pub fn count(&mut self, is_part: bool) {
        self.part += u64::from(is_part);
        self.whole += 1;
    }
}

/// What the regions sent each other in a span of time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub lease_requests: u64,
    pub log_entries: u64,
}

impl Traffic {
    pub(super) fn since(self, before: Self) -> Self {
        Self {
            lease_requests: self.lease_requests - before.lease_requests,
            log_entries: self.log_entries - before.log_entries,
        }
    }
}

/// The figures of one pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// Of all requests, those that waited for a lease.
    pub waited: Ratio,
    /// The same of each tenant's first request in this pass.
    pub first_waited: Ratio,
    /// The same of the other requests.
    pub later_waited: Ratio,
    /// The same of the denied requests.
    pub denials_waited: Ratio,
    /// Of all requests, those that waited longer than Envoy does by default.
    pub slow: Ratio,
    /// Of all requests, those that were denied although the limit had room for them.
    pub wrongly_denied: Ratio,
    /// Of the requests that one ideal limiter admits, those that were denied.
    pub lawful_denied: Ratio,
    /// The tokens admitted, against those that one ideal limiter admits.
    pub admitted: Ratio,
    pub above_bound: Tokens,
    /// From the first request to the last answer.
    pub traffic: Traffic,
    /// In the pause before this pass.
    pub idle_traffic: Traffic,
}

impl Figures {
    /// Takes `answers` in the order in which their requests were sent.
    pub(super) fn new(
        answers: &[Answer],
        ideal: &mut Ideal,
        traffic: Traffic,
        idle_traffic: Traffic,
    ) -> Self {
        let mut figures =
            Self { above_bound: ideal.excess(answers), traffic, idle_traffic, ..Self::default() };
        let mut tenants = BTreeSet::new();
        for answer in answers {
            let (waited, comparison) = (answer.wait().is_positive(), ideal.compare(answer));
            let cost = answer.cost.floor().unsigned_abs();
            figures.waited.count(waited);
            figures.slow.count(answer.wait() > SLOW);
            figures.wrongly_denied.count(comparison.is_wrongly_denied);
            match tenants.insert(answer.tenant) {
                true => figures.first_waited.count(waited),
                false => figures.later_waited.count(waited),
            }
            match answer.admitted {
                true => figures.admitted.part += cost,
                false => figures.denials_waited.count(waited),
            }
            if comparison.is_ideal {
                figures.lawful_denied.count(!answer.admitted);
                figures.admitted.whole += cost;
            }
        }
        figures
    }

    #[must_use]
    pub fn lease_requests_per_decision(&self) -> f64 {
        Ratio { part: self.traffic.lease_requests, whole: self.waited.whole }.value()
    }

    #[must_use]
    pub fn lease_requests_per_tenant(&self) -> f64 {
        Ratio { part: self.traffic.lease_requests, whole: self.first_waited.whole }.value()
    }

    /// Each figure's name and value, for people.
    #[must_use]
    pub fn rows(&self) -> Vec<(&'static str, String)> {
        let percent = |ratio: Ratio| match ratio.whole {
            0 => "-".to_owned(),
            _ => format!("{:.2}%", ratio.percent()),
        };
        vec![
            ("requests", self.waited.whole.to_string()),
            ("tenants", self.first_waited.whole.to_string()),
            ("waited for another region", percent(self.waited)),
            ("  of tenants' first requests", percent(self.first_waited)),
            ("  of their later requests", percent(self.later_waited)),
            ("  of the denials", percent(self.denials_waited)),
            ("waited over 20 ms", percent(self.slow)),
            ("denied", percent(Ratio { part: self.denials_waited.whole, whole: self.waited.whole })),
            ("wrongly denied", percent(self.wrongly_denied)),
            ("denied within the limit", percent(self.lawful_denied)),
            ("tokens admitted, of the ideal", percent(self.admitted)),
            ("lease requests a decision", format!("{:.3}", self.lease_requests_per_decision())),
            ("lease requests a tenant", format!("{:.3}", self.lease_requests_per_tenant())),
            ("log entries", self.traffic.log_entries.to_string()),
            ("lease requests in the pause", self.idle_traffic.lease_requests.to_string()),
            ("log entries in the pause", self.idle_traffic.log_entries.to_string()),
            ("tokens above the bound", self.above_bound.ceil_to_whole().floor().to_string()),
        ]
    }
}
