//! Generates random allowances and charges for counted limits.

use crate::{Charge, CountCharge, Take};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::counted::{self, Allowance, CountAction, CountKind, LeasedPermits, PermitId};
use rand::Rng;
use rand::rngs::StdRng;

/// The number of buckets for each kind of counted limit.
const PER_KIND: usize = 2;

pub(super) fn is_counted(id: &BucketId) -> bool {
    id.0[0] >= 100
}

#[derive(Default)]
pub(super) struct CountInputs {
    allowances: Vec<(CountKind, Allowance)>,
    /// The permit handles generated so far: bucket index, id and number of permits.
    handles: Vec<(usize, PermitId, i64)>,
    next_permit: u64,
}

impl CountInputs {
    pub(super) fn change_allowance(&mut self, rng: &mut StdRng, now: i64, i: usize) {
        let kind = [CountKind::Counters, CountKind::Log, CountKind::Permits][i / PER_KIND];
        let span = match rng.random_range(0..6) {
            // Permits must last long enough to be renewed.
            _ if kind == CountKind::Permits => rng.random_range(5..60) * 1_000_000,
            0 => 1_000_000,
            1 => rng.random_range(1_000_000..5_000_000),
            2 => 366 * 86_400_000_000,
            _ => rng.random_range(1..30) * 1_000_000,
        };
        let limit = match (rng.random_range(0..8), kind) {
            (0, _) => 0,
            (1, CountKind::Counters) => counted::COUNT_MAX,
            (2, _) => 10_000,
            (3, _) => rng.random_range(0..1_000),
            _ => rng.random_range(1..12),
        };
        let cap = rng.random_range(0..=limit);
        let until = match rng.random_bool(0.3) {
            true => now + rng.random_range(-5_000_000..10_000_000),
            false => 0,
        };
        // The span is fixed, because in production a different span means a different bucket.
        let span = match self.allowances.get(i) {
            Some((_, known)) if kind != CountKind::Permits => known.span,
            _ => Micros(span),
        };
        let leased = (kind == CountKind::Permits && rng.random_bool(0.7)).then(LeasedPermits::default);
        let loss_span = Micros(rng.random_range(0..2) * rng.random_range(0..80_000_000));
        let whole = rng.random_bool(0.3).then(|| limit + rng.random_range(-1..4));
        let forgives_loss = kind == CountKind::Permits && rng.random_bool(0.2);
        let allowance = Allowance {
            limit,
            span,
            capped_until: Micros(until),
            cap,
            loss_span,
            forgives_loss,
            whole,
            leased,
        };
        match self.allowances.get_mut(i) {
            Some(known) => *known = (kind, allowance),
            None => self.allowances.push((kind, allowance)),
        }
    }

    pub(super) fn change_all_allowances(&mut self, rng: &mut StdRng, now: i64) {
        (0..3 * PER_KIND).for_each(|i| self.change_allowance(rng, now, i));
    }

    pub(super) fn change_one_allowance(&mut self, rng: &mut StdRng, now: i64) {
        let i = rng.random_range(0..3 * PER_KIND);
        self.change_allowance(rng, now, i);
        // A limit seldom falls below the permits in use by chance.
        if let Some((of, ..)) = self.handles.last().filter(|_| i == 0) {
            let (_, allowance) = &mut self.allowances[*of];
            (allowance.limit, allowance.cap) = (allowance.limit.min(1), allowance.cap.min(1));
        }
    }

    fn new_permit(&mut self) -> PermitId {
        self.next_permit += 1;
        let mut id = [7; 16];
        id[..8].copy_from_slice(&self.next_permit.to_le_bytes());
        PermitId(id)
    }

    /// A request that resets part of a count.
    pub(super) fn forget_request(&mut self, rng: &mut StdRng) -> Take {
        let i = rng.random_range(0..3 * PER_KIND);
        let (kind, allowance) = self.allowances[i];
        let cost = Tokens::whole(rng.random_range(0..=allowance.limit.min(12)));
        let bucket = BucketId([100 + u8::try_from(i).unwrap(); 16]);
        let count = CountCharge {
            bucket,
            kind,
            allowance,
            cost,
            action: CountAction::Forget,
            enforce: true,
            debt_max: None,
        };
        Take::of([Charge::Count(count)])
    }

    pub(super) fn count_charge(&mut self, rng: &mut StdRng, named: &mut Vec<usize>) -> CountCharge {
        let mut i = rng.random_range(0..3 * PER_KIND);
        let (mut kind, mut allowance) = self.allowances[i];
        let limit = allowance.limit.clamp(1, 30);
        let mut cost = match rng.random_range(0..10) {
            0 => 0,
            1 | 2 => -rng.random_range(1..=limit),
            3 => allowance.limit + rng.random_range(0..2),
            _ => rng.random_range(1..=limit.min(6)),
        };
        let mut action = CountAction::Count;
        if kind == CountKind::Permits && rng.random_bool(0.9) {
            let permit = self.new_permit();
            cost = cost.clamp(1, 50);
            action = match rng.random_range(0..20) {
                0 => CountAction::Reinstate(permit, Micros::ZERO),
                1 => CountAction::Reinstate(permit, allowance.span.mul_div(1, 3)),
                _ => CountAction::Acquire(permit),
            };
            let known = self.handles.len();
            if known > 0 && rng.random_bool(0.5) {
                let at = rng.random_range(known.saturating_sub(4)..known);
                let (of, permit, count) = self.handles[at];
                // A request names each permit handle at most once.
                if !named.contains(&at) {
                    named.push(at);
                    i = of;
                    (kind, allowance) = self.allowances[i];
                    cost = if rng.random_bool(0.1) { count + 1 } else { count };
                    action =
                        if rng.random() { CountAction::Renew(permit) } else { CountAction::Release(permit) };
                }
            } else {
                self.handles.push((i, permit, cost));
                named.push(known);
            }
        }
        let bucket = BucketId([100 + u8::try_from(i).unwrap(); 16]);
        let unconditional = kind != CountKind::Permits && rng.random_bool(0.2);
        let debt_max = unconditional.then(|| Tokens::whole(rng.random_range(0..20)));
        CountCharge {
            bucket,
            kind,
            allowance,
            cost: Tokens::whole(cost),
            action,
            enforce: rng.random_bool(0.7),
            debt_max,
        }
    }

    /// Picks a bucket of permits, with its allowance.
    pub(super) fn permits(&mut self, rng: &mut StdRng) -> (BucketId, Allowance) {
        let i = 2 * PER_KIND + rng.random_range(0..PER_KIND);
        let allowance = Allowance { leased: Some(LeasedPermits::default()), ..self.allowances[i].1 };
        (BucketId([100 + u8::try_from(i).unwrap(); 16]), allowance)
    }
}
