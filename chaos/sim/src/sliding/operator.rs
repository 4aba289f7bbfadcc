//! Changes of the tenant's terms, and corrections of its bucket.

use super::Subject;
use crate::customers::operator::{known, set};
use crate::faults::inject::{propose_in_background, set_bucket};
use crate::machine::sleep;
use crate::phase::Phase;
use crate::policies::customers;
use crate::policies::sliding::TENANT;
use crate::world::{Effect, World};
use quorate_pool::Op;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::customers::CustomerTerms;
use std::sync::Arc;

pub async fn change_customer(world: Arc<World>) {
    let change = || {
        let policies = world.committed_policies();
        policies.first()?.plans.as_ref()?;
        let terms = CustomerTerms { is_suspended: false, ..customers::terms(&world.rng, &policies) };
        Some(set(TENANT, known(&world, TENANT).0, Some(terms)))
    };
    now_and_then(&world, change).await;
}

pub async fn correct(world: Arc<World>) {
    let correction = || {
        let Subject { policy, bucket, size, .. } = Subject::of(&world)?;
        let left = world.rng.percent(50).then(|| Tokens(world.rng.int(0, size)));
        Some(Op::SetBucket(set_bucket(policy, bucket, left)))
    };
    now_and_then(&world, correction).await;
}

async fn now_and_then(world: &World, next: impl Fn() -> Option<Op>) {
    loop {
        sleep(world.rng.time(Micros::millis(100), Micros::seconds(world.rng.pick(&[2, 30, 90])))).await;
        if world.phase() != Phase::Faults {
            return;
        }
        let (Some(op), region) = (next(), world.rng.index(world.regions.len())) else { continue };
        world.record_fault(Micros::ZERO, &[region], Effect::None, format!("an operator sends {op:?}"));
        propose_in_background(world, region, [op]);
    }
}
