//! Applies random operations to both Redis and the model, and compares the answers.

use super::count_inputs::{CountInputs, is_counted};
use super::coverage::Coverage;
use super::model::{BucketModel, CountModel};
use crate::redis::error::CallError;
use crate::redis::scripts::{ScriptCall, Scripts, run};
use crate::redis::wire::{self, AnswerCopy, CallOptions, KeyPrefix, SessionKeys, TakeBatch, TakeScript};
use crate::resend::{CallLog, PrepareAgain};
use crate::{
    Charge, ChargeOutcome, Install, KeptLease, Prepare, ReceiptAction, ReceiptStep, Receipts, Take,
    TakeCharge, UsageCharge, UsageCounts, UsageRefund,
};
use bytes::Bytes;
use fred::prelude::*;
use quorate_quota::amount::{Micros, QUOTA_MAX, Rate, Tokens};
use quorate_quota::bucket::{
    AbsentBucket, BucketId, CapacityMoves, ClockInterval, DatasetOrigin, DebtRule, EXACT_MAX, InitialLevel,
    Lease, LeaseEnd, Liveness, Overdraw, ReserveHistory, ReserveShape, SESSIONS_PER_NODE, ShrinkTarget,
    SlotExpiry, StoreWindow, WindowStart,
};
use quorate_quota::counted::leased;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::HashMap;
use std::convert::Infallible;

const TOLERANCE: i64 = 250_000;
const STEP_BACK_MAX: i64 = 3_000_000;

/// The rule with which a charge takes the short turn of the script's loop.
fn usual_debt(shape: ReserveShape) -> DebtRule {
    DebtRule { must_leave: shape.overdraft, ..DebtRule::default() }
}

/// One random history, applied to both Redis and the model.
pub(super) struct Trace<'a> {
    calls: CallLog<crate::redis::writers::AnsweredCall>,
    pub(super) rng: StdRng,
    pub(super) client: &'a Client,
    pub(super) scripts: &'a Scripts,
    pub(super) prefix: KeyPrefix,
    pub(super) keys: SessionKeys,
    pub(super) dataset_id: u64,
    pub(super) model: BucketModel,
    pub(super) counts: CountModel,
    usage: UsageCounts,
    receipts: Receipts,
    /// Most buckets are of sliding limits.
    slides: bool,
    /// How often the clock has leapt by a day.
    pub(super) days: u8,
    pub(super) shapes: Vec<(ReserveShape, AbsentBucket)>,
    pub(super) now: i64,
    pub(super) seq: u64,
    pub(super) inputs: CountInputs,
    pub(super) coverage: Coverage,
}

impl<'a> Trace<'a> {
    pub(super) async fn begin(client: &'a Client, scripts: &'a Scripts, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let now = 1_700_000_000_000_000 + rng.random_range(0..1_000_000_000_i64);
        let grace = if seed.is_multiple_of(3) { 32_000_000 } else { 0 };
        let start = Micros(now + grace - rng.random_range(0..20_000_000));
        let dataset_origin = DatasetOrigin { start, full: rng.random() };
        let prefix = KeyPrefix::new("twin", "here", None);
        // Node 0 inherits no leases.
        let session = 1 + seed % 4 * SESSIONS_PER_NODE;
        let model = BucketModel {
            buckets: HashMap::new(),
            before_call: HashMap::new(),
            session,
            dataset_origin,
            liveness: None,
        };
        let keys = SessionKeys::new(&prefix, session, seed + 1);
        let shapes = vec![(ReserveShape::default(), AbsentBucket::Full); 5];
        let (dataset_id, counts) = (seed + 1, CountModel::default());
        let mut trace = Self {
            calls: CallLog::new(0),
            rng,
            client,
            scripts,
            prefix,
            keys,
            dataset_id,
            model,
            counts,
            usage: UsageCounts::default(),
            receipts: Receipts::default(),
            slides: false,
            days: 0,
            shapes,
            now,
            seq: 0,
            inputs: CountInputs::default(),
            coverage: Coverage::default(),
        };
        (0..5).for_each(|i| trace.reshape(i));
        trace.inputs.change_all_allowances(&mut trace.rng, now);
        let _: () = client.del(trace.prefix.meta()).await.unwrap();
        trace.write_meta().await;
        trace
    }

    pub(super) fn of_sliding_limits(mut self) -> Self {
        self.slides = true;
        (0..5).for_each(|i| self.reshape(i));
        self
    }

    /// Writes the meta key as `attach.lua` does.
    pub(super) async fn write_meta(&mut self) {
        let mut meta = Vec::new();
        for number in [self.model.session, self.dataset_id] {
            meta.extend((number as f64).to_le_bytes());
        }
        meta.extend((self.model.dataset_origin.start.0 as f64).to_le_bytes());
        meta.extend((self.now as f64).to_le_bytes());
        meta.push(if self.model.dataset_origin.full { 1 } else { 2 });
        meta.extend([b'0'; 80]);
        let stored: Option<Bytes> = self.client.get(self.prefix.meta()).await.unwrap();
        meta.extend(stored.unwrap_or_default().iter().skip(meta.len()));
        let _: () = self.client.set(self.prefix.meta(), Bytes::from(meta), None, None, false).await.unwrap();
        self.keys = SessionKeys::new(&self.prefix, self.model.session, self.dataset_id);
    }

    pub(super) fn amount(&mut self) -> i64 {
        let amount = self.any_amount();
        if self.slides { amount.min(QUOTA_MAX) } else { amount }
    }

    fn any_amount(&mut self) -> i64 {
        match self.rng.random_range(0..8) {
            0 => 0,
            1 => self.rng.random_range(0..10),
            2 => EXACT_MAX - self.rng.random_range(0..3),
            3 => self.rng.random_range(0..EXACT_MAX),
            _ => self.rng.random_range(0..50_000_000),
        }
    }

    fn reshape(&mut self, i: usize) {
        let (amount, cap) = (self.amount(), Tokens(self.amount()));
        if self.slides && self.rng.random_bool(0.9) {
            let span = Micros(self.rng.random_range(1..60) * 1_000_000);
            let slide = SlotExpiry { span, grain: span.mul_div(1, self.rng.random_range(1..200)) };
            let overdraft = self.overdraft(cap);
            let count = self.rng.random_range(0..9_u32).saturating_sub(6);
            let moves = CapacityMoves { count, pool: cap, rate: Rate(amount) };
            let shape = ReserveShape::sliding(slide, cap).with_overdraft(overdraft).after(moves);
            self.shapes[i] = (shape, AbsentBucket::Full);
            return;
        }
        let shape = match self.rng.random_range(0..10) {
            // That of a removed policy.
            _ if self.slides => ReserveShape::default(),
            0 => ReserveShape::windowed(cap),
            1 | 2 => ReserveShape::windowed(cap).with_standing(Tokens(amount)),
            _ => ReserveShape::refilling(Rate(amount), cap),
        };
        // A change of the overdraft alone leaves the capacity as it is.
        let former = self.shapes[i].0;
        let shape =
            if former.refills() && !self.slides && self.rng.random_bool(0.2) { former } else { shape };
        let moves = match self.rng.random_range(0..6_u32).checked_sub(3) {
            Some(count) => CapacityMoves { count, pool: Tokens(amount / 4), rate: Rate(amount / 3) },
            None => CapacityMoves::default(),
        };
        // Lua is inexact for a debt above the largest limit.
        let is_small = shape.cap.max(former.cap).0 < EXACT_MAX / 4 && !self.slides;
        let shape = ReserveShape {
            overdraft: self.overdraft(shape.cap),
            moves: if is_small {
                CapacityMoves { pool: moves.pool.min(Tokens(1 << 40)), ..moves }
            } else {
                CapacityMoves::default()
            },
            ..shape
        };
        let (amount, at) = (self.amount(), Micros(self.now + self.rng.random_range(-10_000_000..10_000_000)));
        let window = |start| AbsentBucket::Window(StoreWindow { start, end: Micros(amount) });
        let initial = match self.rng.random_range(0..10) {
            3 | 4 if shape.refills() => AbsentBucket::Changed(at),
            0..5 => AbsentBucket::Full,
            _ if !shape.is_windowed() => AbsentBucket::Level(InitialLevel { level: Tokens(amount), at }),
            5 => window(WindowStart::LongAgo),
            6 => window(WindowStart::Accounted),
            7 => window(WindowStart::Endless),
            _ => window(WindowStart::At(at)),
        };
        self.shapes[i] = (shape, initial);
    }

    fn overdraft(&mut self, cap: Tokens) -> Tokens {
        let most = if self.rng.random() { cap.0.min(50_000_000) } else { 0 };
        Tokens(self.rng.random_range(0..=most))
    }

    pub(super) fn bucket(&mut self) -> (BucketId, ReserveShape, AbsentBucket) {
        let i = self.rng.random_range(0..5_usize);
        let (shape, initial) = self.shapes[i];
        (BucketId([u8::try_from(i).unwrap(); 16]), shape, initial)
    }

    /// Moves Redis' clock. Returns the next call's time range, and its moment unless the script must refuse
    /// it.
    pub(super) async fn tick(&mut self) -> ((Micros, Micros), Option<ClockInterval>) {
        self.model.before_call.clone_from(&self.model.buckets);
        self.now += match self.rng.random_range(0..6) {
            0 => self.rng.random_range(0..2) * 1_000_000,
            1 => self.rng.random_range(0..3_000),
            2 => self.rng.random_range(0..20_000_000),
            3 => -self.rng.random_range(0..2_000_000),
            4 if self.rng.random_bool(0.05) => {
                self.days += 1;
                86_400_000_000
            }
            _ => self.rng.random_range(0..1_000_000),
        };
        let mut lo = self.now + self.rng.random_range(-300_000..300_000);
        let mut hi = lo + self.rng.random_range(0..100_000);
        // Redis' clock has stepped back by about as much as is allowed.
        if lo > self.now + TOLERANCE {
            lo += STEP_BACK_MAX - TOLERANCE - 25_000;
        }
        if self.rng.random() {
            (lo, hi) = (self.now, self.now);
        }
        let text = self.now.to_string();
        let _: () = self.client.set("now", text, None, None, false).await.unwrap();
        let inside = lo - STEP_BACK_MAX <= self.now && self.now <= hi + TOLERANCE;
        let now = self.now.min(hi).max(lo);
        let when = ClockInterval { now: Micros(now), late: Micros(now.max(self.now)) };
        ((Micros(lo), Micros(hi)), inside.then_some(when))
    }

    pub(super) async fn run(
        &self,
        script: &fred::types::scripts::Script,
        call: ScriptCall,
    ) -> Result<Bytes, CallError> {
        run(self.client, script, call).await
    }

    /// Sends a uniform batch: each request has one charge, and all have the same cost and reserve.
    async fn take_uniform(&mut self) {
        if self.shapes.iter().any(|shape| *shape != self.shapes[0]) {
            let one = self.shapes[self.rng.random_range(0..5_usize)];
            self.shapes.fill(one);
        }
        self.coverage.uniform_quotas += u64::from(self.shapes[0].0.is_windowed());
        let cost = Tokens(self.amount() / 3 + 1);
        let debt = usual_debt(self.shapes[0].0);
        let charge =
            |(bucket, shape, initial)| TakeCharge { bucket, shape, initial, cost, enforce: true, debt };
        let takes = (0..self.rng.random_range(1..20)).map(|_| {
            let charges = vec![charge(self.bucket())];
            Take::of(charges.into_iter().map(Charge::Bucket))
        });
        let takes: Vec<_> = takes.collect();
        self.coverage.uniform += u64::from(takes.len() > 1);
        self.takes(takes, false).await;
    }

    /// Sends requests as a plan makes them, which take the short turn of the script's loop if they fit.
    async fn take_plans(&mut self) {
        let (limits, mut takes) = (self.receipt_limits(), Vec::new());
        for _ in 0..self.rng.random_range(1..8) {
            let step = ReceiptStep { action: ReceiptAction::Issue, ..self.receipt_step(limits) };
            let mut take =
                Take { receipt: self.rng.random_bool(0.1).then(|| Box::new(step)), ..Take::default() };
            for _ in 0..self.rng.random_range(1..4) {
                let (bucket, shape, initial) = self.bucket();
                let debt = usual_debt(shape);
                let cost = Tokens((self.amount() >> self.rng.random_range(2..40)) + 1);
                take.charges.push(Charge::Bucket(TakeCharge {
                    bucket,
                    shape,
                    initial,
                    cost,
                    enforce: true,
                    debt,
                }));
            }
            let usage = UsageCharge { cost: 3, is_unconditional: false, ..self.usage_charge() };
            take.usage = std::iter::once(usage).collect();
            takes.push(take);
        }
        self.takes(takes, false).await;
    }

    async fn take_mixed(&mut self) {
        let (counted, has_usage) = (self.rng.random(), self.rng.random());
        let (mut takes, mut named) = (Vec::new(), Vec::new());
        let limits = self.receipt_limits();
        for _ in 0..self.rng.random_range(1..6) {
            let receipt = self.rng.random_bool(0.25).then(|| Box::new(self.receipt_step(limits)));
            // Nothing may expire where the clock runs backwards. `receipts` retires them on a steady one.
            let receipt = receipt.filter(|step| step.action != ReceiptAction::Retire);
            let mut take = Take { receipt, ..Take::default() };
            if counted {
                let charge_count = self.rng.random_range(0..4);
                take.charges = (0..charge_count)
                    .map(|_| Charge::Count(self.inputs.count_charge(&mut self.rng, &mut named)))
                    .collect();
            }
            for nth in 0..self.rng.random_range(0..5) {
                let (bucket, shape, initial) = self.bucket();
                let sign = if self.rng.random_bool(0.2) { -1 } else { 1 };
                let cost = match self.rng.random_range(0..10) {
                    0 => 0,
                    1 => i64::MAX,
                    _ => self.amount() / 3,
                };
                let (mut cost, enforce) = (Tokens(sign * cost), self.rng.random_bool(0.7));
                let debt = self.debt(shape);
                if debt != DebtRule::default() {
                    // The encoding would clamp a larger cost.
                    cost = cost.min(Tokens(EXACT_MAX / 2));
                }
                // Alternate with the counted limits, so that decoding must restore the order.
                let at = take.charges.len().min(2 * nth + 1);
                take.charges
                    .insert(at, Charge::Bucket(TakeCharge { bucket, shape, initial, cost, enforce, debt }));
            }
            if has_usage && take.receipt.as_ref().is_none_or(|step| step.action != ReceiptAction::Read) {
                take.usage = (0..self.rng.random_range(0..3)).map(|_| self.usage_charge()).collect();
            }
            takes.push(if counted && self.rng.random_bool(0.1) {
                self.inputs.forget_request(&mut self.rng)
            } else {
                take
            });
        }
        self.takes(takes, counted).await;
    }

    /// There are many buckets, so that some charges meet an absent count.
    fn usage_charge(&mut self) -> UsageCharge {
        UsageCharge {
            bucket: if self.rng.random() {
                self.bucket().0
            } else {
                BucketId([self.rng.random_range(0..20); 16])
            },
            cost: self.rng.random_range(-4..5),
            refund: [UsageRefund::Whole, UsageRefund::AsBucket(-6), UsageRefund::DownTo(-3)]
                [self.rng.random_range(0..3_usize)],
            is_unconditional: self.rng.random_bool(0.3),
            ttl: Micros::seconds(1_000_000),
            label: vec![self.rng.random(); self.rng.random_range(0..3)].into(),
        }
    }

    /// Debts stay small, because Lua's refill is inexact for a debt above the largest limit.
    fn debt(&mut self, shape: ReserveShape) -> DebtRule {
        let mut small =
            |of: f64| self.rng.random_bool(of).then(|| Tokens(self.rng.random_range(0..50_000_000)));
        let (debt_max, must_leave, spare) = (small(0.2), small(0.1), small(0.1));
        let must_leave = shape.overdraft + must_leave.unwrap_or_default() - spare.unwrap_or_default();
        let beside_cap = shape.cap.min(Tokens(EXACT_MAX / 2)) + small(0.5).unwrap_or_default();
        let overdraw = small(0.3).map(|tokens| Overdraw { tokens, beside_cap });
        // A sliding limit writes nothing off.
        let debt_max = debt_max.map(|most| if self.slides { Tokens(EXACT_MAX) } else { most });
        let spent_min = small(0.1).filter(|_| !self.slides);
        let refund_age = Micros(small(0.5).unwrap_or_default().0 / 4);
        DebtRule { must_leave, overdraw, spent_min, debt_max, refund_age }
    }

    /// Gives some token buckets of a call a history. Neighbours may share one.
    fn add_histories(&mut self, takes: &mut [Take]) {
        let mut last = None;
        for (number, (shape, _)) in (0..).zip(self.shapes.clone()) {
            let id = BucketId([number; 16]);
            // Lua is inexact for a debt above the largest limit.
            let is_small = |cap: Tokens| cap.0 < EXACT_MAX / 4;
            let stored = self.model.buckets.get(&id);
            let fits = is_small(shape.cap) && stored.is_none_or(|stored| is_small(stored.cap()));
            if self.slides || !shape.refills() || !fits || self.rng.random_bool(0.7) {
                continue;
            }
            let history = last.take().filter(|_| self.rng.random()).unwrap_or_else(|| self.history(shape));
            for take in takes.iter_mut() {
                if take.charges.iter().filter_map(Charge::as_bucket).any(|charge| charge.bucket == id) {
                    take.histories.push((id, history.clone()));
                }
            }
            last = Some(history);
        }
    }

    /// It mostly ends with the `present` shape.
    fn history(&mut self, present: ReserveShape) -> ReserveHistory {
        let mut at = self.now + self.rng.random_range(-2_000_000..200_000);
        let (mut shape, mut changes) = (present, Vec::new());
        for _ in 0..self.rng.random_range(2..6) {
            if !changes.is_empty() || self.rng.random_bool(0.1) {
                let [rate, cap, pool] = [(); 3].map(|()| self.rng.random_range(0..50_000_000));
                let cap = if self.rng.random() { shape.cap } else { Tokens(cap) };
                let count = shape.moves.count.saturating_sub(self.rng.random_range(0..2));
                let moves = CapacityMoves { count, pool: Tokens(pool * (rate % 2)), rate: Rate(pool / 3) };
                let overdraft = self.overdraft(cap);
                shape = ReserveShape::refilling(Rate(rate / 8), cap).with_overdraft(overdraft).after(moves);
            }
            changes.insert(0, (Micros(at), shape));
            at -= self.rng.random_range(0..3_000_000);
        }
        ReserveHistory::new(&changes)
    }

    async fn takes(&mut self, mut takes: Vec<Take>, counted: bool) {
        // Sliding limits keep no usage.
        takes.iter_mut().filter(|_| self.slides).for_each(|take| take.usage.clear());
        let (time_range, when) = self.tick().await;
        self.add_histories(&mut takes);
        let mut batch = if counted { TakeBatch::counted() } else { TakeBatch::default() };
        assert!(takes.iter().all(|take| batch.push(take)));
        let (numbers, sequence) = (self.keys.numbers(None), self.calls.begin().unwrap());
        self.calls.end(sequence);
        when.inspect(|_| self.calls.answered(sequence));
        let copy =
            self.rng.random_bool(0.3).then(|| AnswerCopy::of(1, sequence)).filter(|_| batch.has_usage());
        let (lacks_setrange, lacks_legacy_receipt_keys) =
            (self.rng.random_bool(0.1), sequence.number % 2 == 0);
        let options = CallOptions {
            sequence: Some((&numbers, sequence)),
            copy,
            lacks_setrange,
            lacks_legacy_receipt_keys,
        };
        let (script, call, layout) = batch.into_call(&self.keys, time_range, options);
        assert_eq!(script == TakeScript::Counts, counted);
        let script = if counted { &self.scripts.take_counts } else { &self.scripts.take };
        let answer = self.run(script, call).await;
        if let Some(copy) = copy.filter(|_| when.is_some()) {
            let stored: Bytes = self.client.get(self.keys.answer_copy(copy)).await.unwrap();
            assert_eq!(copy.answer_in(&stored), answer.clone().ok());
        }
        let taken = answer.and_then(|answer| wire::decode_take(answer, &layout));
        match when {
            None => assert_eq!(taken.unwrap_err(), CallError::Clock),
            Some(when) => {
                for (take, taken) in takes.iter().zip(taken.unwrap()) {
                    self.count_leases(take, when);
                    self.coverage.caught_up += self.model.catch_up(take, when);
                    let charge =
                        |take: &Take| Ok::<_, Infallible>(self.model.take(take, &mut self.counts, when));
                    let Ok(mut expected) = self.receipts.charge_once(take, when.now, charge);
                    assert_eq!(taken.receipt, expected.receipt, "{take:?}");
                    self.usage.add(take, &mut expected);
                    self.coverage.record(take, &taken);
                    let in_debt =
                        |outcome: &ChargeOutcome| outcome.as_bucket().is_some_and(|b| b.level < Tokens::ZERO);
                    self.coverage.in_debt += u64::from(taken.outcomes.iter().any(in_debt));
                    assert_eq!(taken.allowed, expected.allowed, "{take:?}");
                    assert_eq!(taken.now, expected.now);
                    if take.charges.is_empty() {
                        assert!(taken.allowed);
                    }
                    assert_eq!(taken.outcomes, expected.outcomes, "{take:?} at {when:?}");
                    assert_eq!(taken.used, expected.used, "{take:?}");
                    self.coverage.usage[usize::from(counted)] +=
                        u64::from(taken.used.iter().any(|n| *n != 0));
                }
                self.counts.forget();
            }
        }
    }

    async fn prepares(&mut self) {
        let (time_range, when) = self.tick().await;
        let mut prepares = Vec::new();
        for _ in 0..self.rng.random_range(0..4) {
            let (bucket, shape, initial) = self.bucket();
            let (burst, rate, tokens) =
                (Tokens(self.amount() / 2), Rate(self.amount() / 2), Tokens(self.amount() / 2));
            // The pool counts nothing, an allotment, or a returned reserve.
            let counted = Tokens([0, self.amount() / 4, -shape.cap.0 / 2][self.rng.random_range(0..3_usize)]);
            let keep = match self.rng.random_range(0..8) {
                4.. if shape.is_windowed() => KeptLease::Allotment { tokens, counted },
                0 => KeptLease::Lease(ShrinkTarget::RESERVE),
                1 => KeptLease::Lease(ShrinkTarget::ALL),
                n => KeptLease::Lease(ShrinkTarget {
                    burst,
                    rate,
                    tokens,
                    keeps_empty_burst: n == 2,
                    kept: self.kept(),
                }),
            };
            prepares.push(Prepare { bucket, shape, initial, seq: self.rng.random_range(1..6), keep });
        }
        // Some are sent again, with any answer.
        let answer =
            |prepare: &Prepare| PrepareAgain { prepare: *prepare, answered: Tokens(self.amount() / 4) };
        let again = Vec::from_iter(prepares.iter().map(answer));
        let is_again = self.rng.random_bool(0.2);
        let call = match is_again {
            true => self.keys.prepare_again(time_range, &again),
            false => self.keys.prepare(time_range, &prepares),
        };
        let answer = self.run(&self.scripts.prepare, call).await;
        let prepared = answer.and_then(|answer| wire::decode_prepare(answer, prepares.len()));
        let Some(when) = when else { return assert_eq!(prepared.unwrap_err(), CallError::Clock) };
        let mut expected = Vec::new();
        for (prepare, again) in prepares.iter().zip(&again) {
            let prepared = self.model.prepare(prepare, is_again.then_some(again), &self.counts, when);
            let has_room = prepared.level < self.model.buckets[&prepare.bucket].cap();
            let is_lease = matches!(prepare.keep, KeptLease::Lease(_));
            self.coverage.returned_by_hold +=
                u64::from(is_lease && has_room && prepared.returned.is_positive());
            self.coverage.forecasts += u64::from(prepared.forecast.steps().count() > 2);
            expected.push(prepared);
        }
        // A bucket that appears twice is advanced once, so both answers are for the same moment.
        assert_eq!(prepared.unwrap(), (when.now, expected), "{prepares:?}");
    }

    async fn installs(&mut self) {
        let (time_range, when) = self.tick().await;
        let mut installs = Vec::new();
        for _ in 0..self.rng.random_range(0..4) {
            let (bucket, shape, initial) = self.bucket();
            // Some leases end exactly at a later reading of the clock.
            let after = match self.rng.random() {
                true => self.rng.random_range(0..4) * 1_000_000,
                false => self.rng.random_range(-1_000_000..10_000_000),
            };
            self.seq += self.rng.random_range(0..2_u64);
            let seq = self.seq - self.rng.random_range(0..3_u64).min(self.seq);
            let lease = Lease {
                seq,
                push: self.rng.random_range(0..3),
                granted: Tokens(self.amount()),
                burst: Tokens(self.amount()),
                rate: Rate(if self.slides { 0 } else { self.amount() }),
                kept: self.kept(),
                end: if shape.is_windowed() && self.rng.random() {
                    LeaseEnd::WithWindow
                } else if self.rng.random_bool(0.7) {
                    LeaseEnd::WithLiveness(Liveness::new(self.incarnation(), Micros(self.now + after)))
                } else {
                    LeaseEnd::At(Micros(self.now + after))
                },
            };
            installs.push(Install { bucket, shape, initial, lease, permits: None });
        }
        let answer = self.run(&self.scripts.install, self.keys.install(time_range, &installs)).await;
        let levels = answer.and_then(|answer| wire::decode_install(answer, installs.len()));
        match when {
            None => assert_eq!(levels.unwrap_err(), CallError::Clock),
            Some(when) => {
                let expected: Vec<_> = installs.iter().map(|r| self.model.install(r, when)).collect();
                assert_eq!(levels.unwrap(), expected);
                self.check_expiry().await;
            }
        }
    }

    async fn check_expiry(&self) {
        let buckets = self.model.buckets.keys();
        let keys =
            buckets.map(|id| if is_counted(id) { self.keys.permit_lease(id) } else { self.keys.bucket(id) });
        for key in keys.chain(self.counts.stored().map(|id| self.keys.bucket(id))) {
            let left: i64 = self.client.pttl(key).await.unwrap();
            // -2: there is no such key. -1 would mean that it has no TTL.
            assert!(left > 0 || left == -2, "{left}");
        }
    }

    pub(super) async fn step(&mut self) {
        if self.rng.random_bool(0.2) {
            self.take_uniform().await;
        }
        if self.rng.random_bool(0.2) {
            self.take_plans().await;
        }
        if self.rng.random_bool(0.3) {
            self.renew().await;
        }
        if self.rng.random_bool(0.02) {
            self.append_old_loan().await;
        }
        match self.rng.random_range(0..20) {
            0..10 => self.take_mixed().await,
            10..12 => self.prepares().await,
            12 => self.prepare_permits().await,
            13..15 => self.installs().await,
            15 => self.install_permits().await,
            // Callers may hold permits of the lease that is to shrink.
            16 => {
                self.install_permits().await;
                self.take_mixed().await;
                self.prepare_permits().await;
            }
            17 | 18 => {
                let i = self.rng.random_range(0..5_usize);
                self.reshape(i);
                self.inputs.change_one_allowance(&mut self.rng, self.now);
            }
            _ => {
                if self.rng.random_bool(0.3) {
                    // Two sessions in a row belong to one node.
                    self.model.session += SESSIONS_PER_NODE / 2;
                } else {
                    self.model.dataset_origin.full = true;
                }
                self.write_meta().await;
            }
        }
    }

    async fn prepare_permits(&mut self) {
        let (time_range, when) = self.tick().await;
        let mut prepares = Vec::new();
        for _ in 0..self.rng.random_range(1..3) {
            let (bucket, allowance) = self.inputs.permits(&mut self.rng);
            self.seq += self.rng.random_range(0..2_u64);
            let permits = Tokens(self.rng.random_range(-8_000_000..8_000_000)).or_zero();
            let keep = KeptLease::Permits { allowance, permits };
            prepares.push(Prepare {
                bucket,
                shape: ReserveShape::default(),
                initial: AbsentBucket::Full,
                seq: self.seq,
                keep,
            });
        }
        let call = self.keys.prepare_permits(time_range, &prepares);
        let answer = self.run(&self.scripts.prepare_permits, call).await;
        let prepared = answer.and_then(|answer| wire::decode_prepare_permits(answer, prepares.len()));
        let Some(when) = when else { return assert_eq!(prepared.unwrap_err(), CallError::Clock) };
        let mut expected = Vec::new();
        for prepare in &prepares {
            let prepared = self.model.prepare(prepare, None, &self.counts, when);
            let holds_more =
                matches!(prepare.keep, KeptLease::Permits { permits, .. } if prepared.burst > permits);
            let after =
                self.model.advanced(prepare.bucket, ReserveShape::default(), AbsentBucket::Full, when);
            self.coverage.kept += u64::from(holds_more && after.lease_burst_and_deadline().0.is_positive());
            expected.push(prepared);
        }
        assert_eq!(prepared.unwrap(), (when.now, expected), "{prepares:?}");
        self.check_expiry().await;
    }

    async fn install_permits(&mut self) {
        let (time_range, when) = self.tick().await;
        let mut installs = Vec::new();
        for _ in 0..self.rng.random_range(1..3) {
            let (bucket, allowance) = self.inputs.permits(&mut self.rng);
            self.seq += self.rng.random_range(0..2_u64);
            let lease = Lease {
                seq: self.seq,
                push: self.rng.random_range(0..3),
                granted: Tokens::ZERO,
                burst: Tokens::whole(self.rng.random_range(0..8)),
                rate: Rate::ZERO,
                end: LeaseEnd::At(Micros(self.now + self.rng.random_range(-1_000_000..60_000_000))),
                ..Lease::default()
            };
            let shape = ReserveShape::default();
            installs.push(Install {
                bucket,
                shape,
                initial: AbsentBucket::Full,
                lease,
                permits: Some(allowance),
            });
        }
        let call = self.keys.install_permits(time_range, &installs);
        let answer = self.run(&self.scripts.install_permits, call).await;
        let levels = answer.and_then(|answer| wire::decode_install(answer, installs.len()));
        let Some(when) = when else { return assert_eq!(levels.unwrap_err(), CallError::Clock) };
        for install in &installs {
            let before =
                self.model.advanced(install.bucket, ReserveShape::default(), AbsentBucket::Full, when);
            let mut b = before.clone();
            b.install(&install.lease, self.model.session, when);
            self.model.put(install.bucket, before != b, b);
        }
        let expected = installs.iter().map(|install| {
            let b = self.model.advanced(install.bucket, ReserveShape::default(), AbsentBucket::Full, when);
            let (count, allowance) = self.counts.in_use(
                install.bucket,
                &install.permits.unwrap(),
                self.model.dataset_origin,
                when,
            );
            leased::available(&b, &count, &allowance, when.now)
        });
        assert_eq!(levels.unwrap(), expected.collect::<Vec<_>>(), "{installs:?}");
        self.check_expiry().await;
    }
}
