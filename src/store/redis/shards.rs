//! Spreads the store's operations over the shards of a Redis Cluster.
//!
//! A script is atomic on one shard only, so a request takes its charges shard by shard, in order. If one
//! shard denies, the later shards get a dry run and the earlier ones are rolled back. Until then other
//! requests lack those tokens: the region briefly admits too little, but never too much.
//!
//! - Unconditional charges are not rolled back.
//! - A rollback runs under the session of the original charge, or not at all.
//! - An unanswered call may have taken tokens. They are [refunded](late) once its answer is known.
//! - The request's own refunds and releases run last, when no shard can deny any more.
//! - Its usage is counted after that.
//! - A request with a [receipt](receipts) leaves one on each shard, so that its retry completes it.

mod receipts;

use super::exchange::{MissedAnswer, SessionLane};
use super::lane::Lane;
use super::shard_clock::ShardClock;
use super::slots::shard_of;
use super::split::{ShardCharges, as_dry_run, by_shard, frees, make_probe, scatter, split_by_shard, undo};
use super::state::{LiveConnection, RedisState};
use super::wire::{KeyCount, TakeBatch};
use super::{exchange, late};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::{BucketId, DatasetOrigin, Liveness};
use crate::store::usage::for_later_step;
use crate::store::{
    Charge, ChargeOutcome, IfLate, Install, Keep, Prepare, Prepared, Session, StoreError, Take, Taken,
    UsageCharge,
};
use futures::future::{join_all, try_join_all};
use receipts::Parts;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A successful take on one shard, with everything needed to roll it back.
struct ShardTake {
    live: Arc<LiveConnection>,
    part: ShardCharges,
    take: Take,
    taken: Taken,
}

/// One handle's access to all shards. With a single server, the handle calls its only lane directly.
#[derive(Clone)]
pub(super) struct Shards {
    pub(super) state: Arc<RedisState>,
    /// One for each shard.
    pub(super) lanes: Arc<[Lane]>,
}

impl Shards {
    /// An estimate of Redis' clock, never ahead of it by more than the drift. Zero before the first reading.
    ///
    /// A Redis Cluster has several clocks, so its store time is the daemon's clock plus the first shard's
    /// initial offset.
    pub(super) fn now(&self) -> Micros {
        match &*self.lanes {
            [lane] => lane
                .shard
                .time_range(crate::clock::now(), Duration::ZERO)
                .map_or(Micros::ZERO, |(low, _)| low),
            _ => self
                .state
                .clock_offset()
                .map_or(Micros::ZERO, |clock_offset| crate::clock::now() + clock_offset),
        }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.lanes.first().map_or(Duration::ZERO, |lane| lane.shard.timeout)
    }

    /// The origin of a shard's dataset, with its start in store time. `None` without a session.
    pub(super) fn dataset_origin_of(&self, lane: &Lane) -> Option<DatasetOrigin> {
        let attached = lane.shard.attached.borrow().clone()?;
        let dataset_origin = attached.dataset_origin();
        if self.lanes.len() == 1 {
            return Some(dataset_origin);
        }
        let clock = ShardClock::of(&self.state, &lane.shard)?;
        Some(DatasetOrigin { start: clock.to_store_time(dataset_origin.start), ..dataset_origin })
    }

    pub(super) async fn take(&self, mut take: Take, until: Instant) -> Result<Taken, StoreError> {
        if !late::is_refundable(&take) {
            take.if_late = IfLate::Stands;
        }
        match take.receipt.as_deref().copied() {
            Some(step) => self.take_once(take, step, until).await,
            None => self.take_parts(take, until, &mut Parts::default()).await,
        }
    }

    async fn take_parts(
        &self,
        mut take: Take,
        until: Instant,
        marked: &mut Parts,
    ) -> Result<Taken, StoreError> {
        let (mut standing, began) = (Vec::new(), Instant::now());
        let taken = async {
            let mut taken = self.take_charges(&take, until, &mut standing, marked).await?;
            if !take.usage.is_empty() {
                take.usage = for_later_step(&take, &taken).collect();
                taken.used =
                    self.count_usage(&take, taken.allowed, until, &mut standing, marked).await?.into();
            }
            Ok(taken)
        };
        let taken = taken.await;
        standing.iter().for_each(|done| marked.note(&done.taken));
        if taken.is_err() {
            standing.into_iter().for_each(|done| self.refund(done, began));
        }
        taken
    }

    /// Treats a part of a failed request like one whose answer came late.
    fn refund(&self, ShardTake { live, part, mut take, taken }: ShardTake, began: Instant) {
        let Ok((lane, clock)) = self.lane(part.shard) else { return };
        clock.convert_times(&mut take);
        let lane = SessionLane::new(&lane.shard, &lane.cell, &live);
        tokio::spawn(late::refund(lane, vec![take], MissedAnswer::Late(vec![taken]), began));
    }

    /// Counts the usage of a decided request. Returns the totals, and adds what it counted to `standing`.
    async fn count_usage(
        &self,
        take: &Take,
        is_allowed: bool,
        until: Instant,
        standing: &mut Vec<ShardTake>,
        marked: &mut Parts,
    ) -> Result<Vec<i64>, StoreError> {
        let counts = |usage: &UsageCharge| {
            if is_allowed || usage.is_unconditional { usage.clone() } else { usage.as_reading() }
        };
        let parts = by_shard(take.usage.iter().map(counts).collect(), |usage| &usage.bucket);
        let counted = parts.into_iter().map(|(shard, (indexes, usage))| {
            let sent =
                Take { usage: usage.into(), edition: take.edition, if_late: take.if_late, ..Take::default() };
            let sent = if is_allowed { marked.mark(shard, sent) } else { sent };
            self.take_part(ShardCharges { shard, indexes }, sent, until)
        });
        let (counted, mut merged) = (join_all(counted).await, vec![0; take.usage.len()]);
        let is_whole = counted.iter().all(Result::is_ok);
        for done in counted.into_iter().flatten() {
            scatter(&mut merged, &done.part.indexes, &done.taken.used);
            standing.push(done);
        }
        if is_whole { Ok(merged) } else { Err(StoreError::Unknown) }
    }

    async fn take_part(
        &self,
        part: ShardCharges,
        take: Take,
        until: Instant,
    ) -> Result<ShardTake, StoreError> {
        // Read before the take, so that a rollback cannot run under a later session.
        let live = self.lanes.get(part.shard).ok_or(StoreError::Unavailable)?.connected(until).await?;
        let taken = self.take_on(part.shard, take.clone(), until).await?;
        Ok(ShardTake { live, part, take, taken })
    }

    /// Leaves in `done` the parts that it has taken and not rolled back.
    async fn take_charges(
        &self,
        take: &Take,
        until: Instant,
        done: &mut Vec<ShardTake>,
        marked: &mut Parts,
    ) -> Result<Taken, StoreError> {
        let parts = split_by_shard(take, |_| true);
        let outcomes = take.outcomes(std::iter::empty(), &[]);
        let mut merged =
            Taken { allowed: true, now: self.now(), outcomes, receipt: None, used: Default::default() };
        let may_deny = take.receipt.is_none() || take.charges.iter().any(Charge::is_enforced);
        let defers_refunds = parts.len() > 1 && may_deny && take.charges.iter().any(frees);
        for (at, part) in parts.iter().enumerate() {
            let mut sent = part.select(take);
            if defers_refunds {
                sent.charges.iter_mut().filter(|charge| frees(charge)).for_each(make_probe);
            }
            match self.take_part(part.clone(), marked.mark(part.shard, sent), until).await {
                Ok(passed) if passed.taken.allowed => {
                    part.merge_into(&passed.taken, &mut merged);
                    done.extend((!passed.taken.is_skipped()).then_some(passed));
                }
                Ok(ShardTake { taken, .. }) => {
                    merged.allowed = false;
                    part.merge_into(&taken, &mut merged);
                    let rest = parts.get(at + 1..).unwrap_or_default();
                    self.dry_run(take, rest, until, &mut merged).await;
                    self.roll_back(std::mem::take(done), &mut merged).await;
                    return Ok(merged);
                }
                Err(error) => {
                    let has_lasting =
                        |done: &ShardTake| done.take.charges.iter().any(Charge::is_unconditional);
                    let is_partial = done.iter().any(has_lasting);
                    if is_partial && take.if_late == IfLate::RefundAll {
                        return Err(StoreError::Unknown);
                    }
                    // Their receipts must stay, or a retry would repeat the unconditional charges.
                    done.retain(|done| done.take.receipt.is_none() || !has_lasting(done));
                    self.roll_back(std::mem::take(done), &mut merged).await;
                    return Err(if is_partial { StoreError::Unknown } else { error });
                }
            }
        }
        if defers_refunds {
            self.apply_refunds(take, until, &mut merged, marked).await;
        }
        Ok(merged)
    }

    /// Fills in the outcomes on the shards that a denied request did not reach.
    async fn dry_run(&self, take: &Take, parts: &[ShardCharges], until: Instant, merged: &mut Taken) {
        let runs = parts.iter().map(|part| self.take_on(part.shard, as_dry_run(part.select(take)), until));
        for (part, answer) in parts.iter().zip(join_all(runs).await) {
            if let Ok(answer) = answer {
                part.merge_into(&answer, merged);
            }
        }
    }

    /// Reverses earlier takes. Each rollback is a task, so it continues when the request stops waiting for
    /// it.
    async fn roll_back(&self, done: Vec<ShardTake>, merged: &mut Taken) {
        let until = Instant::now() + self.timeout();
        let rollbacks = done.into_iter().map(|ShardTake { live, part, take, taken }| async move {
            let (store, shard, reversal) =
                (self.clone(), part.shard, receipts::revoking(undo(&take, &taken), &take, &taken));
            let rollback = tokio::spawn(async move { store.roll_back_on(shard, live, reversal).await });
            (part, taken, timeout_at(until, rollback).await)
        });
        for (part, taken, rollback) in join_all(rollbacks).await {
            let Ok(Ok(Some(mut rollback))) = rollback else { continue };
            // Report the levels after the rollback, but whether the original charges fitted.
            for (outcome, original) in rollback.outcomes.iter_mut().zip(&taken.outcomes) {
                match outcome {
                    ChargeOutcome::Bucket(outcome) => outcome.fits = original.fits(),
                    ChargeOutcome::Count(outcome) => outcome.fits = original.fits(),
                }
            }
            part.merge_into(&rollback, merged);
        }
    }

    /// Applies refunds and releases, after every shard has allowed the request.
    async fn apply_refunds(&self, take: &Take, until: Instant, merged: &mut Taken, marked: &mut Parts) {
        let parts = split_by_shard(take, frees);
        let refunds = parts
            .iter()
            .map(|part| self.take_on(part.shard, marked.mark(part.shard, part.select(take)), until));
        for (part, answer) in parts.iter().zip(join_all(refunds).await) {
            if let Ok(answer) = answer {
                marked.note(&answer);
                part.merge_into(&answer, merged);
            }
        }
    }

    /// Rolls back on one shard, only under the session of `live`. After `None` the tokens may be lost.
    async fn roll_back_on(
        &self,
        shard: usize,
        live: Arc<LiveConnection>,
        mut reversal: Take,
    ) -> Option<Taken> {
        let (lane, clock) = self.lane(shard).ok()?;
        clock.convert_times(&mut reversal);
        let mut batch = if reversal.is_plain() { TakeBatch::default() } else { TakeBatch::counted() };
        if !batch.push(&reversal) {
            return None;
        }
        match exchange::take(&lane.shard, &live, batch).await {
            Ok(taken) => taken.into_iter().next(),
            Err(failure) => {
                tracing::debug!(fault = %failure.error, "cannot refund a denied request's charges on another shard");
                None
            }
        }
    }

    /// Takes on one shard, and converts times to and from its clock.
    async fn take_on(&self, shard: usize, mut take: Take, until: Instant) -> Result<Taken, StoreError> {
        let (lane, clock) = self.lane(shard)?;
        clock.convert_times(&mut take);
        let began = lane.shard.attached.borrow().as_ref().map(|attached| attached.clock_offset);
        let began = began.ok_or(StoreError::Unavailable)?;
        // This request's deadline may be earlier than those of the requests queued ahead of it.
        let taken = timeout_at(until, lane.take(take, until)).await;
        let mut taken = taken.unwrap_or(Err(StoreError::Unknown))?;
        // One offset for the whole session preserves the intervals between answers.
        taken.now = taken.now - began + self.state.clock_offset().unwrap_or_default();
        Ok(taken)
    }

    pub(super) async fn contains(&self, buckets: &[BucketId]) -> Result<(u64, Vec<bool>), StoreError> {
        let mut contained = vec![false; buckets.len()];
        let mut servers: BTreeMap<String, KeyCount> = BTreeMap::new();
        let sent = self.lanes.iter().enumerate().map(|(shard, lane)| async move {
            let indexes: Vec<usize> = (0..buckets.len())
                .filter(|index| buckets.get(*index).is_some_and(|bucket| shard_of(bucket) == shard))
                .collect();
            let on_shard: Vec<BucketId> =
                indexes.iter().filter_map(|index| buckets.get(*index).copied()).collect();
            let server = lane.live().map(|live| live.attached.address.to_string());
            match (server, lane.contains(&on_shard).await) {
                (Ok(server), Ok(answer)) => Ok(Some((indexes, server, answer))),
                // A shard that only counts keys must not fail a request on the others.
                _ if indexes.is_empty() && !buckets.is_empty() => Ok(None),
                (Err(error), _) | (_, Err(error)) => Err(error),
            }
        });
        for (indexes, server, (keys, on_shard)) in try_join_all(sent).await?.into_iter().flatten() {
            servers.entry(server).or_default().merge(keys);
            scatter(&mut contained, &indexes, &on_shard);
        }
        Ok((servers.into_values().map(KeyCount::without_receipts).sum(), contained))
    }

    pub(super) async fn prepare(
        &self,
        prepares: Vec<Prepare>,
    ) -> Result<(Micros, Vec<Prepared>), StoreError> {
        // Read before anything is sent.
        let now = self.now();
        let mut merged = vec![Prepared::default(); prepares.len()];
        let by_shard = by_shard(prepares, |prepare| &prepare.bucket);
        let prepared = by_shard.into_iter().map(|(shard, (indexes, mut prepares))| async move {
            let (lane, clock) = self.lane(shard)?;
            for prepare in &mut prepares {
                prepare.initial = clock.initial(prepare.initial);
                if let Keep::Permits { allowance, .. } = &mut prepare.keep {
                    *allowance = clock.allowance(*allowance);
                }
            }
            Ok::<_, StoreError>((indexes, lane.prepare(prepares).await?.1))
        });
        for (indexes, prepared) in try_join_all(prepared).await? {
            scatter(&mut merged, &indexes, &prepared);
        }
        Ok((now, merged))
    }

    pub(super) async fn install(&self, installs: Vec<Install>) -> Result<Vec<Tokens>, StoreError> {
        let mut merged = vec![Tokens::ZERO; installs.len()];
        let by_shard = by_shard(installs, |install| &install.bucket);
        let installed = by_shard.into_iter().map(|(shard, (indexes, mut installs))| async move {
            let (lane, clock) = self.lane(shard)?;
            for install in &mut installs {
                install.initial = clock.initial(install.initial);
                install.permits = install.permits.map(|allowance| clock.allowance(allowance));
                install.lease.end = install.lease.end.converted(|until| clock.earliest(until));
            }
            Ok::<_, StoreError>((indexes, lane.install(installs).await?))
        });
        for (indexes, levels) in try_join_all(installed).await? {
            scatter(&mut merged, &indexes, &levels);
        }
        Ok(merged)
    }

    pub(super) async fn renew(
        &self,
        session: Session,
        liveness: Option<Liveness>,
    ) -> Result<Micros, StoreError> {
        // Read before anything is sent.
        let now = self.now();
        let renewed = (0..self.lanes.len()).map(|shard| async move {
            let (lane, clock) = self.lane(shard)?;
            let liveness = liveness.map(|live| Liveness { until: clock.earliest(live.until), ..live });
            lane.renew(session, liveness).await
        });
        // The other shards get the liveness even if one fails.
        join_all(renewed).await.into_iter().try_for_each(|renewed| renewed.map(drop))?;
        Ok(now)
    }

    fn lane(&self, shard: usize) -> Result<(&Lane, ShardClock), StoreError> {
        let lane = self.lanes.get(shard).ok_or(StoreError::Unavailable)?;
        let clock = ShardClock::of(&self.state, &lane.shard).ok_or(StoreError::Unavailable)?;
        Ok((lane, clock))
    }
}
