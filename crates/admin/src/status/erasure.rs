//! Keeps the names of erased customers out of the status: out of its events, and its list of the busiest
//! buckets.

use super::bucket::parse_bucket_id;
use super::state::describe;
use crate::Admin;
use crate::overview::STALE_AFTER;
use quorate_limiter::meter::MeterReading;
use quorate_pool::ErasedNames;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;

/// How long after a customer's erasure its buckets are hidden. The limiter's traffic meter forgets an idle
/// bucket sooner than this.
const ERASED_BUCKETS_HIDDEN_FOR: Micros = Micros::seconds(300);

/// Drops the events of customers that were erased since the last call, or while this member was down.
pub fn erase_events(admin: &Admin) {
    let seen = admin.overview.data().journal.seen_erasure;
    let (last, names) = {
        let pool = admin.raft().pool();
        let pool = pool.read();
        (pool.erasures().last(), pool.erasures().after(seen).collect::<ErasedNames>())
    };
    if last > seen {
        admin.overview.data().journal.erase(
            last,
            |id| names.contains(id),
            |text| is_reset_event_of(text, &names),
        );
        let feed = &admin.overview.feed;
        feed.publish(quorate_server::admin::document(&describe(admin)));
        feed.drop_messages();
    }
}

/// Whether the `event` text [describes the reset](super::audit_events::resets_after) of a bucket that has one
/// of the erased `names`.
fn is_reset_event_of(event: &str, names: &ErasedNames) -> bool {
    let Some((_, rest)) = event.split_once(": the bucket ") else { return false };
    rest.match_indices(" was ").any(|(end, _)| names.matches_values_text(BucketId::default(), &rest[..end]))
}

/// Hides the buckets of erased customers that have not called again: in this region's `reading`, and in the
/// last reports of regions that are unreachable.
pub fn hide_erased(admin: &Admin, reading: &mut MeterReading) {
    let since = admin.core().time().now().unwrap_or_default() - ERASED_BUCKETS_HIDDEN_FOR;
    let names: ErasedNames = admin.raft().pool().read().erasures().since(since).collect();
    reading.buckets.retain(|of| of.idle == 0 || !names.matches_values_text(of.bucket, &of.label));
    let mut overview = admin.overview.data();
    for (_, report) in overview.peer_reports.values_mut().filter(|(at, _)| at.elapsed() >= STALE_AFTER) {
        report.buckets.retain(|of| {
            !names.matches_values_text(parse_bucket_id(&of.bucket).unwrap_or_default(), &of.what)
        });
    }
}
