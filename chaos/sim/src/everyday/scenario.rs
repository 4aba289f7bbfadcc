//! Sends typical traffic, with rare faults and time to recover from each.
//!
//! - D1: a request that fits into the remaining limit passes within the policy's `wait`, in any region.
//! - D2: no request passes once every region can know that a quota is overdrawn.
//!
//! Only one caller or spike is active at a time, with at least a second between them.
//!
//! The guarantees allow rare denials that D1 cannot tell from false ones. So the tests of this run use fixed
//! seeds.

use super::faults::{disturb, recover};
use super::model::Model;
use super::pooled;
use super::split::Shares;
use crate::violation::Violation;
use crate::world::World;
use quorate_quota::amount::Micros;
use quorate_quota::policy::Mode;
use std::sync::Arc;

const RUN_LENGTH: Micros = Micros::seconds(300);

/// Alternates requests and faults until the run ends or a check fails.
pub async fn run_everyday(world: Arc<World>) -> Option<Violation> {
    let (mut model, mut shares) = (Model::default(), Shares::default());
    let is_split = world.committed_policies().iter().all(|policy| policy.mode == Mode::Split);
    let mut violation = recover(&world).await;
    while violation.is_none() && world.time.now() < RUN_LENGTH {
        shares.read_limits(&world);
        violation = match world.rng.int(0, 9) {
            0 => match disturb(&world, &mut model).await {
                None => pooled::check_overdrawn(&world, &model).await,
                violation => violation,
            },
            _ if is_split => shares.send_requests(&world, &mut model).await,
            _ => pooled::send_requests(&world, &mut model).await,
        };
        let rest = world.rng.pick(&[1_000, 1_500, 4_000, 15_000]);
        violation = match violation {
            None => world.run_until(world.time.now() + Micros::millis(rest)).await,
            violation => violation,
        };
    }
    violation
}
