//! Renews the region's *liveness*: one common deadline, until which all its leases of token buckets last. An
//! *incarnation* is one stretch of liveness without a gap.
//!
//! A renewal begins with a write to the store. If the store is full or dead, the region could return no
//! lease. It therefore stops renewing, and its leases end. An unreachable shard holds up only its own
//! buckets.

use quorate_bugs::{Bug, planted};
use quorate_pool::{Op, RenewLiveness};
use quorate_quota::amount::{DRIFT_PPM, Micros};
use quorate_quota::bucket::Liveness;
use quorate_quota::lease_times::RENEWALS_PER_LIVENESS;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::RETRY_INTERVAL;
use quorate_store::RegionStore;

/// One daemon's renewals of the deadline of its region's leases. Times are on its monotonic clock.
#[derive(Debug)]
pub(super) struct LivenessRenewals {
    /// How far one renewal extends the deadline of the region's leases.
    length: Micros,
    /// The store's time before the oldest renewal that the pool has not applied.
    unanswered: Option<Micros>,
    proposed_at: Option<Micros>,
    /// The deadline and incarnation that this session last wrote to the store.
    stored: Option<Liveness>,
    /// After a failed write to the store, the time of the next attempt.
    write_at: Micros,
    /// The Raft time of the last gap in the liveness. The store may have dropped leases requested before it.
    leases_doubted_before: Micros,
    /// When the last renewal that has committed was sent.
    renewed_at: Option<Micros>,
}

impl LivenessRenewals {
    pub(super) fn new(length: Micros) -> Self {
        let (unanswered, proposed_at, stored, write_at, leases_doubted_before, renewed_at) =
            Default::default();
        Self { length, unanswered, proposed_at, stored, write_at, leases_doubted_before, renewed_at }
    }

    /// Starts over under a new session.
    pub(super) fn restart(&mut self) {
        *self = Self::new(self.length);
    }

    /// Makes a renewal due at once.
    pub(super) fn hurry(&mut self) {
        (self.proposed_at, self.unanswered) = (None, None);
    }

    /// Whether the store has the result of every renewal, and none is overdue.
    pub(super) fn is_stored(&self) -> bool {
        self.proposed_at.is_some() && self.unanswered.is_none()
    }

    /// The Raft time before which requested leases may be gone from the store: see
    /// [`BorrowerInput::leases_doubted_before`](super::borrower::BorrowerInput::leases_doubted_before).
    pub(super) fn leases_doubted_before(&self) -> Micros {
        self.leases_doubted_before
    }

    /// The last time at which the region's epoch was certainly still current, so that no other daemon had
    /// joined in its place.
    pub(super) fn renewed_at(&self) -> Option<Micros> {
        self.renewed_at
    }

    /// The next renewal, if it is due and the store takes writes.
    pub(super) async fn next(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        now: Micros,
    ) -> Option<Op> {
        let (store, me, session) =
            (region.store(), region.id()?, region.session().filter(|_| region.needs_liveness())?);
        let gap = if self.unanswered.is_some() || self.stored.is_none() {
            RETRY_INTERVAL
        } else {
            self.length.mul_div(1, RENEWALS_PER_LIVENESS)
        };
        if self.proposed_at.is_some_and(|at| now < at + gap) {
            return None;
        }
        self.proposed_at = Some(now);
        self.unanswered.get_or_insert(store.now());
        let written = store.renew(session, None).await;
        let sent = written
            .inspect_err(|error| quorate_logging::debug!(%error, "the region cannot renew its liveness"))
            .ok()?;
        let distrusts_leases = session.kept && store.hides_failovers();
        let (nonce, length) = (session.nonce, self.length);
        Some(Op::RenewLiveness(RenewLiveness { region: me, nonce, sent, length, distrusts_leases }))
    }

    /// Passes the region's newest deadline from the pool to the store. Returns true if leases that the region
    /// held may have ended.
    pub(super) async fn store(&mut self, region: &Region<impl Log, impl RegionStore>, now: Micros) -> bool {
        let (Some((me, epoch)), Some(session)) = (region.joined(), region.session()) else { return false };
        let (store, granted, raft_time) = {
            let pool = region.pool();
            (region.store(), pool.cluster().liveness(me, epoch), pool.raft_time())
        };
        let Some(granted) = granted.filter(|_| self.stored != granted && now >= self.write_at) else {
            return false;
        };
        let until = if planted(Bug::LivenessFromReply) { store.now() + self.length } else { granted.until };
        let written_at = match store.renew(session, Some(Liveness { until, ..granted })).await {
            Ok(written_at) => written_at,
            Err(error) => {
                quorate_logging::debug!(%error, "the region's deadline cannot be stored yet");
                self.write_at = now + RETRY_INTERVAL;
                return false;
            }
        };
        self.unanswered
            .take_if(|sent| granted.until + RETRY_INTERVAL >= *sent + self.length.discount(DRIFT_PPM));
        self.renewed_at = Some(now - (written_at - (granted.until - self.length.discount(DRIFT_PPM))));
        let before = self.stored.replace(granted);
        // An earlier daemon may have been away for longer than its last renewal lasted.
        let had_gap = before.is_none_or(|before| before.until <= written_at);
        if had_gap {
            self.leases_doubted_before = raft_time;
        }
        before.is_some_and(|before| had_gap || before.incarnation != granted.incarnation)
    }
}
