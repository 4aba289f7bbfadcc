//! Replays traces recorded from an independent single-bucket model of the protocol. After each entry, the
//! pool's level and all live leases must match to the micro-token.
//!
//! The traces avoid the places where the model deliberately differs. Every request costs one token, lease
//! requests have age zero, and no reserve is lent. For this recording, the model kept tombstones and excluded
//! unresponsive regions from fair shares.
//!
//! Amounts are in micro-tokens and microseconds. The lines of a trace are:
//!
//! ```text
//! policy regions amount unit burst overshoot-ppm reserve-rate-ppm reserve-burst-ppm
//!        expected-rate expected-burst expected-overdraft expected-lease
//! entry  term stamp-term raft-time
//! join   region previous
//! ask    region epoch seq read-seq read-granted held-burst held-rate returned level demand want
//!        shortfall seen-raft-time
//! is     raft-time level record...
//! ```
//!
//! `join` and `ask` (a lease request) add operations to the entry, and `is` gives the state after it. Each
//! record is
//! `region,epoch,seq,push,burst,rate,offer-burst,offer-rate,granted,lease,expires,orphan-burst,orphan-rate`.

use quorate_fixtures::support::*;
use quorate_pool::*;
use quorate_quota::amount::{MICROS_PER_TOKEN, Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::Unit;
use quorate_quota::policy::*;

const BUCKET: BucketId = BucketId([3; 16]);

#[test]
fn the_pool_matches_the_models_traces() {
    let mut pool = Pool::default();
    let mut next: Option<(u64, Entry)> = None;
    let (mut compared, mut granted) = (0, 0);
    for (number, line) in include_str!("../../../../tests/traces/pool.txt").lines().enumerate() {
        let (kind, rest) = line.split_once(' ').unwrap();
        let words: Vec<&str> = rest.split(' ').collect();
        let n = |i: usize| words[i].parse::<i64>().unwrap();
        match kind {
            "policy" => pool = found(&words),
            "entry" => {
                let stamp = Stamp { term: n(1) as u64, raft_time: Micros(n(2)) };
                next = Some((n(0) as u64, Entry { stamp, ops: Vec::new() }));
            }
            "join" => {
                let join = Join { region: RegionId(n(0) as u16), previous: n(1) as u64, nonce: 1 };
                next.as_mut().unwrap().1.ops.push(Op::Join(join));
            }
            "ask" => next.as_mut().unwrap().1.ops.push(Op::RequestLease(request(n))),
            "is" => {
                let (term, entry) = next.take().unwrap();
                let applied = pool.apply(term, &entry);
                assert!(applied.breached.is_empty(), "line {}", number + 1);
                assert_eq!(state(&pool), rest, "line {}", number + 1);
                compared += 1;
                granted += words.len() - 2;
            }
            other => panic!("line {}: {other}?", number + 1),
        }
    }
    assert!(compared > 1_000 && granted > 2_000, "{compared} {granted}");
}

fn found(words: &[&str]) -> Pool {
    let n = |i: usize| words[i].parse::<u32>().unwrap();
    let per = if words[2] == "m" { Unit::Minute } else { Unit::Second };
    let fraction = |i| Fraction(n(i));
    let mode = if n(4) == 0 { Mode::Strict } else { Mode::Approximate { max_overshoot: fraction(4) } };
    let reserve = Reserve { rate: fraction(5), burst: fraction(6) };
    let policies = vec![policy("p", u64::from(n(1)), per, u64::from(n(3)), mode, reserve)];
    let mut pool = Pool::default();
    let ops = vec![Op::Found { regions: regions(n(0) as usize), witnesses: Vec::new(), policies }];
    pool.apply(1, &Entry { stamp: Stamp { term: 1, raft_time: Micros(0) }, ops });
    let division = pool.division(0).unwrap();
    let share = division.shares[0];
    let got = [share.rate.0, share.burst.0, share.overdraft.0, division.lease.0].map(|x| x.to_string());
    assert_eq!(got, words[7..11], "the model divides the policy differently");
    pool
}

fn request(n: impl Fn(usize) -> i64) -> LeaseRequest {
    LeaseRequest {
        region: RegionId(n(0) as u16),
        epoch: n(1) as u64,
        policy: 0,
        bucket: BUCKET,
        seq: n(2) as u64,
        read_seq: n(3) as u64,
        read_granted: Tokens(n(4)),
        held_burst: Tokens(n(5)),
        held_rate: Rate(n(6)),
        returned: Tokens(n(7)),
        level: Tokens(n(8)),
        demand: Rate(n(9)),
        want: Tokens(n(10)),
        shortfall: Tokens(n(11)),
        largest_cost: Tokens(MICROS_PER_TOKEN),
        seen: Stamp { term: 0, raft_time: Micros(n(12)) },
        age: Micros(0),
    }
}

/// Formats the state like an `is` line.
fn state(pool: &Pool) -> String {
    let mut text = format!("{} {}", pool.raft_time().0, pool.free(0, BUCKET, pool.raft_time()).0);
    let records = (0..64).filter_map(|i| pool.record(BUCKET, RegionId(i)));
    for r in records.filter(|r| r.state.live && r.expires > pool.raft_time()) {
        let orphan = r.extra.orphan().filter(|g| g.until > pool.raft_time()).unwrap_or_default();
        let line = [
            i64::from(r.region.0),
            r.epoch as i64,
            r.seq as i64,
            i64::from(r.push),
            r.burst.0,
            r.rate.0,
            probes::offer_or_balance(r).0,
            r.offer_rate.0,
            r.granted.0,
            if let LeaseTenure::Timed(length) = r.tenure { length.into() } else { -1 },
            r.expires.0,
            orphan.burst.0,
            orphan.rate.0,
        ];
        text += &format!(" {}", line.map(|x| x.to_string()).join(","));
    }
    text
}
