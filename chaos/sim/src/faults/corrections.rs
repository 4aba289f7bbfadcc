//! An operator who sets how many tokens buckets have left, as `quorate bucket set` does.

use super::inject::{propose_in_background, set_bucket};
use crate::machine::sleep;
use crate::phase::Phase;
use crate::policies::base::Target;
use crate::world::{Effect, World};
use quorate_pool::{Op, OpenWindow, RegionId, SetBucket};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::matching::window_bucket;
use std::sync::Arc;

/// The tokens of a correction stay in a token bucket's checked bound, so a run attempts only a few.
const CORRECTIONS_MAX: usize = 12;
/// How often a reachable region does not say what it has spent.
const UNANSWERED_PERCENT: i64 = 10;

/// Corrects random token buckets and quotas during the fault phase.
pub async fn correct_buckets(world: Arc<World>) {
    for _ in 0..CORRECTIONS_MAX {
        // After a short gap, regions may still be applying the previous correction.
        let gap_max = Micros::seconds(world.rng.pick(&[1, 10, 30]));
        sleep(world.rng.time(Micros::millis(100), gap_max)).await;
        if world.phase() != Phase::Faults {
            return;
        }
        let index = world.rng.index(world.regions.len());
        let target = &world.targets[world.rng.index(world.targets.len())];
        let Some(set) = correction(&world, index, target).await else { continue };
        let left = set.left.map_or("full".to_owned(), |left| left.floor().to_string());
        let open = set.start.map(|start| {
            Op::OpenWindow(OpenWindow { policy: set.reset.policy, name: target.bucket, start, ask: None })
        });
        let op = Op::SetBucket(set);
        if world.regions[index].is_up()
            && world.bound.with_pool(|pool| pool.cluster().feature_level() >= op.feature_level())
        {
            let what = format!("{} {} is set to {left}", target.policy, target.value);
            world.record_fault(Micros::ZERO, &[index], Effect::None, what);
            propose_in_background(&world, index, open.into_iter().chain([op]));
        }
    }
}

/// `None` if the policy does not exist, or the region does not know a quota's window.
async fn correction(world: &World, index: usize, target: &Target) -> Option<SetBucket> {
    let (id, policy, whole, pooled) = world.bound.with_pool(|pool| {
        let view = pool.policies().find(|view| *view.policy.name == *target.policy)?;
        Some((
            view.id,
            view.policy.clone(),
            view.division?.burst,
            pool.division_of(view.id, target.bucket)?.pooled,
        ))
    })?;
    let (mut bucket, mut start, mut spent) = (target.bucket, None, Vec::new());
    if let Some(period) = policy.period() {
        let window = policy.window_at(world.regions[index].cluster_time()?)?;
        (bucket, start) = (window_bucket(bucket, period, window.start), Some(window.start));
        if pooled {
            spent = spent_by_region(world, index, id, (bucket, window)).await;
        }
    }
    let some = Tokens::whole(world.rng.int(0, whole.floor()));
    // A quota is reset by a correction without an amount.
    let full = start.is_none().then_some(whole);
    let left = world.rng.pick(&[Some(Tokens::ZERO), Some(some), Some(some), full]);
    Some(SetBucket { start, spent, ..set_bucket(id, bucket, left) })
}

/// Asks the regions that region `index` can reach. Callers go on spending while the answers travel.
async fn spent_by_region(
    world: &World,
    index: usize,
    policy: u32,
    (bucket, window): (BucketId, Window),
) -> Vec<(RegionId, u64, Tokens)> {
    let members: Vec<_> = world.bound.with_pool(|pool| {
        pool.members().map(|member| (member.name, member.id, pool.epoch(member.id).0)).collect()
    });
    let asked = members.iter().map(|(name, id, epoch)| async move {
        let region = world.regions.iter().find(|region| region.name == *name)?;
        let is_cut = world.net.link(index, region.number).down || world.net.link(region.number, index).down;
        if is_cut || world.rng.percent(UNANSWERED_PERCENT) {
            return None;
        }
        sleep(world.rng.time(Micros::ZERO, world.delay)).await;
        Some((*id, *epoch, region.spent_of(policy, bucket, window).await?))
    });
    let answers = futures::future::join_all(asked).await;
    sleep(world.delay).await;
    answers.into_iter().flatten().collect()
}
