//! One simulated region: a pool, the real [`Borrower`], and a single-bucket store.

use crate::leases::borrower::{Borrower, Decision, Kind, Situation};
use crate::pool::tests::support::{BucketParams, StoreBucket};
use crate::pool::*;
use crate::quota::amount::{DRIFT_PPM, Micros, Tokens};
use crate::quota::bucket::{BucketId, Generation, InitialLevel, Liveness, ReserveShape};
use crate::quota::calendar::Window;
use crate::quota::policy::Share;
use std::collections::VecDeque;

pub const BUCKET: BucketId = BucketId([1; 16]);

pub struct Region {
    pub local: Pool,
    pub(super) seen_at: i64,
    pub(super) borrower: Borrower,
    pub(super) store: StoreBucket,
    pub(super) params: BucketParams,
    pub(super) share: Share,
    pub(super) offered: Tokens,
    pub(super) queued: Tokens,
    pub(super) next_run: i64,
    pub(super) rtt: Micros,
    pub(super) waiting: VecDeque<Waiter>,
    pub(super) request_state: RequestState,
    pub(super) installs: u64,
    pub(super) low_water: Tokens,
    /// When the borrower last ran.
    pub(super) ran_at: i64,
    pub(super) renews_at: i64,
}

/// The progress of a lease request, modelled on the limiter's.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestState {
    Idle,
    Woken,
    InFlight,
}

/// A caller's request that waits for a lease, modelled on the limiter's.
pub(super) struct Waiter {
    pub(super) number: usize,
    pub(super) until: i64,
    pub(super) seen: u64,
}

impl Region {
    pub(super) fn new(pool: &Pool, i: usize, window: Option<Window>) -> Self {
        let share = pool.usable_reserve(0, RegionId(i as u16)).unwrap();
        let shape = match window {
            Some(_) => ReserveShape::windowed(share.cap()),
            None => ReserveShape { rate: share.rate.discount(DRIFT_PPM), cap: share.cap() },
        };
        let initial = window.map(InitialLevel::of_window);
        let generation = Generation { start: Micros(0), full: true, loans_known: true };
        Self {
            local: pool.clone(),
            seen_at: 0,
            borrower: Borrower::new(Micros(0)),
            store: StoreBucket::default(),
            params: BucketParams { shape, initial, generation, session: 1, liveness: None },
            share,
            offered: Tokens::ZERO,
            queued: Tokens::ZERO,
            next_run: 0,
            rtt: Micros::millis(200),
            waiting: VecDeque::new(),
            request_state: RequestState::Idle,
            installs: 0,
            low_water: share.cap().percent(50),
            ran_at: i64::MIN / 2,
            renews_at: 0,
        }
    }

    pub(super) fn wake(&mut self, now: i64) {
        if self.request_state == RequestState::Idle {
            self.request_state = RequestState::Woken;
            self.next_run = now;
        }
    }

    pub(super) fn consider(&mut self, region: RegionId, cost: Tokens, now: Micros) -> Decision {
        let offered = std::mem::take(&mut self.offered);
        self.borrower.observe(now, offered, cost.min(offered), Micros::ZERO);
        let queued = self.queued + Tokens(cost.0 * self.waiting.len() as i64);
        let situation = Situation {
            pool: &self.local,
            policy: 0,
            bucket: BUCKET,
            kind: if self.params.shape.is_windowed() { Kind::Quota } else { Kind::Rate },
            region,
            share: self.share,
            now,
            level: self.store.level(&self.params, now),
            queued,
            denied: std::mem::take(&mut self.queued),
            queued_max: cost.min(queued),
            rtt: self.rtt,
            stamp_age: now - Micros(self.seen_at),
            doubted_before: Micros::ZERO,
            saves_ledgers: false,
        };
        let decision = self.borrower.consider(&situation);
        (self.next_run, self.ran_at, self.low_water) = (decision.again_at.0, now.0, decision.low_water);
        decision
    }

    /// Applies an entry as region `i`. Returns whether that installed a lease.
    pub(super) fn apply(&mut self, i: usize, entry: &Entry, now: Micros) -> bool {
        let applied = self.local.apply(entry.stamp.term, entry);
        assert!(applied.breached.is_empty());
        self.seen_at = now.0;
        let liveness = self.local.liveness(RegionId(i as u16), 1);
        if liveness.is_some() {
            let incarnation = |liveness: Option<Liveness>| liveness.map(|liveness| liveness.incarnation);
            if incarnation(self.params.liveness).is_some_and(|known| Some(known) != incarnation(liveness)) {
                self.borrower.restart(now);
            }
            self.params.liveness = liveness;
        }
        if !applied.records.is_empty() || applied.policies.is_some() {
            self.next_run = now.0;
        }
        let mut installed = false;
        for (region, bucket) in applied.records {
            let record = self.local.record(bucket, region).filter(|_| usize::from(region.0) == i);
            let Some(update) = record.and_then(|record| self.borrower.on_record(record, liveness, now))
            else {
                if self.request_state == RequestState::InFlight && !self.borrower.awaits_answer(now) {
                    self.request_state = RequestState::Woken;
                }
                continue;
            };
            if std::env::var("VERBOSE").is_ok() {
                eprintln!("{:8} r{i} installs {:?}", now.0, update.lease);
            }
            if let Some(waited) = update.waited {
                self.rtt = Micros((self.rtt.0 * 7 + waited.0) / 8);
            }
            self.store.install(&self.params, &update.lease, now);
            self.installs += 1;
            self.request_state = RequestState::Idle;
            installed = true;
        }
        installed
    }
}
