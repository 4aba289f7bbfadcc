//! Three regions, each with another kind of Redis: Sentinels, a Cluster and one server; two of them fail over
//! under load.

use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::load::{self, History, LoadSpec, Steady};
use crate::support::meter::Bound;
use crate::support::redis::Redis;
use crate::support::sentinel::Watched;
use crate::support::{eventually, free_address, hold};
use std::time::Duration;

const POLICIES: &str = "
policies:
  - { name: strict, domain: api, match: [ { key: tenant } ], limit: { rate: 30/s, burst: 60 }, mode: strict, reserve: 20% }
";
const RATE: u32 = 30;
const BURST: u32 = 60;
/// The index of the region that uses each kind of Redis.
const SENTINELS: usize = 0;
const CLUSTER: usize = 1;
const SINGLE: usize = 2;
/// The deadline for a failover, a new session and the expiry of the old session's leases on a busy machine.
const AGAIN_WITHIN: Duration = Duration::from_secs(120);

/// Three masters, and a Redis replica of the first.
pub struct Shards {
    pub masters: Vec<Redis>,
    redis_replica: Redis,
}

impl Shards {
    pub async fn start() -> Self {
        let mut nodes = Vec::new();
        for _ in 0..4 {
            let bus = free_address().port().to_string();
            let args = ["--cluster-enabled", "yes", "--cluster-node-timeout", "3000", "--cluster-port", &bus];
            let more = ["--cluster-replica-validity-factor", "0", "--repl-diskless-sync-delay", "0"];
            let more = [&more[..], &["--cluster-require-full-coverage", "no"]].concat();
            nodes.push(Redis::start_as(&[&args[..], &more].concat()).await);
        }
        let redis_replica = nodes.pop().expect("four were started");
        let at: Vec<String> = nodes.iter().map(|node| node.address().to_string()).collect();
        let create = [&["--cluster", "create"][..], &at.iter().map(String::as_str).collect::<Vec<_>>()];
        let create = [&create.concat()[..], &["--cluster-yes"]].concat();
        nodes[0].cli(&create).await;
        let (new, first) = (redis_replica.address().to_string(), nodes[0].cli(&["CLUSTER", "MYID"]).await);
        let join = ["--cluster", "add-node", &new, &at[0], "--cluster-slave", "--cluster-master-id", &first];
        eventually("the replica joins", AGAIN_WITHIN, || async {
            // The replica may have joined even if an earlier attempt timed out.
            let info = redis_replica.cli(&["INFO", "replication"]).await;
            if info.contains("master_link_status:up") {
                return Ok(());
            }
            nodes[0].try_cli(&join).await.map(drop)?;
            Err("it was told".to_owned())
        })
        .await;
        let shards = Self { masters: nodes, redis_replica };
        eventually("all know all", AGAIN_WITHIN, || async {
            for node in shards.masters.iter().chain([&shards.redis_replica]) {
                let info = node.cli(&["CLUSTER", "INFO"]).await;
                let whole = info.contains("cluster_state:ok") && info.contains("cluster_known_nodes:4");
                hold(whole, || info)?;
            }
            Ok(())
        })
        .await;
        shards
    }

    pub fn url(&self) -> String {
        format!("redis-cluster://{}", self.masters[2].address())
    }
}

/// Waits until a region has admitted at least the given number in the last five seconds.
async fn admits(history: &History, region: usize, least: usize) {
    load::admits(history, "all", region, (least.., Duration::from_secs(5)), AGAIN_WITHIN).await;
}

/// Waits until this replica is a primary.
async fn promoted(redis_replica: &Redis) {
    eventually("the replica is promoted", AGAIN_WITHIN, || async {
        let role = redis_replica.cli(&["ROLE"]).await;
        hold(role.starts_with("master"), || role)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_strict_limit_holds_while_sentinels_and_a_cluster_fail_over() {
    let (mut watched, mut shards) = (Watched::start().await, Shards::start().await);
    let plan = Plan {
        policies: POLICIES.to_owned(),
        rtt: Duration::from_millis(40),
        stores: [Some(watched.url()), Some(shards.url()), None],
        ..Plan::default()
    };
    let cluster = Cluster::start(plan).await;
    let history = History::default();
    // Demand is 1.5 times the limit.
    let load =
        Steady::start(&LoadSpec::new("all", "api", &[("tenant", "7")]), &cluster.apis(), &[15; 3], &history);
    for region in [SENTINELS, CLUSTER, SINGLE] {
        admits(&history, region, 30).await;
    }

    watched.primary.kill();
    admits(&history, SINGLE, 30).await;
    promoted(&watched.redis_replica).await;
    admits(&history, SENTINELS, 30).await;

    // The first master may or may not hold the bucket.
    shards.masters[0].kill();
    admits(&history, SINGLE, 30).await;
    promoted(&shards.redis_replica).await;
    for region in [CLUSTER, SENTINELS, SINGLE] {
        admits(&history, region, 30).await;
    }
    drop(load);
    for (region, daemon) in cluster.daemons.iter().enumerate() {
        let log = daemon.log();
        assert_eq!(log.matches("a new session with the store").count(), 1, "{}: {log}", REGIONS[region]);
    }
    Bound::per_second(RATE, BURST).must_hold(&history.admitted("all"));
}
