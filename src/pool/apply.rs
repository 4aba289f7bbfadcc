//! Applies a log entry: checks its stamp, dispatches its operations, and does a bounded amount of cleanup.

pub(super) mod changes;
mod corrections;
mod customers;
mod datasets;
pub(super) mod evict;
mod gateways;
mod give_back;
mod leases;
mod resets;
mod schedules;
mod standing;
mod subscriptions;
use super::Pool;
use super::compression;
use super::customers::Direction;
use super::entry::{
    Applied, ChangeNote, ClockReport, CustomerRefusal, Entry, FoundWithWitnesses, Keeping, Op, PolicyOutcome,
    WindowLeaseRequest,
};
use super::members::MemberPhase;
use crate::bugs::{Bug, planted};

/// The most operations applied from one entry. The pool ignores the rest, and their proposers retry.
pub const APPLIED_OPS_MAX: usize = 16_384;

/// Each entry examines this many buckets for eviction, plus one for each of its operations.
const EVICT_STEP: usize = 16;

impl Pool {
    /// Applies one committed log entry of Raft term `term`. Nothing else changes a running cluster's state.
    pub fn apply(&mut self, term: u64, entry: &Entry) -> Applied {
        let mut applied = Applied::default();
        if std::mem::replace(&mut self.term, term) != term {
            self.lead.forget_reports();
        }
        let stale = entry.stamp.term != term;
        if stale && !planted(Bug::StaleStampAccepted) && !planted(Bug::StaleStampOpsApplied) {
            // The node stamped this entry in an earlier term, so the stamp may be ahead of this term's clock.
            // A lease needs a valid start time, so the region must retry.
            applied.refused = true;
            return applied;
        }
        let previous_time = self.raft_time;
        if !(stale && planted(Bug::StaleStampOpsApplied)) {
            self.raft_time = self.raft_time.max(entry.stamp.raft_time);
        }
        self.liveness.lapse(self.raft_time);
        self.settle(&mut applied);
        for op in entry.ops.iter().take(APPLIED_OPS_MAX) {
            self.apply_op(op, &mut applied);
        }
        if self.feature_level() >= ChangeNote::FEATURE_LEVEL {
            self.trail.start(self.policies.version());
        }
        self.windows.clocks.advance(&self.members, self.raft_time);
        let step = EVICT_STEP.saturating_add(entry.ops.len().min(APPLIED_OPS_MAX));
        self.evict(step.max(self.evictions_due_since(previous_time)));
        if let Some(now) = self.cluster_time(self.raft_time) {
            self.standing.sweep(self.raft_time - previous_time, now);
        }
        self.loans.sweep(step, self.raft_time);
        self.former_ttls.sweep(self.raft_time);
        applied
    }

    fn apply_op(&mut self, op: &Op, applied: &mut Applied) {
        match op {
            Op::Found { regions, policies } => {
                applied.policies = self.found(regions, &[], policies).or(applied.policies);
                self.raise_level_for(op, applied);
            }
            Op::FoundWithWitnesses(FoundWithWitnesses { members, witnesses, policies }) => {
                applied.policies = self.found(members, witnesses, policies).or(applied.policies);
                self.raise_level_for(op, applied);
            }
            Op::RaiseFeatureLevel(level) => self.declare_feature_level(*level, applied),
            Op::AddWitness(add) => applied.policies = Some(self.add_witness(add)),
            Op::RenewLiveness(renewal) => {
                self.raise_level_for(op, applied);
                self.renew_liveness(renewal);
            }
            Op::RequestRate(request) => self.request_rate(request, Keeping::default(), applied),
            Op::RequestKept(request, keeping) => self.request_rate(request, **keeping, applied),
            Op::OpenWindow(open) => self.open_short_window(open),
            Op::RequestLease(request) => self.request_timed(request, None, applied),
            // Allotments replace window leases once all members support them.
            Op::RequestWindowLease(_) if self.allots_quotas() => {}
            Op::RequestWindowLease(WindowLeaseRequest { start, request }) => {
                self.request_timed(request, Some(*start), applied)
            }
            Op::RequestAllotment(request) => self.request_allotment(request, applied),
            Op::NameDataset(name) => self.name_dataset(name),
            Op::DescribeDataset(describe) => self.describe_dataset(describe),
            Op::OfferDataset(offer) => self.offer_dataset(offer),
            Op::TakeOver(take_over) => self.take_over(take_over, applied),
            Op::GiveBack(give) => applied.policies = Some(self.give_back(give, applied)),
            Op::Recounted(recounted) => self.note_recount(*recounted),
            Op::NoteOrder(order) if self.trail.has_reset(order) => {}
            Op::NoteOrder(order) => self.trail.add_reset(self.resets.next_number(), order),
            Op::ReportClock(report) => self.report_clock(report),
            Op::LendReserve(lend) => {
                self.raise_level_for(op, applied);
                if self.is_valid(&lend.request, None) && !self.leases_stay() {
                    self.lend_reserve(lend);
                }
                self.request_timed(&lend.request, None, applied);
            }
            Op::Join(op) => self.join(op, applied),
            Op::SetPolicies(set) => self.change_policies(set, &ChangeNote::default(), applied),
            Op::ChangePolicies(set, note) => {
                self.raise_level_for(op, applied);
                self.change_policies(set, note, applied);
            }
            Op::FollowGateway(follow) => {
                self.raise_level_for(op, applied);
                self.follow_gateway(follow, applied);
            }
            Op::Compressed(bytes) => match compression::expand(bytes) {
                Some(op) => self.apply_op(&op, applied),
                None => applied.policies = Some(PolicyOutcome::Refused),
            },
            Op::NoteReset(note) => {
                self.raise_level_for(op, applied);
                if let Some(PolicyOutcome::Reset(number)) = applied.policies {
                    self.trail.add_reset(number, note);
                }
            }
            Op::Ack(ack) => self.ack(ack, applied),
            Op::AckAt(ack, reached) => {
                self.raise_level_for(op, applied);
                if self.policies.awaits(ack.region, ack.version) {
                    self.lead.note_ack(*reached);
                }
                self.ack(ack, applied);
            }
            Op::AddRegion(add) => applied.policies = Some(self.add_region(add, applied)),
            Op::RemoveRegion(remove) => applied.policies = Some(self.remove_region(remove, applied)),
            Op::ResetBucket(reset) => {
                let outcome = self.reset_bucket(reset, applied);
                applied.policies = Some(outcome.map_or_else(PolicyOutcome::NotReset, PolicyOutcome::Reset));
            }
            Op::SetCustomers(set) => self.change_customers(op, applied, |pool| pool.set_customers(set)),
            Op::TopUp(top_up) => {
                self.change_customers(op, applied, |pool| pool.top_up(top_up, Direction::Add))
            }
            Op::TakeBack(top_up) => {
                self.change_customers(op, applied, |pool| pool.top_up(top_up, Direction::TakeBack))
            }
            Op::Restart(restart) => self.change_customers(op, applied, |pool| pool.restart(restart)),
            Op::Resize(all) => {
                all.iter().for_each(|resize| applied.acknowledged |= self.resize(resize).is_some())
            }
            Op::ReportUsage(report) => {
                self.raise_level_for(op, applied);
                self.report_usage(report);
            }
            Op::TakeReset(take) => self.take_reset(take, applied),
            Op::SetBucket(set) => {
                self.raise_level_for(op, applied);
                let outcome = self.set_bucket(set, applied);
                applied.policies = Some(outcome.map_or_else(PolicyOutcome::NotReset, PolicyOutcome::Reset));
            }
        }
    }

    fn change_customers(
        &mut self,
        op: &Op,
        applied: &mut Applied,
        change: impl FnOnce(&mut Self) -> Result<u64, CustomerRefusal>,
    ) {
        self.raise_level_for(op, applied);
        let outcome = change(self);
        (applied.acknowledged, applied.policies) =
            (applied.acknowledged || outcome.is_ok(), Some(PolicyOutcome::Customers(outcome)));
    }

    fn raise_level_for(&mut self, op: &Op, applied: &mut Applied) {
        let level = op.feature_level();
        if level > 1 {
            self.declare_feature_level(level, applied);
        }
    }

    fn report_clock(&mut self, report: &ClockReport) {
        if self.members.phase(report.region) != MemberPhase::Active {
            return;
        }
        self.windows.clocks.read(report.region, report.wall_clock, self.raft_time);
        if self.tracks_lead() {
            self.lead.note_report(report.region);
        }
        self.windows.clocks.advance(&self.members, self.raft_time);
        if let Some(cluster_time) = self.cluster_time(self.raft_time) {
            self.windows.drop_expired_caps(&self.policies, cluster_time);
            self.peaks.drop_ended(&self.policies, cluster_time);
            self.late_regions.sweep(&self.policies, cluster_time);
            self.layouts.drop_ended(&self.policies, cluster_time);
            self.customers.sweep(cluster_time);
            self.given_back.drop_ended(&self.policies, cluster_time);
            self.drop_retired();
            let furthest = self.furthest_time();
            self.schedules.drop_ended(&self.policies, cluster_time, furthest);
            self.start_schedules();
            self.decide_schedules();
        }
        self.tidy_usage();
    }
}
