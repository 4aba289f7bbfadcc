//! Applies one Raft log entry to the pool, the state that all regions replicate. It checks the leader's
//! timestamp on the entry, dispatches its operations, and does a bounded amount of cleanup.

mod changes;
mod corrections;
mod credit_statements;
mod customers;
mod datasets;
mod erase;
mod estimates;
mod expire;
mod former_terms;
mod gaps;
mod gateways;
mod give_back;
mod histories;
mod leases;
mod pauses;
mod reconcile;
mod repay;
mod scheduled;
mod set_back;
mod slots;
mod standing;
mod subscriptions;
mod walks;

pub(crate) use self::customers::quota_in;
pub(crate) use self::pauses::PauseList;

use super::Pool;
use super::compression;
use super::entry::{
    Applied, ChangeNote, ClockReport, CustomerRefusal, Entry, Op, PolicyOutcome, ResetRefusal,
    UsageReportOrigin,
};
use super::members::MemberPhase;
use super::usage::USAGE_ROWS_MAX;
use quorate_bugs::{Bug, planted};

/// The most operations applied from one entry. The pool ignores the rest, and their proposers retry.
pub const APPLIED_OPS_MAX: usize = 16_384;

/// Each entry examines this many buckets for eviction, plus one for each of its operations.
const EVICT_STEP: usize = 16;

impl Pool {
    /// Applies one committed log entry of Raft term `term`. Nothing else changes a running cluster's state.
    pub fn apply(&mut self, term: u64, entry: &Entry) -> Applied {
        let mut applied = Applied::default();
        if std::mem::replace(&mut self.cluster.term, term) != term {
            self.cluster.lead.forget_reports();
        }
        let stale = entry.stamp.term != term;
        if stale && !planted(Bug::StaleStampAccepted) && !planted(Bug::StaleStampOpsApplied) {
            // The node stamped this entry in an earlier term, so the stamp may be ahead of this term's clock.
            // A lease needs a valid start time, so the region must retry.
            applied.refused = true;
            return applied;
        }
        let previous_time = self.cluster.raft_time;
        if !(stale && planted(Bug::StaleStampOpsApplied)) {
            self.cluster.raft_time = self.cluster.raft_time.max(entry.stamp.raft_time);
        }
        let elapsed = self.cluster.raft_time - previous_time;
        self.cluster.liveness.lapse(self.cluster.raft_time);
        self.settle(&mut applied);
        let mut rows_max = USAGE_ROWS_MAX;
        let ops = entry.ops.get(..APPLIED_OPS_MAX).unwrap_or(&entry.ops);
        for op in ops {
            let nameless = self.without_erased_names(op);
            let op = nameless.as_ref().unwrap_or(op);
            self.apply_op(self.without_wrong_times(op).as_ref().unwrap_or(op), rows_max, &mut applied);
            rows_max = match op {
                Op::LimitUsage(rows) => usize::try_from(*rows).unwrap_or(usize::MAX),
                _ => USAGE_ROWS_MAX,
            };
        }
        self.book_estimates(&mut applied);
        self.repay_advances_after(ops, &mut applied);
        self.step_walks(&mut applied);
        if self.cluster.feature_level() >= ChangeNote::FEATURE_LEVEL {
            self.trail.start(self.limits.policies.version());
        }
        self.cluster.clocks.advance(&self.cluster.members, self.cluster.raft_time);
        self.expire_credit(&mut applied);
        self.walk_statements();
        let step = EVICT_STEP.saturating_add(ops.len());
        let due = self.ledgers.ledgers_due_for_scan(&self.cluster, elapsed);
        self.ledgers.evict(&mut self.limits, &self.cluster, step.max(due));
        self.sweep_standing(elapsed);
        self.sweep_pauses();
        self.sweep_erasures();
        self.limits.loans.sweep(step, self.cluster.raft_time);
        self.limits.former_ttls.sweep(self.cluster.raft_time);
        applied
    }

    /// Applies one operation. `rows_max` caps the number of rows in the usage table.
    fn apply_op(&mut self, op: &Op, rows_max: usize, applied: &mut Applied) {
        if op.declares_level() {
            self.raise_level_for(op, applied);
        }
        match op {
            Op::Found { regions, witnesses, policies } => {
                applied.policies = self.found(regions, witnesses, policies).or(applied.policies);
                self.raise_level_for(op, applied);
            }
            Op::RaiseFeatureLevel(level) => self.declare_feature_level(*level, applied),
            Op::AddWitness(add) => applied.policies = Some(self.add_witness(add)),
            Op::RenewLiveness(renewal) => self.renew_liveness(renewal),
            Op::RequestTokens { request, terms, mix } => {
                self.request_rate(request, (**terms, mix.as_deref()), applied)
            }
            Op::Pause(pauses) => self.pause(pauses),
            Op::RequestSlots(request) => self.request_slots(request, applied),
            Op::AckKept(ack) => self.ack_kept(ack),
            Op::OpenWindow(open) => self.open_short_window(open),
            Op::RequestLease(request) => self.request_timed_lease(request, None, applied),
            Op::RequestAllotment(request) => self.request_allotment(request, applied),
            Op::NameDataset { name, stopped_in } => self.name_dataset(name, *stopped_in),
            Op::DescribeDataset(describe) => self.describe_dataset(describe),
            Op::OfferDataset(offer) => self.cluster.offer_dataset(offer),
            Op::TakeOver(take_over) => self.cluster.take_over(take_over, applied),
            Op::GiveBack(give, scope) => applied.policies = Some(self.give_back(give, *scope, applied)),
            Op::Reconcile(op) => self.reconcile(op, applied),
            Op::ReportAdvances(report) => self.report_advances(report),
            Op::ReportEstimates(report) => self.report_estimates(report),
            Op::Recounted(recounted) => self.note_recount(*recounted),
            Op::NoteOrder(order) if self.trail.has_reset(order) => {}
            Op::NoteOrder(order) => self.trail.add_reset(self.ledgers.resets.next_number(), order),
            Op::ReportClock { report, set_backs: None } => self.report_clock(report, applied),
            Op::ReportClock { report, set_backs: Some(count) } => {
                self.report_steady_clock(report, *count, applied)
            }
            Op::SetBack(set_back) => applied.policies = Some(self.set_back(set_back, applied)),
            Op::Join(op) => self.cluster.join(op, applied),
            Op::ChangePolicies(set, note) => self.change_policies(set, note, applied),
            Op::FollowGateway(follow) => self.follow_gateway(follow, applied),
            Op::Compressed(bytes) => match compression::expand(bytes) {
                Some(op) => self.apply_op(&op, rows_max, applied),
                None => applied.policies = Some(PolicyOutcome::Refused),
            },
            Op::NoteReset(note) => {
                if let Some(PolicyOutcome::Reset(number)) = applied.policies {
                    self.trail.add_reset(number, note);
                    self.record_correction(note);
                }
            }
            Op::Ack { ack, reached } => {
                if let Some(reached) = reached
                    && self.limits.policies.awaits(ack.region, ack.version)
                {
                    self.cluster.lead.note_ack(*reached);
                }
                self.ack(ack, applied);
            }
            Op::AddRegion(add) => applied.policies = Some(self.add_region(add, applied)),
            Op::RemoveRegion(remove) => applied.policies = Some(self.remove_region(remove, applied)),
            Op::SetCustomers { set, scheduled } => {
                let outcome = self.set_customers(set, scheduled, applied);
                applied.note_customers(outcome);
            }
            Op::MakeDueChanges => self.make_due_changes(applied),
            Op::TopUp { top_up, kind, expires } => {
                applied.note_top_up_or_restart(self.top_up(top_up, *kind, *expires))
            }
            Op::Counted(counted) => self.note_counted(counted),
            Op::Restart(restart) => applied.note_top_up_or_restart(self.restart(restart)),
            Op::Resize(all) => {
                all.iter().for_each(|resize| applied.acknowledged |= self.resize(resize).is_some())
            }
            Op::LimitUsage(_) => {}
            Op::ReportUsage(report, source) => match *source {
                UsageReportOrigin::Store => self.report_usage(report, None, rows_max, applied),
                UsageReportOrigin::StoreWithGap => self.report_gap(report, rows_max, applied),
                UsageReportOrigin::LostDataset(id) => self.report_usage(report, Some(id), rows_max, applied),
            },
            Op::ReportGaps(report) => self.report_gaps(report),
            Op::EndGaps(region) => self.end_gaps(region),
            Op::TakeReset(take) => self.take_reset(take, applied),
            Op::SetBucket(set) => {
                let outcome = self.set_bucket(set, applied);
                if outcome.is_ok() {
                    self.note_split_correction(set);
                }
                applied.policies = Some(reset_outcome(outcome));
            }
            Op::Erase(erase) => {
                let outcome = self.erase(erase, applied);
                applied.note_customers(outcome);
            }
            Op::ConfirmErasures(confirm) => self.confirm_erasures(confirm),
            Op::AddUsageRow(label) => self.add_usage_row(label, applied).unwrap_or_default(),
            Op::Legacy(op) => self.apply_legacy(op, applied),
        }
    }

    fn report_clock(&mut self, report: &ClockReport, applied: &mut Applied) {
        if self.cluster.members.phase(report.region) == MemberPhase::Active && self.set_backs.count() == 0 {
            self.read_clock(report);
            self.drop_ended(applied);
        }
    }

    fn read_clock(&mut self, report: &ClockReport) {
        self.cluster.clocks.read(report.region, report.wall_clock, self.cluster.raft_time);
        if self.cluster.has_liveness_leases() {
            self.cluster.lead.note_report(report.region);
        }
        self.cluster.clocks.advance(&self.cluster.members, self.cluster.raft_time);
    }

    /// Drops the state of windows that have ended by now, and finalizes their usage.
    fn drop_ended(&mut self, applied: &mut Applied) {
        if let Some(now) = self.cluster.now() {
            self.limits.drop_ended(&self.cluster, self.set_backs.trusted_time(now, self.cluster.raft_time));
            self.drop_retired();
        }
        self.finalize_usage(applied);
    }
}

impl Applied {
    /// Records the outcome of a customer's top-up or restart. Each of those takes effect only once per id.
    fn note_top_up_or_restart(&mut self, outcome: Result<PolicyOutcome, CustomerRefusal>) {
        self.acknowledged |= outcome.is_ok();
        self.policies = Some(outcome.unwrap_or_else(|refusal| PolicyOutcome::Customers(Err(refusal))));
    }

    fn note_customers(&mut self, outcome: Result<u64, CustomerRefusal>) {
        self.acknowledged |= outcome.is_ok();
        self.policies = Some(PolicyOutcome::Customers(outcome));
    }
}

pub(crate) fn reset_outcome(outcome: Result<u64, ResetRefusal>) -> PolicyOutcome {
    outcome.map_or_else(PolicyOutcome::NotReset, PolicyOutcome::Reset)
}
