//! Finding a Redis Cluster's masters while some of its nodes are dead, silent or stale.

use crate::cluster::Cluster;
use crate::support::*;
use quorate_store::redis::{RedisConfig, RedisStore};

fn naming(nodes: &[&Redis]) -> RedisConfig {
    let hosts: Vec<String> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.port)).collect();
    let url = format!("redis-cluster://{}", hosts.join(","));
    RedisConfig { url, ..nodes[0].config() }
}

async fn decides_on(store: &RedisStore, node: &Redis) {
    until("the store uses that node", || async {
        store.health().address.is_some_and(|servers| servers.contains(&format!(":{}", node.port)))
            && spend(store, on_shard(0, 10), 0).await.is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_node_of_the_url_crashes() {
    let mut cluster = Cluster::start(1).await;
    let config = naming(&[&cluster.masters[0]]);
    let (store, _) = full_store(&config).await;
    cluster.masters[0].kill();
    // The others notice that, and elect its replica.
    for node in cluster.nodes().skip(1) {
        let _: () = command(&node.admin().await, "CONFIG", &["SET", "cluster-node-timeout", "2000"]).await;
    }
    decides_on(&store, &cluster.replicas[0]).await;
    // A standby makes a new store for each takeover.
    store.close(CLOSE_WITHIN).await;
    decides_on(&RedisStore::connect(&config).unwrap(), &cluster.replicas[0]).await;
}

/// A unit test of `cluster_nodes` shows for how long it is awaited.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_node_in_the_url_is_passed_over() {
    let (cluster, silent) = tokio::join!(Cluster::start(0), Redis::start(&[]));
    silent.freeze();
    for master in &cluster.masters {
        let store = RedisStore::connect(&naming(&[&silent, master])).unwrap();
        session(&store, None).await;
        store.close(CLOSE_WITHIN).await;
    }
}

/// A node that has the cluster's present map, and hears of no change: its peers' bus ports lead nowhere.
async fn stale_node(cluster: &Cluster) -> Redis {
    let (original, mut stale, nowhere) = (&cluster.replicas[0], Redis::absent(), free_port());
    let _: () = command(&original.admin().await, "CLUSTER", &["SAVECONFIG"]).await;
    let mut nodes = std::fs::read_to_string(original.dir.path().join("nodes.conf")).unwrap();
    for master in &cluster.masters {
        nodes = nodes.replace(&format!("@{}", master.bus_port()), &format!("@{nowhere}"));
    }
    std::fs::write(stale.dir.path().join("nodes.conf"), nodes).unwrap();
    stale.spawn(&["--cluster-enabled", "yes"]);
    stale
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_node_in_the_url_is_outvoted() {
    let cluster = Cluster::start(1).await;
    let stale = stale_node(&cluster).await;
    let (store, _) = full_store(&naming(&[&stale])).await;
    cluster.fail_over().await;
    decides_on(&store, &cluster.replicas[0]).await;
    let map: String = command(&stale.admin().await, "CLUSTER", &["NODES"]).await;
    let is_stale =
        |line: &str| line.contains(&format!(":{}@", cluster.masters[0].port)) && line.ends_with("0-5461");
    assert!(map.lines().any(is_stale), "{map}");
}
