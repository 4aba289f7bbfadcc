//! Reports the region's [open estimates](quorate_quota::estimates): costs that were charged in advance, and
//! whose actual amount the caller has yet to report. An estimate *lapses* if no such report comes. The pool
//! *books* each estimate when it ends, and this module follows those bookings.

use quorate_limiter::{Core, queue_estimate_correction};
use quorate_pool::{EstimateReport, Pool, RegionId, UsageReport};
use quorate_quota::amount::Micros;
use quorate_quota::estimates::{EstimateLabel, ReportedCost};
use quorate_store::StoredCount;

/// After an outage of the store or the daemon, no estimated cost expires for this long, so that its caller
/// can still report the actual cost.
pub(super) const ESTIMATE_GRACE_AFTER_OUTAGE: Micros = Micros::seconds(30);
/// Up to this many ended estimates keep their counts in the store. After a restore from a backup, the pool
/// settles them again from those counts.
const ENDED_ESTIMATES_KEPT: usize = 100_000;

/// Builds the report on estimates from the `counts` that a usage report has read in the dataset `dataset_id`.
/// `None` if there is nothing to tell.
pub(super) fn report(
    &UsageReport { region, epoch, seq, .. }: &UsageReport,
    dataset_id: u64,
    counts: &[StoredCount],
    heard_until: Option<Micros>,
) -> Option<EstimateReport> {
    let empty = EstimateReport { region, epoch, seq, dataset_id, ..EstimateReport::default() };
    let mut report = EstimateReport { heard_until, ..empty.clone() };
    for StoredCount { bucket, total, label } in counts {
        match EstimateLabel::decode(label) {
            Some(EstimateLabel::Opened(estimate)) if *total > 0 => report.opened.push((*bucket, estimate)),
            Some(EstimateLabel::CostReported(id, told)) => report.reported.push((id, told)),
            Some(_) => report.closed.push((*bucket, *total < 0)),
            None if label.is_empty() => report.closed.push((*bucket, false)),
            None => {}
        }
    }
    (report != empty).then_some(report)
}

/// Follows the pool's settlements (*bookings*) of estimated costs, and collects the store's counts that they
/// have made obsolete.
#[derive(Debug, Default)]
pub(super) struct EstimateBookings {
    /// The number of the last booking seen. `None` until the join, so that a replayed log books nothing anew.
    seen: Option<u64>,
    obsolete: Vec<StoredCount>,
}

impl EstimateBookings {
    /// Handles the estimates that the pool has settled for the region `me` since the last call, if the region
    /// `has_joined`.
    pub(super) fn follow(&mut self, core: &Core, pool: &Pool, me: RegionId, has_joined: bool) {
        let last = pool.last_estimate_booking();
        let seen = std::mem::replace(&mut self.seen, has_joined.then_some(last)).unwrap_or(last);
        let own = pool.estimate_bookings(seen).map(|(_, booking)| booking).filter(|of| of.region == me);
        for booking in own {
            core.metrics().estimates_lapsed.inc_by(booking.is_lapse.into());
            queue_estimate_correction(core, booking);
            if pool.ended_estimates() > ENDED_ESTIMATES_KEPT || core.new_buckets().is_half_full() {
                self.obsolete.push(StoredCount {
                    bucket: booking.estimate,
                    total: 1,
                    label: Default::default(),
                });
            }
        }
    }

    /// Takes the estimates' counts that can be deleted from the store once the log has the `reported` counts.
    pub(super) fn take_obsolete(&mut self, pool: &Pool, reported: &[StoredCount]) -> Vec<StoredCount> {
        let is_obsolete = |count: &&StoredCount| match EstimateLabel::decode(&count.label) {
            Some(EstimateLabel::CostReported(_, ReportedCost { until, .. })) => {
                until.is_some() || pool.ended_estimates() > ENDED_ESTIMATES_KEPT
            }
            _ => false,
        };
        self.obsolete.drain(..).chain(reported.iter().filter(is_obsolete).cloned()).collect()
    }
}
