//! Restarts and failovers after which the data goes on, and those after which it must not.

use crate::liveness::publication;
use crate::managed::{NO_REPLICATION_ID, hiding};
use crate::suite::counted::{count, permit};
use crate::suite::receipts::{LIMITS, send, step};
use crate::suite::usage::counting;
use crate::support::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, Lease, LeaseEnd, ReserveShape, StoreWindow, WindowStart};
use quorate_quota::counted::{CountAction, CountKind};
use quorate_store::ReceiptAction::{Issue, Read, Settle};
use quorate_store::link::{OtherDaemons, REPLICA_STOPPED_CLEANLY, ReplicaLink};
use quorate_store::redis::{RedisConfig, RedisStore};
use quorate_store::{
    CountPage, CountStatus, Install, KeptLease, KeyCursor, Listing, Prepare, Prepared, ReceiptLimits,
    ReceiptOutcome, ReceiptStep, Session, StopNote, Store, StoreError, TAKEOVER_AFTER, Take, Taken,
};
use quorate_telemetry::Metrics;
use quorate_testing::untimed;
use std::cell::Cell;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

/// A replica's worker, which follows the first edition.
#[derive(Clone)]
struct Replica {
    control: RedisStore,
    worker: RedisStore,
}

impl Replica {
    async fn start(config: &RedisConfig) -> Self {
        let control = RedisStore::follow(config).unwrap();
        session(&control, None).await;
        let replica = Self { worker: control.worker(), control };
        spend_retrying(&replica, bucket(254, 0, 1), 0).await;
        replica
    }

    /// Returns once the member has taken its calls, even if the replica has not waited for that long.
    async fn stop(&self, redis: &Redis) {
        self.control.close(CLOSE_WITHIN).await;
        empty_membership(redis).await;
    }
}

async fn empty_membership(redis: &Redis) {
    let admin = redis.admin().await;
    let is_empty = || async { command::<Vec<String>>(&admin, "KEYS", &["*writers"]).await.is_empty() };
    until("the membership is empty", is_empty).await;
}

impl Store for Replica {
    async fn take(&self, take: Take) -> Result<Taken, StoreError> {
        self.worker.take(Take { edition: 1, ..take }).await
    }

    async fn contains(
        &self,
        _: Vec<quorate_quota::bucket::BucketId>,
    ) -> Result<(u64, Vec<bool>), StoreError> {
        unreachable!()
    }

    async fn prepare(&self, _: Vec<Prepare>) -> Result<(Micros, Vec<Prepared>), StoreError> {
        unreachable!()
    }

    async fn install(&self, _: Vec<Install>) -> Result<Vec<Tokens>, StoreError> {
        unreachable!()
    }
}

/// A member that has published for replicas.
async fn member(config: &RedisConfig) -> (RedisStore, Session) {
    let (store, session) = full_store(config).await;
    retry(|| store.publish(session, Some(publication()))).await;
    (store, session)
}

async fn save(redis: &Redis) {
    let _: () = command(&redis.admin().await, "SAVE", &[]).await;
}

async fn save_without_receipts(redis: &Redis) {
    let admin = redis.admin().await;
    let pages: Vec<String> = command(&admin, "KEYS", &["*ids[0-9]*"]).await;
    for page in &pages {
        let _: () = command(&admin, "RENAME", &[page, &format!("aside:{page}")]).await;
    }
    save(redis).await;
    for page in &pages {
        let _: () = command(&admin, "RENAME", &[&format!("aside:{page}"), page]).await;
    }
}

/// Brings Redis back with what it has saved, and returns the member's session then.
async fn crash(redis: &mut Redis, member: &RedisStore) -> Session {
    redis.kill();
    detached(member).await;
    redis.run().await;
    session(member, None).await
}

async fn level(store: &impl Store, bucket: TestBucket) -> i64 {
    spend_retrying(store, bucket, 0).await.1
}

#[tokio::test]
async fn what_an_old_dump_lacks_is_sent_again_exactly_once() {
    sends_again_exactly_once(Redis::start(&[]).await).await;
}

pub async fn sends_again_exactly_once(mut redis: Redis) {
    let (store, first) = member(&redis.config()).await;
    let metrics = Metrics::new("us-east").store;
    store.set_metrics(metrics.clone());
    let (worker, replica) = (worker(&store).await, Replica::start(&redis.config()).await);
    let (plain, metered, estimated) = (bucket(1, 0, 10), bucket(2, 0, 3), bucket(3, 0, 100));
    let (permits, log) = (count(4, CountKind::Permits, 3, 600_000), count(5, CountKind::Log, 5, 600_000));
    assert_eq!(spend(&worker, plain, 1).await, Ok((true, 9)));
    save(&redis).await;

    assert_eq!(spend(&worker, plain, 3).await, Ok((true, 6)));
    assert_eq!(spend(&replica, plain, 7).await, Ok((false, 6)));
    assert_eq!(spend(&replica, plain, 2).await, Ok((true, 4)));
    for _ in 0..2 {
        worker.take(counting(&[(metered, 50)])).await.unwrap();
        replica.take(counting(&[(metered, 7)])).await.unwrap();
    }
    // Another daemon settles the estimate, and releases the permit.
    send(&replica, step(1, Issue), &[estimated.charge(90)]).await;
    send(&worker, step(1, Settle), &[estimated.charge(-80)]).await;
    assert!(permits.act(&replica, 3, CountAction::Acquire(permit(1))).await.unwrap().fits);
    assert!(permits.act(&worker, 3, CountAction::Release(permit(1))).await.unwrap().fits);
    assert!(permits.act(&replica, 2, CountAction::Acquire(permit(2))).await.unwrap().fits);
    assert_eq!(log.take(&replica, 4).await, (true, 1));
    assert_eq!(log.take(&replica, 4).await, (false, 1));
    untimed(store.write_note(b"a note".to_vec())).await.unwrap();

    for saves in [false, true] {
        if saves {
            save(&redis).await;
        }
        let resent = metrics.resent.get();
        assert_eq!(crash(&mut redis, &store).await, first);
        assert_eq!(metrics.resent.get() == resent, saves);
        assert_eq!([level(&worker, plain).await, level(&replica, metered).await], [4, 0]);
        let counts = store.unreported(10, Listing::Oldest).await.unwrap().counts;
        assert_eq!(Vec::from_iter(counts.iter().map(|count| count.total)), [107]);
        let (receipt, levels) = send(&worker, step(1, Read), &[estimated.charge(0)]).await;
        assert!(matches!(receipt, Some(ReceiptOutcome::Found(found)) if found.is_settled), "{receipt:?}");
        assert_eq!(levels, [90]);
        assert_eq!([permits.take(&worker, 0).await, log.take(&worker, 0).await], [(true, 1); 2]);
        assert_eq!(retry(|| store.read_note()).await, b"a note");
    }
}

#[tokio::test]
async fn a_settlement_counts_and_a_retry_does_not_if_their_receipts_have_expired_since() {
    let mut redis = Redis::start(&[]).await;
    let (store, first) = full_store(&redis.config()).await;
    let (settled, retried) = (bucket(1, 0, 100), bucket(2, 0, 100));
    let limits = ReceiptLimits { lifetime: Micros::seconds(3), ..LIMITS };
    let brief = |id, action| ReceiptStep { limits, ..step(id, action) };
    send(&store, step(1, Issue), &[settled.charge(90)]).await;
    send(&store, brief(2, Issue), &[retried.charge(10)]).await;
    // The dump is that of a server that has been away for longer than these receipts last.
    save_without_receipts(&redis).await;
    assert_eq!(send(&store, step(1, Settle), &[settled.charge(-80)]).await.1, [90]);
    let levels = send(&store, brief(2, Issue), &[retried.charge(10)]).await.1;
    pass(limits.lifetime).await;
    assert_eq!(crash(&mut redis, &store).await, first);
    assert_eq!([level(&store, settled).await, level(&store, retried).await], [90, levels[0]]);
}

#[tokio::test]
async fn what_the_pool_has_granted_is_there_again_and_what_it_got_back_is_gone() {
    let mut redis = Redis::start(&[]).await;
    let (store, first) = full_store(&redis.config()).await;
    let window =
        StoreWindow { start: WindowStart::Accounted, end: quorate_clock::now() + Micros::seconds(900) };
    let (shape, initial) = (ReserveShape::windowed(Tokens::whole(10)), AbsentBucket::Window(window));
    let quota = TestBucket { shape, initial, ..bucket(1, 0, 0) };
    let prepare = |seq, tokens| {
        let keep = KeptLease::Allotment { tokens: Tokens::whole(tokens), counted: Tokens::ZERO };
        store.prepare(vec![Prepare { bucket: quota.id, shape, initial, seq, keep }])
    };
    save(&redis).await;
    prepare(1, 10).await.unwrap();
    let lease = Lease { seq: 1, burst: Tokens::whole(100), end: LeaseEnd::WithWindow, ..Lease::default() };
    store.install(vec![Install { bucket: quota.id, shape, initial, lease, permits: None }]).await.unwrap();
    assert_eq!(spend(&store, quota, 30).await, Ok((true, 80)));
    assert_eq!(prepare(2, 5).await.unwrap().1[0].burst, Tokens::whole(25));
    assert_eq!(crash(&mut redis, &store).await, first);
    let again = &prepare(3, 1_000).await.unwrap().1[0];
    assert_eq!((again.level, again.burst), (Tokens::whole(5), Tokens::whole(25)));
}

#[tokio::test]
async fn forgotten_charges_count_at_their_own_times_and_leave_no_debt() {
    let mut redis = Redis::start(&[]).await;
    let (store, first) = full_store(&redis.config()).await;
    let (b, taken) = (bucket(1, 100, 10), Cell::new(0));
    save(&redis).await;
    until("the bucket has refilled many times", || async {
        for _ in 0..10 {
            let is_allowed = spend(&store, b, 1).await.unwrap().0;
            taken.set(taken.get() + u32::from(is_allowed));
        }
        taken.get() >= 150
    })
    .await;
    assert_eq!(crash(&mut redis, &store).await, first);
    assert!(level(&store, b).await >= 0);
}

/// Publishes while `work` runs. Where failovers are hidden, a replica connects only after a publication.
async fn publishing<T>(member: &RedisStore, session: Session, work: impl Future<Output = T>) -> T {
    let publish = async {
        loop {
            pass(Micros::millis(300)).await;
            let _ = member.publish(session, Some(publication())).await;
        }
    };
    tokio::select! {
        output = work => output,
        () = publish => unreachable!(),
    }
}

#[tokio::test]
async fn a_rollback_on_open_connections_is_found_by_whoever_it_concerns() {
    let redis = Redis::start(&["--enable-debug-command", "yes"]).await;
    // The second shows the same ids before and after, and has lost none of the member's calls.
    for (id, config) in [(1, hiding(&redis, NO_REPLICATION_ID).await), (2, redis.config())] {
        let (admin, b) = (redis.admin().await, bucket(id, 0, 10));
        let _: () = command(&admin, "FLUSHALL", &[]).await;
        let (store, first) = member(&config).await;
        let replica = publishing(&store, first, Replica::start(&config)).await;
        save(&redis).await;
        assert_eq!(spend(&replica, b, 7).await, Ok((true, 3)));
        let _: () = command(&admin, "DEBUG", &["RELOAD", "NOSAVE"]).await;
        assert_eq!(publishing(&store, first, spend_retrying(&replica, b, 7)).await, (false, 3));
        assert_eq!(session(&store, None).await, first);
        replica.stop(&redis).await;
        close(&store).await;
    }
}

/// Spends on a new replica, and drops all its tasks and connections without a last call, as a kill does.
async fn spend_and_die(config: RedisConfig, b: TestBucket, cost: i64) -> Result<(bool, i64), StoreError> {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let life = async move { spend(&Replica::start(&config).await, b, cost).await };
    tokio::task::spawn_blocking(move || runtime().block_on(life)).await.unwrap()
}

#[tokio::test]
async fn a_replica_that_dies_with_redis_is_data_loss_even_if_redis_has_forgotten_it() {
    let mut redis = Redis::start(&[]).await;
    let (store, first) = member(&redis.config()).await;
    let (b, config) = (bucket(1, 0, 10), redis.config());
    save(&redis).await;
    assert_eq!(spend_and_die(config.clone(), b, 7).await, Ok((true, 3)));
    assert_ne!(crash(&mut redis, &store).await, first);
    assert_eq!(spend_retrying(&store, b, 1).await, (false, 0));
}

#[tokio::test]
async fn nobody_waits_for_a_replica_that_was_struck_off() {
    let mut redis = Redis::start(&[]).await;
    let (store, first) = member(&redis.config()).await;
    let (b, config) = (bucket(1, 0, 10), redis.config());
    assert_eq!(spend_and_die(config.clone(), b, 3).await, Ok((true, 7)));
    empty_membership(&redis).await;
    save(&redis).await;
    assert_eq!(crash(&mut redis, &store).await, first);
    assert_eq!(level(&store, b).await, 7);
}

/// A member with a data folder.
struct OnDisk {
    store: RedisStore,
    session: Session,
    note: Arc<StopNote>,
}

impl OnDisk {
    async fn start(folder: &Path, config: &RedisConfig) -> Self {
        let note = Arc::new(StopNote::take(folder));
        let folder = Some((folder, Arc::clone(&note)));
        let store = RedisStore::connect_member(config, 1, OtherDaemons::None, None, folder).unwrap();
        let session = session(&store, None).await;
        if !session.kept {
            retry(|| store.mark_full(session)).await;
        }
        Self { store, session, note }
    }

    async fn stop(self) {
        close(&self.store).await;
        self.note.write().await;
    }
}

#[tokio::test]
async fn the_calls_of_a_replica_that_has_stopped_are_sent_again() {
    let mut redis = Redis::start(&[]).await;
    let (store, first) = member(&redis.config()).await;
    let (replica, b) = (Replica::start(&redis.config()).await, bucket(1, 0, 10));
    retry(|| replica.control.update_unbilled_list(7, Some(Micros(1)))).await;
    save(&redis).await;
    assert_eq!(spend(&replica, b, 3).await, Ok((true, 7)));
    retry(|| replica.control.update_unbilled_list(7, Some(REPLICA_STOPPED_CLEANLY))).await;
    replica.stop(&redis).await;
    assert_eq!(crash(&mut redis, &store).await, first);
    assert_eq!(level(&store, b).await, 7);
    assert_eq!(
        retry(|| store.absent_since(Micros(2))).await,
        [(7, REPLICA_STOPPED_CLEANLY)],
        "it has gone with no usage"
    );
}

#[tokio::test]
async fn a_replica_that_stops_while_redis_is_away_waits_for_it() {
    let mut redis = Redis::start(&[]).await;
    let (store, first) = member(&redis.config()).await;
    let (replica, b) = (Replica::start(&redis.config()).await, bucket(1, 0, 10));
    save(&redis).await;
    assert_eq!(spend(&replica, b, 3).await, Ok((true, 7)));
    redis.kill();
    detached(&replica.control).await;
    tokio::join!(replica.control.close(CLOSE_WITHIN), redis.run());
    assert_eq!((session(&store, None).await, level(&store, b).await), (first, 7));
}

#[tokio::test]
async fn the_calls_of_members_that_have_stopped_are_sent_again() {
    let (mut redis, folder) = (Redis::start(&[]).await, tempfile::tempdir().unwrap());
    let (first, b) = (OnDisk::start(folder.path(), &redis.config()).await, bucket(1, 0, 10));
    let dataset_id = first.session.dataset_id;
    retry(|| first.store.publish(first.session, Some(publication()))).await;
    let replica = Replica::start(&redis.config()).await;
    save(&redis).await;
    assert_eq!(spend(&first.store, b, 1).await, Ok((true, 9)));
    assert_eq!(spend(&replica, b, 2).await, Ok((true, 7)));
    replica.stop(&redis).await;
    first.stop().await;

    // Redis goes back while no member runs, and again after the next has stopped and a third has started.
    redis.kill();
    redis.run().await;
    let second = OnDisk::start(folder.path(), &redis.config()).await;
    assert_eq!(
        (second.session.dataset_id, spend_retrying(&second.store, b, 3).await),
        (dataset_id, (true, 4))
    );
    second.stop().await;
    let third = OnDisk::start(folder.path(), &redis.config()).await;
    assert_eq!(spend_retrying(&third.store, b, 1).await, (true, 3));
    assert_eq!(crash(&mut redis, &third.store).await, third.session);
    assert_eq!((third.session.dataset_id, level(&third.store, b).await), (dataset_id, 3));
}

#[tokio::test]
async fn a_stopped_members_retry_stands_for_its_first_attempt_while_the_receipt_lasts() {
    for (lifetime, is_late, left) in [(LIMITS.lifetime, false, 90), (Micros::seconds(3), true, 100)] {
        let (mut redis, folder) = (Redis::start(&[]).await, tempfile::tempdir().unwrap());
        let (first, b) = (OnDisk::start(folder.path(), &redis.config()).await, bucket(1, 0, 100));
        let step = ReceiptStep { limits: ReceiptLimits { lifetime, ..LIMITS }, ..step(1, Issue) };
        // The dump has neither the receipt nor a charge on `b`, and nobody will resend the first attempt.
        send(&first.store, step.clone(), &[bucket(2, 0, 100).charge(10)]).await;
        save_without_receipts(&redis).await;
        let (receipt, levels) = send(&first.store, step, &[b.charge(10)]).await;
        first.stop().await;
        // The handover is passed on once more.
        OnDisk::start(folder.path(), &redis.config()).await.stop().await;
        if is_late {
            pass(lifetime).await;
        }
        redis.kill();
        redis.run().await;
        // On a slow machine, the short receipt has expired before the retry, which is then a new request.
        let left = if matches!(receipt, Some(ReceiptOutcome::Found(_))) { left } else { levels[0] };
        assert_eq!(level(&OnDisk::start(folder.path(), &redis.config()).await.store, b).await, left);
    }
}

#[tokio::test]
async fn a_recovery_ends_a_replicas_request_for_one() {
    let redis = Redis::start(&[]).await;
    let (store, first) = member(&redis.config()).await;
    let (replica, admin) = (Replica::start(&redis.config()).await, redis.admin().await);
    let membership: Vec<String> = command(&admin, "KEYS", &["*writers"]).await;
    let id: Vec<String> = command(&admin, "ZRANGE", &[&membership[0], "0", "-1"]).await;
    // The replica hands its calls over and stops, so it cannot take the request back itself.
    replica.stop(&redis).await;
    let _: i64 = command(&admin, "ZADD", &[&membership[0], "-2", &id[0]]).await;
    let is_served = || async {
        command::<Vec<String>>(&admin, "ZRANGEBYSCORE", &[&membership[0], "-2", "-2"]).await.is_empty()
    };
    until("the request is gone", is_served).await;
    assert_eq!(session(&store, None).await, first);
}

#[tokio::test]
async fn a_member_on_another_folder_finds_the_last_calls_in_redis() {
    let (mut redis, folders) = (Redis::start(&[]).await, [(); 2].map(|()| tempfile::tempdir().unwrap()));
    let (first, b) = (OnDisk::start(folders[0].path(), &redis.config()).await, bucket(1, 0, 10));
    save(&redis).await;
    assert_eq!(spend(&first.store, b, 4).await, Ok((true, 6)));
    first.stop().await;
    let second = OnDisk::start(folders[1].path(), &redis.config()).await;
    assert_eq!(crash(&mut redis, &second.store).await, second.session);
    assert_eq!(level(&second.store, b).await, 6);
}

#[tokio::test]
async fn a_copy_from_before_a_member_was_killed_is_data_loss() {
    let (mut redis, folder) = (Redis::start(&[]).await, tempfile::tempdir().unwrap());
    let first = OnDisk::start(folder.path(), &redis.config()).await;
    save(&redis).await;
    first.stop().await;
    // It writes no note.
    close(&OnDisk::start(folder.path(), &redis.config()).await.store).await;
    redis.kill();
    redis.run().await;
    assert!(!OnDisk::start(folder.path(), &redis.config()).await.session.kept);
}

#[tokio::test]
async fn after_a_stop_of_0_7_0_only_data_with_its_last_write_is_kept() {
    for is_saved_last in [true, false] {
        let (mut redis, folder) = (Redis::start(&[]).await, tempfile::tempdir().unwrap());
        let (store, first) = full_store(&redis.config()).await;
        save(&redis).await;
        close(&store).await;
        let meta: Vec<u8> = command(&redis.admin().await, "GET", &["q2:prod:us-east:meta"]).await;
        let written_at = format!("{:.0}", f64::from_le_bytes(meta[24..32].try_into().unwrap()));
        let own = folder.path().metadata().unwrap();
        let stop = serde_json::json!({
            "folder": (own.ino(), own.created().ok()),
            "session": first.nonce,
            "written_at": { "0": written_at.parse::<i64>().unwrap() },
        });
        std::fs::write(folder.path().join("redis.json"), serde_json::json!({ "stop": stop }).to_string())
            .unwrap();
        if is_saved_last {
            save(&redis).await;
        }
        redis.kill();
        redis.run().await;
        assert_eq!(OnDisk::start(folder.path(), &redis.config()).await.session.kept, is_saved_last);
    }
}

#[tokio::test]
async fn redis_may_start_twice_from_the_same_dump() {
    let (mut redis, b) = (Redis::start(&[]).await, bucket(1, 0, 10));
    let (store, first) = member(&redis.config()).await;
    let replica = Replica::start(&redis.config()).await;
    save(&redis).await;
    for left in [7, 4] {
        spend_retrying(&store, b, 1).await;
        assert_eq!(spend_retrying(&replica, b, 2).await, (true, left));
        assert_eq!(crash(&mut redis, &store).await, first);
        assert_eq!(level(&store, b).await, left);
    }
}

#[tokio::test]
async fn a_search_begins_again_on_another_process_and_erased_counts_stay_gone() {
    let mut redis = Redis::start(&[]).await;
    let (store, first) = full_store(&redis.config()).await;
    for number in 0..3_000_u16 {
        let mut counted = bucket(1, 0, 10);
        counted.id.0[1..3].copy_from_slice(&number.to_le_bytes());
        store.take(counting(&[(counted, 1)])).await.unwrap();
    }
    save(&redis).await;
    let page = async |from| match retry(|| store.find_counts(from)).await {
        CountPage::Found { counts, next, .. } => (counts, next),
        CountPage::Refused => panic!("SCAN is allowed"),
    };
    let (mut found, mut cursor) = page(KeyCursor::default()).await;
    assert!(cursor.is_some(), "the search takes several steps");
    let erased = found.split_off(found.len() - 10);
    retry(|| store.mark_counts(erased.clone(), CountStatus::Erased)).await;
    assert_eq!(crash(&mut redis, &store).await, first);
    while let Some(from) = cursor {
        let (counts, next) = page(from).await;
        found.extend(counts);
        cursor = next;
    }
    let buckets = std::collections::BTreeSet::from_iter(found.iter().map(|count| count.bucket));
    assert_eq!(buckets.len(), 2_990);
}

/// Keeps Redis away for long enough for a takeover, while a standby with this `folder` looks on.
async fn crash_beside_standby(redis: &mut Redis, member: &RedisStore, folder: Option<&Path>) -> Session {
    let mut standby = RedisStore::watch_owner(&redis.config(), folder).unwrap();
    let looks = tokio::spawn(async move {
        loop {
            let _ = standby.look().await;
            pass(Micros::millis(100)).await;
        }
    });
    redis.kill();
    pass(TAKEOVER_AFTER).await;
    redis.run().await;
    let session = session(member, None).await;
    looks.abort();
    session
}

async fn goes_on_beside_a_standby(has_disk: bool, has_contested: bool) -> bool {
    let (mut redis, folder) = (Redis::start(&[]).await, tempfile::tempdir().unwrap());
    let store = RedisStore::connect_as(&redis.config(), 1, OtherDaemons::Standby).unwrap();
    let (first, folder) = (session(&store, None).await, Some(folder.path()).filter(|_| has_disk));
    if has_contested {
        let mut standby = RedisStore::watch_owner(&redis.config(), folder).unwrap();
        let seen = untimed(standby.look()).await.unwrap();
        assert!(untimed(standby.record_takeover(&seen)).await);
    }
    save(&redis).await;
    crash_beside_standby(&mut redis, &store, folder).await == first
}

#[tokio::test]
async fn beside_a_standby_the_data_goes_on_on_its_word() {
    assert!(goes_on_beside_a_standby(true, false).await);
}

#[tokio::test]
async fn beside_a_standby_that_has_contested_a_restart_is_data_loss() {
    assert!(!goes_on_beside_a_standby(true, true).await);
}

#[tokio::test]
async fn beside_a_standby_without_a_disk_a_restart_is_data_loss() {
    assert!(!goes_on_beside_a_standby(false, false).await);
}

#[tokio::test]
async fn a_standby_that_has_given_its_word_refuses_the_former_server() {
    let (mut redis, folder) = (Redis::start(&[]).await, tempfile::tempdir().unwrap());
    let store = RedisStore::connect_as(&redis.config(), 1, OtherDaemons::Standby).unwrap();
    let first = session(&store, None).await;
    save(&redis).await;
    assert_eq!(crash_beside_standby(&mut redis, &store, Some(folder.path())).await, first);
    close(&store).await;
    redis.kill();
    redis.run().await;
    let look = async |folder| untimed(RedisStore::watch_owner(&redis.config(), folder).unwrap().look()).await;
    assert!(look(None).await.is_ok());
    assert!(look(Some(folder.path())).await.unwrap_err().contains("has gone on with another server"));
}

#[tokio::test]
async fn store_time_goes_on_without_a_jump_on_a_server_with_another_clock() {
    for (ahead_ms, goes_on) in [(2_500, true), (-2_500, true), (20_000, false)] {
        let mut redis = Redis::start_with_movable_clock().await;
        let (store, first) = member(&redis.config()).await;
        let (replica, b) = (Replica::start(&redis.config()).await, bucket(1, 100, 100_000));
        let before = quorate_clock::now();
        assert!(spend(&store, b, 100_000).await.unwrap().0);
        let after = quorate_clock::now();
        save(&redis).await;
        redis.kill();
        detached(&store).await;
        redis.clock().shift(ahead_ms);
        redis.spawn(&[]);
        assert_eq!(session(&store, None).await == first, goes_on, "{ahead_ms}");
        if goes_on {
            // A jump would be 250 tokens. The unit tests of `clock` have the exact times.
            let refill = |since| b.shape.rate().during(quorate_clock::now() - since).floor();
            let least = refill(after) - 100;
            for level in [level(&replica, b).await, level(&store, b).await] {
                let most = refill(before) + 100;
                assert!((least..=most).contains(&level), "{level} at {ahead_ms}");
            }
        }
    }
}
