//! Sends the same calls to Redis and to the embedded store, with many buckets and over hours.
//!
//! The other traces have few buckets, and nothing expires in them. Here each store evicts in its own way and
//! at its own times, and no answer may show that.

use super::trace::Trace;
use super::{Scripts, Server, TEST_CLOCK, seeds};
use crate::memory::MemoryStore;
use crate::redis::checkpoint::{ClockCheckpoint, MachineClocks};
use crate::redis::wire::{self, CallOptions, TakeBatch};
use crate::{
    Charge, CountCharge, Install, KeptLease, Prepare, Session, SessionState, Store, Take, TakeCharge,
};
use fred::prelude::*;
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{
    AbsentBucket, BucketId, DebtRule, Incarnation, Lease, LeaseEnd, Liveness, RateAndBurst, ReserveShape,
    ShrinkTarget, SlotExpiry, StoreWindow,
};
use quorate_quota::counted::{Allowance, CountAction, CountKind, PermitId};
use rand::Rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

const SEEDS: u64 = 6;
/// In this trace, a read meets a lease whose liveness has been renewed since its last write.
const READS_ENDED_LEASE: u64 = 40;
const STEPS: usize = 1_500;
/// Of each kind.
const TENANTS: u8 = 50;
/// The embedded store sweeps each shard by itself, so the buckets crowd into few.
const SHARDS: u8 = 3;
const QUOTA_WINDOW: Micros = Micros::seconds(120);
const LIVENESS: Micros = Micros::seconds(12);

/// Makes keys expire by the test's clock, and counts those that do.
const EXPIRY: &str = "
local real = redis
for _, key in ipairs(real.call('ZRANGEBYSCORE', 'deadlines', '-inf', string.format('%.0f', TIME))) do
  real.call('ZREM', 'deadlines', key)
  real.call('INCRBY', 'expired', real.call('DEL', key))
end
local function expire(key, ms)
  real.call('ZADD', 'deadlines', string.format('%.0f', TIME + ms * 1000), key)
end
local redis = { pcall = real.pcall }
function redis.call(command, key, ...)
  local args = { ... }
  if command == 'PSETEX' then
    expire(key, args[1])
    return real.call('SET', key, args[2])
  elseif command == 'SET' and args[2] == 'PX' then
    expire(key, args[3])
    return real.call('SET', key, args[1])
  elseif command == 'PEXPIRE' then
    expire(key, args[1])
    return 1
  end
  return real.call(command, key, ...)
end
";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Rate,
    Slots,
    Quota,
    Counted(CountKind),
}

const KINDS: [Kind; 6] = [
    Kind::Rate,
    Kind::Slots,
    Kind::Quota,
    Kind::Counted(CountKind::Counters),
    Kind::Counted(CountKind::Log),
    Kind::Counted(CountKind::Permits),
];

/// One tenant's limit of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Limit {
    kind: usize,
    tenant: u8,
}

impl Limit {
    fn size(self) -> i64 {
        1 + i64::from(self.tenant % 5)
    }

    fn span(self) -> Micros {
        Micros::seconds([5, 60, 900][usize::from(self.tenant / SHARDS % 3)])
    }

    fn id(self, window: i64) -> BucketId {
        let mut id = [self.tenant % SHARDS, self.tenant, u8::try_from(self.kind).unwrap()].to_vec();
        id.extend(window.to_le_bytes());
        id.resize(16, 0);
        BucketId(id.try_into().unwrap())
    }

    fn bucket(self, now: Micros) -> (BucketId, ReserveShape, AbsentBucket) {
        let (cap, span) = (Tokens::whole(self.size()), self.span());
        match KINDS[self.kind] {
            Kind::Slots => {
                let slide = SlotExpiry { span, grain: span.mul_div(1, 60) };
                (self.id(0), ReserveShape::sliding(slide, Tokens(self.size())), AbsentBucket::Full)
            }
            Kind::Quota => {
                let start = Micros(now.0 - now.0 % QUOTA_WINDOW.0);
                let window = StoreWindow::between(start, start + QUOTA_WINDOW);
                (self.id(start.0), ReserveShape::windowed(cap), AbsentBucket::Window(window))
            }
            _ => (self.id(0), ReserveShape::refilling(self.rate(), cap), AbsentBucket::Full),
        }
    }

    fn rate(self) -> Rate {
        Rate::per_second(self.size()).mul_div(Micros::seconds(1).0, self.span().0)
    }

    /// Slots count whole tokens.
    fn tokens(self, whole: i64) -> Tokens {
        if KINDS[self.kind] == Kind::Slots { Tokens(whole) } else { Tokens::whole(whole) }
    }
}

struct Crowd<'a> {
    redis: Trace<'a>,
    memory: MemoryStore,
    session: Session,
    clock: Arc<AtomicI64>,
    liveness: Liveness,
    permits: Vec<(Limit, PermitId)>,
    /// Requests denied and allowed.
    decisions: [u64; 2],
    /// How often the embedded store was seen to shrink.
    sweeps: u64,
}

impl<'a> Crowd<'a> {
    async fn begin(client: &'a Client, scripts: &'a Scripts, seed: u64) -> Self {
        let _: () = client.flushall(false).await.unwrap();
        let mut redis = Trace::begin(client, scripts, seed).await;
        let clock = Arc::new(AtomicI64::new(redis.now));
        let time = Arc::clone(&clock);
        let memory = MemoryStore::new(move || Micros(time.load(Ordering::SeqCst)));
        let SessionState::Attached(session) = *memory.session().borrow() else { unreachable!() };
        // Every third begins with data loss.
        if !seed.is_multiple_of(3) {
            memory.mark_full(session).unwrap();
        }
        redis.model.dataset_origin = memory.dataset_origin();
        redis.write_meta().await;
        let liveness = Liveness::new(Incarnation::numbered(1), Micros::ZERO);
        Self { redis, memory, session, clock, liveness, permits: Vec::new(), decisions: [0; 2], sweeps: 0 }
    }

    fn now(&self) -> Micros {
        Micros(self.redis.now)
    }

    fn time_range(&self) -> (Micros, Micros) {
        (self.now(), self.now())
    }

    async fn step(&mut self) {
        let longest_ms = match self.redis.rng.random_range(0..200) {
            0 => 4_000_000,
            1..6 => 90_000,
            _ => 1_500,
        };
        self.redis.now += Micros::millis(self.redis.rng.random_range(0..longest_ms)).0;
        self.clock.store(self.redis.now, Ordering::SeqCst);
        let _: () =
            self.redis.client.set("now", self.redis.now.to_string(), None, None, false).await.unwrap();
        let before = self.stored().await;
        match self.redis.rng.random_range(0..20) {
            0..3 => self.renew().await,
            3..6 => self.lease().await,
            6 => self.return_permit().await,
            // The console and the lease loop read many buckets at once.
            7 | 8 => self.request(24, 0..1).await,
            _ => self.request(3, -1..3).await,
        }
        self.sweeps += u64::from(self.stored().await < before);
    }

    async fn stored(&self) -> u64 {
        self.memory.contains(Vec::new()).await.unwrap().0
    }

    /// Low numbers are frequent, so some tenants are busy and others come back after their keys have gone.
    fn limit(&mut self, kinds: usize) -> Limit {
        let rng = &mut self.redis.rng;
        let most = rng.random_range(1..=TENANTS);
        Limit { kind: rng.random_range(0..kinds), tenant: rng.random_range(0..most) }
    }

    async fn request(&mut self, limits_max: usize, costs: std::ops::Range<i64>) {
        let (mut limits, mut charges) = (Vec::new(), Vec::new());
        for _ in 0..self.redis.rng.random_range(1..=limits_max) {
            let (limit, cost) = (self.limit(KINDS.len()), self.redis.rng.random_range(costs.clone()));
            if limits.contains(&limit) {
                continue;
            }
            limits.push(limit);
            charges.push(match KINDS[limit.kind] {
                Kind::Counted(CountKind::Permits) if cost > 0 => {
                    let permit = PermitId(self.redis.rng.random());
                    self.permits.push((limit, permit));
                    self.charge(limit, 1, CountAction::Acquire(permit))
                }
                Kind::Counted(CountKind::Permits) => self.charge(limit, 0, CountAction::Count),
                _ => self.charge(limit, cost, CountAction::Count),
            });
        }
        self.take(Take::of(charges)).await;
    }

    async fn return_permit(&mut self) {
        let Some((limit, permit)) = self.permits.pop() else { return };
        let action = if self.redis.rng.random() { CountAction::Release } else { CountAction::Renew };
        self.take(Take::of([self.charge(limit, 1, action(permit))])).await;
    }

    fn charge(&self, limit: Limit, cost: i64, action: CountAction) -> Charge {
        let (cost, enforce) = (limit.tokens(cost), true);
        let Kind::Counted(kind) = KINDS[limit.kind] else {
            let (bucket, shape, initial) = limit.bucket(self.now());
            return Charge::Bucket(TakeCharge {
                bucket,
                shape,
                initial,
                cost,
                enforce,
                debt: DebtRule::default(),
            });
        };
        let allowance = Allowance { limit: limit.size(), span: limit.span(), ..Allowance::default() };
        Charge::Count(CountCharge {
            bucket: limit.id(0),
            kind,
            allowance,
            cost,
            action,
            enforce,
            debt_max: None,
        })
    }

    async fn take(&mut self, mut take: Take) {
        let has_counts = take.charges.iter().any(|charge| charge.as_bucket().is_none());
        let mut batch = if has_counts { TakeBatch::counted() } else { TakeBatch::default() };
        assert!(batch.push(&take));
        let (_, call, layout) = batch.into_call(&self.redis.keys, self.time_range(), CallOptions::default());
        let script = if has_counts { &self.redis.scripts.take_counts } else { &self.redis.scripts.take };
        let expected =
            wire::decode_take(self.redis.run(script, call).await.unwrap(), &layout).unwrap().remove(0);
        // The embedded store takes a window's times on the daemon's clock.
        for charge in &mut take.charges {
            if let Charge::Bucket(charge) = charge {
                charge.initial = charge.initial.on_store_clock(clock::now() - self.now());
            }
        }
        let taken = self.memory.take(take.clone()).await.unwrap();
        for (charge, (found, expected)) in
            take.charges.iter().zip(taken.outcomes.iter().zip(&expected.outcomes))
        {
            assert_eq!(found, expected, "the embedded store and Redis, on {charge:?} at {:?}", self.now());
        }
        assert_eq!(taken.allowed, expected.allowed, "{take:?}");
        self.decisions[usize::from(taken.allowed)] += 1;
    }

    /// Begins a new incarnation if the liveness has lapsed.
    async fn renew(&mut self) {
        let (has_lapsed, incarnation) = (self.liveness.until <= self.now(), self.liveness.incarnation);
        self.liveness = Liveness {
            incarnation: if has_lapsed { incarnation.next() } else { incarnation },
            until: self.now() + LIVENESS,
            first_kept_incarnation: Some(Incarnation::numbered(1)),
        };
        let checkpoint = ClockCheckpoint::new(MachineClocks::read(), self.time_range(), Micros::ZERO);
        let call = self.redis.keys.renew((self.time_range(), checkpoint), Some(self.liveness));
        wire::decode_time(self.redis.run(&self.redis.scripts.renew, call).await.unwrap()).unwrap();
        self.memory.renew(self.session, Some(self.liveness)).unwrap();
    }

    /// Returns the lease of a token bucket or of slots, and mostly installs another.
    async fn lease(&mut self) {
        let limit = self.limit(2);
        let (bucket, shape, initial) = limit.bucket(self.now());
        self.redis.seq += 1;
        let (seq, keys, scripts) = (self.redis.seq, &self.redis.keys, self.redis.scripts);
        let prepares =
            vec![Prepare { bucket, shape, initial, seq, keep: KeptLease::Lease(ShrinkTarget::RESERVE) }];
        let answer = self.redis.run(&scripts.prepare, keys.prepare(self.time_range(), &prepares));
        let expected = wire::decode_prepare(answer.await.unwrap(), 1).unwrap();
        assert_eq!(self.memory.prepare(prepares).await.unwrap(), expected, "{limit:?}");
        if self.redis.rng.random_bool(0.3) {
            return;
        }
        let (burst, is_rate) = (limit.tokens(4), KINDS[limit.kind] == Kind::Rate);
        let (rate, granted) = if is_rate { (limit.rate(), limit.tokens(2)) } else { Default::default() };
        let kept = if self.redis.rng.random() {
            RateAndBurst { rate, burst: limit.tokens(1) }
        } else {
            RateAndBurst::NONE
        };
        let end = LeaseEnd::WithLiveness(self.liveness);
        let lease = Lease { seq, push: 0, granted, burst, rate, end, kept };
        let installs = vec![Install { bucket, shape, initial, lease, permits: None }];
        let answer = self.redis.run(&scripts.install, keys.install(self.time_range(), &installs)).await;
        let expected = wire::decode_install(answer.unwrap(), 1).unwrap();
        assert_eq!(self.memory.install(installs).await.unwrap(), expected, "{limit:?}");
    }
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn both_stores_give_the_same_answers_while_they_sweep_and_expire() {
    let (_server, client) = Server::start().await;
    let scripts = Scripts::with_clock(&format!("{TEST_CLOCK}{EXPIRY}"));
    // Times are converted through the daemon's clock, which must not move meanwhile.
    clock::simulate(Some(clock::ClockReading::default()));
    for seed in seeds(SEEDS).chain([READS_ENDED_LEASE]) {
        let mut crowd = Crowd::begin(&client, &scripts, seed).await;
        println!("seed {seed}");
        for _ in 0..STEPS {
            crowd.step().await;
        }
        let expired: u64 = client.get("expired").await.unwrap();
        let (sweeps, [denied, allowed]) = (crowd.sweeps, crowd.decisions);
        let seen = [expired, sweeps, denied, allowed];
        assert!(seen.iter().all(|count| *count >= 100), "expired, swept, denied and allowed: {seen:?}");
    }
}
