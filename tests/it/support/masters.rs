//! A real Redis Cluster without replicas, whose masters have equal ranges of slots.

use super::redis::Redis;
use super::{HANG, eventually, free_address, hold};

const SLOTS: usize = 16_384;

pub struct Masters(pub Vec<Redis>);

impl Masters {
    pub async fn start(count: usize) -> Self {
        let (mut masters, first_bus) = (Vec::<Redis>::new(), free_address().port().to_string());
        for at in 0..count {
            let bus = if at == 0 { first_bus.clone() } else { free_address().port().to_string() };
            let master =
                Redis::start_as(&["--cluster-enabled", "yes", "--cluster-port", &bus, "--hz", "100"]).await;
            let [from, to] = [at * SLOTS / count, (at + 1) * SLOTS / count - 1].map(|slot| slot.to_string());
            master.cli(&["CLUSTER", "SET-CONFIG-EPOCH", &(at + 1).to_string()]).await;
            master.cli(&["CLUSTER", "ADDSLOTSRANGE", &from, &to]).await;
            if let Some(first) = masters.first() {
                master
                    .cli(&["CLUSTER", "MEET", "127.0.0.1", &first.address().port().to_string(), &first_bus])
                    .await;
            }
            masters.push(master);
        }
        for master in &masters {
            eventually("the cluster has formed", HANG, || async {
                let info = master.cli(&["CLUSTER", "INFO"]).await;
                hold(info.contains("cluster_state:ok"), || info)
            })
            .await;
        }
        Self(masters)
    }

    pub fn url(&self) -> String {
        format!("redis-cluster://{}", self.0[0].address())
    }
}
