//! Rehearses all policies together, as an [application](quorate_checks::application) calls them.

use super::api::Simulated;
use super::fault::{Fault, HIT};
use super::findings::Plan;
use super::run::{FORMED, WALL_START};
use super::variants::{self, AS_WRITTEN};
use crate::options::Options;
use crate::replay::cluster;
use crate::rng::SimRng;
use crate::setup::Setup;
use anyhow::bail;
use quorate_checks::application::{Application, Offer, Setting};
use quorate_checks::audit::Audit;
use quorate_checks::ledger::Ledger;
use quorate_checks::oracle::FaultSpan;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::policy::{Policy, RegionName};
use serde::Serialize;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Requests go on for so long before the fault, and after it.
const CALM: (Micros, Micros) = (Micros::seconds(20), Micros::seconds(30));
/// Of each customer. More would make a rehearsal slow.
const REQUESTS_MAX: i64 = 320;
/// A load balancer takes this long to see that a region is back.
const REROUTED_AFTER: Micros = Micros::seconds(5);

/// What all runs of an application have in common.
pub struct Business {
    pub offer: Offer,
    /// The first is the one that faults hit.
    pub regions: Vec<RegionName>,
    /// Those that are dealt out to its customers.
    pub terms: Vec<CustomerTerms>,
}

/// The whole file in one variant. Field names are keys of `--json`.
#[derive(Serialize)]
pub struct FileCosts {
    pub name: &'static str,
    pub as_written: bool,
    pub faults: BTreeMap<Fault, Audit>,
}

impl Plan {
    /// The file as it is written, and with each of these variants for all policies that can have it.
    pub fn rehearse_together(
        &self,
        business: &Business,
        names: &[&'static str],
    ) -> anyhow::Result<Vec<FileCosts>> {
        let written = &business.offer.policies;
        let mut files = Vec::<(&str, Vec<Policy>)>::new();
        for name in names {
            let varied = |policy: &Policy| {
                let own = variants::of(policy, written).into_iter().find(|own| own.name == *name);
                own.map_or_else(|| policy.clone(), |variant| variant.policy)
            };
            let policies = Vec::from_iter(written.iter().map(varied));
            if files.iter().all(|(_, known)| *known != policies) {
                files.push((if policies == *written { AS_WRITTEN } else { name }, policies));
            }
        }
        let runs = files.iter().flat_map(|(_, file)| self.faults.iter().map(move |fault| (file, *fault)));
        let audit =
            |&(file, fault): &(&Vec<Policy>, Fault)| Ok(Audit::of(&self.ledger(business, file, fault)?));
        let mut audits = self.in_parallel(&Vec::from_iter(runs), audit)?.into_iter();
        let costs = files.iter().map(|(name, file)| FileCosts {
            name,
            as_written: file == written,
            faults: self.faults.iter().copied().zip(audits.by_ref()).collect(),
        });
        Ok(costs.collect())
    }

    /// Plays the application through one fault, under these `policies`.
    pub fn ledger(&self, business: &Business, policies: &[Policy], fault: Fault) -> anyhow::Result<Ledger> {
        let runtime = cluster::runtime()?;
        let ledger = runtime.block_on(async {
            let api = self.start(business, policies, fault).await?;
            let length = Micros::seconds(self.fault_seconds.cast_signed());
            let setting = Setting {
                regions: business.regions.clone(),
                called: business.regions.len(),
                terms: business.terms.clone(),
                prefix: String::new(),
                is_fresh: true,
                length: CALM.0 + length + CALM.1,
                requests_max: REQUESTS_MAX,
                load_percent: 100,
                seed: self.seed,
            };
            let application = Application::new(&api, &business.offer.with_settings(policies), setting);
            application.open().await?;
            let (began, start) = (Instant::now(), api.world.time.now());
            futures::join!(
                application.play(began, WALL_START + start, &|_, _| ()),
                suffer(&api, fault, start + CALM.0, length)
            );
            let ledger = application.close(began, span_of(fault, length, self.regions), true).await?;
            match api.world.violation() {
                Some(violation) => bail!("{}: {}", fault.title(), violation.message),
                None => Ok(ledger),
            }
        });
        runtime.shutdown_background();
        ledger
    }

    async fn start(
        &self,
        business: &Business,
        policies: &[Policy],
        fault: Fault,
    ) -> anyhow::Result<Simulated> {
        let rng = SimRng::new(self.seed);
        let setup = Setup {
            names: business.regions.clone(),
            founders: business.regions.len(),
            wall_start: Some(WALL_START),
            policies: policies.to_vec(),
            ..Setup::replay(&rng, policies[0].clone())
        };
        // As in an accident, the daemons remember their last answers and report gaps.
        let replicas = self.replicas || fault == Fault::LostMember;
        let world =
            super::run::start(rng, &setup, Options { replicas, accidents: true, ..Options::default() })?;
        world.time.until(FORMED).await;
        Ok(Simulated { world, is_rerouted: false.into() })
    }
}

async fn suffer(api: &Simulated, fault: Fault, from: Micros, length: Micros) {
    let world = &api.world;
    world.time.until(from).await;
    fault.begin(world);
    api.is_rerouted.set(fault == Fault::LostRegion);
    world.time.until(from + length).await;
    fault.end(world);
    world.time.until(from + length + REROUTED_AFTER).await;
    api.is_rerouted.set(false);
}

fn span_of(fault: Fault, length: Micros, regions: usize) -> Vec<FaultSpan> {
    let isolates = matches!(fault, Fault::Partition | Fault::LostMajority);
    let span = FaultSpan {
        from: CALM.0,
        to: Some(CALM.0 + length),
        what: fault.title().into(),
        regions: if fault == Fault::LostMajority { (0..regions).collect() } else { vec![HIT] },
        disables: !isolates,
        isolates,
        keeps_data: fault != Fault::LostRedis,
        ..FaultSpan::default()
    };
    Vec::from_iter((fault != Fault::None).then_some(span))
}
