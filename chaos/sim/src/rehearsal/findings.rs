//! Runs every variant of a policy through every fault. Field names are keys of `--json`.

use super::cost::Cost;
use super::fault::{Fault, HIT};
use super::run::Run;
use super::traffic::Traffic;
use super::variants::Variant;
use anyhow::{Context as _, anyhow};
use quorate_quota::policy::{OnPartition, OnStoreFailure, Policy};
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// What all runs have in common.
#[derive(Serialize)]
pub struct Plan {
    pub faults: Vec<Fault>,
    pub fault_seconds: u64,
    pub regions: usize,
    pub replicas: bool,
    pub seed: u64,
    #[serde(skip)]
    pub threads: usize,
}

#[derive(Serialize)]
pub struct Findings {
    pub name: String,
    pub limit: String,
    pub hit_region: String,
    pub tenants: usize,
    pub requests: usize,
    pub notes: Vec<String>,
    pub variants: Vec<VariantCosts>,
}

#[derive(Serialize)]
pub struct VariantCosts {
    pub name: &'static str,
    pub as_written: bool,
    /// A policy file with only this variant, and its credit.
    pub yaml: String,
    pub faults: BTreeMap<Fault, Cost>,
}

impl Plan {
    pub fn rehearse(
        &self,
        written: &Policy,
        variants: &[Variant],
        traffic: &Traffic,
    ) -> anyhow::Result<Findings> {
        let mut runs: Vec<Run<'_>> = Vec::new();
        let mut run_of = |variant: &Variant, fault: Fault| {
            let policy = self.as_far_as_it_matters(variant.policy.clone(), fault);
            let known = runs.iter().position(|run| run.fault == fault && run.policy == policy);
            known.unwrap_or_else(|| {
                runs.push(Run { policy, traffic, fault, has_replicas: self.replicas, seed: self.seed });
                runs.len() - 1
            })
        };
        let numbers: Vec<Vec<usize>> = variants
            .iter()
            .map(|variant| self.faults.iter().map(|fault| run_of(variant, *fault)).collect())
            .collect();
        let costs = self.in_parallel(&runs, Run::cost).with_context(|| format!("`{}`", written.name))?;
        let variants = variants.iter().zip(numbers).map(|(variant, numbers)| VariantCosts {
            name: variant.name,
            as_written: variant.is_as_written,
            yaml: variant.yaml.clone(),
            faults: numbers.into_iter().map(|run| (runs[run].fault, costs[run].clone())).collect(),
        });
        let shadow =
            written.shadow.then(|| "It is a `shadow`, and is rehearsed as if it were enforced.".to_owned());
        let credit = written.then.as_ref().map(|credit| {
            format!("Here it has no `{credit}` behind it. All policies together, below, reach the end of the plan.")
        });
        Ok(Findings {
            name: written.name.to_string(),
            limit: written.limit_text(),
            hit_region: traffic.regions[HIT].to_string(),
            tenants: traffic.tenants.len(),
            requests: traffic.requests.len(),
            notes: traffic.notes.iter().cloned().chain(shadow).chain(credit).collect(),
            variants: variants.collect(),
        })
    }

    /// Leaves out the settings that do not act in this fault, so that variants can share a run.
    fn as_far_as_it_matters(&self, mut policy: Policy, fault: Fault) -> Policy {
        if !matches!(fault, Fault::LostRedis | Fault::LostMember) {
            policy.on_store_failure = OnStoreFailure::Deny;
        }
        if fault == Fault::None && self.regions > 1 {
            policy.on_partition = Some(OnPartition::Reserve);
        }
        policy
    }

    /// What each of these runs costs, in their order.
    pub(super) fn in_parallel<R: Sync, C: Send + Sync>(
        &self,
        runs: &[R],
        cost: impl Fn(&R) -> anyhow::Result<C> + Sync,
    ) -> anyhow::Result<Vec<C>> {
        let (next, costs) = (AtomicUsize::new(0), Vec::from_iter(runs.iter().map(|_| OnceLock::new())));
        let work = || {
            let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            for number in numbers.take_while(|number| *number < runs.len()) {
                costs[number].get_or_init(|| cost(&runs[number]));
            }
        };
        std::thread::scope(|scope| {
            let workers = Vec::from_iter((0..self.threads.min(runs.len())).map(|_| scope.spawn(work)));
            // A panic leaves its run without a cost.
            workers.into_iter().for_each(|worker| drop(worker.join()));
        });
        let panicked = || Err(anyhow!("a simulation panicked: see above"));
        costs.into_iter().map(|cost| cost.into_inner().unwrap_or_else(panicked)).collect()
    }
}

impl Findings {
    fn costs(&self) -> impl Iterator<Item = &Cost> {
        self.variants.iter().flat_map(|variant| variant.faults.values())
    }

    pub fn is_broken(&self) -> bool {
        self.costs().any(|cost| cost.broken.is_some())
    }

    /// Whether even the ideal limiter admitted nothing.
    pub fn proves_nothing(&self) -> bool {
        self.costs().all(|cost| cost.tokens_admitted.whole == 0)
    }
}
