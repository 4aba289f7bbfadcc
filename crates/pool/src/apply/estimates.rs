//! Tracks estimates, and charges their final cost if the region's store (its Redis) has not done so.
//!
//! An *estimate* is a provisional charge for a request whose real cost is not known yet. It is *open* until
//! the caller *settles* it by reporting that cost, or until it *lapses* for lack of a report. Its *payers*
//! are the buckets that it charges: limits, and possibly prepaid credit. To *book* is to charge them in the
//! pool.
//!
//! A store can settle an estimate only while it has the request's receipt. After that it passes the reported
//! cost on to the pool, which corrects the usage rows and the buckets' ledgers. The Raft log thus decides
//! once between a lapse and a settlement, even if the store is lost.

use crate::Pool;
use crate::entry::{Applied, EstimateReport, RegionId};
use crate::erasures::ErasedNames;
use crate::estimates::{BookedChange, EstimateBooking, EstimateStage, KnownEstimate, STEP};
use crate::members::MemberPhase;
use crate::usage::{ESTIMATES, UsageSource};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_quota::estimates::{Charged, EstimatedCost, OpenEstimate, ReportedCost};
use quorate_quota::usage::{AdvanceLabel, PaidQuotaWindow, Payer, Values};
use std::collections::BTreeSet;

impl Pool {
    pub(super) fn report_estimates(&mut self, report: &EstimateReport) {
        if !self.is_current_report(report.region, (report.epoch, report.seq)) {
            return;
        }
        let (source, now) = ((report.region, report.dataset_id), self.cluster.now().unwrap_or_default());
        let unknown = |stage| KnownEstimate {
            source,
            at: now,
            estimate: None,
            reported: None,
            booked: Vec::new(),
            stage,
        };
        report.opened.iter().for_each(|(id, estimate)| self.open_estimate(*id, estimate, source));
        for &(id, is_early) in &report.closed {
            self.close_estimate(id);
            if is_early && self.estimates.make_room() {
                self.estimates.put(id, unknown(EstimateStage::SettledInStore));
            }
        }
        for (id, reported) in &report.reported {
            // Remember the settlement of an unknown estimate. It may be a duplicate, but the report that
            // opens the estimate may also still be on its way.
            if reported.until.is_none() && self.estimates.get(*id).is_none() && self.estimates.make_room() {
                self.estimates.put(*id, unknown(EstimateStage::SettledInPool));
            }
            self.note_reported_cost(*id, reported);
        }
        self.estimates.pending.heard_until.extend(report.heard_until.map(|until| (report.region, until)));
    }

    fn open_estimate(&mut self, id: BucketId, estimate: &OpenEstimate, source: UsageSource) {
        let is_found_again = self.awaits_recount(source.0) && self.estimates.may_have_forgotten(estimate.at);
        let reported = match self.estimates.get(id) {
            Some(KnownEstimate { estimate: None, stage: EstimateStage::SettledInPool, reported, .. }) => {
                reported.clone()
            }
            Some(KnownEstimate { stage: EstimateStage::Restored, .. }) => {
                return self.estimates.change(id, |known| known.stage = EstimateStage::Open);
            }
            Some(_) => return,
            None if is_found_again => return,
            None => None,
        };
        if !self.estimates.make_room() {
            return self.usage.note_dropped();
        }
        self.estimates.pending.reported.extend(reported.is_some().then_some(id));
        let mut estimate = estimate.clone();
        for cost in &mut estimate.costs {
            // Usage in the estimate's window is already final, so the charge was not counted there. Use the
            // running window instead.
            if cost.payers().any(|payer| payer.to.window.end <= self.usage.final_until()) {
                *cost = self.cost_in_open_windows(cost);
            }
        }
        for payer in estimate.costs.iter().flat_map(EstimatedCost::payers) {
            self.usage.hold(payer.to.payer.bucket, 1, payer.tokens);
        }
        let (at, booked) = (estimate.at, estimate.costs.iter().map(EstimatedCost::parts).collect());
        let (estimate, stage) = (Some(estimate), EstimateStage::Open);
        self.estimates.put(id, KnownEstimate { source, at, estimate, reported, booked, stage });
    }

    /// Ends an estimate that its store has settled. The store has charged the difference from the estimate,
    /// so whatever the pool has booked for it must be undone.
    fn close_estimate(&mut self, id: BucketId) {
        match self.estimates.get(id).filter(|_| !planted(Bug::SettledEstimateLapses)) {
            Some(known) if known.is_open() => self.estimates.take(id).iter().for_each(|of| self.release(of)),
            Some(KnownEstimate { stage: EstimateStage::SettledInStore, .. }) | None => {}
            Some(_) => {
                self.estimates.change(id, |known| known.reported = None);
                self.estimates.pending.reported.push_back(id);
            }
        }
    }

    fn note_reported_cost(&mut self, id: BucketId, reported: &ReportedCost) {
        let Some(known) = self.estimates.get(id) else { return };
        let is_newer = match known.reported.as_ref().map(|earlier| earlier.until) {
            _ if known.stage == EstimateStage::SettledInStore => false,
            None => known.is_open() || !self.estimates.pending.reported.contains(&id),
            Some(None) => false,
            Some(Some(earlier)) => reported.until.is_none_or(|until| until >= earlier),
        };
        let is_ignored = match reported.until {
            Some(_) => planted(Bug::SignOfLifeIgnored),
            None => known.stage == EstimateStage::Lapsed && planted(Bug::LateSettlementIgnored),
        };
        if is_newer && !is_ignored {
            let must_book = reported.until.is_none() || !known.is_open();
            self.estimates.pending.reported.extend(must_book.then_some(id));
            self.estimates.change(id, |known| known.reported = Some(reported.clone()));
        }
    }

    /// Charges the costs that callers have reported, and ends the estimates that have lapsed. Call this after
    /// a log entry's operations, so that the usage rows include the estimates.
    pub(super) fn book_estimates(&mut self, applied: &mut Applied) {
        let mut heard = std::mem::take(&mut self.estimates.pending.heard_until);
        if self.estimates.is_empty() && self.estimates.pending.ended.is_empty() {
            return;
        }
        let now = self.cluster.now().unwrap_or_default();
        for id in BTreeSet::from_iter(std::mem::take(&mut self.estimates.pending.reported)) {
            self.book_estimate(id, false, applied);
        }
        let gone = self.members().filter(|member| member.phase == MemberPhase::Removed || member.witness);
        heard.extend(gone.map(|member| (member.id, now)));
        for (region, until) in heard.into_iter().filter(|_| !planted(Bug::EstimateNeverLapses)) {
            for id in Vec::from_iter(self.estimates.due(region, until).take(STEP)) {
                self.book_estimate(id, true, applied);
            }
        }
        let ended = Vec::from_iter(self.estimates.pending.ended.keys().copied());
        ended.iter().for_each(|bucket| self.update_credit(*bucket, None, applied));
        self.estimates.pending.ended.clear();
        if !ended.is_empty() {
            let advances = ended.iter().flat_map(|bucket| self.advances.concerning(*bucket));
            self.repay_all(BTreeSet::from_iter(advances.map(|(id, _)| id)), applied);
            // A usage row becomes final once it has no open estimate. So what its quota owes to prepaid
            // credit must be settled in this log entry.
            self.finalize_usage(applied);
        }
        self.estimates.sweep(self.set_backs.trusted_time(now, self.cluster.raft_time));
    }

    /// Replaces what an estimate has charged its limits with the cost that its caller has reported.
    fn book_estimate(&mut self, id: BucketId, is_lapse: bool, applied: &mut Applied) {
        let Some(mut known) = self.estimates.take(id) else { return };
        let (region, dataset_id) = known.source;
        let is_live = self.cluster.live_dataset_id(region) == Some(dataset_id);
        if is_lapse && known.stage == EstimateStage::Restored && is_live {
            // The store has settled this restored estimate, or it would have reported it again.
            return self.release(&known);
        }
        let stage = match &known.reported {
            None if !is_lapse => EstimateStage::SettledInStore,
            Some(ReportedCost { until: None, .. }) => EstimateStage::SettledInPool,
            _ => EstimateStage::Lapsed,
        };
        let (mut changes, costs) = (Vec::new(), known.estimate.iter().flat_map(|estimate| &estimate.costs));
        let was_lapsed = known.stage == EstimateStage::Lapsed;
        for (cost, booked) in costs.zip(&mut known.booked) {
            let running = self.cost_in_open_windows(cost);
            let reported = known.reported.as_ref().map_or(0, |reported| reported.of(cost));
            let parts = match stage {
                EstimateStage::SettledInStore => cost.parts(),
                _ => self.divide(&running, *booked, reported),
            };
            self.move_cost(&running, (*booked, parts), is_live, &mut changes, applied);
            let stages = [was_lapsed, stage == EstimateStage::Lapsed];
            self.note_abandoned(cost, [*booked, parts], stages);
            for (payer, (from, to)) in
                running.payers().zip(tokens_per_payer(cost, *booked).zip(tokens_per_payer(cost, parts)))
            {
                self.note_estimate_ended(payer, known.at, to.saturating_sub(from).max(0));
            }
            *booked = parts;
        }
        if known.is_open() {
            self.release(&known);
        }
        if let Some(OpenEstimate { request_id, .. }) = &known.estimate {
            let request_id = request_id.clone();
            self.estimates.record(EstimateBooking { region, estimate: id, request_id, is_lapse, changes });
        }
        self.estimates.put(id, KnownEstimate { stage, ..known });
    }

    /// Forgets the estimates of erased customers, found by their `names` or by the buckets of their usage
    /// `rows`, which must be sorted. Limits that they share with others stay charged.
    pub(super) fn erase_estimates(&mut self, names: &ErasedNames, rows: &[BucketId]) {
        let has_row = |bucket: BucketId| rows.binary_search(&bucket).is_ok();
        let is_erased = |estimate: &OpenEstimate| {
            let mut payers = estimate.costs.iter().flat_map(EstimatedCost::payers);
            names.matches_estimate(estimate) || payers.any(|payer| has_row(payer.to.payer.bucket))
        };
        for known in self.estimates.erase(is_erased).iter().filter(|known| known.is_open()) {
            self.release(known);
        }
    }

    /// Ends the `region`'s estimates that came from a restored backup and that a search of its store has not
    /// found. The store has settled those.
    pub(crate) fn release_restored_estimates(&mut self, region: RegionId) {
        let source = self.cluster.live_dataset_id(region).map(|dataset_id| (region, dataset_id));
        let is_settled =
            |known: &KnownEstimate| known.stage == EstimateStage::Restored && Some(known.source) == source;
        for id in Vec::from_iter(self.estimates.due(region, Micros::MAX)) {
            if self.estimates.get(id).is_some_and(is_settled) {
                self.estimates.take(id).iter().for_each(|known| self.release(known));
            }
        }
    }

    /// Subtracts an estimate that has ended from the open estimates that its usage rows show.
    fn release(&mut self, known: &KnownEstimate) {
        for payer in known.estimate.iter().flat_map(|of| &of.costs).flat_map(EstimatedCost::payers) {
            self.usage.hold(payer.to.payer.bucket, -1, payer.tokens.saturating_neg());
            self.note_estimate_ended(payer, known.at, payer.tokens);
        }
    }

    /// Notes that an estimate made at cluster time `at` has ended, and accounts for up to `tokens` of the
    /// `payer`'s settled usage. Expiring credit needs that time.
    fn note_estimate_ended(&mut self, payer: &Charged, at: Micros, tokens: i64) {
        let (first, sum) = self.estimates.pending.ended.entry(payer.to.payer.bucket).or_insert((at, 0));
        (*first, *sum) = (at.min(*first), sum.saturating_add(tokens));
    }

    /// Updates `abandoned` in the usage rows: the tokens by which lapsed estimates are charged less than
    /// estimated. `parts` and `is_lapsed` each hold the value before and after the estimate was charged anew.
    fn note_abandoned(&mut self, cost: &EstimatedCost, parts: [[i64; 2]; 2], is_lapsed: [bool; 2]) {
        let ([before, after], [was, is]) = (parts, is_lapsed);
        for (payer, (before, after)) in
            cost.payers().zip(tokens_per_payer(cost, before).zip(tokens_per_payer(cost, after)))
        {
            let lacks = |tokens: i64, is_lapsed| {
                if is_lapsed { payer.tokens.saturating_sub(tokens).max(0) } else { 0 }
            };
            if !planted(Bug::AbandonedUnrecorded) {
                self.usage.add_abandoned(
                    payer.to.payer.bucket,
                    lacks(after, is).saturating_sub(lacks(before, was)),
                );
            }
        }
    }

    /// A copy of `cost` whose windows can all still be charged. A window that a restart of the customer has
    /// shortened gets its new end. A window whose usage is final is replaced by the running one.
    fn cost_in_open_windows(&self, cost: &EstimatedCost) -> EstimatedCost {
        let moved = |charged: &Charged| {
            let (customer_map, PaidQuotaWindow { payer, window, .. }) = (self.customers(), &charged.to);
            let (_, policy) = self.policy_named(&payer.policy)?;
            let window = super::subscriptions::cut_short(customer_map, policy, payer.bucket, *window)
                .unwrap_or(*window);
            if !self.usage.is_final(payer.bucket, window) {
                return Some(Charged {
                    to: PaidQuotaWindow { window, ..charged.to.clone() },
                    ..charged.clone()
                });
            }
            let window = customer_map.window_at(policy, charged.name, self.cluster.now()?)?;
            let bucket = policy.window_bucket(charged.name, window.start)?;
            let size = policy.scale.count(self.quota_size(policy, bucket));
            let values = self.usage.row(payer.bucket).map_or(&charged.values, |row| row.values).clone();
            let to = PaidQuotaWindow { payer: Payer { bucket, ..payer.clone() }, window, size };
            Some(Charged { to, name: charged.name, tokens: 0, values })
        };
        let open = |charged: &Charged| moved(charged).unwrap_or_else(|| charged.clone());
        EstimatedCost {
            limits: cost.limits.iter().map(open).collect(),
            credit: cost.credit.as_ref().map(open),
        }
    }

    /// Divides the `whole` cost between the limits and prepaid credit, as `[limits' part, credit's part]`. As
    /// in a store, credit is the last to pay and the first to get tokens back. A debt goes to the quotas
    /// unless there is credit.
    fn divide(&self, cost: &EstimatedCost, [in_plan, in_credit]: [i64; 2], whole: i64) -> [i64; 2] {
        let more = whole.saturating_sub(in_plan).saturating_sub(in_credit);
        let [_, estimated_credit] = cost.parts();
        let room = |quota: &Charged| match self.known_window_fill(&quota.to) {
            Some(fill) => fill.limit.saturating_sub(fill.spent),
            None if estimated_credit > 0 => quota.tokens.saturating_sub(in_plan),
            None => more,
        };
        let has_balance = |credit: &Charged| {
            estimated_credit > 0
                || self.known_window_fill(&credit.to).is_some_and(|fill| fill.spent < fill.limit)
        };
        let of_credit = match &cost.credit {
            _ if more < 0 => more.max(in_credit.saturating_neg()),
            Some(credit) if has_balance(credit) => {
                more.saturating_sub(cost.limits.iter().map(room).fold(more, i64::min).max(0))
            }
            _ => 0,
        };
        [in_plan.saturating_add(more).saturating_sub(of_credit), in_credit.saturating_add(of_credit)]
    }

    /// Changes what a `cost` charges its limits and its credit from `before` to `after`, each given as
    /// `[limits' part, credit's part]`. If the store that took the estimate has lost its data (not
    /// `is_live`), a bucket gets tokens back only if its policy keeps usage.
    fn move_cost(
        &mut self,
        cost: &EstimatedCost,
        (before, after): ([i64; 2], [i64; 2]),
        is_live: bool,
        changes: &mut Vec<BookedChange>,
        applied: &mut Applied,
    ) {
        let mut rows = cost.payers().filter_map(|payer| self.usage.row(payer.to.payer.bucket));
        let own = cost.payers().map(|payer| &payer.values).find(|values| **values != Values::default());
        let values = rows.next().map(|row| row.values).or(own).cloned().unwrap_or_default();
        for (charged, (before, after)) in
            cost.payers().zip(tokens_per_payer(cost, before).zip(tokens_per_payer(cost, after)))
        {
            let (PaidQuotaWindow { payer, window, size }, mut tokens) =
                (&charged.to, after.saturating_sub(before));
            let Some((id, policy)) = self.policy_named(&payer.policy) else { continue };
            if charged.tokens == 0 && policy.keeps_usage.is_some() {
                // This running window may replace a final one. Never refund more than it has used.
                let used = self.usage.row(payer.bucket).map_or(0, |row| row.used);
                tokens = tokens.max(used.saturating_neg().min(0));
            }
            let is_unproven = tokens < 0 && !is_live && policy.keeps_usage.is_none();
            let has_bucket = policy.period().is_some() && !policy.shadow && !is_unproven;
            if tokens == 0 {
                continue;
            }
            self.add_to_row((payer, &values), (*window, (*size).try_into().ok()), (ESTIMATES, tokens));
            let is_running = has_bucket && self.cluster.now() < Some(window.end);
            let is_for_store = is_running && !self.has_pool((id, payer.bucket, *window));
            if is_running && !is_for_store {
                self.take_from_pool(payer, *window, tokens, applied);
            }
            changes.push(BookedChange { payer: payer.clone(), name: charged.name, tokens, is_for_store });
        }
        let ([_, before], [_, after]) = (before, after);
        self.change_advance(cost, values, after.saturating_sub(before));
    }

    /// Records that credit has paid `tokens` more in place of the `cost`'s quotas, as a store would. The
    /// quotas may repay this *advance* later.
    fn change_advance(&mut self, cost: &EstimatedCost, values: Values, tokens: i64) -> Option<()> {
        let mut quotas = Vec::from_iter(cost.limits.iter().map(|quota| quota.to.clone()));
        quotas.sort_unstable_by_key(|quota| quota.payer.bucket);
        (tokens != 0 && !quotas.is_empty() && quotas.iter().all(|quota| quota.size > 0)).then_some(())?;
        let label = AdvanceLabel { quotas, credit: cost.credit.as_ref()?.to.payer.clone(), values };
        (tokens > 0 || self.advances.get(label.id()).is_some()).then_some(())?;
        let (total, corrected) = (self.advances.total(&label, ESTIMATES), self.corrections_of(&label)?);
        self.advances.count(label, (ESTIMATES, total.saturating_add(tokens)), corrected);
        Some(())
    }

    /// Whether a customer's `bucket` has an open estimate that was made before this `date`.
    pub(super) fn has_open_estimate_before(&self, bucket: BucketId, date: Micros) -> bool {
        let all = self.estimates.of_customer(CustomerId::in_bucket(bucket)).map(|(_, known)| known);
        let early = all.filter(|known| known.is_open() && known.at < date).flat_map(|known| &known.estimate);
        let mut payers = early.flat_map(|estimate| &estimate.costs).flat_map(EstimatedCost::payers);
        self.usage.is_held(bucket) && payers.any(|payer| payer.to.payer.bucket == bucket)
    }

    /// Whether one of the region's open estimates would lapse if the region reported all its settlements up
    /// to the cluster time `until`.
    #[must_use]
    pub fn has_estimate_due_to_lapse(&self, region: RegionId, until: Micros) -> bool {
        self.estimates.due(region, until).next().is_some()
    }

    /// The sequence number of the latest of the [`Self::estimate_bookings`].
    #[must_use]
    pub fn last_estimate_booking(&self) -> u64 {
        self.estimates.last_booking()
    }

    /// The pool's recent charges for settled or lapsed estimates whose sequence numbers follow `number`, each
    /// with its number.
    pub fn estimate_bookings(&self, number: u64) -> impl Iterator<Item = (u64, &EstimateBooking)> {
        self.estimates.bookings_after(number)
    }

    /// How many estimates are remembered although they have ended.
    #[must_use]
    pub fn ended_estimates(&self) -> usize {
        self.estimates.ended_count()
    }
}

/// The tokens that each of a `cost`'s payers is charged: `in_plan` for each limit, then `in_credit`.
fn tokens_per_payer(
    cost: &EstimatedCost,
    [in_plan, in_credit]: [i64; 2],
) -> impl Iterator<Item = i64> + use<> {
    std::iter::repeat_n(in_plan, cost.limits.len()).chain([in_credit])
}
