//! The cost of a million leased buckets in the pool: `cargo bench --bench pool_scale`, under a minute. Append
//! `-- 100000` for another number.
//!
//! Reports memory per bucket, snapshot size, and the time to copy the pool (which blocks applying), write the
//! snapshot and read it back. It also times entries applied during the write. Their CPU time is listed
//! separately, because waiting for a core depends on the machine.
#![allow(clippy::disallowed_methods, reason = "tests and benchmarks measure with whatever clock they like")]

use quorate_pool::*;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::lease_times::LEASE_MAX;
use quorate_quota::limit::{Limit, TokenBucket, Unit};
use quorate_quota::policy::*;
use std::time::{Duration, Instant};

/// The daemon's allocator, which determines the size of ledgers in memory.
#[global_allocator]
static ALLOC: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Lease requests per log entry.
const BATCH: usize = 256;

fn main() {
    // The test runner and others list targets this way; there is nothing to list.
    if std::env::args().any(|arg| arg == "--list") {
        return;
    }
    let many = std::env::args().find_map(|arg| arg.parse().ok()).unwrap_or(1_000_000);
    let before = resident();
    let began = Instant::now();
    let mut world = World::new(many);
    world.ask_all();
    let bytes = resident().saturating_sub(before);
    println!("{many} leased buckets: {} bytes each, asked for in {:?}", bytes / many, began.elapsed());
    let usual = world.apply_for(Duration::from_secs(2), || false);
    println!("entries of {BATCH} asks: {usual}");
    let began = Instant::now();
    let copy = world.pool.clone();
    println!("copied for a snapshot in {:?}", began.elapsed());
    let (done, is_done) = std::sync::mpsc::channel();
    let began = Instant::now();
    let writer = std::thread::spawn(move || {
        let bytes = postcard::to_stdvec(&copy).expect("it can be written");
        let took = began.elapsed();
        done.send(()).expect("somebody waits");
        (bytes, took)
    });
    let meanwhile = world.apply_for(Duration::from_secs(60), || is_done.try_recv().is_ok());
    let (bytes, took) = writer.join().expect("a snapshot");
    println!("written in {took:?}: {} bytes, {} a bucket", bytes.len(), bytes.len() / many);
    println!("entries meanwhile: {meanwhile}");
    let began = Instant::now();
    let read: Pool = postcard::from_bytes(&bytes).expect("it can be read");
    println!("read back in {:?}", began.elapsed());
    assert_eq!(read.bucket_count(), many);
}

struct World {
    pool: Pool,
    many: usize,
    seq: u64,
    next: usize,
}

impl World {
    fn new(many: usize) -> Self {
        let policy = Policy {
            name: "p".into(),
            domain: "bench".into(),
            matches: vec![KeyMatch { key: "k".into(), value: ValueMatch::Any }],
            ..Policy::new(
                Limit::TokenBucket(TokenBucket { amount: 100, per: Unit::Second, burst: 100 }),
                Mode::Strict,
            )
        };
        let regions: Vec<RegionName> = ["a", "b", "c"].map(RegionName::from).to_vec();
        let mut ops = vec![
            Op::RaiseFeatureLevel(FEATURE_LEVEL),
            Op::Found { regions, witnesses: Vec::new(), policies: vec![policy] },
        ];
        ops.extend((0..3).map(|i| Op::Join(Join { region: RegionId(i), previous: 0, nonce: 1 })));
        let (region, sent, length) = (RegionId(0), Micros::ZERO, LEASE_MAX);
        ops.push(Op::NameDataset { name: NameDataset { region, nonce: 1, dataset_id: 1 }, stopped_in: None });
        ops.push(Op::RenewLiveness(RenewLiveness {
            region,
            nonce: 1,
            sent,
            length,
            distrusts_leases: false,
        }));
        let mut pool = Pool::default();
        pool.apply(1, &Entry { stamp: Stamp { term: 1, raft_time: Micros::ZERO }, ops });
        Self { pool, many, seq: 0, next: 0 }
    }

    fn ask_all(&mut self) {
        for _ in 0..self.many.div_ceil(BATCH) {
            self.apply();
        }
    }

    /// Applies the next entry. Returns the elapsed time and CPU time.
    fn apply(&mut self) -> (Duration, Duration) {
        self.seq += 1;
        let stamp = Stamp { term: 1, raft_time: self.pool.raft_time() + Micros(10) };
        let ask = |n: usize| {
            let mut id = [0; 16];
            id[..8].copy_from_slice(&(n as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes());
            let request = LeaseRequest {
                region: RegionId(0),
                epoch: 1,
                bucket: BucketId(id),
                seq: self.seq,
                demand: Rate::per_second(50),
                want: Tokens::whole(50),
                largest_cost: Tokens::whole(1),
                seen: stamp,
                ..LeaseRequest::default()
            };
            Op::RequestTokens {
                request: RateRequest { request, ..RateRequest::default() },
                terms: Box::default(),
                mix: None,
            }
        };
        let ops = (0..BATCH).map(|i| ask((self.next + i) % self.many)).collect();
        self.next = (self.next + BATCH) % self.many;
        let entry = Entry { stamp, ops };
        let (began, cpu) = (Instant::now(), cpu_time());
        let applied = self.pool.apply(1, &entry);
        let took = (began.elapsed(), cpu_time() - cpu);
        assert!(applied.breached.is_empty() && !applied.records.is_empty());
        took
    }

    fn apply_for(&mut self, most: Duration, done: impl Fn() -> bool) -> String {
        let began = Instant::now();
        let mut took = vec![self.apply()];
        while began.elapsed() < most && !done() {
            took.push(self.apply());
        }
        let (wall, cpu) = took.into_iter().unzip();
        format!("{:?}, of CPU time {:?} (p50, p99, longest)", percentiles(wall), percentiles(cpu))
    }
}

fn percentiles(mut took: Vec<Duration>) -> [Duration; 3] {
    took.sort_unstable();
    [50, 99, 100].map(|percent| took[(took.len() - 1) * percent / 100])
}

/// This thread's CPU time.
fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::try_from(time).expect("it is positive")
}

/// Resident memory in bytes.
fn resident() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").expect("Linux");
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok());
    pages.expect("resident pages") * 4_096
}
