//! Checks in the background that the *books* of each bucket with usage balance: what it has left and what it
//! has used must add up to its limit. Has the pool correct those that do not. A *drift* is the tokens that
//! are missing from a bucket in the store although no usage was counted for them.
//!
//! The pool's [`Statement`] of a bucket's balance assumes that, in each store, the bucket agrees with its
//! usage count. So every region goes through the usage rows (one per bucket and window), and reads both in
//! its own store.
//!
//! | it finds, twice and without a charge in between | the region then |
//! | --- | --- |
//! | another allotment in the store than on its record, or more tokens | sends a lease request |
//! | a drift that the pool does not know | states it |
//! | a difference that the usage proves | has the pool mend it, if the region leads |
//!
//! A difference that remains counts as spent, and goes into the metrics at the end of each pass over the
//! rows.

mod reading;

pub use self::reading::{StoreBalance, read_buckets};

use crate::Leases;
use quorate_bugs::{Bug, planted};
use quorate_pool::{BucketToReconcile, LEVEL_USAGE_RECONCILIATION, Op, Pool, Reconcile, RegionId, Statement};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_store::RegionStore;
use quorate_telemetry::metrics::PolicyLabel;
use std::collections::BTreeMap;

/// The most usage rows that one step reads, and the most buckets that it reads again because of a suspected
/// mismatch.
const PAGE: usize = 256;
const STEP_GAP: Micros = Micros::millis(200);
/// The least time from the start of one pass over all usage rows to the start of the next.
const PASS_GAP: Micros = Micros::seconds(5);
/// The time between two readings of a bucket with a suspected mismatch. A request that spans shards charges
/// its bucket before its usage count, and has done both within this time.
const REREAD_AFTER: Micros = Micros::seconds(2);
/// How long a corrected bucket is still checked, since a late refund or a resent call may yet change it.
const WATCHED_FOR: Micros = Micros::seconds(70);
const SUSPECTS_MAX: usize = 16_384;
/// The most policies that get their own series in the metrics of buckets whose balance and usage disagree.
const SERIES_MAX: usize = 100;

/// Checks that each bucket's tokens in the store agree with its usage and with the pool, a page of buckets at
/// a time.
#[derive(Debug, Default)]
pub(super) struct Reconciler {
    next_at: Micros,
    pass: BooksPass,
    /// Where [`Self::return_quota_to_repay_credit`] continues its scan of what credit has paid in a quota's
    /// place.
    advances_after: Option<BucketId>,
    suspects: BTreeMap<BucketId, SuspectBucket>,
}

/// One pass over all usage rows, to find buckets whose balance and usage disagree.
#[derive(Debug, Default)]
struct BooksPass {
    began: Option<Micros>,
    /// The last bucket that the pass has read. `None` between passes.
    after: Option<BucketId>,
    /// By policy id: how many buckets' balance and usage do not add up to the limit, and how many tokens they
    /// lack in all.
    unbalanced: BTreeMap<u32, (u64, Tokens)>,
}

/// A bucket whose balance and usage may disagree, and which is to be read again.
#[derive(Clone, Copy, Debug)]
struct SuspectBucket {
    policy: u32,
    due: Micros,
    /// The bucket is read again until this time, even without a mismatch.
    until: Micros,
    /// The mismatch that the last reading found.
    seen: Option<BooksMismatch>,
}

/// How a bucket in the store differs from the pool's record of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BooksMismatch {
    reading: StoreBalance,
    /// The tokens that the pool records as allotted to this region.
    on_record: Tokens,
    /// The store has more tokens than the record shows: a crash has kept the region from reporting a refund.
    has_unreported_refund: bool,
    /// The tokens missing from the bucket without counted usage, as the region last reported them to the
    /// pool.
    stated_drift: Tokens,
    /// By how much the bucket's balance and usage miss its limit. Zero unless this region may have the pool
    /// correct that now.
    difference: Tokens,
}

impl Reconciler {
    /// Queues these buckets, each with its policy's id, to be checked soon.
    pub(super) fn suspect(&mut self, buckets: impl IntoIterator<Item = (u32, BucketId)>, now: Micros) {
        for (policy, bucket) in buckets.into_iter().take(SUSPECTS_MAX.saturating_sub(self.suspects.len())) {
            self.suspects.entry(bucket).or_insert(SuspectBucket { policy, due: now, until: now, seen: None });
        }
    }

    /// Checks the next buckets against the store. Returns the operation that corrects any confirmed mismatch.
    pub(super) async fn next(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        leases: &mut impl Leases,
        now: Micros,
    ) -> Option<Op> {
        if now < self.next_at || leases.is_behind(now) || planted(Bug::BooksNotChecked) {
            return None;
        }
        self.next_at = now + STEP_GAP;
        let ((me, _), dataset_id) = (region.joined()?, region.session()?.dataset_id);
        let (gaps, due) = {
            let pool = region.pool();
            // Until the region has reported which windows its store lost, the pool does not know which
            // reserves it has.
            let gaps = pool.cluster().gaps_of(me, dataset_id)?;
            (region.is_attached() && !region.core().link().is_cut_off()).then_some(())?;
            self.return_quota_to_repay_credit(region, (&pool, me), leases, now);
            (gaps, self.due(region, &pool, now))
        };
        let read = read_buckets(region.core(), &region.session_store(), gaps, due).await.ok()?;
        let (pool, mut buckets) = (region.pool(), Vec::new());
        for (statement, reading) in read {
            let Some(mismatch) = self.confirm(region, (&pool, me), (statement, reading), now) else {
                continue;
            };
            let is_on_record = mismatch.on_record == reading.allotted;
            if !is_on_record || mismatch.has_unreported_refund {
                renew(
                    region,
                    (&pool, me),
                    leases,
                    (statement.policy, statement.bucket, statement.window),
                    now,
                );
            }
            let is_off = mismatch.difference != Tokens::ZERO || mismatch.stated_drift != reading.drift;
            if is_on_record && is_off && pool.cluster().feature_level() >= LEVEL_USAGE_RECONCILIATION {
                log_correction(region, &pool, statement, mismatch);
                let (drift, former_drift) = (reading.drift, mismatch.stated_drift);
                buckets.push(BucketToReconcile {
                    policy: statement.policy,
                    bucket: statement.bucket,
                    drift,
                    former_drift,
                });
            }
        }
        (!buckets.is_empty()).then(|| Op::Reconcile(Box::new(Reconcile { region: me, dataset_id, buckets })))
    }

    /// Makes the region return quota tokens that the pool needs, to repay prepaid credit that was charged in
    /// the quota's place. The log announces these returns too, but a daemon that has restarted since has
    /// missed that.
    fn return_quota_to_repay_credit(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        (pool, me): (&Pool, RegionId),
        leases: &mut impl Leases,
        now: Micros,
    ) {
        let page = Vec::from_iter(pool.advance_ids_after(self.advances_after).take(PAGE));
        self.advances_after = page.get(PAGE - 1).copied();
        for held in page.into_iter().filter_map(|id| pool.must_return_for_credit(id, me)) {
            renew(region, (pool, me), leases, held, now);
        }
    }

    /// Compares a bucket's `reading` with the pool. Returns a mismatch only if the last reading found it too.
    fn confirm(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        (pool, me): (&Pool, RegionId),
        (Statement { policy, bucket, .. }, reading): (Statement, StoreBalance),
        now: Micros,
    ) -> Option<BooksMismatch> {
        let statement = pool.statement(policy, bucket)?;
        let is_due = statement.difference != Tokens::ZERO
            && statement.is_proven
            && region.raft().is_leader()
            && pool.may_reconcile(policy);
        let mismatch = BooksMismatch {
            reading,
            on_record: pool.allotment(bucket, me, region.epoch()?)?,
            has_unreported_refund: pool.record(bucket, me).is_some_and(|own| reading.level > own.unspent()),
            stated_drift: pool.stated_drift(bucket, me),
            difference: if is_due { statement.difference } else { Tokens::ZERO },
        };
        if !is_due
            && !mismatch.has_unreported_refund
            && (mismatch.on_record, mismatch.stated_drift) == (reading.allotted, reading.drift)
        {
            self.suspects.get_mut(&bucket)?.seen = None;
            return None;
        }
        self.suspect([(policy, bucket)], now);
        let suspect = self.suspects.get_mut(&bucket)?;
        if suspect.seen.is_none() {
            suspect.due = now + REREAD_AFTER;
        }
        let is_confirmed = suspect.seen.replace(mismatch) == Some(mismatch);
        // Watch only these mismatches for longer. A busy bucket's allotment is often just in flight, and can
        // wait for the next pass.
        if is_confirmed || mismatch.stated_drift != reading.drift || is_due {
            suspect.until = now + WATCHED_FOR;
        }
        is_confirmed.then(|| suspect.seen.take()).flatten()
    }

    /// The pool's balance statements of the buckets to read from the store now.
    fn due(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        pool: &Pool,
        now: Micros,
    ) -> Vec<Statement> {
        let mut all = self.next_rows(region, pool, now);
        // The pass must not read a suspect before its time.
        all.retain(|statement| !self.suspects.contains_key(&statement.bucket));
        let due = self.suspects.iter().filter(|(_, suspect)| suspect.due <= now).take(PAGE);
        for (bucket, SuspectBucket { policy, until, seen, due }) in
            Vec::from_iter(due.map(|(at, of)| (*at, *of)))
        {
            let statement = pool.statement(policy, bucket).filter(|_| due <= until || seen.is_some());
            match statement {
                Some(_) => self
                    .suspects
                    .insert(bucket, SuspectBucket { policy, until, seen, due: now + REREAD_AFTER }),
                None => self.suspects.remove(&bucket),
            };
            all.extend(statement);
        }
        all
    }

    /// The statements of the next page of usage rows in the current pass.
    fn next_rows(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        pool: &Pool,
        now: Micros,
    ) -> Vec<Statement> {
        let pass = &mut self.pass;
        if pass.after.is_none() {
            if pass.began.is_some_and(|began| now < began + PASS_GAP) {
                return Vec::new();
            }
            pass.began = Some(now);
        }
        let (statements, rows) =
            (pool.statements(), Vec::from_iter(pool.usage().rows(None, pass.after).take(PAGE)));
        pass.after = rows.get(PAGE - 1).map(|row| row.bucket);
        let all = Vec::from_iter(rows.iter().filter_map(|row| statements.of(row)));
        for statement in all.iter().filter(|statement| statement.difference != Tokens::ZERO) {
            let (buckets, lacking) = pass.unbalanced.entry(statement.policy).or_default();
            (*buckets, *lacking) = (*buckets + 1, *lacking + statement.difference.or_zero());
        }
        if pass.after.is_none() {
            publish_metrics(region, pool, &std::mem::take(&mut pass.unbalanced));
        }
        all
    }
}

/// Has the lease loop send a lease request for this bucket, which brings its record up to date.
fn renew(
    region: &Region<impl Log, impl RegionStore>,
    (pool, me): (&Pool, RegionId),
    leases: &mut impl Leases,
    (policy, bucket, window): (u32, BucketId, Window),
    now: Micros,
) {
    let level = pool.reach(policy, bucket, pool.raft_time(), me).level();
    if let Some(demand) = region.core().demand().get_or_insert(policy, bucket, Some(window), level) {
        leases.renew(demand, now);
    }
}

fn log_correction(
    region: &Region<impl Log, impl RegionStore>,
    pool: &Pool,
    statement: Statement,
    mismatch: BooksMismatch,
) {
    let Some(row) = pool.usage().row(statement.bucket) else { return };
    let tokens = (mismatch.difference + mismatch.reading.drift - mismatch.stated_drift).0;
    let values = Vec::from_iter(row.values.entries().map(|(key, value)| format!("{key}={value}"))).join(", ");
    region.core().metrics().balances_corrected.inc();
    let policy = &*row.period.policy;
    quorate_logging::info!(
        policy,
        values,
        tokens,
        "a bucket's books did not balance, so it gets the difference"
    );
}

/// Sets the metrics of buckets whose balance and usage disagree, by policy.
fn publish_metrics(
    region: &Region<impl Log, impl RegionStore>,
    pool: &Pool,
    unbalanced: &BTreeMap<u32, (u64, Tokens)>,
) {
    let named = pool.policies().filter(|_| !unbalanced.is_empty()).filter_map(|view| {
        Some((PolicyLabel { policy: view.policy.name.to_string() }, *unbalanced.get(&view.id)?))
    });
    let (named, metrics) = (Vec::from_iter(named.take(SERIES_MAX)), region.core().metrics());
    metrics
        .unbalanced_buckets
        .set(named.iter().map(|(label, (buckets, _))| (label.clone(), *buckets as f64)).collect());
    metrics
        .unbalanced_missing_tokens
        .set(named.into_iter().map(|(label, (_, tokens))| (label, tokens.0 as f64)).collect());
}
