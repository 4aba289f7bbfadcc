//! A seeded wide-area network in virtual time, with exact clocks and one bucket, for measuring utilisation.

mod region;

pub use region::BUCKET;

use self::region::{Region, RequestState, Waiter};
use super::support::*;
use crate::leases::borrower::RequestContext;
use crate::pool::*;
use crate::quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use crate::quota::calendar::Window;
use crate::quota::lease_times::LIVENESS_DEFAULT;
use crate::quota::limit::Unit;
use crate::quota::policy::*;
use crate::quota::verdict::{ObservedBucket, PoolEstimate, retry_after};
use std::cmp::Reverse as Earliest;
use std::collections::BTreeMap;

pub const MS: i64 = 1_000;
const SECOND: i64 = 1_000 * MS;
/// The initial wall clock: 2024-02-29T12:00:00Z.
const NOON: Micros = Micros::seconds(1_709_208_000);
/// The simulation's time step, in microseconds.
pub const STEP: i64 = MS;
const BATCH: i64 = 5 * MS;
/// The least time between two runs of a borrower, as in the lease loop.
const ROUND: i64 = 10 * MS;

/// The requests per second offered to a region at a time in microseconds.
pub type Load = fn(region: usize, time: i64) -> i64;

/// The most waiting requests per region.
const WAITING_MAX: usize = 10_000;

/// The result of one caller's request.
#[derive(Clone, Copy)]
pub struct Outcome {
    pub at: i64,
    pub region: usize,
    /// The time of the answer.
    pub end: i64,
    pub admitted: bool,
    /// A single global bucket, with the rate discounted by the drift, would have admitted the request.
    pub ideal: bool,
    /// The pool's level on arrival. Zero if the request was admitted immediately.
    pub pool: Tokens,
    /// Like `pool`, plus the tokens in regions and in transit.
    pub held: Tokens,
}

enum Event {
    Arrive(Op),
    Flush,
    Commit(Entry),
    Learn(usize, Entry),
}

pub struct Net {
    pub now: i64,
    pub rng: Rng,
    /// Round trips in ms; the leader is region 0.
    rtt: Vec<Vec<i64>>,
    pub cost: Tokens,
    pub regions: Vec<Region>,
    queue: BTreeMap<Earliest<(i64, u64)>, Event>,
    queued: u64,
    open: Vec<Op>,
    pub partitioned: Option<usize>,
    /// A region that receives entries but whose proposals are lost.
    pub mute: Option<usize>,
    /// Tests raise this to simulate a leader change.
    pub term: u64,
    undelivered: Vec<(usize, Entry)>,
    pub lease_requests: i64,

    /// The encoded size of all lease requests.
    pub bytes: usize,
    pub entries: i64,
    /// Admitted by region, in steps of 100 ms.
    admitted: Vec<Vec<i64>>,
    meter: Meter,
    pub limit: (Rate, Tokens),
    /// How long a request may wait for a lease.
    pub wait: Micros,
    /// For a quota, the window that covers the whole test.
    window: Option<Window>,
    pub outcomes: Vec<Outcome>,
    ideal: Meter,
}

impl Net {
    pub fn new(policy: Policy, rtt: Vec<Vec<i64>>) -> Self {
        let n = rtt.len();
        let mut pool = Pool::default();
        let window = policy.period().map(|period| period.window_at(NOON));
        let found = Op::Found { regions: regions(n), policies: vec![policy] };
        let mut ops = vec![Op::RaiseFeatureLevel(FEATURE_LEVEL), found];
        for region in (0..n as u16).map(RegionId) {
            ops.push(Op::Join(Join { region, previous: 0, nonce: 1 }));
            ops.push(Op::ReportClock(ClockReport { region, wall_clock: NOON }));
            ops.push(Op::StoreData(StoreData { region, nonce: 1, data: 1 }));
            ops.push(renewal(region, Micros::ZERO));
        }
        pool.apply(1, &Entry { stamp: Stamp { term: 1, raft_time: Micros(0) }, ops });
        let division = pool.division(0).unwrap();
        let limit = (division.rate, division.burst + division.overshoot());
        let regions = (0..n).map(|i| Region::new(&pool, i, window)).collect();
        Net {
            now: 0,
            rng: Rng(7),
            rtt,
            cost: Tokens::whole(1),
            regions,
            queue: BTreeMap::new(),
            queued: 0,
            open: Vec::new(),
            partitioned: None,
            mute: None,
            term: 1,
            undelivered: Vec::new(),
            lease_requests: 0,

            bytes: 0,
            entries: 0,
            admitted: Vec::new(),
            meter: Meter::default(),
            limit,
            wait: Micros::ZERO,
            window,
            outcomes: Vec::new(),
            ideal: Meter::default(),
        }
    }

    /// Three regions, 80 ms apart.
    pub fn three(policy: Policy) -> Self {
        Self::apart(policy, 3, 80)
    }

    /// `count` regions, all `rtt` milliseconds apart.
    pub fn apart(policy: Policy, count: usize, rtt: i64) -> Self {
        let row = |i| (0..count).map(|j| if i == j { 0 } else { rtt }).collect();
        Self::new(policy, (0..count).map(row).collect())
    }

    /// Five regions, 80 to 250 ms apart.
    pub fn five(policy: Policy) -> Self {
        let rtt = [
            [0, 80, 80, 160, 120],
            [80, 0, 140, 110, 180],
            [80, 140, 0, 220, 190],
            [160, 110, 220, 0, 250],
            [120, 180, 190, 250, 0],
        ];
        Self::new(policy, rtt.map(Vec::from).to_vec())
    }

    pub fn run(&mut self, until: Micros, load: Load) -> &mut Self {
        self.offer(until, &|region, time| load(region, time))
    }

    /// Runs under a load that depends on the region and the number of regions.
    pub fn drive(&mut self, until: Micros, load: fn(usize, usize) -> i64) {
        let count = self.regions.len();
        self.offer(until, &|region, _| load(region, count));
    }

    pub fn offer(&mut self, until: Micros, load: &dyn Fn(usize, i64) -> i64) -> &mut Self {
        self.arrive(until, &mut |rng, region, time| {
            let per_step = load(region, time) * STEP; // in millionths of a request
            (0..4).filter(|_| rng.int(0, 4_000_000 - 1) < per_step).count()
        })
    }

    /// Runs with `arrivals` giving the number of requests for each region and step.
    pub fn arrive(
        &mut self,
        until: Micros,
        arrivals: &mut dyn FnMut(&mut Rng, usize, i64) -> usize,
    ) -> &mut Self {
        while self.now < until.0 {
            while let Some((Earliest((time, _)), _)) = self.queue.last_key_value()
                && *time <= self.now
                && let Some((_, event)) = self.queue.pop_last()
            {
                self.handle(event);
            }
            for i in 0..self.regions.len() {
                for _ in 0..arrivals(&mut self.rng, i, self.now) {
                    self.request(i);
                }
                self.end_waits(i);
                self.renew(i);
                self.run_borrower(i);
            }
            self.now += STEP;
        }
        self
    }

    /// Sends a caller's request to region `i`. Returns whether it was admitted immediately.
    pub fn request(&mut self, i: usize) -> bool {
        let (now, cost) = (Micros(self.now), self.cost);
        let admitted = self.take(i);
        let rate = self.limit.0.discount(DRIFT_PPM);
        let ideal = self.ideal.level(rate, now) + cost <= self.limit.1;
        if ideal {
            self.ideal.add(cost, rate, now);
        }
        let (pool, held) = if admitted { Default::default() } else { self.held() };
        let number = self.outcomes.len();
        self.outcomes.push(Outcome { at: now.0, region: i, end: now.0, admitted, ideal, pool, held });
        let most = self.regions[0].local.division(0).unwrap().burst;
        let r = &mut self.regions[i];
        r.offered += cost;
        let waiting = Tokens(cost.0 * r.waiting.len() as i64);
        if admitted {
        } else if self.wait == Micros::ZERO {
            r.queued += cost;
        } else if waiting + cost <= most && r.waiting.len() < WAITING_MAX {
            r.waiting.push_back(Waiter { number, until: (now + self.wait).0, seen: r.installs });
            r.wake(self.now);
        }
        if !admitted || r.store.level(&r.params, now) < r.low_water {
            r.next_run = self.now;
        }
        admitted
    }

    pub fn is_answered(&self, region: usize, number: usize) -> bool {
        self.regions[region].waiting.iter().all(|waiter| waiter.number != number)
    }

    /// The `Retry-After` that the limiter would give a denied caller.
    pub fn retry_after(&self, i: usize) -> Option<Micros> {
        let (now, r) = (Micros(self.now), &self.regions[i]);
        let division = r.local.division(0).unwrap();
        let bucket = r.store.peek(&r.params, now);
        let sight =
            ObservedBucket { fits: false, level: bucket.level(), rate: bucket.rate(), cap: bucket.cap() };
        let raft_time = r.local.raft_time() + (now - Micros(r.seen_at));
        let level = r.local.reach(0, BUCKET, raft_time, RegionId(i as u16)).level();
        retry_after(self.cost, sight, Some(PoolEstimate::new(division, r.share, level, r.rtt)))
    }

    fn take(&mut self, i: usize) -> bool {
        let (now, cost, count) = (Micros(self.now), self.cost, self.regions.len());
        let r = &mut self.regions[i];
        let admitted = r.store.take(&r.params, cost, now);
        if admitted {
            let slot = (self.now / (100 * MS)) as usize;
            self.admitted.resize(self.admitted.len().max(slot + 1), vec![]);
            self.admitted[slot].resize(count, 0);
            self.admitted[slot][i] += cost.floor();
            self.meter.add(cost, self.limit.0, now);
            let level = self.meter.level(self.limit.0, now);
            assert!(level <= self.limit.1 + Tokens(10), "{level:?} admitted in a window");
        }
        admitted
    }

    /// The pool's level on the leader, and the total tokens in the pool, in regions and in transit.
    fn held(&self) -> (Tokens, Tokens) {
        let now = Micros(self.now);
        let newest = &self.regions[0].local;
        let pool = newest.free(0, BUCKET, now.discount(DRIFT_PPM));
        let in_region = |(i, r): (usize, &Region)| {
            let record = newest.record(BUCKET, RegionId(i as u16));
            let in_transit = record.map_or(Tokens::ZERO, |record| r.borrower.unread(record));
            r.store.level(&r.params, now) + in_transit
        };
        (pool, pool + self.regions.iter().enumerate().map(in_region).sum::<Tokens>())
    }

    /// Gives requests at their deadline a last try.
    fn end_waits(&mut self, i: usize) {
        while self.regions[i].waiting.front().is_some_and(|first| first.until <= self.now) {
            let number = self.regions[i].waiting.pop_front().unwrap().number;
            let admitted = self.take(i);
            self.outcomes[number].admitted = admitted;
            self.outcomes[number].end = self.now;
            if !admitted {
                self.regions[i].queued += self.cost;
            }
        }
    }

    /// Retries all waiting requests. A failed one keeps waiting only if more tokens may arrive.
    fn retry_waiters(&mut self, i: usize) {
        for waiter in std::mem::take(&mut self.regions[i].waiting) {
            let admitted = self.take(i);
            let r = &mut self.regions[i];
            if !admitted && (r.request_state != RequestState::Idle || waiter.seen != r.installs) {
                r.waiting.push_back(Waiter { seen: r.installs, ..waiter });
                r.wake(self.now);
            } else {
                self.outcomes[waiter.number].admitted = admitted;
                self.outcomes[waiter.number].end = self.now;
            }
        }
    }

    fn renew(&mut self, i: usize) {
        let (r, region) = (&mut self.regions[i], RegionId(i as u16));
        if self.window.is_none() && self.now >= r.renews_at {
            let until = r.local.liveness(region, 1).map_or(0, |liveness| liveness.until.0);
            r.renews_at = self.now + if until > self.now { 3 * SECOND } else { 500 * MS };
            self.propose(i, renewal(region, Micros(self.now)));
        }
    }

    fn run_borrower(&mut self, i: usize) {
        let (now, region, r) = (Micros(self.now), RegionId(i as u16), &mut self.regions[i]);
        if r.next_run > self.now || self.now < r.ran_at + ROUND {
            return;
        }
        let decision = r.consider(region, self.cost, now);
        let Some(plan) = decision.plan else {
            if !decision.keeps_waiting {
                r.request_state = RequestState::Idle;
            }
            if !decision.keeps_waiting || decision.has_refilled {
                self.retry_waiters(i);
            }
            return;
        };
        r.request_state = RequestState::InFlight;
        r.next_run = self.now;
        let store = r.store.prepare(&r.params, &plan, r.borrower.next_seq(), now);
        let context = RequestContext {
            region,
            epoch: r.local.epoch(region).0,
            policy: 0,
            bucket: BUCKET,
            window_start: self.window.map_or(Micros::ZERO, |window| window.start),
            leases_stay: true,
            share: r.share,
            now,
            store_now: now,
            seen: Stamp { term: r.local.term(), raft_time: r.local.raft_time() },
            age: now - Micros(r.seen_at),
        };
        let op = r.borrower.request(&plan, &store, &context);
        self.lease_requests += 1;
        self.bytes += postcard::to_stdvec(&op).unwrap().len();
        if std::env::var("VERBOSE").is_ok() {
            eprintln!("{:8} r{i} sends {plan:?} after {store:?}", self.now);
        }
        self.propose(i, op);
    }

    fn propose(&mut self, i: usize, op: Op) {
        if self.partitioned != Some(i) && self.mute != Some(i) {
            self.at(self.now + self.rtt[i][0] * MS / 2 + 300, Event::Arrive(op));
        }
    }

    fn at(&mut self, time: i64, event: Event) {
        self.queued += 1;
        self.queue.insert(Earliest((time, self.queued)), event);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrive(op) => {
                if self.open.is_empty() {
                    self.at(self.now + BATCH, Event::Flush);
                }
                self.open.push(op);
            }
            Event::Flush => {
                let raft_time = Micros(self.now).discount(DRIFT_PPM);
                let entry = Entry {
                    stamp: Stamp { term: self.term, raft_time },
                    ops: std::mem::take(&mut self.open),
                };
                let mut rtts: Vec<i64> = self.rtt[0].clone();
                rtts.sort_unstable();
                self.at(self.now + rtts[rtts.len() / 2] * MS, Event::Commit(entry));
            }
            Event::Commit(entry) => {
                self.entries += 1;
                for i in 0..self.regions.len() {
                    if self.partitioned == Some(i) {
                        self.undelivered.push((i, entry.clone()));
                    } else {
                        self.at(self.now + self.rtt[0][i] * MS / 2, Event::Learn(i, entry.clone()));
                    }
                }
            }
            Event::Learn(i, entry) => self.learn(i, &entry),
        }
    }

    fn learn(&mut self, i: usize, entry: &Entry) {
        let now = Micros(self.now);
        let r = &mut self.regions[i];
        let installed = r.apply(i, entry, now);
        if installed {
            self.retry_waiters(i);
        }
    }

    /// Ends the partition. An empty entry follows, as it would after the election that a returning region
    /// triggers.
    pub fn heal(&mut self) {
        self.partitioned = None;
        self.at(self.now + SECOND, Event::Flush);
        for (i, entry) in std::mem::take(&mut self.undelivered) {
            self.at(self.now + self.rtt[0][i] * MS / 2, Event::Learn(i, entry));
        }
    }

    /// Corrects the quota to `left` tokens and makes that the meter's new bound.
    pub fn set_left(&mut self, left: i64) {
        let now = Micros(self.now);
        let connected =
            (0_u16..).zip(&self.regions).filter(|(i, _)| self.partitioned != Some(usize::from(*i)));
        let spent = connected.map(|(i, r)| {
            let (region, bucket) = (RegionId(i), r.store.peek(&r.params, now));
            (region, r.local.epoch(region).0, bucket.cap() - bucket.level())
        });
        let (by, reason) = ("operator".to_owned(), "a test".to_owned());
        let set = SetBucket {
            reset: ResetBucket { policy: 0, bucket: BUCKET, by, reason },
            start: self.window.map(|window| window.start),
            left: Some(Tokens::whole(left)),
            spent: spent.collect(),
        };
        self.meter.empty();
        self.limit.1 = Tokens::whole(left);
        self.at(self.now, Event::Arrive(Op::SetBucket(set)));
    }

    /// The tokens admitted during an interval, in one region or all.
    pub fn count(&self, from: Micros, to: Micros, region: Option<usize>) -> i64 {
        let slots =
            self.admitted.iter().take((to.0 / (100 * MS)) as usize).skip((from.0 / (100 * MS)) as usize);
        slots
            .flat_map(|s| s.iter().enumerate())
            .filter(|(i, _)| region.is_none_or(|r| r == *i))
            .map(|(_, n)| n)
            .sum()
    }

    /// Utilisation during an interval, in thousandths of the limit's refill.
    pub fn used(&self, from: Micros, to: Micros) -> i64 {
        self.count(from, to, None) * 1_000 / self.limit.0.during(to - from).floor()
    }
}

fn renewal(region: RegionId, sent: Micros) -> Op {
    Op::RenewLiveness(RenewLiveness {
        region,
        nonce: 1,
        sent,
        length: LIVENESS_DEFAULT,
        distrusts_leases: false,
    })
}

pub fn strict(amount: u64, per: Unit, burst: u64) -> Policy {
    policy("p", amount, per, burst, Mode::Strict, Reserve::default())
}

/// The policy without reserves, so that every token can be spent in any region.
pub fn unreserved(policy: Policy) -> Policy {
    Policy { reserve: Reserve { rate: Fraction::NONE, burst: Fraction::NONE }, ..policy }
}

pub const fn s(seconds: i64) -> Micros {
    Micros::seconds(seconds)
}
