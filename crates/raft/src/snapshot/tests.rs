//! Snapshot files, and compatibility with the frozen samples in `tests/formats`.

use super::*;
use crate::types::{LeaderId, LogId};
use quorate_pool::{
    Ack, AddRegion, ChangeNote, ClockReport, Entry, LeaseRequest, LegacyOp, LendReserve, NameDataset, Op,
    RateRequest, RegionId, RenewLiveness, ResetBucket, ResetNote, SetBucket, SetPolicies, Stamp,
};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::lease_times::stored_ttl;
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::policy::{Mode, Policy};
use quorate_quota::zone::{Calendar, Shift, Zone};

fn meta(index: u64) -> SnapshotMeta {
    let last_log_id = Some(LogId { leader_id: LeaderId { term: 2, node_id: 1 }, index });
    SnapshotMeta { last_log_id, ..SnapshotMeta::default() }
}

fn pool(raft_time: i64) -> Pool {
    let mut pool = Pool::default();
    pool.apply(7, &Entry { stamp: Stamp { term: 7, raft_time: Micros(raft_time) }, ops: vec![] });
    pool
}

#[test]
fn the_newest_two_are_kept_and_read_back() {
    let temp = tempfile::tempdir().unwrap();
    let dir = SnapshotDir::open(temp.path().join("snapshots")).unwrap();
    let first = dir.write(&meta(9), &pool(9)).unwrap();
    for index in 10..13 {
        dir.write(&meta(index), &pool(5)).unwrap();
    }
    let paths = dir.list().unwrap();
    assert_eq!(paths.len(), 2);
    assert_eq!(dir.get(&paths[0]).unwrap().decode().unwrap(), (meta(12), pool(5)));
    assert_eq!(first.decode().unwrap(), (meta(9), pool(9)), "an open snapshot stays readable");
}

#[test]
fn corruption_and_truncation_are_detected() {
    let temp = tempfile::tempdir().unwrap();
    let dir = SnapshotDir::open(temp.path().to_owned()).unwrap();
    dir.write(&meta(3), &pool(9)).unwrap();
    let path = dir.list().unwrap().remove(0);
    let good = fs::read(&path).unwrap();
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        fs::write(&path, &bad).unwrap();
        let error = dir.get(&path).unwrap().decode().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "byte {at}: {error}");
        fs::write(&path, &good[..at]).unwrap();
        assert!(dir.get(&path).unwrap().decode().is_err(), "cut at {at}");
    }
}

#[test]
fn a_newer_snapshot_is_not_called_damaged_and_no_older_one_takes_its_place() {
    let (mut raised, stamp) = (pool(9), Stamp { term: 7, raft_time: Micros(9) });
    raised.apply(7, &Entry { stamp, ops: vec![Op::RaiseFeatureLevel(FEATURE_LEVEL + 1)] });
    for (newer, format) in [(raised, SNAPSHOT_FORMAT), (pool(9), SNAPSHOT_FORMAT + 1)] {
        let temp = tempfile::tempdir().unwrap();
        let dir = SnapshotDir::open(temp.path().to_owned()).unwrap();
        dir.write(&meta(3), &pool(3)).unwrap();
        dir.write(&meta(9), &newer).unwrap();
        let path = dir.list().unwrap().remove(0);
        let mut body = fs::read(&path).unwrap();
        body.truncate(body.len() - CHECKSUM_BYTES);
        body[MAGIC.len()] = format;
        fs::write(&path, [&body[..], &crc32fast::hash(&body).to_be_bytes()].concat()).unwrap();
        let error = crate::state_machine::load_newest_snapshot(&dir, None).unwrap_err();
        assert!(NewerData::is(&error), "{error}");
    }
}

/// Builds one pool step by step from a frozen log, and compares it with a frozen sample of each format.
#[test]
fn every_older_format_is_read() {
    let entries: Vec<Entry> =
        postcard::from_bytes(include_bytes!("../../../../tests/formats/entries-1.bin")).unwrap();
    let mut replayed = Pool::default();
    for entry in &entries {
        assert!(!replayed.apply(65_537, entry).refused);
    }
    let pool = &replayed;
    assert_eq!((pool.regions().len(), pool.version(), pool.is_settled()), (2, 2, false));
    let nodes: Vec<u64> = pool.members().map(|member| member.node).collect();
    assert_eq!(nodes, [1, 2]);
    assert_eq!(pool.epoch(RegionId(1)), (1, 1 << 50));
    assert_eq!(pool.record(BucketId([7; 16]), RegionId(1)).map(|record| record.seq), Some(9));

    // Format 4: a third region, a reset and cluster time, all at feature level 1.
    let add = Op::AddRegion(AddRegion { name: "c".into(), previous: 0 });
    let stamp = Stamp { term: 65_537, raft_time: replayed.raft_time() };
    assert!(!replayed.apply(65_537, &Entry { stamp, ops: vec![add] }).refused);
    assert_eq!((replayed.regions().len(), replayed.cluster().time(replayed.raft_time())), (3, None));
    let bucket = BucketId([7; 16]);
    let reset = ResetBucket { policy: 0, bucket, by: "ops".into(), reason: "ticket 4711".into() };
    assert!(
        !replayed
            .apply(65_537, &Entry { stamp, ops: vec![Op::Legacy(LegacyOp::ResetBucket(reset))] })
            .refused
    );
    assert_eq!(replayed.reset(&bucket).map(|reset| &*reset.by), Some("ops"));
    let report = |region| Op::ReportClock {
        report: ClockReport { region: RegionId(region), wall_clock: Micros::seconds(1 << 30) },
        set_backs: None,
    };
    let ops = (0..3).map(report).collect();
    assert!(!replayed.apply(65_537, &Entry { stamp, ops }).refused);
    assert_is_sample(&replayed, "pool-4.snapshot", 4, 8);

    // Format 5: a witness.
    let add = AddRegion { name: "tie".into(), previous: 0 };
    let ops = vec![Op::RaiseFeatureLevel(2), Op::AddWitness(add)];
    assert!(!replayed.apply(65_537, &Entry { stamp, ops }).refused);
    let pool = assert_is_sample(&replayed, "pool-5.snapshot", 5, 9);
    assert!(pool.members().any(|member| member.witness));

    // Format 7: the feature level of reserve loans. The loan itself is void.
    let loan = LendReserve {
        request: LeaseRequest { policy: 0, bucket, seq: 1, ..LeaseRequest::default() },
        ..LendReserve::default()
    };
    assert!(
        !replayed.apply(65_537, &Entry { stamp, ops: vec![Op::Legacy(LegacyOp::LendReserve(loan))] }).refused
    );
    let pool = assert_is_sample(&replayed, "pool-7.snapshot", 7, 10);
    assert_eq!(pool.cluster().feature_level(), LendReserve::FEATURE_LEVEL);

    // Format 8: a shortened permit TTL.
    let change = |pool: &mut Pool, ttl| {
        let limit = Limit::Concurrent(Concurrent { permits: 9, ttl: Micros::seconds(ttl) });
        let (name, mode) = ("workers".into(), Mode::Split);
        let permits = Policy { name, limit, mode, ..(**pool.policies().next().unwrap().policy).clone() };
        let set = Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: None, policies: vec![permits] }));
        let version = pool.version() + 1;
        let acks =
            (0..3).map(|region| Op::Ack { ack: Ack { region: RegionId(region), version }, reached: None });
        let stamp = Stamp { raft_time: pool.raft_time() + Micros::seconds(90), ..stamp };
        assert!(!pool.apply(65_537, &Entry { stamp, ops: [set].into_iter().chain(acks).collect() }).refused);
        let (id, raft_time) = (pool.policies().next().unwrap().id, pool.raft_time());
        pool.limits().permit_lifetime(id, raft_time)
    };
    let lifetimes = [60, 10].map(|ttl| change(&mut replayed, ttl));
    assert_eq!(lifetimes, [stored_ttl(Micros::seconds(60)); 2]);
    let stamp = Stamp { raft_time: replayed.raft_time() + Micros::seconds(61), ..stamp };
    assert!(!replayed.apply(65_537, &Entry { stamp, ops: vec![] }).refused);
    let pool = assert_is_sample(&replayed, "pool-8.snapshot", 8, 11);
    let lifetime = |raft_time| pool.limits().permit_lifetime(pool.policies().next().unwrap().id, raft_time);
    assert_eq!(
        [lifetime(pool.raft_time()), lifetime(stamp.raft_time + Micros::seconds(1))],
        [60, 10].map(|ttl| stored_ttl(Micros::seconds(ttl)))
    );

    // Format 9: a store's identity, a correction, a time zone and the audit trail.
    let data = NameDataset { region: RegionId(1), nonce: 1 << 50, dataset_id: 7 };
    let limit = Limit::Quota(Quota {
        quota: 1_000,
        per: Period::Calendar(Unit::Year),
        algorithm: Algorithm::FixedWindow,
    });
    let (name, mode) = ("plan".into(), Mode::Strict);
    let plan = Policy { name, limit, mode, ..(**replayed.policies().next().unwrap().policy).clone() };
    let zone = Zone::new("Somewhere", 0, vec![Shift { at_s: 1 << 31, offset_s: 3_600 }]);
    let plan = Policy { calendar: Some(Arc::new(Calendar { zone, change: None })), ..plan };
    let note = ChangeNote { by: "ops".into(), at: Micros(5), restores: Some(2), ..ChangeNote::default() };
    let set_policies = SetPolicies { expected: None, policies: vec![plan] };
    let id = replayed.policies().next().unwrap().id + 1;
    let planned = BucketId([8; 16]);
    let (by, reason) = ("ops".into(), "ticket 4712".into());
    let reset = ResetBucket { policy: id, bucket: planned, by, reason };
    // 2004-01-01T00:00:00Z
    let (start, left) = (Some(Micros::seconds(1_072_915_200)), Some(Tokens::whole(400)));
    let set = SetBucket { reset, start, left, spent: vec![(RegionId(1), 1, Tokens::ZERO)] };
    let ops = vec![
        Op::RaiseFeatureLevel(NameDataset::FEATURE_LEVEL),
        Op::NameDataset { name: data, stopped_in: None },
        Op::ChangePolicies(set_policies, Box::new(note.clone())),
        Op::SetBucket(set),
        Op::NoteReset(Box::new(ResetNote { bucket: planned, left, note, ..ResetNote::default() })),
    ];
    assert!(!replayed.apply(65_537, &Entry { stamp, ops }).refused);
    let pool = assert_is_sample(&replayed, "pool-9.snapshot", 9, 12);
    assert!(pool.cluster().knows_dataset(RegionId(1)));
    assert_eq!(pool.correction(&planned).and_then(|correction| correction.left), left);

    // Format 10: the holdings of a raised quota, a liveness, and a lease that is tied to it.
    let mut raised =
        Policy { name: "trial".into(), ..(**replayed.policies().next().unwrap().policy).clone() };
    let mut ops = vec![Op::RaiseFeatureLevel(6)];
    for quota in [100, 1_000] {
        let per = Period::Calendar(Unit::Year);
        raised.limit = Limit::Quota(Quota { quota, per, algorithm: Algorithm::FixedWindow });
        ops.push(Op::Legacy(LegacyOp::SetPolicies(SetPolicies {
            expected: None,
            policies: vec![raised.clone()],
        })));
    }
    let limit = Limit::TokenBucket(TokenBucket { amount: 10, per: Unit::Second, burst: 20 });
    let policies = vec![raised.clone(), Policy { name: "rate".into(), limit, calendar: None, ..raised }];
    ops.push(Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: None, policies })));
    assert!(!replayed.apply(65_537, &Entry { stamp, ops }).refused);
    let (region, leased, length) = (RegionId(1), BucketId([9; 16]), Micros::seconds(12));
    let renewal = RenewLiveness { region, nonce: 1 << 50, sent: length, length, distrusts_leases: false };
    let (policy, want) = (replayed.policies().last().unwrap().id, Tokens::whole(5));
    let request = LeaseRequest {
        region,
        epoch: 1,
        policy,
        bucket: leased,
        seq: 1,
        want,
        seen: stamp,
        ..LeaseRequest::default()
    };
    let ops = vec![
        Op::RenewLiveness(renewal),
        Op::Legacy(LegacyOp::RequestTokens(RateRequest { request, ..RateRequest::default() }, None)),
    ];
    assert!(!replayed.apply(65_537, &Entry { stamp, ops }).refused);
    assert_eq!(replayed.lease(leased, region).map(|lease| lease.burst), Some(want));
    assert_is_sample(&replayed, "pool-10.snapshot", 10, 13);
}

#[test]
fn customers_and_usage_match_their_sample() {
    let shop = quorate_fixtures::customers::busy_shop();
    assert_is_sample(&shop, "pool-10-customers.snapshot", 10, 13);
}

#[test]
fn a_restored_pool_matches_its_sample() {
    let mut shop = quorate_fixtures::customers::busy_shop();
    let stamp = Stamp { term: 9, raft_time: shop.raft_time() };
    assert!(!shop.apply(9, &Entry { stamp, ops: vec![Op::RaiseFeatureLevel(7)] }).refused);
    assert_eq!(decode(&written(&shop, 14)).unwrap().1, shop);
    let kept = quorate_fixtures::kept_standing::kept();
    assert_eq!(decode(&written(&kept, 14)).unwrap().1, kept);

    let mut restored = shop.restored(&["r0".into()], &[], quorate_pool::AssumeSpent::All).unwrap();
    let mut read = decode(&older_sample("pool-11.snapshot", 11)).unwrap().1;
    assert_eq!(decode(&written(&read, 15)).unwrap().1, read);
    // A restore raises the feature level, which was 7 for the sample.
    let stamp = Stamp { term: read.term(), raft_time: read.raft_time() };
    for pool in [&mut read, &mut restored] {
        pool.apply(
            stamp.term,
            &Entry { stamp, ops: vec![Op::RaiseFeatureLevel(quorate_pool::FEATURE_LEVEL)] },
        );
    }
    // The region that is gone has a gap in both, which from level 9 on names its policies.
    assert_eq!((read.usage().gaps().len(), restored.usage_gaps().all().count()), (1, 1));
    assert_eq!((read.cluster(), read.limits()), (restored.cluster(), restored.limits()));
    assert_eq!((read.ledgers(), read.trail()), (restored.ledgers(), restored.trail()));
    assert_eq!(read.usage().size(), restored.usage().size());
}

#[test]
fn former_terms_match_their_sample() {
    let shop = quorate_fixtures::customers::shop_after_a_downgrade();
    assert_is_sample(&shop, "pool-12.snapshot", 12, 16);
}

#[test]
fn set_backs_match_their_sample() {
    let pool = quorate_fixtures::set_backs::after_a_set_back();
    assert_is_sample(&pool, "pool-13-set-backs.snapshot", 13, 17);
}

#[test]
fn gaps_match_their_sample() {
    let shop = quorate_fixtures::gaps::shop_with_gaps();
    assert_is_sample(&shop, "pool-13.snapshot", 13, 17);
}

#[test]
fn books_match_their_sample() {
    let shop = quorate_fixtures::books::shop_with_books();
    assert_is_sample(&shop, "pool-14.snapshot", 14, 18);
}

#[test]
fn mixes_and_pauses_match_their_sample() {
    assert_is_sample(&quorate_fixtures::sharing::pool_in_use(), "pool-14-sharing.snapshot", 14, 19);
}

#[test]
fn the_last_release_can_read_a_snapshot_until_the_upgrade_is_finished() {
    let (now, frozen) =
        (written(&quorate_fixtures::books::shop_with_books(), 18), older_sample("pool-14.snapshot", 14));
    assert!(now.starts_with(&frozen[..frozen.len() - CHECKSUM_BYTES]));
}

#[test]
fn estimates_statements_and_erasures_match_their_sample() {
    let shop = quorate_fixtures::estimates::shop_with_estimates();
    let frozen = sample("pool-15.snapshot", || written(&shop, 20));
    assert_eq!(frozen[MAGIC.len()], SNAPSHOT_FORMAT);
    assert_eq!((decode(&frozen).unwrap().1, written(&shop, 20)), (shop, frozen));
}

#[test]
fn pre_release_formats_are_refused_by_number() {
    for format in 1..=3 {
        let magic = [&b"QRSNAP"[..], &[format]].concat();
        let error = decode(&file(&magic, &meta(1), &[])).unwrap_err();
        assert!(error.to_string().starts_with(&format!("snapshot format {format} predates")), "{error}");
    }
}

fn written(pool: &Pool, index: u64) -> Vec<u8> {
    let mut content = Vec::new();
    write_to(&mut content, &meta(index), pool).unwrap();
    content
}

fn file(magic: &[u8], meta: &SnapshotMeta, pool: &[u8]) -> Vec<u8> {
    let meta = postcard::to_stdvec(meta).unwrap();
    let length = u32::try_from(meta.len()).unwrap().to_be_bytes();
    let body = [magic, &length, &meta, pool].concat();
    [&body, &crc32fast::hash(&body).to_be_bytes()[..]].concat()
}

/// Asserts that the sample of an older `format` has this pool at this log `index`, and that today's format
/// loses nothing of it. Returns the pool as it was read.
fn assert_is_sample(pool: &Pool, name: &str, format: u8, index: u64) -> Pool {
    let read = decode(&older_sample(name, format)).unwrap();
    assert_eq!((&read.0, &read.1), (&meta(index), pool), "{name}");
    assert_eq!(decode(&written(pool, index)).unwrap(), read, "{name}");
    read.1
}

fn older_sample(name: &str, format: u8) -> Vec<u8> {
    let frozen = sample(name, || panic!("this build cannot write {name}"));
    assert_eq!(frozen[MAGIC.len()], format, "{name}");
    frozen
}

/// Reads a frozen sample. With `WRITE_SAMPLES` set, creates it if it is missing.
fn sample(name: &str, now: impl FnOnce() -> Vec<u8>) -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats").join(name);
    if !path.exists() && std::env::var_os("WRITE_SAMPLES").is_some() {
        fs::write(&path, now()).unwrap();
    }
    fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

#[test]
fn incomplete_snapshots_are_deleted() {
    let temp = tempfile::tempdir().unwrap();
    let dir = SnapshotDir::open(temp.path().to_owned()).unwrap();
    let mut incoming = dir.incoming().unwrap();
    incoming.write_all(b"half").unwrap();
    let received = incoming.complete().unwrap();
    assert!(received.decode().is_err());
    assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 1);
    drop(received);
    assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
    fs::write(temp.path().join("incoming-7.tmp"), b"crashed").unwrap();
    SnapshotDir::open(temp.path().to_owned()).unwrap();
    assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
}
