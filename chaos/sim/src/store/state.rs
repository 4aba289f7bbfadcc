//! A store's data, and the commands that mirror the Redis scripts.

use super::change::Write;
use super::membership::StoreMembership;
use crate::machine::Clock;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{
    self, AbsentBucket, Bucket, BucketId, ClockInterval, DatasetOrigin, InitialLevel, Liveness, ReserveShape,
    take_unconditional, write_off,
};
use quorate_quota::counted::leased;
use quorate_quota::counted::{self, Allowance, CountKind, CountState, LeasedPermits};
use quorate_store::link::{Bytes, CustomersPart, Mailbox, Publication, ReplicaGate};
use quorate_store::resend::PrepareAgain;
use quorate_store::{
    ChargedBucket, ChargedCount, Install, Prepare, Prepared, Receipts, Session, StoreError, Take, Taken,
    TakenCharge, UsageCounts,
};
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;

/// The nonce of a replica's session, which lasts as long as the data.
pub const FOLLOWS: u64 = 0;

#[derive(Clone, Debug)]
pub struct StoreState {
    /// Tells this server from those that it has replaced, like Redis' run id.
    pub identity: u64,
    pub clock: Clock,
    pub clock_steps: u64,
    pub data: StoredData,
    pub saved: StoredData,
    /// The current session; `None` if no daemon is attached.
    pub session: Option<Session>,
    pub sessions: u64,
    pub up: bool,
    /// A new primary may replace this server while it keeps running.
    pub can_fail_over: bool,
    /// The requests that replicas were allowed.
    pub replica_spends: u64,
    /// The numbered calls that have run.
    pub scripts: u64,
    /// The copies that will replace this server, and lack what it runs now.
    pub lagging_copies: u32,
    /// The recoveries that have ended without data loss, and the calls that they have resent.
    pub recoveries: u64,
    pub resent: u64,
    pub delay_max: Micros,
    pub lost_percent: i64,
    /// By bucket: the number of the newest prepared lease request, and the store time that the daemon
    /// received for it.
    pub prepared: BTreeMap<BucketId, (u64, Micros)>,
    /// For [`Bug::OverdraftForgottenOnLoss`].
    pub overdrafts: BTreeMap<BucketId, Tokens>,
    /// The tokens that refunds have added to each bucket, beyond paying its debt: a reset forgives that. Only
    /// the checkers read it, so it survives data loss.
    pub refunded: BTreeMap<BucketId, Tokens>,
    /// The debt that each bucket had when a call last read it without a cost. A correction forgives that
    /// much, although refill may have paid a part before its tokens arrive.
    pub read_debts: BTreeMap<BucketId, Tokens>,
    /// For [`Bug::ResetTwice`].
    pub last_refund: Option<Take>,
}

/// Everything that a data loss erases.
#[derive(Clone, Debug, Default)]
pub struct StoredData {
    pub buckets: BTreeMap<BucketId, Bucket>,
    pub counts: BTreeMap<BucketId, CountState>,
    pub receipts: Receipts,
    pub usage: UsageCounts,
    pub note: Vec<u8>,
    /// `None` until a daemon attaches.
    pub dataset_origin: Option<DatasetOrigin>,
    /// See [`Session::dataset_id`].
    pub name: u64,
    /// When the session's daemon last showed that it is alive.
    pub heartbeat: Micros,
    pub gate: Option<ReplicaGate>,
    pub liveness: Option<Liveness>,
    pub edition: Bytes,
    pub bulletin: Bytes,
    pub customer_map: BTreeMap<CustomersPart, Bytes>,
    /// When each replica last signed for its usage.
    pub signatures: BTreeMap<u64, Micros>,
    pub membership: StoreMembership,
    /// What the member has opened of `split` quotas, and when each entry expires.
    pub opened: BTreeMap<BucketId, (Bytes, Micros)>,
    pub mail: BTreeMap<Mailbox, VecDeque<Bytes>>,
}

impl StoreState {
    /// The session under which a call of `session` runs; `None` if it is fenced.
    pub fn serving(&self, session: Session) -> Option<Session> {
        let current = self.session.filter(|current| current.dataset_id == session.dataset_id)?;
        if session.nonce == FOLLOWS {
            return Some(current);
        }
        (session == current || planted(Bug::TwoSessions)).then_some(session)
    }

    /// Whether a replica may take under this edition.
    pub fn admits(&self, edition: u64, now: Micros) -> bool {
        let edition = |gate: ReplicaGate| {
            if planted(Bug::OldTermsAccepted) { edition.max(gate.oldest) } else { edition }
        };
        self.data.gate.is_some_and(|gate| gate.admits(edition(gate), now))
    }

    pub fn advanced(
        &self,
        bucket: BucketId,
        shape: ReserveShape,
        initial: AbsentBucket,
        session: u64,
        now: Micros,
    ) -> Bucket {
        let mut dataset_origin = self.data.dataset_origin.unwrap_or_default();
        let stored = self.data.buckets.get(&bucket).map(|bucket| bucket.clone().extended(self.data.liveness));
        let mut initial = initial;
        if planted(Bug::OverdraftForgottenOnLoss) && !dataset_origin.full {
            let level = self.overdrafts.get(&bucket).copied().unwrap_or_default();
            initial = AbsentBucket::Level(InitialLevel { level, at: dataset_origin.start });
            dataset_origin.full = true;
        }
        Bucket::load(stored, shape, initial, dataset_origin, session, ClockInterval::at(now))
    }

    pub fn take(&mut self, take: &Take, session: Session, now: Micros) -> Taken {
        let mut receipts = std::mem::take(&mut self.data.receipts);
        let Ok(mut taken) =
            receipts.charge_once(take, now, |take| Ok::<_, Infallible>(self.charge(take, session, now)));
        self.data.receipts = receipts;
        self.data.usage.add(take, &mut taken);
        taken
    }

    fn charge(&mut self, take: &Take, session: Session, now: Micros) -> Taken {
        let (charged, charges) = take.indexed();
        let when = ClockInterval::at(now);
        for (id, ..) in &charged {
            let Some((stored, history)) = self.data.buckets.get_mut(id).zip(take.history_of(id)) else {
                continue;
            };
            let mut bucket = stored.clone().extended(self.data.liveness);
            if bucket.catch_up(history, self.data.dataset_origin.unwrap_or_default(), session.nonce, when) {
                *stored = bucket;
            }
        }
        let (charged_counts, claims) = take.indexed_counts();
        let load_count = |(id, kind, allowance): &ChargedCount| {
            let mut count = self.data.counts.get(id).cloned().unwrap_or_else(|| CountState::new(*kind));
            count.advance(allowance.span, now);
            let leased = LeasedPermits::of(&self.advanced(
                *id,
                ReserveShape::default(),
                AbsentBucket::Full,
                session.nonce,
                now,
            ));
            (
                count,
                allowance
                    .allowing_for_data_loss(self.data.dataset_origin.unwrap_or_default(), now)
                    .with_leased(leased),
            )
        };
        let mut counts: Vec<_> = charged_counts.iter().map(load_count).collect();
        let checked = counted::check(&counts, &claims, when);
        let advanced = |(id, shape, initial): &ChargedBucket| {
            let shape = self.data.buckets.get(id).map_or(*shape, |stored| stored.shape_for_decision(*shape));
            self.advanced(*id, shape, *initial, session.nonce, now)
        };
        let mut buckets: Vec<Bucket> = charged.iter().map(advanced).collect();
        let before = buckets.clone();
        let (fitted, fits) = bucket::take(&mut buckets, &charges);
        let allowed = fitted && checked.allowed;
        if fitted && !allowed {
            buckets.clone_from(&before);
            take_unconditional(&mut buckets, &charges);
        }
        let (counted, changed) = checked.commit(allowed, &mut counts, &claims, when);
        for (((id, ..), (count, _)), _) in
            charged_counts.iter().zip(counts).zip(changed).filter(|(_, changed)| *changed)
        {
            self.data.counts.insert(*id, count);
        }
        let seen = TakenCharge::commit(&mut buckets, &charges, (allowed, &fits), when).into_iter();
        let taken = Taken {
            allowed,
            now,
            outcomes: take.outcomes(seen, &counted),
            receipt: None,
            used: Default::default(),
        };
        write_off(&mut buckets, &charges);
        for (((id, ..), bucket), before) in charged.into_iter().zip(buckets).zip(before) {
            self.note_refund(take, id, before.level(), bucket.level());
            // Write a stored bucket back even after a denial, because its shape may have changed or its lease
            // ended. An unconditional charge creates one.
            if allowed || bucket != before || self.data.buckets.contains_key(&id) {
                self.data.buckets.insert(id, bucket);
            }
        }
        taken
    }

    /// Keeps what the checkers must know of a call that has changed a level from `before` to `after`.
    fn note_refund(&mut self, take: &Take, id: BucketId, before: Tokens, after: Tokens) {
        let debt = (-before).or_zero();
        if take.charges.iter().all(|charge| charge.as_bucket().is_some_and(|of| of.cost == Tokens::ZERO)) {
            self.read_debts.insert(id, debt);
        }
        if after > before {
            let read_debt = take.accounts.corrected_to.and_then(|_| self.read_debts.remove(&id));
            let paid_by_refill = (read_debt.unwrap_or_default() - debt).or_zero();
            let added = after.or_zero() - before.or_zero();
            *self.refunded.entry(id).or_default() += (added - paid_by_refill).or_zero();
            self.last_refund = planted(Bug::ResetTwice).then(|| take.clone());
        }
    }

    pub fn prepare(&mut self, request: &Prepare, session: Session, now: Micros) -> Prepared {
        let mut bucket = self.to_prepare(request, session, now);
        let in_use = |allowance: &Allowance| self.permits(&request.bucket, allowance, now);
        let prepared = request.apply_to(&mut bucket, in_use, session.nonce, ClockInterval::at(now));
        self.data.buckets.insert(request.bucket, bucket);
        prepared
    }

    pub fn prepare_again(&mut self, step: &PrepareAgain, session: Session, at: Micros) {
        let mut bucket = self.to_prepare(&step.prepare, session, at);
        let in_use = |allowance: &Allowance| self.permits(&step.prepare.bucket, allowance, at);
        step.apply_to(&mut bucket, in_use, session.nonce, ClockInterval::at(at));
        self.data.buckets.insert(step.prepare.bucket, bucket);
    }

    fn to_prepare(&self, request: &Prepare, session: Session, now: Micros) -> Bucket {
        let (shape, initial) = request.reserve();
        self.advanced(request.bucket, shape, initial, session.nonce, now)
    }

    /// Fails only for a publication that is older than the gate.
    pub fn write(&mut self, write: &Write, now: Micros) -> Result<(), StoreError> {
        let data = &mut self.data;
        match write.clone() {
            Write::MarkFull => data.dataset_origin.iter_mut().for_each(|origin| origin.full = true),
            Write::Renew(liveness) => data.liveness = Some(liveness),
            Write::Note(note) => data.note = note,
            Write::Publish(None) => (data.gate, data.edition, data.bulletin) = Default::default(),
            Write::Publish(Some(Publication { oldest, newest, edition, bulletin, lasts })) => {
                if data.gate.is_some_and(|gate| newest < gate.newest) {
                    return Err(StoreError::Unavailable);
                }
                let oldest = data.gate.map_or(oldest, |gate| gate.oldest.max(oldest));
                let until = if self.can_fail_over { now + lasts } else { Micros(i64::MAX / 4) };
                data.gate = Some(ReplicaGate { oldest, newest, published_at: now, until });
                (data.edition, data.bulletin) = (edition.unwrap_or_else(|| data.edition.clone()), bulletin);
            }
            Write::SetCustomersPart(part, content) => drop(data.customer_map.insert(part, content)),
            Write::Opened { bucket, opened, ttl } => drop(data.opened.insert(bucket, (opened, now + ttl))),
            Write::Membership(change) => data.membership.change(&change, now),
            Write::SignOff(replica, Some(at)) => drop(data.signatures.insert(replica, at)),
            Write::SignOff(replica, None) => drop(data.signatures.remove(&replica)),
        }
        Ok(())
    }

    pub fn install(&mut self, record: &Install, session: Session, now: Micros) -> Tokens {
        let shape = if record.permits.is_some() { ReserveShape::default() } else { record.shape };
        let mut bucket = self.advanced(record.bucket, shape, record.initial, session.nonce, now);
        bucket.install(&record.lease, session.nonce, ClockInterval::at(now));
        self.data.buckets.insert(record.bucket, bucket.clone());
        let Some(allowance) = &record.permits else { return bucket.level() };
        let (count, allowance) = self.permits(&record.bucket, allowance, now);
        leased::available(&bucket, &count, &allowance, now)
    }

    /// The permits in use and the allowance under the current dataset.
    pub fn permits(&self, id: &BucketId, allowance: &Allowance, now: Micros) -> (CountState, Allowance) {
        let count = self.data.counts.get(id).cloned().unwrap_or_else(|| CountState::new(CountKind::Permits));
        (count, allowance.allowing_for_data_loss(self.data.dataset_origin.unwrap_or_default(), now))
    }
}
