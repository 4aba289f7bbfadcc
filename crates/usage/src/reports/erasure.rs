//! Deletes the usage counts of erased customers from the store and from the copies on disk, since their
//! labels contain the customer's name. The region then *confirms* the erasure through the log.
//! `pool/apply/erase.rs` has all steps of an erasure.

use super::{ReportedDataset, UsageReports};
use bytes::Bytes;
use quorate_pool::{ConfirmErasures, ErasedNames, Op, RegionId};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_store::{CountPage, CountStatus, KeyCursor, RegionStore, Session, StoreError, StoredCount};
use tokio::task::JoinSet;

/// The time before a search for erased customers' counts is repeated, if it failed or ran while charges could
/// still arrive.
const SEARCH_AGAIN_AFTER: Micros = Micros::seconds(2);
/// The time before the region confirms a finished erasure again, if the pool has not applied the first
/// confirmation.
const CONFIRM_AGAIN_AFTER: Micros = Micros::seconds(1);

/// One search of the store for the counts of erased customers. It covers all erasures up to `number`.
#[derive(Clone, Debug)]
pub(super) struct ErasureSearch {
    names: ErasedNames,
    number: u64,
    session: Session,
    /// No charge from before the erasures could still reach the store when the search began, so no further
    /// search is needed.
    is_last: bool,
}

/// The progress in deleting erased customers' counts.
#[derive(Debug, Default)]
pub(super) struct Eraser {
    running: JoinSet<Result<ErasureSearch, StoreError>>,
    /// A finished search, kept until the pool has its confirmation. Searching again would delete what a
    /// customer who has come back has used since.
    done: Option<ErasureSearch>,
    is_confirmation_due: bool,
    next_at: Micros,
}

impl Eraser {
    /// The finished search for erased customers' counts, if the next report should confirm it.
    pub(super) fn take_done(&mut self, session: Session) -> Option<ErasureSearch> {
        let is_due = std::mem::take(&mut self.is_confirmation_due);
        self.done.clone().filter(|search| is_due && search.session == session)
    }
}

impl UsageReports {
    /// Deletes erased customers' counts from the store, in the background, while the pool awaits that.
    pub(super) fn erase(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        me: RegionId,
        session: Session,
        now: Micros,
    ) {
        if let Some(result) = self.eraser.running.try_join_next() {
            let search = result.ok().and_then(|searched| {
                searched.inspect_err(|error| quorate_logging::debug!(%error, "an erasure must wait")).ok()
            });
            self.eraser.done = search.filter(|search| search.is_last);
            self.eraser.next_at = if self.eraser.done.is_some() { now } else { now + SEARCH_AGAIN_AFTER };
        }
        let (core, pool) = (region.core(), region.pool());
        let first = pool.erasures().first_unconfirmed_erasure(me);
        self.eraser.done.take_if(|done| done.session != session || first.is_none_or(|of| of > done.number));
        if first.is_none() || region.epoch().is_none() || !self.eraser.running.is_empty() {
            return;
        }
        if self.eraser.done.is_some() {
            if now >= self.eraser.next_at {
                (self.eraser.is_confirmation_due, self.eraser.next_at) = (true, now + CONFIRM_AGAIN_AFTER);
                self.pace.hurry();
            }
            return;
        }
        let Some(names) = pool.erasures().due_in(me).filter(|_| now >= self.eraser.next_at) else { return };
        let (number, known) = (pool.erasures().last(), pool.erasures().buckets_to_erase_in(me).collect());
        drop(pool);
        // Charges that daemons still hold in memory contain the name too. Replicas send theirs soon after an
        // outage.
        let has_just_resumed = !self.store_answered.is_within(super::USAGE_DELAY_MAX, now);
        let awaits_replicas = core.replicas().are_expected()
            && (has_just_resumed || self.awaits_outage_charges(core, |_| true, now));
        let search =
            ErasureSearch { names, number, session, is_last: !core.has_backlog() && !awaits_replicas };
        let store = region.session_store();
        self.eraser.running.spawn(async move { delete(&store, &search.names, known).await.map(|()| search) });
    }

    /// Confirms a finished erasure search together with an empty usage report. After that report, the pool
    /// accepts no earlier one.
    pub(super) fn confirm_erasures(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        (me, epoch): (RegionId, u64),
        session: Session,
        ErasureSearch { names, number, .. }: ErasureSearch,
        now: Micros,
    ) {
        self.copies.erase(|bucket, label| names.matches_usage_label(bucket, label));
        let dataset = ReportedDataset::Store { dataset_id: session.dataset_id, gap: None };
        self.report(region, (me, epoch), session, (dataset, Vec::new(), now), Micros::ZERO, now);
        let confirm = ConfirmErasures { region: me, epoch, seq: self.seq, number };
        self.unsent.iter_mut().for_each(|unsent| unsent.report.push(Op::ConfirmErasures(confirm)));
    }
}

/// Deletes all usage counts whose labels have these `names`. If the store cannot be scanned, it deletes only
/// the counts of the `known` buckets.
async fn delete(
    store: &impl RegionStore,
    names: &ErasedNames,
    known: Vec<BucketId>,
) -> Result<(), StoreError> {
    let mut cursor = Some(KeyCursor::default());
    while let Some(from) = cursor {
        let CountPage::Found { mut counts, next, .. } = store.find_counts(from).await? else {
            quorate_logging::warn!(
                "Redis refuses SCAN, so an erasure deletes only counts that had a row of usage; allow SCAN"
            );
            let count = |bucket| StoredCount { bucket, total: 0, label: Bytes::new() };
            return store.mark_counts(known.into_iter().map(count).collect(), CountStatus::Erased).await;
        };
        counts.retain(|count| names.matches_usage_label(count.bucket, &count.label));
        if !counts.is_empty() {
            store.mark_counts(counts, CountStatus::Erased).await?;
        }
        cursor = next;
        // The embedded store answers at once, and leases must not wait for all of its pages.
        tokio::task::yield_now().await;
    }
    store.erase_former_counts(&|label| names.matches_usage_label(BucketId::default(), label)).await
}
