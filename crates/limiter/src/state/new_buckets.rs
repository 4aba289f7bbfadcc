//! Limits how many buckets callers create, per second and in total.
//!
//! Callers choose descriptor values, and with them the number of buckets. Each bucket costs a key in the
//! store and, under load, a demand entry and lease records. A bucket that the daemon has not seen recently
//! therefore costs one voucher. Vouchers refill at a steady rate, and callers share them fairly.
//!
//! Without a voucher, the limiter asks the store whether the bucket exists. If so, the request proceeds. If
//! not, it is denied with [`Reason::TooManyBuckets`] and leaves no state. This only denies, so it widens no
//! limit, and it does not affect existing buckets.
//!
//! A bucket that only a registered customer's key selects needs no voucher, because the number of customers
//! has its own limit. A customer's buckets with *further keys*, such as one for each of its users, may exceed
//! each cap within a [`KeyRoom`].
//!
//! [`Reason::TooManyBuckets`]: quorate_quota::verdict::Reason::TooManyBuckets

use super::room::{KeyRoom, RoomUser};
use crate::lock;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use tokio::time::Instant;

/// Vouchers accumulate for this long, to absorb a spike.
pub const BURST_SECONDS: u32 = 10;
/// The most callers with a budget of their own. Further callers share one.
const CALLERS_MAX: usize = 4_096;
/// A caller that brings no new bucket for this long loses its budget.
const IDLE: Micros = Micros::seconds(10);
/// One voucher in fixed point: at one voucher a second, one unit refills per microsecond.
const VOUCHER: i64 = 1_000_000;
/// The least time between warnings about refused buckets.
///
/// The log's repeat filter is not enough here. It formats and counts every event under one lock, and callers
/// control how many there are.
const WARN_EVERY: Micros = Micros::seconds(10);
/// Customers' buckets with further keys may exceed the cap on stored buckets by that cap divided by this.
/// They get no extra room once the store holds twice the cap.
const EXTRA_ROOM_DIVISOR: u64 = 4;
/// The least time for which a bucket beyond the cap counts against its customer's extra room. A lease may
/// keep the bucket in the store that long.
const ROOM_LASTS_MIN: Micros = Micros::seconds(3_600);
/// The sentinel for `None` in an atomic time.
const UNKNOWN: i64 = i64::MIN;

/// The configured limits on new buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewBucketConfig {
    /// The rate for all callers together. The burst is [`BURST_SECONDS`] times as large.
    pub per_second: u32,
    /// Only customers get new buckets while the store holds this many keys.
    pub stored_max: u64,
}

impl Default for NewBucketConfig {
    fn default() -> Self {
        Self { per_second: 50_000, stored_max: 4_000_000 }
    }
}

/// A caller's identity for fair sharing: a hash of its token name, certificate or address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Caller(u64);

impl Caller {
    /// The shared identity of all unidentified callers.
    pub const ANYONE: Self = Self(0);

    /// The caller that presents the token with this name.
    #[must_use]
    pub fn token(name: &str) -> Self {
        Self::of(b"token", name.as_bytes())
    }

    /// The caller that presents this DER certificate.
    #[must_use]
    pub fn certificate(der: &[u8]) -> Self {
        Self::of(b"certificate", der)
    }

    /// The caller at this address. For IPv6 the /64 network counts, because one machine can use any address
    /// in it.
    #[must_use]
    pub fn address(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(v4) => Self::of(b"v4", &v4.octets()),
            IpAddr::V6(v6) => Self::of(b"v6", v6.octets().first_chunk::<8>().unwrap_or(&[0; 8])),
        }
    }

    fn of(kind: &[u8], identity: &[u8]) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(kind).update(&[0]).update(identity);
        let mut id = [0; 8];
        hasher.finalize_xof().fill(&mut id);
        Self(u64::from_le_bytes(id))
    }
}

/// Why a caller gets no voucher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CreationRefusal {
    /// The store holds too many keys.
    Full,
    /// The caller has a voucher again after this time.
    TooFast(Micros),
}

/// The caps on new buckets and their current use, shared by all worker threads.
#[derive(Debug)]
pub struct NewBucketLimit {
    stored_max: AtomicU64,
    began: Instant,
    pub(crate) recent: RecentBuckets,
    budget: Mutex<CreationBudget>,
    stored: AtomicU64,
    /// When a full store will have room, on the daemon's clock.
    room_at: AtomicI64,
    /// How many new buckets the region's callers have asked for so far.
    brought: AtomicU64,
    /// The customers' extra room beyond the cap on the store's keys.
    beyond_cap: KeyRoom,
    /// The customers' extra room beyond the rate of new buckets.
    beyond_rate: KeyRoom,
    warned_at: AtomicI64,
}

impl NewBucketLimit {
    /// Starts with a full budget.
    #[must_use]
    pub fn new(limits: NewBucketConfig) -> Self {
        Self {
            stored_max: AtomicU64::new(limits.stored_max),
            began: Instant::now(),
            recent: RecentBuckets::default(),
            budget: Mutex::new(CreationBudget::new(limits.per_second)),
            stored: AtomicU64::new(0),
            room_at: AtomicI64::new(UNKNOWN),
            brought: AtomicU64::new(0),
            beyond_cap: KeyRoom::default(),
            beyond_rate: KeyRoom::default(),
            warned_at: AtomicI64::new(-WARN_EVERY.0),
        }
    }

    /// Sets this daemon's part of the region's limits.
    pub fn set_limits(&self, limits: NewBucketConfig) {
        self.stored_max.store(limits.stored_max, Ordering::Relaxed);
        lock(&self.budget).rate = limits.per_second.into();
    }

    /// The number of new buckets that callers have asked for since the last call, admitted or not.
    pub fn take_requested_buckets(&self) -> u64 {
        u64::try_from(std::mem::take(&mut lock(&self.budget).wanted)).unwrap_or(u64::MAX)
    }

    /// The number of new buckets that the callers of this daemon and its replicas have asked for so far.
    #[must_use]
    pub fn brought(&self) -> u64 {
        self.brought.load(Ordering::Relaxed)
    }

    /// Adds to the number of new buckets that callers have asked for, such as those that a replica reports.
    pub fn add_requested_buckets(&self, buckets: u64) {
        self.brought.fetch_add(buckets, Ordering::Relaxed);
    }

    /// Records after which time a full store will have room, if that is known. `Micros::MAX` means never.
    pub fn set_room_in(&self, wait: Option<Micros>) {
        self.room_at.store(wait.map_or(UNKNOWN, |wait| (clock::now() + wait).0), Ordering::Relaxed);
    }

    /// The time until a full store has room for new buckets, if known. See [`Self::set_room_in`].
    #[must_use]
    pub fn room_in(&self) -> Option<Micros> {
        match self.room_at.load(Ordering::Relaxed) {
            UNKNOWN => None,
            at if at == Micros::MAX.0 => Some(Micros::MAX),
            at => Some((Micros(at) - clock::now()).or_zero()),
        }
    }

    /// The cap on the store's keys.
    #[must_use]
    pub fn stored_max(&self) -> u64 {
        self.stored_max.load(Ordering::Relaxed)
    }

    /// Records the number of keys in the store.
    pub fn set_stored(&self, keys: u64) {
        self.stored.store(keys, Ordering::Relaxed);
    }

    /// The last known number of keys in the store.
    #[must_use]
    pub fn stored(&self) -> u64 {
        self.stored.load(Ordering::Relaxed)
    }

    /// Whether the store holds so many keys that only customers get new buckets.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.stored() >= self.stored_max.load(Ordering::Relaxed)
    }

    /// Whether the store holds nine tenths of the keys that make it full.
    #[must_use]
    pub fn is_nearly_full(&self) -> bool {
        let most = self.stored_max.load(Ordering::Relaxed);
        self.stored() >= most - most / 10
    }

    /// Whether the store holds half of the keys that make it full.
    #[must_use]
    pub fn is_half_full(&self) -> bool {
        self.stored() >= self.stored_max.load(Ordering::Relaxed) / 2
    }

    pub(crate) fn now(&self) -> Micros {
        Micros::from_duration(self.began.elapsed())
    }

    /// Takes one voucher per bucket, or none.
    pub(crate) fn take_vouchers(
        &self,
        caller: Caller,
        buckets: usize,
        now: Micros,
    ) -> Result<(), CreationRefusal> {
        if self.is_full() {
            return Err(CreationRefusal::Full);
        }
        self.add_requested_buckets(u64::try_from(buckets).unwrap_or(0));
        let mut budget = lock(&self.budget);
        budget.wanted = budget.wanted.saturating_add(buckets);
        if budget.take(caller, buckets, now) {
            Ok(())
        } else {
            Err(CreationRefusal::TooFast(budget.time_for(buckets)))
        }
    }

    /// Admits a customer's bucket with further keys despite a `refusal`, from the extra room beyond the cap
    /// that refused it. The bucket `lasts` this long, and `daemons` is the number of daemons that share the
    /// store. See [`KeyRoom::take`].
    pub(crate) fn take_extra_bucket_room(
        &self,
        refusal: CreationRefusal,
        (room_user, daemons): (RoomUser, usize),
        lasts: Micros,
        now: Micros,
    ) -> Result<(), Micros> {
        if refusal == CreationRefusal::Full {
            let room = if self.stored() / 2 < self.stored_max() {
                self.stored_max() / EXTRA_ROOM_DIVISOR
            } else {
                0
            };
            let size = usize::try_from(room).unwrap_or(usize::MAX) / daemons.max(1);
            return self.beyond_cap.take(room_user, size, lasts.max(ROOM_LASTS_MIN), now);
        }
        let burst = usize::try_from(lock(&self.budget).cap() / VOUCHER).unwrap_or(usize::MAX);
        self.beyond_rate.take(room_user, burst, Micros::seconds(BURST_SECONDS.into()), now)
    }

    /// The time until a `refusal` ends, if ever. If the lifetime of the store's keys could not be sampled,
    /// assumes that they last as long as the refused bucket (`lasts`).
    pub(crate) fn wait(&self, refusal: CreationRefusal, lasts: Micros) -> Option<Micros> {
        match refusal {
            CreationRefusal::TooFast(wait) => Some(wait),
            CreationRefusal::Full => Some(self.room_in().unwrap_or(lasts)).filter(|wait| *wait < Micros::MAX),
        }
    }

    pub(crate) fn warn_refused(&self, now: Micros) {
        let last = self.warned_at.load(Ordering::Relaxed);
        let due = now.0.saturating_sub(last) >= WARN_EVERY.0;
        let won =
            due && self.warned_at.compare_exchange(last, now.0, Ordering::Relaxed, Ordering::Relaxed).is_ok();
        if won && self.is_full() {
            let (stored, max) = (self.stored(), self.stored_max.load(Ordering::Relaxed));
            quorate_logging::warn!(
                stored,
                max,
                "requests for new buckets are denied: the store has reached caller_limits.buckets"
            );
        } else if won {
            let a_second = lock(&self.budget).rate;
            quorate_logging::warn!(
                a_second,
                "requests for new buckets are denied: a caller exceeds its share of caller_limits.new_buckets_per_second"
            );
        }
    }
}

/// A token bucket of vouchers, shared fairly between callers.
///
/// Any caller may use the upper half. The lower half is divided between the `n` active callers, and each part
/// refills at `1/n` of the rate. A caller that needs at most `1/n` is thus always served, and the others get
/// what it leaves.
#[derive(Debug)]
struct CreationBudget {
    rate: i64,
    level: i64,
    at: Micros,
    callers: HashMap<Caller, CallerBudget>,
    swept: Micros,
    /// The number of new buckets that callers have asked for since the last `take_requested_buckets`.
    wanted: usize,
}

#[derive(Clone, Copy, Debug)]
struct CallerBudget {
    level: i64,
    at: Micros,
}

impl CreationBudget {
    fn new(per_second: u32) -> Self {
        let (rate, callers) = (i64::from(per_second), HashMap::new());
        let mut budget = Self { rate, level: 0, at: Micros::ZERO, callers, swept: Micros::ZERO, wanted: 0 };
        budget.level = budget.cap();
        budget
    }

    fn cap(&self) -> i64 {
        self.rate.saturating_mul(i64::from(BURST_SECONDS)).saturating_mul(VOUCHER)
    }

    /// Takes `count` vouchers, or none.
    fn take(&mut self, caller: Caller, count: usize, now: Micros) -> bool {
        self.sweep(now);
        let (rate, cap) = (self.rate, self.cap());
        self.level = refilled(self.level, rate, now - self.at, cap);
        self.at = self.at.max(now);
        let caller = if self.callers.len() < CALLERS_MAX || self.callers.contains_key(&caller) {
            caller
        } else {
            Caller::ANYONE
        };
        self.callers.entry(caller).or_insert(CallerBudget { level: 0, at: now });
        let n = i64::try_from(self.callers.len()).unwrap_or(i64::MAX);
        let Some(own) = self.callers.get_mut(&caller) else { return false };
        // Round down, so that the callers' budgets do not grow faster than the total.
        let grown = rate.saturating_mul((now - own.at).or_zero().0) / n;
        own.level = own.level.saturating_add(grown).min(cap / 2 / n);
        own.at = own.at.max(now);
        let need = i64::try_from(count).unwrap_or(i64::MAX).saturating_mul(VOUCHER);
        if own.level >= need && self.level >= need {
            own.level -= need;
        } else if self.level.saturating_sub(need) < cap / 2 {
            return false;
        }
        self.level -= need;
        true
    }

    /// The time in which each caller's own part gains `count` vouchers.
    fn time_for(&self, count: usize) -> Micros {
        let parts = i64::try_from(count.saturating_mul(self.callers.len())).unwrap_or(i64::MAX);
        Micros(VOUCHER).mul_div(parts, self.rate.max(1))
    }

    fn sweep(&mut self, now: Micros) {
        if now - self.swept >= Micros::seconds(1) {
            self.callers.retain(|_, own| now - own.at < IDLE);
            self.swept = now;
        }
    }
}

fn refilled(level: i64, rate: i64, time: Micros, cap: i64) -> i64 {
    level.saturating_add(rate.saturating_mul(time.or_zero().0)).min(cap)
}

/// A set-associative cache of about the last million buckets that this daemon has seen. An evicted bucket
/// counts as new again, which only costs another voucher.
#[derive(Debug)]
pub(crate) struct RecentBuckets {
    chunks: Vec<OnceLock<Box<[AtomicU64]>>>,
}

/// Slots per set.
const WAYS: usize = 4;
const CHUNKS: usize = 64;
/// Slots per chunk. Chunks are allocated on first use, and all 64 take 8 MiB.
const SLOTS: usize = 1 << 14;

impl Default for RecentBuckets {
    fn default() -> Self {
        Self { chunks: (0..CHUNKS).map(|_| OnceLock::new()).collect() }
    }
}

impl RecentBuckets {
    pub(crate) fn contains(&self, bucket: &BucketId, now: Micros) -> bool {
        let (slots, fingerprint) = self.slots(bucket);
        for slot in slots {
            let entry = slot.load(Ordering::Relaxed);
            if entry >> 16 == fingerprint {
                let fresh = fingerprint << 16 | minute(now);
                if entry != fresh {
                    slot.store(fresh, Ordering::Relaxed);
                }
                return true;
            }
        }
        false
    }

    /// Adds a bucket, and evicts the least recently seen bucket of its set.
    pub(crate) fn insert(&self, bucket: &BucketId, now: Micros) {
        let (slots, fingerprint) = self.slots(bucket);
        let age = |slot: &&AtomicU64| match slot.load(Ordering::Relaxed) {
            0 => u64::MAX,
            entry => minute(now).wrapping_sub(entry) & 0xffff,
        };
        if let Some(oldest) = slots.iter().max_by_key(age) {
            oldest.store(fingerprint << 16 | minute(now), Ordering::Relaxed);
        }
    }

    /// A bucket's set, and its non-zero 48-bit fingerprint.
    fn slots(&self, bucket: &BucketId) -> (&[AtomicU64], u64) {
        let id = u128::from_le_bytes(bucket.0);
        let at = |shift: u32, size: usize| usize::try_from(id >> shift & 0xffff).unwrap_or(0) % size;
        let fingerprint = u64::try_from(id >> 64 & 0xffff_ffff_ffff).unwrap_or(0) | 1;
        let Some(chunk) = self.chunks.get(at(0, CHUNKS)) else { return (&[], fingerprint) };
        let chunk = chunk.get_or_init(|| (0..SLOTS).map(|_| AtomicU64::new(0)).collect());
        let first = at(16, SLOTS / WAYS) * WAYS;
        (chunk.get(first..first + WAYS).unwrap_or(&[]), fingerprint)
    }
}

/// The low 16 bits of the current minute.
fn minute(now: Micros) -> u64 {
    u64::try_from(now.0 / Micros::seconds(60).0).unwrap_or(0) & 0xffff
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Caller = Caller(1);
    const B: Caller = Caller(2);

    /// The vouchers that each caller gets in a minute, given how many it wants per millisecond.
    fn vouchers_in_a_minute(budget: &mut CreationBudget, wants: &[(Caller, usize)]) -> Vec<usize> {
        let mut got = vec![0; wants.len()];
        for ms in 1..=60_000 {
            for (got, (caller, want)) in got.iter_mut().zip(wants) {
                *got += (0..*want).filter(|_| budget.take(*caller, 1, Micros::millis(ms))).count();
            }
        }
        got
    }

    #[test]
    fn a_single_caller_gets_the_whole_rate() {
        let mut budget = CreationBudget::new(100);
        let got = vouchers_in_a_minute(&mut budget, &[(A, 3)]);
        // The common half, the caller's part of the other half, and a minute's refill.
        assert!((6_400..=7_000).contains(&got[0]), "{got:?}");
    }

    #[test]
    fn a_greedy_caller_does_not_starve_a_modest_one() {
        let mut budget = CreationBudget::new(2_000);
        // B wants exactly half of the rate, and A far more than the rest.
        let got = vouchers_in_a_minute(&mut budget, &[(A, 9), (B, 1)]);
        assert!(got[1] >= 59_900, "{got:?}");
        assert!(got[0] >= 59_900, "the greedy caller gets the rest: {got:?}");
        assert!(got.iter().sum::<usize>() <= 2_000 * 70, "{got:?}");
    }

    #[test]
    fn a_late_caller_gets_its_share() {
        let mut budget = CreationBudget::new(1_000);
        let greedy = |budget: &mut CreationBudget, ms| {
            for _ in 0..100 {
                budget.take(A, 1, Micros::millis(ms));
            }
        };
        (1..20_000).for_each(|ms| greedy(&mut budget, ms));
        let mut got = 0;
        for ms in 20_000..21_000 {
            greedy(&mut budget, ms);
            // 400 a second is less than half of the rate.
            got += usize::from(ms % 5 < 2 && budget.take(B, 1, Micros::millis(ms)));
        }
        assert!(got >= 395, "{got}");
    }

    #[test]
    fn excess_callers_share_one_budget() {
        let mut budget = CreationBudget::new(10);
        for caller in 1..100_000 {
            budget.take(Caller(caller), 1, Micros::ZERO);
        }
        assert!(budget.callers.len() <= CALLERS_MAX + 1, "{}", budget.callers.len());
        budget.take(A, 1, Micros::seconds(60));
        assert_eq!(budget.callers.len(), 1, "idle callers are dropped");
    }

    #[test]
    fn vouchers_are_taken_all_or_none() {
        let mut budget = CreationBudget::new(10);
        assert!(!budget.take(A, 51, Micros::ZERO), "a new caller gets only the common half");
        assert!(budget.take(A, 50, Micros::ZERO));
        assert!(!budget.take(A, 1, Micros::ZERO));
        assert!(budget.take(A, 1, Micros::millis(100)));
    }

    #[test]
    fn a_caller_has_a_voucher_at_the_time_that_it_was_told() {
        let limit = NewBucketLimit::new(NewBucketConfig { per_second: 1, stored_max: 9 });
        let drain = |caller, now| (0..99).find_map(|_| limit.take_vouchers(caller, 1, now).err());
        drain(A, Micros::ZERO);
        let wait = limit.wait(drain(B, Micros::ZERO).unwrap(), Micros::ZERO).unwrap();
        assert_eq!(wait, Micros::seconds(2));
        drain(A, wait);
        assert_eq!(limit.take_vouchers(B, 1, wait), Ok(()));
    }

    /// A cheap stand-in for a hash.
    fn id(n: u64) -> BucketId {
        let wide = (u128::from(n) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        BucketId((wide ^ wide >> 61).to_le_bytes())
    }

    #[test]
    fn recently_seen_buckets_stay_cached() {
        let recent = RecentBuckets::default();
        let (early, late) = (Micros::seconds(600), Micros::seconds(1_200));
        (0..300_000).for_each(|n| recent.insert(&id(n), early));
        let kept = (0..300_000).filter(|n| recent.contains(&id(*n), early)).count();
        assert!(kept > 290_000, "{kept}");
        assert_eq!((300_000..400_000).filter(|n| recent.contains(&id(*n), early)).count(), 0);
        // Buckets that are seen again survive an influx of others.
        let regulars: Vec<u64> = (0..1_000).filter(|n| recent.contains(&id(*n), late)).collect();
        (400_000..700_000).for_each(|n| recent.insert(&id(n), late));
        let stayed = regulars.iter().filter(|n| recent.contains(&id(**n), late)).count();
        assert!(stayed * 100 > regulars.len() * 95, "{stayed} of {}", regulars.len());
    }

    #[test]
    fn callers_are_identified_by_ipv4_address_or_ipv6_network() {
        let address = |text: &str| Caller::address(text.parse().unwrap());
        assert_eq!(address("127.0.0.1"), address("::ffff:127.0.0.1"));
        assert_ne!(address("127.0.0.1"), address("127.0.0.2"));
        assert_eq!(address("2001:db8::1"), address("2001:db8::ffff:2"));
        assert_ne!(address("2001:db8::1"), address("2001:db8:0:1::1"));
        assert_ne!(Caller::token("a"), Caller::certificate(b"a"));
    }
}
