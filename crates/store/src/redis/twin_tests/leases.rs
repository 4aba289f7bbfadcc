//! The steps of a trace that renew the region's liveness, or store what only 0.2.0 wrote.

use super::trace::Trace;
use crate::redis::checkpoint::{ClockCheckpoint, MachineClocks};
use crate::redis::error::CallError;
use crate::redis::wire;
use crate::{Charge, Take};
use bytes::Bytes;
use fred::prelude::*;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{ClockInterval, Incarnation, Liveness, RateAndBurst};
use quorate_quota::lease_times::KEPT_IN_STORE;
use rand::Rng;

impl Trace<'_> {
    /// Sometimes the largest, which needs every bit of a double.
    fn any_incarnation(&mut self) -> Incarnation {
        Incarnation::numbered([1, 2, Incarnation::MAX.into()][self.rng.random_range(0..3_usize)])
    }

    pub(super) fn kept(&mut self) -> RateAndBurst {
        let any = RateAndBurst { rate: Rate(self.amount()), burst: Tokens(self.amount()) };
        [RateAndBurst::NONE, RateAndBurst::NONE, RateAndBurst::ALL, any][self.rng.random_range(0..4_usize)]
    }

    /// Mostly the live one.
    pub(super) fn incarnation(&mut self) -> Incarnation {
        let any = self.any_incarnation();
        self.model.liveness.filter(|_| self.rng.random_bool(0.85)).map_or(any, |live| live.incarnation)
    }

    pub(super) async fn renew(&mut self) {
        let (time_range, when) = self.tick().await;
        // Some end exactly at a later reading of the clock, and some only after every stored lease.
        let lasts = match self.rng.random_range(0..10) {
            0 => self.rng.random_range(-1..4) * 1_000_000,
            1 => 100_000_000_000,
            2 => self.rng.random_range(-1..4) * 1_000_000 - KEPT_IN_STORE.0,
            _ => self.rng.random_range(0..60_000_000),
        };
        let (incarnation, first) = (self.incarnation(), self.any_incarnation());
        let first_kept_incarnation = self.rng.random_bool(0.8).then_some(first);
        let liveness = Liveness { incarnation, until: Micros(self.now + lasts), first_kept_incarnation };
        let liveness = self.rng.random_bool(0.9).then_some(liveness);
        let checkpoint = ClockCheckpoint::new(MachineClocks::read(), time_range, Micros::ZERO);
        let call = self.keys.renew((time_range, checkpoint), liveness);
        let renewed = self.run(&self.scripts.renew, call).await.and_then(wire::decode_time);
        assert_eq!(renewed, when.map(|when| when.now).ok_or(CallError::Clock));
        self.model.liveness = when.and(liveness).or(self.model.liveness);
    }

    /// Adds a loan to a stored bucket, which pauses its reserve.
    pub(super) async fn append_old_loan(&mut self) {
        let (id, ..) = self.bucket();
        let Some(stored) = self.model.buckets.get_mut(&id) else { return };
        let size: usize = self.client.strlen(self.keys.bucket(&id)).await.unwrap();
        let has_tail = ![36, 44, 100, 108].contains(&size);
        if has_tail || stored.shape().is_windowed() {
            return;
        }
        let rate = Rate(self.rng.random_range(1..30_000_000));
        let until = Micros(self.now + self.rng.random_range(1..30_000_000));
        *stored = stored.clone().paused_until(until);
        let loan = [rate.0, until.0].map(|number| (number as f64).to_le_bytes()).concat();
        let size: usize = self.client.append(self.keys.bucket(&id), Bytes::from(loan)).await.unwrap();
        assert!(size > 16, "the bucket is stored");
        self.coverage.loans += 1;
    }

    /// Counts what a request is about to find of leases that stay.
    pub(super) fn count_leases(&mut self, take: &Take, when: ClockInterval) {
        for charge in take.charges.iter().filter_map(Charge::as_bucket) {
            let stored = self.model.buckets.get(&charge.bucket);
            let Some(stored) = stored.filter(|stored| stored.has_liveness_lease()) else { continue };
            let stays =
                self.model.advanced(charge.bucket, charge.shape, charge.initial, when).has_liveness_lease();
            self.coverage.inherited += u64::from(stays && stored.lease_session() != Some(self.model.session));
            if stored.lease_burst_and_deadline().1 <= when.late {
                let is_live = self.model.liveness.is_some_and(|live| live.until > when.late);
                let is_other = stored.clone().extended(self.model.liveness) == *stored;
                self.coverage.kept_parts += u64::from(stays && !is_live);
                self.coverage.overdue[usize::from(stays)] += 1;
                self.coverage.of_other_incarnation += u64::from(is_live && is_other);
            }
        }
    }
}
