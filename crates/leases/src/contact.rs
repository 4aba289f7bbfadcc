//! Notices when the Raft log stops answering the region's proposals, or answers too late.
//!
//! | the log is | when | the region |
//! | --- | --- | --- |
//! | silent | no proposal has been answered for a while | is cut off |
//! | slow | one proposal is late or a lease request is lost, and none has overtaken it | decides `local` policies alone, and still waits for the leases of others |
//!
//! Both states are judged by the region's own proposals alone, not by callers' deadlines or by pings.

use quorate_quota::amount::Micros;
use quorate_quota::lease_times::REJOIN_WITHIN;
use quorate_region::pace::LastOccurrence;

/// A region counts as cut off only after the log has been silent for at least this long. That is shorter than
/// a policy's default `wait`.
const SILENCE_MIN: Micros = Micros::millis(750);
/// A region counts as cut off only after the log has been silent for this percentage of the last round trip.
const SILENCE_PERCENT: i64 = 300;
/// The most that one slow answer adds to the estimated round trip.
const ROUND_TRIP_STEP: Micros = Micros::millis(100);
/// A proposal is late after this percentage of `rtt_max`, which leaves room for the two round trips of a
/// healthy one. Measured times are not used, since they would make slowness the norm.
const LATE_PERCENT: i64 = 300;
/// The upper bound on the time after which a proposal counts as late. The proposal times out soon after.
const LATE_MAX: Micros = Micros::millis(2_500);
/// Once the region has been cut off for this long, the log counts only as silent, and no longer as slow.
const SLOW_SILENCE_MAX: Micros = Micros::seconds(2);

/// Tracks how promptly the log answers the region's proposals. Times are on the daemon's clock.
#[derive(Debug)]
pub(super) struct LogContact {
    /// The configured longest round trip between regions.
    rtt_max: Micros,
    /// When the first proposal since the last answer was sent.
    unanswered_since: Option<Micros>,
    /// The last proposal's round trip, rising by at most `ROUND_TRIP_STEP` at a time. `None` until the first
    /// answer.
    round_trip: Option<Micros>,
    sent: LastOccurrence,
    /// The send times of the proposals in flight that no later one has overtaken, oldest first.
    in_flight: Vec<Micros>,
    /// When a proposal was last found to be late.
    late: LastOccurrence,
    /// A lease request has ended without an answer, and [`Self::finds_late_proposal`] has not reported that
    /// yet.
    has_lost_request: bool,
    term: Option<u64>,
    /// After an orderly change of leader, the wait for an answer counts only from this time.
    grace_until: Option<Micros>,
    /// A proposal was answered since `grace_until` was last set, so the next change of leader may set it
    /// again.
    may_grant_grace: bool,
}

impl LogContact {
    pub(super) fn new(rtt_max: Micros) -> Self {
        let (unanswered_since, round_trip, sent, in_flight, late, term, grace_until) = Default::default();
        Self {
            rtt_max,
            unanswered_since,
            round_trip,
            sent,
            in_flight,
            late,
            term,
            grace_until,
            has_lost_request: false,
            may_grant_grace: false,
        }
    }

    pub(super) fn sent(&mut self, now: Micros) {
        self.unanswered_since.get_or_insert(now);
        self.sent.set(now);
        self.in_flight.push(now);
    }

    pub(super) fn answered(&mut self, sent: Micros, took: Micros) {
        let before = self.round_trip.unwrap_or(self.rtt_max);
        (self.unanswered_since, self.round_trip) = (None, Some(took.min(before + ROUND_TRIP_STEP)));
        self.in_flight.retain(|other| *other > sent);
        self.may_grant_grace = true;
    }

    /// Records that the proposal `sent` at this time has ended without an answer. If it carried lease
    /// requests (`had_requests`), their callers stop waiting now.
    pub(super) fn failed(&mut self, sent: Micros, had_requests: bool) {
        self.has_lost_request |=
            had_requests && self.in_flight.contains(&sent) && self.counted_from(sent) == sent;
        self.in_flight.retain(|other| *other != sent);
    }

    /// Notes Raft's current `term`. If a new term begins before the region `is_cut_off`, the leader has
    /// changed in an orderly way, since an election follows only a longer silence. The new leader then gets a
    /// grace period.
    pub(super) fn follow_term(&mut self, term: u64, is_cut_off: bool, now: Micros) {
        if self.term.replace(term).is_none_or(|before| before == term) {
            return;
        }
        self.forget_slowness();
        if !is_cut_off && std::mem::take(&mut self.may_grant_grace) {
            self.grace_until = Some(now + self.rtt_max);
        }
    }

    pub(super) fn forget_slowness(&mut self) {
        self.in_flight.clear();
        (self.late, self.has_lost_request) = (LastOccurrence::default(), false);
    }

    /// Whether a proposal is late now. Call this regularly.
    pub(super) fn finds_late_proposal(&mut self, now: Micros) -> bool {
        if self.cut_off_at().is_some_and(|at| at + SLOW_SILENCE_MAX <= now) {
            self.forget_slowness();
        }
        let is_late =
            std::mem::take(&mut self.has_lost_request) || self.late_at().is_some_and(|at| at <= now);
        if is_late {
            self.late.set(now);
        }
        is_late
    }

    /// Whether a proposal has been late so recently that the region still decides `on_partition: local`
    /// policies without the pool.
    pub(super) fn is_slow(&self, now: Micros) -> bool {
        self.late.is_within(REJOIN_WITHIN, now)
    }

    /// When the region is cut off, unless an answer comes first.
    pub(super) fn cut_off_at(&self) -> Option<Micros> {
        Some(self.counted_from(self.unanswered_since?) + self.silence_limit())
    }

    /// The next time after `now` at which the log would be silent or slow.
    pub(super) fn next_deadline(&self, now: Micros) -> Option<Micros> {
        self.cut_off_at().into_iter().chain(self.late_at()).filter(|at| *at > now).min()
    }

    /// Whether to propose an entry, even an empty one, to test the log. Only an answer ends a silence. And a
    /// region that decides without the pool may send no lease request that would show whether the log is
    /// still slow.
    pub(super) fn needs_probe(&self, now: Micros) -> bool {
        let is_due = |within: Micros| !self.sent.is_within(within.percent(50), now);
        self.unanswered_since.is_some() && is_due(self.silence_limit())
            || self.is_slow(now) && is_due(self.late_after())
    }

    fn late_at(&self) -> Option<Micros> {
        Some(self.counted_from(*self.in_flight.first()?) + self.late_after())
    }

    /// When the wait for a proposal begins to count: when it was `sent`, or at the end of a new leader's
    /// grace period.
    fn counted_from(&self, sent: Micros) -> Micros {
        self.grace_until.map_or(sent, |until| until.max(sent))
    }

    fn late_after(&self) -> Micros {
        self.rtt_max.percent(LATE_PERCENT).clamp(SILENCE_MIN, LATE_MAX)
    }

    /// How long a silence cuts the region off. Before the first answer, it is the time after which a proposal
    /// is late.
    fn silence_limit(&self) -> Micros {
        self.round_trip.map_or(self.late_after(), |trip| trip.percent(SILENCE_PERCENT).max(SILENCE_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_far_region_is_not_cut_off_while_its_first_proposals_are_in_time() {
        let (mut contact, took) = (LogContact::new(Micros::millis(450)), Micros::millis(900));
        for sent in (0..5).map(Micros::seconds) {
            contact.sent(sent);
            assert!(contact.cut_off_at() > Some(sent + took), "sent at {sent:?}");
            contact.answered(sent, took);
        }
    }
}
