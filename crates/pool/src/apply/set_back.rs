//! Applies a *set-back*: an operator moves cluster time back after wrong clocks have pushed it into the
//! future. Removes the future times from every part of the pool.
//!
//! A window that had ended runs again. Its ledger is gone, so the pool is full until each region has said in
//! a lease request what its store holds. That is why a quota can be spent twice.
//!
//! Clock reports, saved times and what a region's main daemon publishes all carry the number of set-backs so
//! far. A daemon that sees another number forgets the windows that it has entered, and the pool ignores older
//! reports.

use crate::Pool;
use crate::entry::{
    AckKept, Applied, ClockReport, DescribeDataset, Gaps, Op, PolicyOutcome, ResetNote, SetBack, UsageReport,
    UsageReportOrigin,
};
use crate::members::MemberPhase;
use crate::set_backs::{SetBacks, WrongClockPeriod};
use crate::standing::StandingAllotments;
use quorate_quota::amount::Micros;
use quorate_quota::calendar::{CLOCK_MISMATCH_MIN, Window};
use quorate_quota::policy::SHORT_WINDOW_MAX;

impl Pool {
    #[must_use]
    pub fn set_backs(&self) -> &SetBacks {
        &self.set_backs
    }

    /// The period for which cluster time was wrong, both in real time and as the clocks showed it, if cluster
    /// time is ahead `by` this much at `raft_time`.
    #[must_use]
    pub fn wrong_time(&self, by: Micros, raft_time: Micros) -> Option<WrongClockPeriod> {
        let reached = self.cluster.time(raft_time).filter(|reached| by.is_positive() && by <= *reached)?;
        let now = reached - by;
        let (since, shown_since) = match self.set_backs.jump_undone_by(by) {
            Some(jump) => (jump.start.min(now), jump.end.min(reached)),
            // The last short window may have yet to be reported.
            None => {
                let first = self.usage.first_start_after(now).unwrap_or(reached);
                (Micros::ZERO, first.min(reached - SHORT_WINDOW_MAX))
            }
        };
        Some(WrongClockPeriod {
            real: Window { start: since, end: now },
            shown: Window { start: shown_since, end: reached },
            regions: self.cluster.holders().map(|member| member.name).collect(),
        })
    }

    pub(super) fn set_back(&mut self, op: &SetBack, applied: &mut Applied) -> PolicyOutcome {
        let is_current = op.set_backs == self.set_backs.count();
        let Some(wrong) = self.wrong_time(op.by, self.cluster.raft_time).filter(|_| is_current) else {
            return PolicyOutcome::Refused;
        };
        let now = wrong.real.end;
        self.cluster.set_back(now);
        self.limits.set_back(now);
        // Drop the standing allotments, whose times now lie in the future. Regions ask for them again.
        self.ledgers.standing = StandingAllotments::default();
        self.ledgers.drop_future_windows(&mut self.limits, now, wrong.shown.end);
        self.usage.set_back(now);
        self.set_pauses_back(op.by);
        self.credit_statements.set_back(now);
        self.estimates.set_back(now);
        self.set_expiries_back(now);
        self.gaps.set_back(now);
        self.former_terms.set_back(now, &self.usage);
        self.set_scheduled_back(now, &op.note, applied);
        self.set_backs.add(wrong, self.cluster.holders().map(|member| member.id));
        let what = format!("cluster time was set back {} s", op.by.ceil_seconds());
        let number = self.ledgers.resets.next_number();
        self.trail.add_reset(number, &ResetNote::of_order(what, op.note.clone()));
        applied.acknowledged = true;
        PolicyOutcome::Reset(number)
    }

    /// Applies a region's clock report, unless it was made before cluster time was last set back. Such a
    /// report would move the time forward again.
    pub(super) fn report_steady_clock(
        &mut self,
        report: &ClockReport,
        set_backs: u64,
        applied: &mut Applied,
    ) {
        if set_backs != self.set_backs.count()
            || self.cluster.members.phase(report.region) != MemberPhase::Active
        {
            return;
        }
        let (before, raft_time) = (self.cluster.now(), self.cluster.raft_time);
        self.read_clock(report);
        if let Some((before, now)) = before.zip(self.cluster.now()) {
            self.set_backs.note_set_back_heard(report.region, before, raft_time);
            self.set_backs.note_time(before, now, raft_time);
        }
        self.drop_ended(applied);
    }

    /// A copy of `op` without the wrong times from before the last set-back. `None` if `op` has none.
    pub(super) fn without_wrong_times(&self, op: &Op) -> Option<Op> {
        let now = (self.set_backs.count() > 0).then(|| self.cluster.now())??;
        let is_unaware = |region| self.set_backs.may_have_missed_set_back(region, self.cluster.raft_time);
        let present = |time: Micros| if time > now + CLOCK_MISMATCH_MIN { now } else { time };
        let incomplete =
            |report: &UsageReport| Box::new(UsageReport { complete_until: Micros::ZERO, ..report.clone() });
        Some(match op {
            Op::Ack { ack, reached: Some(reached) } if is_unaware(ack.region) => {
                Op::Ack { ack: *ack, reached: Some(present(*reached)) }
            }
            Op::AckKept(ack) if is_unaware(ack.region) => {
                Op::AckKept(AckKept { reached: present(ack.reached), ..*ack })
            }
            Op::DescribeDataset(describe @ DescribeDataset { region, gaps, .. }) if is_unaware(*region) => {
                let gaps = Gaps { store: gaps.store.map(present), accounts: present(gaps.accounts), ..*gaps };
                Op::DescribeDataset(DescribeDataset { gaps, ..*describe })
            }
            Op::ReportUsage(
                report,
                source @ (UsageReportOrigin::Store | UsageReportOrigin::StoreWithGap),
            ) if is_unaware(report.region) => Op::ReportUsage(incomplete(report), *source),
            _ => return None,
        })
    }
}
