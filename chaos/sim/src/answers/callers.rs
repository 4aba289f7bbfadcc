//! Sends single requests for the runs that draw their own traffic.

use super::Simulated;
use crate::rng::SimRng;
use quorate_checks::judge::history::{Call, Request};
use quorate_checks::judge::{AGREE_WITHIN, Edges};
use quorate_checks::play::{Recorder, Reply};
use quorate_quota::amount::Micros;

/// After this time without a call, the judge holds all regions to one counter.
pub const CALM: Micros = Micros(AGREE_WITHIN.0 + 100_000);

pub struct Callers<'a> {
    pub recorder: Recorder<'a, Simulated>,
    rng: SimRng,
}

impl<'a> Callers<'a> {
    pub fn new(cluster: &'a Simulated, tenants: usize, rng: SimRng) -> Self {
        Self { recorder: Recorder::new(cluster, cluster.history(tenants)), rng }
    }

    /// It goes to any daemon of the region.
    pub fn call(&self, tenant: usize, policies: &[usize], region: usize, request: Request) -> Call {
        let daemon = self.rng.index(self.recorder.history().replicas + 1);
        Call { tenant, region, daemon, policies: policies.to_vec(), request, ..Call::default() }
    }

    pub async fn send(&self, tenant: usize, policies: &[usize], region: usize, request: Request) -> Reply {
        self.recorder.decide(self.call(tenant, policies, region, request), false).await
    }

    pub async fn ask_everywhere(&self, tenant: usize, policy: usize, cost: i64) {
        for region in 0..self.recorder.regions() {
            self.send(tenant, &[policy], region, Request::Check(cost)).await;
        }
    }

    pub fn edges(&self, tenant: usize, policy: usize, region: usize) -> Edges {
        self.recorder.edges(&Call { tenant, region, policies: vec![policy], ..Call::default() })
    }
}
