//! What happens to all tenants at once: faults, and changes of policies.

use super::cluster::Cluster;
use super::policies::Policies;
use super::recorder::Recorder;
use super::{BEGIN_WITHIN, LAST_STEP, gap, sleep};
use crate::judge::history::{Change, Trouble};
use crate::rng::SimRng;
use quorate_quota::amount::Micros;

/// A longer outage would only keep the run from ending.
const FAULT_MAX: Micros = Micros::seconds(35);

/// One fault after another.
pub async fn inject_faults(
    recorder: &Recorder<'_, impl Cluster>,
    rng: SimRng,
    troubles: &[Trouble],
) -> anyhow::Result<()> {
    sleep(rng.time(Micros::seconds(1), BEGIN_WITHIN)).await;
    for _ in 0..rng.pick(&[1, 1, 2, 3]) {
        if troubles.is_empty() || recorder.now() + FAULT_MAX > LAST_STEP {
            break;
        }
        let (trouble, pause) = (rng.pick(troubles), || gap(&rng, recorder.round_trip()));
        let length = match trouble {
            Trouble::DataLoss | Trouble::Election => Micros::ZERO,
            _ => FAULT_MAX.min(Micros::seconds(rng.pick(&[0, 3, 12, 16, 25])) + pause()),
        };
        recorder.suffer(trouble, rng.index(recorder.regions()), length).await?;
        sleep(pause().min(BEGIN_WITHIN)).await;
        if trouble == Trouble::DataLoss && rng.percent(70) {
            recorder.give_back(&rng).await?;
        }
    }
    Ok(())
}

pub async fn change_policies(recorder: &Recorder<'_, impl Cluster>, rng: SimRng, mut policies: Policies) {
    sleep(rng.time(Micros::ZERO, BEGIN_WITHIN.percent(50))).await;
    let counts = if recorder.is_plain() { [0, 5, 8, 12, 12] } else { [0, 0, 2, 3, 5] };
    for _ in 0..rng.pick(&counts) {
        let (number, next) = policies.change_one(&rng, recorder.is_plain());
        recorder.act(&rng, None, Some(number), Change::Apply(Box::new(next))).await;
        sleep(gap(&rng, recorder.round_trip()).min(BEGIN_WITHIN.percent(50))).await;
    }
}
