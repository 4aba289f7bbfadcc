//! The `--sliding` run: one bucket of a pooled sliding limit, under the usual faults.
//!
//! `checks::sliding` watches its bound.
//!
//! - L6: a window after the cluster has healed, callers get the whole limit.

mod callers;
mod operator;

use super::checks::sliding::size_of;
use super::faults::inject::heal;
use super::faults::operator::give_back;
use super::liveness::wait_until_settled;
use super::machine::sleep;
use super::phase::{FAULTS_END, Phase};
use super::policies::base::Target;
use super::policies::sliding::{self, NAME, TENANT};
use super::violation::Violation;
use super::world::World;
use quorate_pool::Pool;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_store::link::FAILOVER_GRACE;
use std::sync::Arc;

/// The tenant's bucket under the committed policy.
#[derive(Clone, Copy, Debug)]
struct Subject {
    policy: u32,
    bucket: BucketId,
    size: i64,
    window: Micros,
}

impl Subject {
    /// `None` while the policy is removed or `split`.
    fn of(world: &World) -> Option<Self> {
        world.bound.with_pool(|pool| {
            let view = pool.policies().next()?;
            let (window, size) = (view.policy.slides_over()?, size_of(view.policy, pool).0);
            Some(Self { policy: view.id, bucket: sliding::bucket(view.policy), size, window })
        })
    }
}

pub async fn run(world: Arc<World>) -> Option<Violation> {
    for region in 0..world.regions.len() {
        tokio::spawn(callers::run(Arc::clone(&world), region));
    }
    tokio::spawn(operator::change_customer(Arc::clone(&world)));
    // What these allow would hide other excesses.
    if world.rng.percent(20) {
        tokio::spawn(operator::correct(Arc::clone(&world)));
        tokio::spawn(give_back(Arc::clone(&world)));
    }
    described(&world, run_phases(&world).await)
}

async fn run_phases(world: &World) -> Option<Violation> {
    let violation = world.run_until(FAULTS_END).await;
    if violation.is_some() || world.options.bug.is_some() {
        return violation;
    }
    heal(world);
    world.history().healed = Some(world.time.now());
    world.enter(Phase::Quiet);
    // A change that was long delayed starts the wait again.
    loop {
        if let Some(violation) = wait_until_settled(world).await {
            return Some(violation);
        }
        let (subject, version) = (Subject::of(world)?, world.bound.with_pool(Pool::version));
        world.sliding.healed();
        let grace = if world.options.replicas { FAILOVER_GRACE } else { Micros::ZERO };
        let free_at = world.time.now() + grace + subject.window.percent(110) + Micros::seconds(5);
        if let Some(violation) = world.run_until(free_at).await {
            return Some(violation);
        }
        let failure = check_whole(world).await;
        if failure.is_none() || world.bound.with_pool(Pool::version) == version {
            return world.violation().or(failure.map(|message| Violation { at: world.time.now(), message }));
        }
    }
}

/// L6: one request gets all but the other regions' reserves. It retries, because the log may be slow.
async fn check_whole(world: &World) -> Option<String> {
    let members: Vec<_> = world.regions.iter().filter(|region| region.is_member()).collect();
    let (region, mut verdict) = (world.rng.pick(&members), None);
    for _ in 0..60 {
        let size = Tokens(Subject::of(world)?.size);
        let cost = size - world.committed_policies().pop()?.reserve.burst.of_tokens(size);
        verdict = region.check(NAME, TENANT, Tokens::whole(cost.0)).await;
        if verdict.as_ref().is_some_and(|verdict| verdict.allowed) {
            return None;
        }
        sleep(Micros::seconds(1)).await;
    }
    Some(format!("L6: {} does not get the whole pool: {verdict:?}", region.name))
}

/// Tells the checker what each store and the pool could hand out.
pub fn check_free_slots(world: &World) {
    let Some(Subject { policy, bucket, .. }) = Subject::of(world) else { return };
    let mut free: Vec<Tokens> =
        world.regions.iter().map(|region| region.free_slots(policy, bucket)).collect();
    free.push(world.bound.with_pool(|pool| pool.free(policy, bucket, pool.raft_time())).or_zero());
    world.sliding.could_spend(world.time.now(), bucket, &free);
}

fn described(world: &World, violation: Option<Violation>) -> Option<Violation> {
    let Violation { at, message } = violation?;
    let bucket = Subject::of(world).map(|subject| subject.bucket).unwrap_or_default();
    let state = world.describe(&Target { policy: NAME.into(), value: TENANT.into(), bucket });
    Some(Violation { at, message: format!("{message}\n{state}") })
}
