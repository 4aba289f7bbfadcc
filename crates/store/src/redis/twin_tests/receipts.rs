//! Random steps on receipts, and what only their storage in Redis has: room, keys and memory.

use super::trace::Trace;
use super::{Scripts, Server, TEST_CLOCK, calls_of};
use crate::ReceiptAction::{Issue, Read, Retire, Revoke, Settle};
use crate::ReceiptOutcome::{Applied, Found, NoRoom};
use crate::ReceiptRetention;
use crate::redis::server_info::info_field;
use crate::redis::wire::{self, CallOptions, TakeBatch};
use crate::{ReceiptId, ReceiptLimits, ReceiptOutcome, ReceiptStep, Receipts, Take};
use bytes::Bytes;
use fred::prelude::*;
use fred::types::InfoKind;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use rand::Rng;
use std::num::NonZeroU32;

const LIFETIME: Micros = Micros::seconds(900);

impl Trace<'_> {
    /// They differ from call to call, as between daemons in a change of settings.
    pub(super) fn receipt_limits(&mut self) -> ReceiptLimits {
        ReceiptLimits {
            lifetime: Micros::seconds(43_200),
            max: if self.rng.random_bool(0.05) { 0 } else { 1_000_000 },
            pages: NonZeroU32::new(self.rng.random_range(1..4)).unwrap(),
        }
    }

    /// Each day has its own ids, because keys do not expire by the test's clock.
    pub(super) fn receipt_step(&mut self, limits: ReceiptLimits) -> ReceiptStep {
        let mut id = ReceiptId([self.rng.random_range(0..4); 16]);
        id.0[0] = self.days;
        let action = [Read, Issue, Issue, Issue, Issue, Settle, Revoke, Revoke, Retire]
            [self.rng.random_range(0..9_usize)];
        let (digest, windows_at) = ([self.rng.random_range(0..2); 16], Micros(self.amount()));
        ReceiptStep {
            id,
            home: Default::default(),
            action,
            digest,
            windows_at,
            kept: ReceiptRetention::AsUsual,
            limits,
        }
    }

    fn step_of_any_lifetime(&mut self, limits: ReceiptLimits) -> ReceiptStep {
        let kept = [ReceiptRetention::AsUsual, ReceiptRetention::Briefly, ReceiptRetention::ForADay]
            [self.rng.random_range(0..3)];
        let step = self.receipt_step(limits);
        let is_resent = kept == ReceiptRetention::Briefly && matches!(step.action, Settle | Revoke | Retire);
        ReceiptStep { kept: if is_resent { ReceiptRetention::MayHaveExpired } else { kept }, ..step }
    }

    fn new_receipts(&mut self, count: usize, limits: ReceiptLimits) -> Vec<ReceiptStep> {
        let issue = ReceiptStep { action: Issue, ..self.receipt_step(limits) };
        (0..count).map(|_| ReceiptStep { id: ReceiptId(self.rng.random()), ..issue }).collect()
    }

    async fn send_after(&mut self, time: Micros, steps: &[ReceiptStep]) -> Vec<ReceiptOutcome> {
        self.now += time.0;
        let _: () = self.client.set("now", self.now.to_string(), None, None, false).await.unwrap();
        let mut batch = TakeBatch::default();
        for step in steps {
            assert!(batch.push(&Take { receipt: Some(Box::new(*step)), ..Take::default() }));
        }
        let (_, call, layout) =
            batch.into_call(&self.keys, (Micros(self.now), Micros(self.now)), CallOptions::default());
        let taken = wire::decode_take(self.run(&self.scripts.take, call).await.unwrap(), &layout);
        taken.unwrap().iter().map(|taken| taken.receipt.unwrap()).collect()
    }

    async fn keys_without_receipts(&self) -> u64 {
        let call = self.keys.contains((Micros(self.now), Micros(self.now)), &[]);
        let answer = self.run(&self.scripts.contains, call).await.unwrap();
        wire::decode_contains(answer, 0).unwrap().0.without_receipts()
    }

    async fn used_memory(&self) -> u64 {
        let info: String = self.client.info(Some(InfoKind::Memory)).await.unwrap();
        info_field(&info, "used_memory").unwrap().parse().unwrap()
    }
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn receipts_expire_as_their_twins_do() {
    let ((_server, client), scripts) = (Server::start().await, Scripts::with_clock(TEST_CLOCK));
    let (mut trace, mut twin) = (Trace::begin(&client, &scripts, 1).await, Receipts::default());
    // The stamps wrap on the way.
    trace.now = (1_600 << 30) * 1_000 - Micros::seconds(1_000).0;
    for _ in 0..2_000 {
        let limits = ReceiptLimits { lifetime: Micros::seconds(120), ..trace.receipt_limits() };
        trace.days = trace.rng.random_range(0..8);
        let steps: Vec<_> = (0..5).map(|_| trace.step_of_any_lifetime(limits)).collect();
        let pause = Micros(trace.rng.random_range(0..6_000_000));
        for (step, outcome) in steps.iter().zip(trace.send_after(pause, &steps).await) {
            let now = Micros(trace.now);
            assert_eq!(outcome, twin.refuse(step, now).unwrap_or_else(|| twin.apply(step, now)), "{step:?}");
        }
    }
}

/// Pages of over 23 records have spare ones, which no answer may show.
#[tokio::test]
#[ignore = "needs Redis"]
async fn full_pages_answer_as_their_twins_do() {
    let ((_server, client), scripts) = (Server::start().await, Scripts::with_clock(TEST_CLOCK));
    let (mut trace, mut twin) = (Trace::begin(&client, &scripts, 1).await, Receipts::default());
    let limits = ReceiptLimits { lifetime: Micros::seconds(120), max: 1_000_000, pages: NonZeroU32::MIN };
    let mut known = Vec::new();
    for round in 0..2_000 {
        let mut steps = trace.new_receipts(2, limits);
        // Phases of lasting receipts, of brief ones, and of both.
        steps.iter_mut().for_each(|step| {
            step.kept = if trace.rng.random_ratio(round / 250 % 3, 2) {
                ReceiptRetention::Briefly
            } else {
                ReceiptRetention::AsUsual
            }
        });
        known.extend(steps.iter().map(|step| step.id));
        let id = known[known.len() - 1 - trace.rng.random_range(0..known.len().min(150))];
        steps.push(ReceiptStep { id, ..trace.receipt_step(limits) });
        let pause = Micros(trace.rng.random_range(0..6_000_000));
        for (step, outcome) in steps.iter().zip(trace.send_after(pause, &steps).await) {
            let now = Micros(trace.now);
            assert_eq!(outcome, twin.refuse(step, now).unwrap_or_else(|| twin.apply(step, now)), "{step:?}");
        }
        assert_eq!(trace.keys_without_receipts().await, 2, "the meta key and the clock");
    }
    assert!(calls_of(&client, "setrange").await > 1_500);
}

/// At 1/128 of both.
#[tokio::test]
#[ignore = "needs Redis"]
async fn the_default_memory_holds_10_000_ids_a_second() {
    let ((_server, client), scripts) = (Server::start().await, Scripts::with_clock(TEST_CLOCK));
    // On a busy machine the slow log keeps the calls' arguments, and `used_memory` counts them.
    client.config_set("slowlog-log-slower-than", -1).await.unwrap();
    let (mut trace, limits) = (Trace::begin(&client, &scripts, 1).await, ReceiptLimits::new(LIFETIME, 2));
    let (pause, mut sent) = (Micros::millis(1_280), vec![trace.new_receipts(100, limits)]);
    trace.send_after(pause, &sent[0]).await;
    let (keys, memory) = (trace.keys_without_receipts().await, trace.used_memory().await);
    for _ in 0..1_500 {
        let steps = trace.new_receipts(100, limits);
        assert_eq!(trace.send_after(pause, &steps).await, [Applied; 100]);
        sent.push(steps);
    }
    let used = trace.used_memory().await - memory;
    println!("{used} bytes");
    assert!(used <= 2 << 20, "{used} bytes");
    let patched = calls_of(&client, "setrange").await;
    assert!(patched > 75_000, "only {patched} of 150,000 receipts took a spare record");
    assert_eq!((keys, trace.keys_without_receipts().await), (2, 2), "the meta key and the clock");
    let oldest = trace.send_after(Micros::ZERO, &sent[sent.len() - 704]).await;
    assert!(oldest.iter().all(|outcome| matches!(outcome, Found(found) if found.age > Micros::seconds(899))));

    let mut more = Vec::new();
    for _ in 0..32 {
        let steps = trace.new_receipts(100, limits);
        more = trace.send_after(Micros::ZERO, &steps).await;
    }
    assert_eq!(more, [NoRoom; 100]);
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn a_brief_receipt_lasts_a_minute_and_then_frees_its_room() {
    let ((_server, client), scripts) = (Server::start().await, Scripts::with_clock(TEST_CLOCK));
    let (mut trace, mut twin) = (Trace::begin(&client, &scripts, 1).await, Receipts::default());
    let limits = ReceiptLimits { max: 2, ..ReceiptLimits::new(LIFETIME, 0) };
    let [lasting, brief, third] = trace.new_receipts(3, limits)[..] else { unreachable!() };
    let brief = ReceiptStep { kept: ReceiptRetention::Briefly, ..brief };
    let mut after = async |seconds, step: ReceiptStep| {
        let outcome = trace.send_after(Micros::seconds(seconds), &[step]).await[0];
        // The embedded store needs seven times the room.
        let (step, now) =
            (ReceiptStep { limits: ReceiptLimits { max: 14, ..limits }, ..step }, Micros(trace.now));
        assert_eq!(outcome, twin.refuse(&step, now).unwrap_or_else(|| twin.apply(&step, now)));
        outcome
    };
    assert_eq!(
        [after(0, lasting).await, after(0, brief).await, after(59, third).await],
        [Applied, Applied, NoRoom]
    );
    assert!(matches!(after(0, brief).await, Found(_)));
    assert_eq!(after(1, ReceiptStep { action: Settle, ..brief }).await, ReceiptOutcome::Absent);
    assert_eq!(after(30, third).await, Applied);
    assert!(matches!(after(800, lasting).await, Found(_)));
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn no_key_of_receipts_counts_as_a_bucket() {
    let ((_server, client), scripts) = (Server::start().await, Scripts::with_clock(TEST_CLOCK));
    let mut trace = Trace::begin(&client, &scripts, 1).await;
    for round in 0..200 {
        let (limits, days) = (trace.receipt_limits(), trace.rng.random_range(0..=round));
        trace.days = days;
        let steps: Vec<_> = (0..8).map(|_| trace.step_of_any_lifetime(limits)).collect();
        trace.send_after(Micros::millis(50), &steps).await;
        assert_eq!(trace.keys_without_receipts().await, 2, "the meta key and the clock");
    }
}

#[tokio::test]
#[ignore = "needs Redis"]
async fn calls_name_the_own_keys_of_receipts_for_as_long_as_0_3_0_may_have_left_any() {
    let ((_server, client), scripts) = (Server::start().await, Scripts::with_clock(TEST_CLOCK));
    let mut trace = Trace::begin(&client, &scripts, 1).await;
    let (step, now) = (trace.new_receipts(1, ReceiptLimits::new(LIFETIME, 1))[0], trace.now as f64);
    let doubles = |all: &[f64]| Vec::from_iter(all.iter().flat_map(|number| number.to_le_bytes()));
    let receipt = [&[1], &step.digest[..], &doubles(&[now, 0.0])].concat();
    for (key, value) in [
        (Key::from(format!("{}receipts", trace.keys.prefix)), doubles(&[now, 1.0, 0.0])),
        (
            trace.keys.bucket(&BucketId(step.id.0)).as_str().map(|key| format!("{key}r")).unwrap().into(),
            receipt,
        ),
    ] {
        let _: () = client.set(key, Bytes::from(value), None, None, false).await.unwrap();
    }
    let mut after = async |time: Micros, lacks_legacy_receipt_keys| {
        trace.now += time.0;
        let _: () = client.set("now", trace.now.to_string(), None, None, false).await.unwrap();
        let mut batch = TakeBatch::default();
        assert!(batch.push(&Take { receipt: Some(Box::new(step)), ..Take::default() }));
        let options = CallOptions { lacks_legacy_receipt_keys, ..CallOptions::default() };
        let (_, call, layout) = batch.into_call(&trace.keys, (Micros(trace.now), Micros(trace.now)), options);
        let answer = trace.run(&scripts.take, call).await.unwrap();
        let said = wire::lacks_legacy_receipt_keys(&answer);
        (matches!(wire::decode_take(answer, &layout).unwrap()[0].receipt, Some(Found(_))), said)
    };
    assert_eq!(after(Micros::seconds(1), false).await, (true, false));
    assert_eq!(after(LIFETIME + LIFETIME, false).await, (false, true));
    assert_eq!(after(Micros::ZERO, true).await, (true, true));
}
