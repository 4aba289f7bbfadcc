//! What a member (the region's main daemon) does so that its standby can take over, on a Redis that can fail
//! over. Through the log, it *offers* the standby the right to go on with the current Redis data. It
//! withdraws the offer before it starts on other data.

use quorate_clock as clock;
use quorate_pool::{Join, MemberPhase, OfferDataset, Op};
use quorate_quota::amount::Micros;
use quorate_quota::policy::STANDBY_SUFFIX;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::LastOccurrence;
use quorate_store::{ConsentTicket, RegionStore, Session};

/// The member's permission, recorded in the log, for a standby to go on using the store's current data.
#[derive(Debug, Default)]
pub(super) struct StandbyOffer {
    /// Assumes a standby that the pool does not list, as in the simulation.
    presumes_standby: bool,
    /// The last session whose data this daemon has proposed to offer.
    offered_in: Option<Session>,
    /// Set while the store waits for permission to start new data. It holds the store's ticket, and the nonce
    /// of the join that withdraws the offer and so grants that permission.
    withdrawal: Option<(ConsentTicket, u64)>,
    proposed: LastOccurrence,
}

impl StandbyOffer {
    pub(super) fn presuming_standby(presumes_standby: bool) -> Self {
        Self { presumes_standby, ..Self::default() }
    }

    /// Whether a standby may continue the region's data: see
    /// [`LoopProgress::has_standby`](super::LoopProgress::has_standby).
    pub(super) fn has_standby(&self, region: &Region<impl Log, impl RegionStore>) -> Option<bool> {
        region.epoch().filter(|_| !region.is_standby())?;
        let pool = region.pool();
        let standby =
            pool.region(&format!("{}{STANDBY_SUFFIX}", region.name())).and_then(|id| pool.member(id));
        let exists = standby.is_some_and(|standby| standby.witness && standby.phase == MemberPhase::Active);
        // An offer may still be on its way. The next join withdraws it.
        Some(
            pool.cluster().has_liveness_leases() && (exists || self.presumes_standby)
                || self.offered_in == region.session(),
        )
    }

    /// The operation that offers the data to the standby or withdraws the offer. It is repeated until the
    /// pool has applied it.
    pub(super) fn next(&mut self, region: &Region<impl Log, impl RegionStore>, now: Micros) -> Option<Op> {
        let (me, consent) = (region.id()?, region.store().consent().filter(|consent| consent.is_required())?);
        let pool = region.pool();
        let (previous, current) = pool.epoch(me);
        if let Some(ticket) = consent.awaited() {
            // No earlier daemon has used this nonce, so the local pool cannot show it before the commit.
            let fresh = || (ticket, clock::wall().0.unsigned_abs());
            let (_, nonce) = *self
                .withdrawal
                .insert(self.withdrawal.filter(|(of, _)| *of == ticket).unwrap_or_else(fresh));
            if current == nonce {
                consent.give(ticket);
                return None;
            }
            return self.proposed.retry(now).then_some(Op::Join(Join { region: me, previous, nonce }));
        }
        // The store checks for required consent only when it attaches, so offer only while it is attached.
        let session = region.session().filter(|_| region.is_attached() && pool.cluster().can_lease())?;
        let is_offered = current == session.nonce && pool.cluster().offered_dataset(me).is_some();
        if is_offered || !self.proposed.retry(now) {
            return None;
        }
        self.offered_in = Some(session);
        Some(Op::OfferDataset(OfferDataset { region: me, nonce: session.nonce }))
    }
}
