//! What happens to all tenants at once: faults, and changes of policies.

use super::cluster::Cluster;
use super::policies::Written;
use super::{BEGIN_WITHIN, gap};
use crate::judge::history::{Change, Trouble};
use crate::sim::machine::sleep;
use crate::sim::rng::SimRng;
use quorate::quota::amount::Micros;

pub async fn inject_faults(cluster: &Cluster, rng: SimRng, has_faults: bool) {
    use Trouble::{CutOff, DaemonDown, DataLoss, Election, StoreDown};
    sleep(rng.time(Micros::ZERO, BEGIN_WITHIN)).await;
    for _ in 0..if has_faults { rng.pick(&[1, 1, 2, 3]) } else { 0 } {
        let trouble = rng
            .pick(&[CutOff, CutOff, CutOff, StoreDown, StoreDown, DataLoss, DataLoss, DaemonDown, Election]);
        let length = match trouble {
            DataLoss | Election => Micros::ZERO,
            _ => Micros::seconds(rng.pick(&[0, 3, 12, 16, 25])) + gap(&rng, cluster.round_trip()),
        };
        cluster.suffer(trouble, rng.index(cluster.regions()), length).await;
        sleep(gap(&rng, cluster.round_trip())).await;
        if trouble == DataLoss && rng.percent(70) {
            cluster.give_back(&rng).await;
        }
    }
}

pub async fn change_policies(cluster: &Cluster, rng: SimRng, mut written: Vec<Written>) {
    sleep(rng.time(Micros::ZERO, BEGIN_WITHIN.percent(50))).await;
    for _ in 0..rng.pick(&[0, 0, 2, 3, 5]) {
        let number = rng.index(written.len());
        let next = written[number].changed(&rng);
        cluster.act(&rng, None, Some(number), Change::Apply(Box::new(next.policy.clone()))).await;
        written[number] = next;
        sleep(gap(&rng, cluster.round_trip())).await;
    }
}
