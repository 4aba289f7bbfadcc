//! Noting a loss and giving back take many entries in a large pool, and end as one entry does in a small one.

use quorate_fixtures::books::{CREDIT, QUOTA};
use quorate_fixtures::cluster::{A, B, ack, request};
use quorate_fixtures::crowd::{enter, give_back, loss, recovery, sell, shop};
use quorate_fixtures::gaps::{self, hour};
use quorate_pool::probes::take_work;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;

/// Their ledgers are more than a step looks at.
const MANY: usize = WALK_SCAN_MAX * 5 / 8;
/// Both pools have these first customers. The usage of every seventh is in doubt.
const FEW: usize = 100;

fn pool_of(customers: usize, level: u32) -> Pool {
    let (mut pool, names) = (shop(level), Vec::from_iter((0..customers).map(|number| format!("c{number}"))));
    names.chunks(1_000).for_each(|some| sell(&mut pool, some));
    pool
}

fn buckets() -> Vec<(u32, BucketId)> {
    let policies = gaps::policies();
    let of = |number| {
        [QUOTA, CREDIT].map(|id| (id, gaps::bucket(&policies[id as usize], &format!("c{number}"), 12)))
    };
    (0..FEW).flat_map(of).collect()
}

/// Of each of those buckets: the tokens in its pool, what it has used, and its difference.
fn books(pool: &Pool) -> Vec<[i64; 3]> {
    let of = |(id, bucket)| {
        let found = pool.statement(id, bucket).unwrap();
        [pool.free(id, bucket, pool.raft_time()).0, found.used.0, found.difference.0]
    };
    buckets().into_iter().map(of).collect()
}

/// Applies the `ops`, and then empty entries until their work is done. Returns each entry's work.
fn walk(pool: &mut Pool, mut ops: Vec<Op>, mut after_each: impl FnMut(&mut Pool)) -> Vec<usize> {
    let mut work = Vec::new();
    while work.is_empty() || pool.has_steps_left() {
        assert!(work.is_empty() || pool.needs_ticks());
        let _ = take_work();
        enter(pool, 100, std::mem::take(&mut ops));
        work.push(take_work());
        after_each(pool);
    }
    assert_eq!(pool.check(), Ok(()));
    work
}

/// Region `A` loses its data, and has recovered its usage by this hour.
fn lose(pool: &mut Pool, hours: i64) -> Vec<usize> {
    let (lost, ops) = (pool.cluster().dataset_id(A).unwrap(), loss(pool));
    let work = walk(pool, ops, |_| {});
    let doubted = buckets().into_iter().step_by(7).map(|(_, bucket)| bucket).collect();
    let ops = recovery(pool, hours, lost, doubted);
    enter(pool, 1, ops);
    work
}

fn after_loss(customers: usize) -> Pool {
    let mut pool = pool_of(customers, FEATURE_LEVEL);
    lose(&mut pool, 13);
    pool
}

fn by_leader(pool: &Pool) -> Vec<Op> {
    vec![Op::GiveBack(give_back(pool), GiveBackScope::Counted)]
}

fn by_operator(pool: &Pool) -> Vec<Op> {
    vec![Op::GiveBack(give_back(pool), GiveBackScope::All)]
}

fn given(mut pool: Pool, ops: fn(&Pool) -> Vec<Op>) -> Pool {
    let ops = ops(&pool);
    walk(&mut pool, ops, |_| {});
    pool
}

#[test]
fn no_entry_works_more_than_a_step() {
    // To give back to a bucket, the pool reads its row and its capacity up to twelve times.
    let step = WALK_SCAN_MAX + 12 * WALK_STEP;
    for customers in [FEW, 4 * MANY] {
        let mut pool = pool_of(customers, FEATURE_LEVEL);
        let noting = lose(&mut pool, 13);
        let [counted, all] = [by_leader, by_operator].map(|ops| walk(&mut pool.clone(), ops(&pool), |_| {}));
        for work in [noting, counted, all] {
            assert!(work.iter().all(|work| *work <= step), "{work:?}");
            match customers {
                FEW => assert_eq!(work.len(), 1, "a small pool takes one entry"),
                _ => assert!(work.iter().sum::<usize>() > step, "{work:?}"),
            }
        }
    }
}

#[test]
fn below_feature_level_10_one_entry_does_all() {
    let mut pool = pool_of(MANY, LEVEL_USAGE_RECONCILIATION - 1);
    assert_eq!(lose(&mut pool, 13).len(), 1);
    let ops = by_operator(&pool);
    assert_eq!(walk(&mut pool, ops, |_| {}).len(), 1);
    assert!(books(&pool).iter().all(|[.., difference]| *difference == 0));
}

#[test]
fn a_ledger_that_is_used_before_the_walk_gets_there_keeps_its_loss() {
    let [small, large] = [FEW, MANY].map(|customers| {
        let mut pool = pool_of(customers, FEATURE_LEVEL);
        let ops = loss(&pool);
        enter(&mut pool, 100, ops);
        assert_eq!(pool.is_scanning_buckets(), customers == MANY);
        let withheld = |pool: &Pool| {
            let of = |(id, bucket)| pool.reach(id, bucket, pool.raft_time(), B).out_of_reach();
            Vec::from_iter(buckets().into_iter().map(of))
        };
        let (at_once, seen) = (withheld(&pool), Stamp { term: 1, raft_time: pool.raft_time() });
        let ask = |(policy, bucket)| {
            let request = LeaseRequest {
                policy,
                bucket,
                seen,
                epoch: pool.epoch(A).0,
                want: Tokens(7),
                ..request(A, 1)
            };
            let start = pool.ledgers().window(bucket).unwrap().start;
            Op::RequestAllotment(WindowLeaseRequest { start, request })
        };
        let ops = buckets().into_iter().map(ask).collect();
        walk(&mut pool, ops, |_| {});
        (at_once, withheld(&pool), books(&pool))
    });
    assert!(small.0.iter().all(|tokens| tokens.is_positive()));
    assert_eq!(small, large);
}

/// Each bucket's pool goes from what it had to what it gets, and never beyond the two.
fn assert_gives_as_one_entry(pools: [Pool; 2], ops: fn(&Pool) -> Vec<Op>) {
    let [small, mut pool] = pools;
    let (before, due, ops) = (books(&pool), books(&given(small, ops)), ops(&pool));
    assert_ne!(before, due);
    let mut early = 0;
    walk(&mut pool, ops.clone(), |pool| {
        for (([now, used, difference], before), due) in books(pool).into_iter().zip(&before).zip(&due) {
            // What a quota repays its credit moves between their pools and their rows.
            let [now, before, due] = [now + used, before[0] + before[1], due[0] + due[1]];
            assert!((now == before || now == due) && difference >= 0, "{before}, {now}, {due}: {difference}");
            early += usize::from(now != before && pool.is_scanning_buckets());
        }
        if pool.is_scanning_buckets() {
            assert_eq!(enter(pool, 0, ops.clone()).policies, Some(PolicyOutcome::Refused));
        }
    });
    assert!(early > 0, "no bucket got its tokens before the last step");
    assert_eq!(books(&pool), due);
    assert!(pool.withheld(hour(13)).iter().all(|part| part.in_doubt.is_some() || part.id < QUOTA));
}

#[test]
fn many_entries_give_back_what_one_does() {
    let pools = [FEW, MANY].map(after_loss);
    assert_gives_as_one_entry(pools.clone(), by_leader);
    assert_gives_as_one_entry(pools, by_operator);
}

#[test]
fn shares_become_whole_only_once_every_bucket_has_its_usage_deducted() {
    let pools = [FEW, MANY].map(|customers| {
        let mut pool = pool_of(customers, FEATURE_LEVEL);
        let node = pool.members().find(|member| member.id == A).unwrap().node;
        enter(&mut pool, 1, vec![Op::RemoveRegion(RemoveRegion { region: A, node, presume_dead: true })]);
        for hours in [13, 14, 15] {
            let ops = vec![ack(B, pool.version())];
            gaps::at(&mut pool, hours, ops);
            enter(&mut pool, 70_000, vec![]);
        }
        pool
    });
    assert_gives_as_one_entry(pools, by_operator);
}

#[test]
fn a_walk_goes_on_from_a_snapshot_under_another_leader() {
    let mut pool = pool_of(MANY, FEATURE_LEVEL);
    let go_on_elsewhere = |pool: &mut Pool, ops| {
        enter(pool, 100, ops);
        enter(pool, 50, vec![]);
        assert!(pool.is_scanning_buckets());
        let mut copy: Pool = postcard::from_bytes(&postcard::to_stdvec(pool).unwrap()).unwrap();
        assert!(copy == *pool);
        walk(pool, vec![], |_| {});
        while copy.has_steps_left() {
            let stamp = Stamp { term: 2, raft_time: copy.raft_time() + Micros::millis(250) };
            copy.apply(2, &Entry { stamp, ops: vec![] });
        }
        assert_eq!(books(&copy), books(pool));
    };
    let ops = loss(&pool);
    go_on_elsewhere(&mut pool, ops);
    gaps::at(&mut pool, 13, vec![]);
    let ops = by_operator(&pool);
    go_on_elsewhere(&mut pool, ops);
}

/// An operator's give-back that has come to about half of the rows.
fn halfway() -> Pool {
    let mut pool = after_loss(MANY);
    let mut ops = by_operator(&pool);
    while books(&pool).iter().filter(|[.., difference]| *difference == 0).count() < FEW / 2 {
        enter(&mut pool, 100, std::mem::take(&mut ops));
    }
    assert!(pool.is_scanning_buckets());
    pool
}

#[test]
fn a_further_loss_stops_a_give_back_and_the_next_one_gives_nothing_twice() {
    let mut pool = halfway();
    let before = books(&pool);
    lose(&mut pool, 14);
    assert_eq!(books(&pool), before);
    assert_eq!(books(&given(pool, by_operator)), books(&given(after_loss(FEW), by_operator)));
}

#[test]
fn a_bucket_that_is_corrected_meanwhile_gets_nothing_on_top() {
    let (mut pool, quota) = (halfway(), &gaps::policies()[QUOTA as usize]);
    let strangers = (0..20).map(|number| gaps::bucket(quota, &format!("new{number}"), 12));
    let known = buckets().into_iter().filter(|(id, _)| *id == QUOTA).map(|(_, bucket)| bucket);
    // The others have advances to repay.
    let corrected = Vec::from_iter(known.skip(1).step_by(10).chain(strangers));
    let correct = |&bucket| {
        let reset = ResetBucket { policy: QUOTA, bucket, by: "ann".into(), reason: String::new() };
        Op::SetBucket(SetBucket { reset, start: Some(hour(0)), left: Some(Tokens(500)), spent: Vec::new() })
    };
    enter(&mut pool, 0, corrected.iter().map(correct).collect());
    let free =
        |pool: &Pool| Vec::from_iter(corrected.iter().map(|of| pool.free(QUOTA, *of, pool.raft_time())));
    let before = free(&pool);
    assert!(before.iter().all(|tokens| *tokens <= Tokens(500)), "{before:?}");
    walk(&mut pool, vec![], |_| {});
    assert_eq!(free(&pool), before);
}
