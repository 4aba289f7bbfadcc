//! A Redis Cluster of three masters: requests across shards, slot migration and failover.

use crate::accounts::quotas_request;
use crate::liveness::publication;
use crate::suite::receipts::{LIMITS, reported, send, step, take};
use crate::suite::suite;
use crate::suite::usage::counting;
use crate::support::*;
use fred::prelude::*;
use futures::future::join_all;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, Lease, LeaseEnd, ShrinkTarget};
use quorate_quota::counted::{Allowance, CountAction, CountKind, LeasedPermits, PermitId};
use quorate_store::ReceiptAction::{Issue, Settle};
use quorate_store::ReceiptOutcome::{Applied, Found, NoRoom};
use quorate_store::accounts::Accounts;
use quorate_store::link::{Mailbox, ReplicaLink as _};
use quorate_store::redis::{RedisConfig, RedisStore};
use quorate_store::{
    AnyStore, Charge, CountCharge, Install, KeptLease, Listing, Prepare, ReceiptId, ReceiptLimits,
    ReceiptStep, Session, Store, StoreError, Take,
};
use quorate_testing::untimed;

/// The nodes never suspect each other within a test, so a stall starts no failover.
const ARGS: &[&str] = &[
    "--cluster-enabled",
    "yes",
    "--cluster-node-timeout",
    "600000",
    "--cluster-require-full-coverage",
    "no",
    "--cluster-replica-validity-factor",
    "0",
    "--repl-diskless-sync-delay",
    "0",
];

pub struct Cluster {
    /// The masters of the slot ranges that start at 0, 5462 and 10923.
    pub masters: Vec<Redis>,
    pub replicas: Vec<Redis>,
}

impl Cluster {
    pub async fn start(replicas: usize) -> Self {
        let nodes = join_all((0..3 + replicas).map(|_| Redis::start(ARGS))).await;
        let ports: Vec<u16> = nodes.iter().map(|node| node.port).collect();
        Self::of(nodes, &ports).await
    }

    /// Starts a cluster that uses TLS between its nodes. Also returns their TLS ports.
    pub async fn start_with_tls(files: &[&str]) -> (Self, Vec<u16>) {
        let ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
        let nodes = ports.iter().map(|port| async move {
            let port = port.to_string();
            let own =
                [&["--tls-cluster", "yes", "--tls-replication", "yes", "--tls-port", &port], files, ARGS];
            Redis::start(&own.concat()).await
        });
        let nodes = join_all(nodes).await;
        (Self::of(nodes, &ports).await, ports)
    }

    /// Forms a cluster of nodes that reach each other at `ports`. Nodes after the third replicate the first.
    async fn of(nodes: Vec<Redis>, ports: &[u16]) -> Self {
        let mut masters = nodes;
        let replicas = masters.split_off(3);
        for (at, (first, last)) in [(0, 5_461), (5_462, 10_922), (10_923, 16_383)].into_iter().enumerate() {
            let (first, last, epoch) = (format!("{first}"), format!("{last}"), format!("{}", at + 1));
            let admin = masters[at].admin().await;
            let _: () = command(&admin, "CLUSTER", &["SET-CONFIG-EPOCH", &epoch]).await;
            let _: () = command(&admin, "CLUSTER", &["ADDSLOTSRANGE", &first, &last]).await;
        }
        let cluster = Self { masters, replicas };
        // Gossip would introduce them too, but slowly.
        let nodes = Vec::from_iter(cluster.nodes().zip(ports));
        for (at, (node, _)) in nodes.iter().enumerate() {
            let admin = node.admin().await;
            for (other, port) in &nodes[..at] {
                let (port, bus) = (port.to_string(), other.bus_port().to_string());
                let _: () = command(&admin, "CLUSTER", &["MEET", "127.0.0.1", &port, &bus]).await;
            }
        }
        until("all nodes know each other", || async {
            for node in cluster.nodes() {
                let nodes: String = command_once(node, "CLUSTER", &["NODES"]).await.unwrap_or_default();
                let known = nodes.lines().filter(|line| !line.contains("handshake")).count();
                let state: String = command_once(node, "CLUSTER", &["INFO"]).await.unwrap_or_default();
                if known < 3 + cluster.replicas.len()
                    || !state.contains("cluster_state:ok")
                    || !state.contains("slots_assigned:16384")
                {
                    return false;
                }
            }
            true
        })
        .await;
        let id: String = command(&cluster.masters[0].admin().await, "CLUSTER", &["MYID"]).await;
        for replica in &cluster.replicas {
            let _: () = command(&replica.admin().await, "CLUSTER", &["REPLICATE", &id]).await;
            until("the replica is in sync", || async {
                let info: String = command(&replica.admin().await, "INFO", &["replication"]).await;
                info.contains("master_link_status:up")
            })
            .await;
        }
        cluster
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Redis> {
        self.masters.iter().chain(&self.replicas)
    }

    /// Makes the first master's replica take its place.
    pub async fn fail_over(&self) {
        let _: () = command(&self.replicas[0].admin().await, "CLUSTER", &["FAILOVER", "TAKEOVER"]).await;
    }

    pub fn config(&self) -> RedisConfig {
        // Nothing listens at the first address, so the store must try the next.
        let url = format!("redis-cluster://127.0.0.1:{},127.0.0.1:{}", free_port(), self.masters[2].port);
        RedisConfig { url, ..self.masters[0].config() }
    }
}

async fn levels(store: &RedisStore) -> Vec<i64> {
    let mut levels = Vec::new();
    for shard in 0..12 {
        levels.push(spend_retrying(store, on_shard(shard, 10), 0).await.1);
    }
    levels
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passes_the_suite_and_handles_requests_across_shards() {
    let cluster = Cluster::start(0).await;
    let store = RedisStore::connect(&cluster.config()).unwrap();
    session(&store, None).await;
    suite(&AnyStore::Redis(store.clone())).await;
    for master in &cluster.masters {
        let keys: Vec<String> = command(&master.admin().await, "KEYS", &["*"]).await;
        assert_eq!(keys.iter().filter(|key| key.ends_with(":meta")).count(), 4, "{keys:?}");
    }

    a_request_before_the_first_connection_is_rolled_back(&store).await;
    let worker = worker(&store).await;
    denied_requests_are_rolled_back(&worker).await;
    concurrent_requests_get_exactly_the_limit(&worker).await;
    concurrent_requests_get_exactly_the_quota(&worker).await;
    leases_reach_every_shard(&worker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_completes_a_request_that_broke_off_between_shards() {
    let cluster = Cluster::start(0).await;
    let store = RedisStore::connect(&cluster.config()).unwrap();
    store.mark_full(session(&store, None).await).await.unwrap();
    let store = worker(&store).await;
    let admin = cluster.masters[2].admin().await;
    // The last master has shards 8 to 11.
    let report = [0, 11].map(|shard| reported(on_shard(shard, 10), 3));
    let check = [1, 10].map(|shard| on_shard(shard, 10).charge(3));
    let [report_id, check_id] = [2, 3].map(|id| step(id, Issue));
    let _: () = command(&admin, "CONFIG", &["SET", "maxmemory", "1"]).await;
    assert_eq!(take(&store, report_id, &report).await.err(), Some(StoreError::Unknown));
    assert!(take(&store, check_id, &check).await.is_err());
    assert_eq!(spend(&store, on_shard(0, 10), 0).await, Ok((true, 7)), "a report is not rolled back");
    assert_eq!(spend(&store, on_shard(1, 10), 0).await, Ok((true, 10)));
    let _: () = command(&admin, "CONFIG", &["SET", "maxmemory", "0"]).await;
    assert_eq!(levels(&store).await[10..], [10, 10]);
    for (id, charges) in [(report_id, report), (check_id, check)] {
        assert_eq!(send(&store, id, &charges).await, (Some(Applied), vec![7, 7]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_parts_of_a_request_need_no_room_of_their_own() {
    let cluster = Cluster::start(0).await;
    let (store, _) = full_store(&cluster.config()).await;
    let store = worker(&store).await;
    twins_pay_once_on_a_full_shard(&store).await;
    a_busy_tenant_gets_all_the_room_and_pays_once(&store).await;
}

#[tokio::test]
async fn one_full_master_fails_a_renewal() {
    let cluster = Cluster::start(0).await;
    let (store, session) = full_store(&cluster.config()).await;
    whole(&AnyStore::Redis(store.clone())).await;
    // After the next heartbeat that writes, its shards would be away, and a renewal would leave them out.
    untimed(async {
        store.renew(session, None).await.unwrap();
        let _: () = command(&cluster.masters[2].admin().await, "CONFIG", &["SET", "maxmemory", "1"]).await;
        assert_eq!(store.renew(session, None).await, Err(StoreError::Unavailable));
    })
    .await;
}

async fn a_request_before_the_first_connection_is_rolled_back(store: &RedisStore) {
    let (first, denying) = (on_shard(241, 10), on_shard(245, 2));
    let outcome = spend_all(&store.worker(), vec![first.charge(3), denying.charge(3)]).await;
    assert_eq!(outcome, (false, vec![true, false], vec![10, 2]));
    assert_eq!(spend(store, first, 0).await, Ok((true, 10)));
}

async fn denied_requests_are_rolled_back(store: &RedisStore) {
    // Three buckets on three masters. The middle one denies, so the first is rolled back.
    let [a, b, c] = [on_shard(1, 10), on_shard(5, 2), on_shard(9, 10)];
    let all = || vec![c.charge(3), b.charge(3), a.charge(3)];
    let outcome = spend_all(store, all()).await;
    assert_eq!(outcome, (false, vec![true, false, true], vec![10, 2, 10]));
    assert_eq!(spend(store, a, 0).await, Ok((true, 10)));
    assert_eq!(
        spend_all(store, vec![c.charge(3), b.charge(2), a.charge(3)]).await,
        (true, vec![true; 3], vec![7, 0, 7])
    );

    // A refund applies only if no shard denies.
    let mixed = vec![a.charge(-2), b.charge(1)];
    assert_eq!(spend_all(store, mixed).await, (false, vec![true, false], vec![7, 0]));
    assert_eq!(spend(store, a, 0).await, Ok((true, 7)));
    assert_eq!(spend_all(store, vec![a.charge(-2), c.charge(1)]).await, (true, vec![true; 2], vec![9, 6]));

    // Permits acquired for a denied request are released.
    let allowance = Allowance { limit: 1, span: Micros::seconds(3_600), ..Allowance::default() };
    let permit = |action| CountCharge {
        bucket: on_shard(0, 0).id,
        kind: CountKind::Permits,
        allowance,
        cost: Tokens::whole(1),
        action,
        enforce: true,
        debt_max: None,
    };
    let acquire = |id, cost| {
        Take::of([
            Charge::Bucket(b.charge(cost)),
            Charge::Count(permit(CountAction::Acquire(PermitId([id; 16])))),
        ])
    };
    assert!(!store.take(acquire(1, 1)).await.unwrap().allowed);
    assert!(store.take(acquire(2, 0)).await.unwrap().allowed);
    assert!(!store.take(acquire(3, 0)).await.unwrap().allowed);
}

async fn concurrent_requests_get_exactly_the_limit(store: &RedisStore) {
    let (x, y) = (on_shard(2, 100), on_shard(7, 60));
    let requests = (0..200).map(|i| {
        let charges =
            if i % 2 == 0 { vec![x.charge(1), y.charge(1)] } else { vec![y.charge(1), x.charge(1)] };
        store.take(Take::of(charges.into_iter().map(Charge::Bucket)))
    });
    let answers = join_all(requests).await;
    let mut allowed =
        answers.iter().filter(|answer| answer.as_ref().is_ok_and(|taken| taken.allowed)).count();
    assert!(answers.iter().all(Result::is_ok), "no request times out: {answers:?}");
    assert!(allowed <= 60, "{allowed}");
    while spend_all(store, vec![x.charge(1), y.charge(1)]).await.0 {
        allowed += 1;
    }
    assert_eq!(allowed, 60, "rolled-back tokens are available again");
    assert_eq!(spend(store, x, 0).await, Ok((true, 40)));
}

async fn concurrent_requests_get_exactly_the_quota(store: &RedisStore) {
    let dir = tempfile::tempdir().unwrap();
    store.set_accounts(Accounts::open(dir.path()));
    let quotas = [on_shard(50, 60), on_shard(55, 100)];
    let requests = (0..200).map(|_| store.take(quotas_request(&quotas, 1)));
    let answers = join_all(requests).await;
    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    let mut allowed = answers.into_iter().flatten().filter(|taken| taken.allowed).count();
    assert!(allowed <= 60, "{allowed}");
    while store.take(quotas_request(&quotas, 1)).await.unwrap().allowed {
        allowed += 1;
    }
    assert_eq!(allowed, 60);
    let left = store.take(quotas_request(&quotas, 0)).await.unwrap();
    assert_eq!(left.outcomes.iter().map(|outcome| outcome.level().floor()).collect::<Vec<_>>(), [0, 40]);
}

async fn leases_reach_every_shard(store: &RedisStore) {
    let now = store.prepare(Vec::new()).await.unwrap().0;
    let deadline = now + Micros::seconds(60);
    let lease = Lease {
        seq: 1,
        push: 0,
        granted: Tokens::whole(5),
        burst: Tokens::whole(5),
        end: LeaseEnd::At(deadline),
        ..Lease::default()
    };
    let installs = (0..12).map(|shard| {
        let b = on_shard(shard + 24, 10);
        Install { bucket: b.id, shape: b.shape, initial: AbsentBucket::Full, lease, permits: None }
    });
    assert_eq!(store.install(installs.collect()).await.unwrap(), [Tokens::whole(15); 12]);
    // Permits and token buckets share a call, and the answers keep their order.
    let allowance = Allowance {
        limit: 2,
        leased: Some(LeasedPermits::default()),
        span: Micros::seconds(3_600),
        ..Allowance::default()
    };
    let of = |shard: u8| (on_shard(shard + 36, 0), (shard.is_multiple_of(2)).then_some(allowance));
    let requests = (0..12).map(of).map(|(b, permits)| Prepare {
        bucket: b.id,
        shape: b.shape,
        initial: AbsentBucket::Full,
        seq: 1,
        keep: permits.map_or(KeptLease::Lease(ShrinkTarget::RESERVE), |allowance| KeptLease::Permits {
            allowance,
            permits: Tokens::ZERO,
        }),
    });
    let two_or_none = |shard: i64| if shard % 2 == 0 { 2 } else { 0 };
    let (now, prepared) = store.prepare(requests.collect()).await.unwrap();
    let left: Vec<i64> = prepared.iter().map(|prepared| prepared.level.floor()).collect();
    assert_eq!(left, (0..12).map(two_or_none).collect::<Vec<_>>());
    let lease = Lease { end: LeaseEnd::At(now + Micros::seconds(60)), ..lease };
    let installs = (0..12).map(of).map(|(b, permits)| Install {
        bucket: b.id,
        shape: b.shape,
        initial: AbsentBucket::Full,
        lease,
        permits,
    });
    let left: Vec<i64> =
        store.install(installs.collect()).await.unwrap().iter().map(|left| left.floor()).collect();
    assert_eq!(left, (0..12).map(|shard| 5 + two_or_none(shard)).collect::<Vec<_>>());
}

/// Waits for a new session, and checks that every shard starts empty.
async fn expect_empty_session(store: &RedisStore, before: Session) -> Session {
    let next = session(store, Some(before)).await;
    assert!(!next.kept);
    assert_eq!(levels(store).await, [0; 12], "a loss on one shard empties all");
    next
}

/// The slot of shard 11, which the third master has at first.
const LAST_SLOT: &str = "15572";

/// Begins to move that slot to the second master, and moves its keys. Returns that master's id.
async fn move_keys(cluster: &Cluster) -> String {
    let (from, to) = (cluster.masters[2].admin().await, cluster.masters[1].admin().await);
    let from_id: String = command(&from, "CLUSTER", &["MYID"]).await;
    let to_id: String = command(&to, "CLUSTER", &["MYID"]).await;
    let _: () = command(&to, "CLUSTER", &["SETSLOT", LAST_SLOT, "IMPORTING", &from_id]).await;
    let _: () = command(&from, "CLUSTER", &["SETSLOT", LAST_SLOT, "MIGRATING", &to_id]).await;
    let port = cluster.masters[1].port.to_string();
    until("its keys have moved", || async {
        let keys: Vec<String> = command(&from, "CLUSTER", &["GETKEYSINSLOT", LAST_SLOT, "10"]).await;
        for key in &keys {
            // A busy server may briefly consider the cluster down.
            let _ = try_command::<String>(&from, "MIGRATE", &["127.0.0.1", &port, key, "0", "5000"]).await;
        }
        keys.is_empty()
    })
    .await;
    to_id
}

async fn expect_away(store: &RedisStore, slot: &str, why: &str) {
    let is_named = |away: &String| away.contains(slot) && away.contains(why);
    until("health names the shard", || async {
        let health = store.health();
        health.down.is_none() && health.away.iter().any(is_named)
    })
    .await;
}

#[tokio::test]
async fn a_slot_that_moves_and_a_master_that_dies_hold_up_only_their_own_shards() {
    let mut cluster = Cluster::start(1).await;
    let (store, first) = full_store(&cluster.config()).await;
    let (worker, b) = (worker(&store).await, on_shard(11, 10));
    assert_eq!(spend(&worker, b, 4).await, Ok((true, 6)));
    let copied =
        || async { command::<Vec<String>>(&cluster.replicas[0].admin().await, "KEYS", &["*term"]).await };
    until("the replica has the session", || async { copied().await.len() == 4 }).await;

    let to_id = move_keys(&cluster).await;
    expect_away(&store, LAST_SLOT, "moving").await;
    assert_eq!(spend(&worker, b, 0).await, Err(StoreError::Unavailable));
    for shard in 0..11 {
        assert_eq!(spend_retrying(&worker, on_shard(shard, 10), 4).await, (true, 6), "other slots serve");
    }
    for master in &cluster.masters[1..] {
        let _: () = command(&master.admin().await, "CLUSTER", &["SETSLOT", LAST_SLOT, "NODE", &to_id]).await;
    }
    assert_eq!(levels(&worker).await, [6; 12]);

    // The first master dies. Until its replica takes over, the others decide, renew and report.
    cluster.masters[0].kill();
    expect_away(&store, "645", "failed").await;
    worker.take(counting(&[(on_shard(6, 10), 5)])).await.unwrap();
    until("its shards are away, and no others", || async {
        (0..12).all(|shard| store.is_away(&on_shard(shard, 0).id) == (shard < 4))
    })
    .await;
    let found = untimed(async {
        store.renew(first, None).await.unwrap();
        assert_eq!(store.publish(first, Some(publication())).await, Ok(false));
        store.send(Mailbox::Member, "a report".into()).await.unwrap();
        assert_eq!(store.receive(Mailbox::Member).await.unwrap(), ["a report"]);
        assert_eq!(store.read_edition().await.unwrap(), "terms");
        store.unreported(100, Listing::Oldest).await.unwrap()
    })
    .await;
    assert_eq!((found.counts.len(), found.is_partial), (1, true));
    cluster.fail_over().await;
    assert_eq!(levels(&worker).await, [6, 6, 6, 6, 6, 6, 5, 6, 6, 6, 6, 6]);
    assert_eq!(session(&store, None).await, first);

    // Flushing one master loses the data on all shards, but not the others' usage.
    let _: () = cluster.replicas[0].admin().await.flushall(false).await.unwrap();
    expect_empty_session(&store, first).await;
    assert_eq!(store.salvaged(), Some((first.dataset_id, found.counts)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_that_breaks_off_is_data_loss() {
    let cluster = Cluster::start(0).await;
    let (store, first) = full_store(&cluster.config()).await;
    let (from, to) = (cluster.masters[2].admin().await, cluster.masters[1].admin().await);
    let to_id: String = command(&to, "CLUSTER", &["MYID"]).await;
    let _: () = command(&from, "CLUSTER", &["SETSLOT", LAST_SLOT, "MIGRATING", &to_id]).await;
    expect_away(&store, LAST_SLOT, "moving").await;
    let _: () = command(&from, "CLUSTER", &["SETSLOT", LAST_SLOT, "STABLE"]).await;
    expect_empty_session(&store, first).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_to_a_master_that_restarts_without_some_keys_is_data_loss() {
    let mut cluster = Cluster::start(0).await;
    let (store, first) = full_store(&cluster.config()).await;
    let b = on_shard(11, 10);
    assert_eq!(spend_retrying(&store, b, 4).await, (true, 6));
    let to_id = move_keys(&cluster).await;
    expect_away(&store, LAST_SLOT, "moving").await;
    // The bucket was among the last keys to move, and the master has not saved those.
    let to = cluster.masters[1].admin().await;
    let keys: Vec<String> = command(&to, "CLUSTER", &["GETKEYSINSLOT", LAST_SLOT, "100"]).await;
    let key = keys.iter().max_by_key(|key| key.len()).unwrap();
    let _: () = command(&to, "ASKING", &[]).await;
    assert_eq!(command::<i64>(&to, "DEL", &[key]).await, 1);
    let _: () = command(&to, "SAVE", &[]).await;
    cluster.masters[1].kill();
    cluster.masters[1].run().await;
    for master in &cluster.masters[1..] {
        let _: () = command(&master.admin().await, "CLUSTER", &["SETSLOT", LAST_SLOT, "NODE", &to_id]).await;
    }
    expect_empty_session(&store, first).await;
}

/// One tenant with three limits uses most of the room. Each check and each settlement is sent twice at once.
async fn a_busy_tenant_gets_all_the_room_and_pays_once(store: &impl Store) {
    let limits = ReceiptLimits::new(LIMITS.lifetime, 1);
    let limits = ReceiptLimits { max: limits.max / 16, ..limits };
    let buckets = [170, 171, 175].map(|shard| on_shard(shard, 1_000_000));
    let (keys, _) = store.contains(Vec::new()).await.unwrap();
    let request = async |n: u64| {
        let id = ReceiptId(std::array::from_fn(|at| n.to_le_bytes()[at % 4]));
        let estimates = (Issue, buckets.map(|bucket| bucket.charge(10)));
        for (action, charges) in [estimates, (Settle, buckets.map(|bucket| reported(bucket, -3)))] {
            let step = ReceiptStep { id, limits, ..step(0, action) };
            let twins = join_all([(); 2].map(|()| send(store, step, &charges))).await;
            let outcomes = [twins[0].0.unwrap(), twins[1].0.unwrap()];
            assert!(matches!(outcomes, [Applied, Found(_)] | [Found(_), Applied]), "{n}: {outcomes:?}");
        }
    };
    let rounds = limits.max * 8 / 10 / 12;
    for round in 0..rounds {
        join_all((0..12).map(|n| request(round * 12 + n))).await;
    }
    for bucket in buckets {
        assert_eq!(spend(store, bucket, 0).await, Ok((true, 1_000_000 - 7 * 12 * rounds.cast_signed())));
    }
    let has_only_buckets = || async { store.contains(Vec::new()).await.unwrap().0 == keys + 3 };
    until("only the buckets count as keys", has_only_buckets).await;
}

/// The shard of the bucket has used up its share, but not that of the id.
async fn twins_pay_once_on_a_full_shard(store: &impl Store) {
    let small = |id, action| ReceiptStep { limits: ReceiptLimits { max: 24, ..LIMITS }, ..step(id, action) };
    for (id, outcome) in [(0, Applied), (12, Applied), (24, NoRoom)] {
        assert_eq!(send(store, small(id, Issue), &[]).await.0, Some(outcome));
    }
    let bucket = on_shard(0, 100);
    for (action, charge, left) in [(Issue, [bucket.charge(50)], 50), (Settle, [reported(bucket, -20)], 70)] {
        join_all([(); 2].map(|()| send(store, small(1, action), &charge))).await;
        assert_eq!(spend(store, bucket, 0).await, Ok((true, left)));
    }
}
