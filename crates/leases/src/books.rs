//! Checks in the background that the books of each bucket with usage balance, and has the pool correct those
//! that do not.
//!
//! The pool's [`Statement`] relies on each store's bucket and count agreeing. So every member walks over the
//! rows of usage, and reads both in its own store.
//!
//! | it finds, twice and without a charge in between | the region then |
//! | --- | --- |
//! | another allotment in the store than on its record, or more tokens | sends a lease request |
//! | a drift that the pool does not know | states it |
//! | a difference that the usage proves | has the pool mend it, if the region leads |
//!
//! A difference that remains is withheld, and goes into the metrics at the end of each pass.

mod reading;

pub use self::reading::{StoreBalance, read_buckets};

use super::borrowed::Borrowed;
use super::borrower::MaintenanceRequest;
use super::region::Region;
use quorate_bugs::{Bug, planted};
use quorate_pool::{KEEPS_BOOKS, Op, Pool, Reconcile, Reconciled, RegionId, Statement};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_raft::Log;
use quorate_store::RegionStore;
use quorate_telemetry::metrics::PolicyLabel;
use std::collections::BTreeMap;

/// The most rows of usage that one step reads, and the most suspect buckets.
const PAGE: usize = 256;
const STEP_GAP: Micros = Micros::millis(200);
/// The least time from the start of one pass to the next.
const PASS_GAP: Micros = Micros::seconds(5);
/// The time between two readings of a suspect bucket. A request that spans shards charges its bucket before
/// its count, and has done both within this time.
const IDLE_FOR: Micros = Micros::seconds(2);
/// How long a corrected bucket is still checked, since a late refund or a resent call may yet change it.
const WATCHED_FOR: Micros = Micros::seconds(70);
const SUSPECTS_MAX: usize = 16_384;
/// The most policies that get series in the metrics of unbalanced books.
const SERIES_MAX: usize = 100;

#[derive(Debug, Default)]
pub(super) struct Reconciler {
    next_at: Micros,
    pass: BooksPass,
    /// The next step looks at the advances after this bucket.
    advances_after: Option<BucketId>,
    suspects: BTreeMap<BucketId, Suspect>,
}

#[derive(Debug, Default)]
struct BooksPass {
    began: Option<Micros>,
    /// The last bucket that the pass has read. `None` between passes.
    after: Option<BucketId>,
    /// By policy id: how many buckets have a difference, and what they lack together.
    unbalanced: BTreeMap<u32, (u64, Tokens)>,
}

/// A bucket whose books may not balance, and which is to be read again.
#[derive(Clone, Copy, Debug)]
struct Suspect {
    policy: u32,
    due: Micros,
    until: Micros,
    seen: Option<BooksMismatch>,
}

/// How a bucket in the store differs from the pool's record of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BooksMismatch {
    reading: StoreBalance,
    /// The region's allotment as the pool counts it.
    on_record: Tokens,
    /// The store has more tokens than the record shows: a crash has kept the region from reporting a refund.
    has_untold_refund: bool,
    stated_drift: Tokens,
    /// The difference in the bucket's statement. Zero unless this region may have the pool correct it now.
    difference: Tokens,
}

impl Reconciler {
    /// Queues these buckets, each with its policy's id, to be checked soon.
    pub(super) fn suspect(&mut self, buckets: impl IntoIterator<Item = (u32, BucketId)>, now: Micros) {
        for (policy, bucket) in buckets.into_iter().take(SUSPECTS_MAX.saturating_sub(self.suspects.len())) {
            self.suspects.entry(bucket).or_insert(Suspect { policy, due: now, until: now, seen: None });
        }
    }

    /// Checks the next buckets against the store. Returns the operation that corrects any confirmed mismatch.
    pub(super) async fn next(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        now: Micros,
    ) -> Option<Op> {
        if now < self.next_at || borrowed.is_behind(now) || planted(Bug::BooksNotChecked) {
            return None;
        }
        self.next_at = now + STEP_GAP;
        let ((me, _), data) = (region.joined()?, region.session()?.dataset_id);
        let (gaps, due) = {
            let pool = region.pool();
            // Until the region has described its data, the pool does not know which reserves it has.
            let gaps = pool.cluster().gaps_of(me, data)?;
            (region.is_attached() && !region.core().link().is_cut_off()).then_some(())?;
            self.return_for_credit(region, (&pool, me), borrowed, now);
            (gaps, self.due(region, &pool, now))
        };
        let read = read_buckets(region.core(), &region.session_store(), gaps, due).await.ok()?;
        let (pool, mut buckets) = (region.pool(), Vec::new());
        for (found, reading) in read {
            let Some(finding) = self.confirm(region, (&pool, me), (found, reading), now) else { continue };
            let is_on_record = finding.on_record == reading.allotted;
            if !is_on_record || finding.has_untold_refund {
                renew(region, (&pool, me), borrowed, (found.policy, found.bucket, found.window), now);
            }
            let is_off = finding.difference != Tokens::ZERO || finding.stated_drift != reading.drift;
            if is_on_record && is_off && pool.cluster().feature_level() >= KEEPS_BOOKS {
                log(region, &pool, found, finding);
                let (drift, former_drift) = (reading.drift, finding.stated_drift);
                buckets.push(Reconciled { policy: found.policy, bucket: found.bucket, drift, former_drift });
            }
        }
        (!buckets.is_empty())
            .then(|| Op::Reconcile(Box::new(Reconcile { region: me, dataset_id: data, buckets })))
    }

    /// Schedules the return of quotas' tokens that the pool needs to repay credit. The log announces these
    /// too, but a daemon that has restarted since has missed that.
    fn return_for_credit(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        (pool, me): (&Pool, RegionId),
        borrowed: &mut Borrowed,
        now: Micros,
    ) {
        let page = Vec::from_iter(pool.advance_ids_after(self.advances_after).take(PAGE));
        self.advances_after = page.get(PAGE - 1).copied();
        for held in page.into_iter().filter_map(|id| pool.must_return_for_credit(id, me)) {
            renew(region, (pool, me), borrowed, held, now);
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
        let found = pool.statement(policy, bucket)?;
        let is_due = found.difference != Tokens::ZERO
            && found.is_proven
            && region.raft().is_leader()
            && pool.may_reconcile(policy);
        let finding = BooksMismatch {
            reading,
            on_record: pool.allotment(bucket, me, region.epoch()?)?,
            has_untold_refund: pool.record(bucket, me).is_some_and(|own| reading.level > own.unspent()),
            stated_drift: pool.stated_drift(bucket, me),
            difference: if is_due { found.difference } else { Tokens::ZERO },
        };
        if !is_due
            && !finding.has_untold_refund
            && (finding.on_record, finding.stated_drift) == (reading.allotted, reading.drift)
        {
            self.suspects.get_mut(&bucket)?.seen = None;
            return None;
        }
        self.suspect([(policy, bucket)], now);
        let suspect = self.suspects.get_mut(&bucket)?;
        if suspect.seen.is_none() {
            suspect.due = now + IDLE_FOR;
        }
        let is_confirmed = suspect.seen.replace(finding) == Some(finding);
        // Watch only these for longer: a busy bucket's allotment is often just in flight, and can wait for
        // the next pass.
        if is_confirmed || finding.stated_drift != reading.drift || is_due {
            suspect.until = now + WATCHED_FOR;
        }
        is_confirmed.then(|| suspect.seen.take()).flatten()
    }

    /// The statements of the buckets to read now.
    fn due(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        pool: &Pool,
        now: Micros,
    ) -> Vec<Statement> {
        let mut all = self.next_rows(region, pool, now);
        // The pass must not read a suspect before its time.
        all.retain(|found| !self.suspects.contains_key(&found.bucket));
        let due = self.suspects.iter().filter(|(_, suspect)| suspect.due <= now).take(PAGE);
        for (bucket, Suspect { policy, until, seen, due }) in Vec::from_iter(due.map(|(at, of)| (*at, *of))) {
            let found = pool.statement(policy, bucket).filter(|_| due <= until || seen.is_some());
            match found {
                Some(_) => self.suspects.insert(bucket, Suspect { policy, until, seen, due: now + IDLE_FOR }),
                None => self.suspects.remove(&bucket),
            };
            all.extend(found);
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
        for found in all.iter().filter(|found| found.difference != Tokens::ZERO) {
            let (buckets, lacking) = pass.unbalanced.entry(found.policy).or_default();
            (*buckets, *lacking) = (*buckets + 1, *lacking + found.difference.or_zero());
        }
        if pass.after.is_none() {
            show(region, pool, &std::mem::take(&mut pass.unbalanced));
        }
        all
    }
}

fn renew(
    region: &Region<impl Log, impl RegionStore>,
    (pool, me): (&Pool, RegionId),
    borrowed: &mut Borrowed,
    (policy, bucket, window): (u32, BucketId, Window),
    now: Micros,
) {
    let level = pool.reach(policy, bucket, pool.raft_time(), me).level();
    if let Some(demand) = region.core().demand().get_or_insert(policy, bucket, Some(window), level) {
        borrowed.track(demand, now);
        if let Some(tracked) =
            borrowed.get_mut(&bucket).filter(|tracked| !tracked.borrower.awaits_answer(now))
        {
            tracked.borrower.assign(MaintenanceRequest::Renew);
        }
    }
}

fn log(region: &Region<impl Log, impl RegionStore>, pool: &Pool, found: Statement, finding: BooksMismatch) {
    let Some(row) = pool.usage().row(found.bucket) else { return };
    let tokens = (finding.difference + finding.reading.drift - finding.stated_drift).0;
    let values = Vec::from_iter(row.values.entries().map(|(key, value)| format!("{key}={value}"))).join(", ");
    region.core().metrics().books_mended.inc();
    let policy = &*row.period.policy;
    quorate_logging::info!(
        policy,
        values,
        tokens,
        "a bucket's books did not balance, so it gets the difference"
    );
}

fn show(region: &Region<impl Log, impl RegionStore>, pool: &Pool, unbalanced: &BTreeMap<u32, (u64, Tokens)>) {
    let named = pool.policies().filter(|_| !unbalanced.is_empty()).filter_map(|view| {
        Some((PolicyLabel { policy: view.policy.name.to_string() }, *unbalanced.get(&view.id)?))
    });
    let (named, metrics) = (Vec::from_iter(named.take(SERIES_MAX)), region.core().metrics());
    metrics
        .books_unbalanced
        .set(named.iter().map(|(label, (buckets, _))| (label.clone(), *buckets as f64)).collect());
    metrics
        .books_withheld
        .set(named.into_iter().map(|(label, (_, tokens))| (label, tokens.0 as f64)).collect());
}
