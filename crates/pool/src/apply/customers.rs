//! Applies changes of customers, top-ups of their buckets, and the regions' usage reports.
//!
//! A customer's *terms* are its plan and its own limits, and its *history* is the log of changes to it. A
//! *usage row* is what one bucket has used in one window. A *dataset* is a region's Redis data since it was
//! last empty. A *gap* is a period for which usage may have been lost.

use crate::Pool;
use crate::credit_statements::TopUpAmount;
use crate::customers::{CUSTOMERS_MAX, CustomerEventKind, OVERRIDES_MAX};
use crate::entry::{
    Applied, ChangeNote, CustomerChange, CustomerRefusal, LEVEL_ROOM_FOR_CUSTOMERS, LEVEL_SAFE_DEFAULTS,
    PolicyOutcome, Resize, SetCustomers, TopUp, TopUpKind, UsageReport,
};
use crate::gaps::{GapCause, GapEnd};
use crate::histories::CustomerHistoryEvent;
use crate::resets::RESET_TEXT_MAX;
use crate::usage::{NO_LIMIT, RowOwner, UsageEvictionState};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{
    Adjustment, Catalogue, Customer, CustomerId, CustomerTerms, Customers, Scheduled, is_unpaid, limit_of,
};
use quorate_quota::limit::{Limit, Period};
use quorate_quota::policy::Policy;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A validated change of a customer.
pub(super) struct ValidatedCustomerChange {
    pub change: CustomerChange,
    pub note: Arc<ChangeNote>,
    /// The time for which the change was scheduled, if it was.
    pub due: Option<Micros>,
    /// The events to log about the customer's scheduled changes. `None` if this edit leaves those unchanged.
    pub rescheduled: Option<Vec<CustomerEventKind>>,
}

impl Pool {
    /// Applies the changes in `set`, and returns the customers' new revision. `scheduled` replaces the
    /// scheduled changes of the customers that it names.
    pub(super) fn set_customers(
        &mut self,
        set: &SetCustomers,
        scheduled: &BTreeMap<CustomerId, Scheduled>,
        applied: &mut Applied,
    ) -> Result<u64, CustomerRefusal> {
        let (policies, now) = (self.customer_policies(), self.cluster.caught_up_time());
        let catalogue = Catalogue::of(policies.iter().map(|policy| &**policy));
        self.check_changes(&set.changes, (&policies, &catalogue), now)?;
        self.check_scheduled(&set.changes, scheduled, &catalogue)?;
        let note = Arc::new(crate::audit_trail::bounded(&set.note));
        let edit = |change: &CustomerChange| {
            let given = scheduled.get(&CustomerId::of(&change.name));
            let events = self.reschedule(change, given, &note);
            let rescheduled = (given.is_some() || !events.is_empty()).then_some(events);
            ValidatedCustomerChange {
                change: change.clone(),
                note: Arc::clone(&note),
                due: None,
                rescheduled,
            }
        };
        let edits = Vec::from_iter(set.changes.iter().map(edit));
        self.apply_customer_edits(&edits, now.unwrap_or_default(), applied);
        Ok(self.customers().revision())
    }

    /// Applies and records the `edits` at cluster time `now`. No two may concern the same customer.
    pub(super) fn apply_customer_edits(
        &mut self,
        edits: &[ValidatedCustomerChange],
        now: Micros,
        applied: &mut Applied,
    ) {
        let (policies, reductions) = (self.customer_policies(), self.customer_reductions());
        for together in edits.chunk_by(|a, b| a.note == b.note) {
            let made = together.iter().map(|edit| (edit, self.apply_customer_edit(edit, &policies, now)));
            let made = Vec::from_iter(made.filter(|(_, events)| !events.is_empty()));
            let Some((first, [event, ..])) = made.first().map(|(edit, events)| (edit, &events[..])) else {
                continue;
            };
            let entries = made.iter().flat_map(|(edit, events)| {
                let id = CustomerId::of(&edit.change.name);
                events.iter().map(move |event| (id, CustomerHistoryEvent::Made(event.clone())))
            });
            self.add_to_histories(entries, &first.note);
            let count = made.len().try_into().unwrap_or(u64::MAX);
            self.limits.customers.record(&first.change.name, count, event.clone(), &first.note);
        }
        let changes = || edits.iter().map(|edit| &edit.change);
        if self.customer_reductions() != reductions {
            let changed = BTreeSet::from_iter(changes().map(|change| CustomerId::of(&change.name)));
            self.open_overdrawn_windows(|name| changed.contains(&CustomerId::in_bucket(name)));
        }
        self.pool_for_slow_limits(changes(), applied);
        applied.acknowledged |= !edits.is_empty();
    }

    /// Applies one change of a customer. Returns the events to add to the customer's history of changes.
    fn apply_customer_edit(
        &mut self,
        edit: &ValidatedCustomerChange,
        policies: &[Arc<Policy>],
        now: Micros,
    ) -> Vec<CustomerEventKind> {
        let ValidatedCustomerChange { change, due, rescheduled, .. } = edit;
        let is_changed = self.change_customer(change, policies, now, *due);
        if !is_changed
            && rescheduled.is_some()
            && let Some(same) = self.customers().get(CustomerId::of(&change.name)).cloned()
        {
            // Raise the revision, so that a proposal based on the former scheduled changes fails.
            self.limits.customers.put(same);
        }
        let kind = || change.terms.clone().map_or(CustomerEventKind::Removed, CustomerEventKind::Set);
        is_changed.then(kind).into_iter().chain(rescheduled.iter().flatten().cloned()).collect()
    }

    /// The policies that count customers, which are those with a `customer_key`.
    pub(crate) fn customer_policies(&self) -> Vec<Arc<Policy>> {
        let customer_policies = self.limits.policies.iter().filter(|(_, policy, _)| policy.plans.is_some());
        customer_policies.map(|(_, policy, _)| Arc::clone(policy)).collect()
    }

    fn check_changes(
        &self,
        changes: &[CustomerChange],
        (policies, catalogue): (&[Arc<Policy>], &Catalogue),
        now: Option<Micros>,
    ) -> Result<(), CustomerRefusal> {
        let customer_map = self.limits.customers.customer_map();
        let (mut named, mut size) = (BTreeSet::new(), customer_map.size());
        let has_windows = policies.iter().any(|policy| policy.window_period().is_some());
        for CustomerChange { name, expected, terms } in changes {
            let (id, known) = (CustomerId::of(name), customer_map.get(CustomerId::of(name)));
            if !named.insert(id) || known.is_some_and(|known| *known.name != **name) {
                return Err(CustomerRefusal::NameTaken);
            }
            let before = known.and_then(|known| known.terms.as_ref());
            let revision = before.and(known).map_or(0, |known| known.revision);
            if expected.is_some_and(|expected| expected != revision) {
                return Err(CustomerRefusal::Conflict);
            }
            if terms.as_ref().is_some_and(|terms| catalogue.check(name, terms, before).is_err()) {
                return Err(CustomerRefusal::Invalid);
            }
            let moves = terms.as_ref().and_then(|terms| terms.anchor) != known.and_then(Customer::anchor);
            if moves && has_windows && now.is_none() {
                return Err(CustomerRefusal::NoTime);
            }
            size = size.saturating_add((known.is_none() && terms.is_some()).into());
        }
        if size > CUSTOMERS_MAX { Err(CustomerRefusal::TooManyCustomers) } else { Ok(()) }
    }

    /// The customer as it would be with these `terms` from cluster time `now`.
    pub(crate) fn customer_with(
        &self,
        (name, terms): (&str, Option<CustomerTerms>),
        policies: &[Arc<Policy>],
        now: Micros,
    ) -> Customer {
        let (id, unknown) = (CustomerId::of(name), Customer::unknown(name));
        // A new customer may already have a running window, which it must keep. Only a policy that counts
        // usage can show that it has none.
        let is_known = LazyCell::new(|| self.customers().knows(id));
        let counted = LazyCell::new(|| {
            let running = self.usage.rows(Some(id), None).filter(|row| now < row.period.window.end);
            BTreeSet::from_iter(running.map(|row| &row.period.policy))
        });
        let is_running =
            |policy: &&Policy| policy.keeps_usage.is_none() || *is_known || counted.contains(&policy.name);
        let running = policies.iter().map(|policy| &**policy).filter(is_running);
        self.customers().get(id).unwrap_or(&unknown).changed(terms, running, now)
    }

    /// Gives the customer its new plan and limits, and returns whether anything changed. In the usage table,
    /// a scheduled change counts from the time when it was `due`.
    fn change_customer(
        &mut self,
        change: &CustomerChange,
        policies: &[Arc<Policy>],
        now: Micros,
        due: Option<Micros>,
    ) -> bool {
        let id = CustomerId::of(&change.name);
        if self.customers().get(id).and_then(|known| known.terms.as_ref()) == change.terms.as_ref() {
            return false;
        }
        let next = self.customer_with((&change.name, change.terms.clone()), policies, now);
        let due = due.map(|due| due.max(self.former_terms.last_change(id)));
        let falls = |policy: &Arc<Policy>| {
            let (new, old) = (limit_of(next.terms.as_ref(), policy), self.customers().base_limit(policy, id));
            is_unpaid(next.terms.as_ref(), policy)
                || new.amount().zip(old.amount()).is_some_and(|(new, old)| new.is_below(old))
        };
        if policies.iter().any(falls) {
            self.limits.customers.note_reduction();
        }
        if next.terms.is_none() {
            self.forget_registration_time(id);
        } else if !self.customers().knows(id) && self.usage.rows(Some(id), None).next().is_none() {
            self.gaps.note_new_customer(id, now);
        }
        if self.cluster.feature_level() >= LEVEL_SAFE_DEFAULTS {
            let of_restart = self.anchor_of_restart(id).filter(|anchor| next.anchor() == Some(*anchor));
            self.note_restart_anchor(id, of_restart);
        }
        self.keep_own_credits(&next, policies);
        self.keep_former_terms(id, next.terms.as_ref(), policies, due);
        self.update_statements_of(id, policies);
        self.limits.customers.put(next);
        self.update_statements_of(id, policies);
        self.renew_usage_limits(id, policies, due.unwrap_or(now));
        true
    }

    /// Forgets when a removed customer was registered, unless it still has usage rows. Those need the time,
    /// to tell whether a period of lost usage can affect them.
    fn forget_registration_time(&mut self, id: CustomerId) {
        if self.cluster.feature_level() < LEVEL_SAFE_DEFAULTS
            || self.usage.rows(Some(id), None).next().is_none()
        {
            self.gaps.forget_customer(id);
        }
    }

    /// Updates the limit shown in the customer's usage rows of running windows. A row thus shows the quota
    /// that its window ends with, even if no request follows a change.
    pub(super) fn renew_usage_limits(&mut self, customer: CustomerId, policies: &[Arc<Policy>], now: Micros) {
        let customer_map = self.limits.customers.customer_map();
        self.usage.renew_limits(customer, now, |name, bucket| {
            quota_of(customer_map, policies.iter().find(|policy| *policy.name == *name)?, bucket)
        });
    }

    pub(super) fn top_up(
        &mut self,
        top_up: &TopUp,
        direction: TopUpKind,
        expires: Option<Micros>,
    ) -> Result<PolicyOutcome, CustomerRefusal> {
        let policy = self.limits.policies.policy(top_up.policy).cloned();
        let policy = policy
            .filter(|_| top_up.id.len().max(top_up.customer.len()) <= RESET_TEXT_MAX)
            .ok_or(CustomerRefusal::Invalid)?;
        let change = top_up_event(&policy, (top_up, direction), expires);
        if self.limits.customers.has_applied_top_up(top_up, direction)? {
            return Ok(self.record_duplicate_change(&top_up.customer, change, &top_up.note));
        }
        let customer_map = self.limits.customers.customer_map();
        let now = self.cluster.caught_up_time().ok_or(CustomerRefusal::NoTime)?;
        let window = customer_map.window_at(&policy, top_up.name, now).ok_or(CustomerRefusal::Invalid)?;
        let bucket = policy.window_bucket(top_up.name, window.start).ok_or(CustomerRefusal::Invalid)?;
        check_top_up(customer_map, &policy, bucket, (top_up.amount, direction))?;
        self.check_top_up_expiry((&policy, bucket), (top_up.amount, direction), expires, now)?;
        self.cover_debt(bucket);
        self.update_statement(&policy, bucket, None);
        self.limits.customers.add((top_up, direction), (bucket, window), now);
        self.record_dated_top_up((top_up, direction), bucket, expires, now);
        let amount = direction.signed(top_up.amount).cast_signed();
        self.update_statement(&policy, bucket, Some(TopUpAmount { amount, is_dated: expires.is_some() }));
        self.renew_usage_limits(CustomerId::in_bucket(bucket), std::slice::from_ref(&policy), now);
        self.record_change(&top_up.customer, change, &top_up.note);
        Ok(PolicyOutcome::Customers(Ok(self.customers().revision())))
    }

    /// Sets a bucket's quota from a limit override. Returns `None` if nothing changed.
    pub(super) fn resize(&mut self, &Resize { policy, bucket, start, quota }: &Resize) -> Option<()> {
        let slot = self.limits.policies.slot(policy)?;
        let (customer_map, policy) =
            (self.limits.customers.customer_map(), slot.policy().filter(|policy| policy.takes_overrides())?);
        let (window, before) = (
            self.limits.open_window(&self.cluster, slot.id, bucket, Some(start)).ok()??,
            customer_map.adjustment(bucket),
        );
        let has_room = before != Adjustment::default() || customer_map.adjusted() < OVERRIDES_MAX;
        let (old, new) = (
            customer_map.limit(policy, bucket)?.amount()?,
            customer_map.limit_with(policy, bucket, Some(quota))?.amount()?,
        );
        (has_room && old != new).then_some(())?;
        if new.is_below(old) && self.ledgers.buckets.contains_key(&bucket) {
            self.limits.customers.note_reduction();
        }
        self.limits.customers.adjust(bucket, window, Adjustment { quota: Some(quota), ..before });
        self.limits.customers.sweep(self.cluster.now()?);
        Some(())
    }

    /// The id of the data in the reporting region's store. `None` if the report is from an earlier epoch, or
    /// the region has not identified its data yet.
    fn reporting_dataset_id(&self, report: &UsageReport) -> Option<u64> {
        let is_current = report.epoch == self.cluster.members.epoch(report.region).0;
        self.cluster.datasets.first_epoch_with_data(report.region, report.epoch).filter(|_| is_current)?;
        self.cluster.datasets.dataset_id(report.region)
    }

    /// Applies a usage report from a region that has lost some usage before it reached its store. First
    /// records that gap.
    pub(super) fn report_gap(&mut self, report: &UsageReport, rows_max: usize, applied: &mut Applied) {
        if self.reporting_dataset_id(report).is_some() && self.usage.is_newer(report) {
            self.add_gap(report.region, GapCause::Backlog, GapEnd::Soon);
        }
        self.report_usage(report, None, rows_max, applied);
    }

    /// Adds the report's counts to the usage table. They count for the lost dataset `former` if that is
    /// given, and otherwise for the region's present dataset.
    pub(super) fn report_usage(
        &mut self,
        report: &UsageReport,
        former: Option<u64>,
        rows_max: usize,
        applied: &mut Applied,
    ) {
        let Some(dataset_id) = self.reporting_dataset_id(report).map(|current| former.unwrap_or(current))
        else {
            return;
        };
        self.note_late_counts(report, dataset_id);
        let counted = self.limits.policies.iter().filter(|(_, policy, _)| policy.keeps_usage.is_some());
        let counted: BTreeMap<&str, &Policy> =
            counted.map(|(_, policy, _)| (&*policy.name, &**policy)).collect();
        let (customer_map, now) =
            (self.limits.customers.customer_map(), self.cluster.now().unwrap_or_default());
        let report = self.with_restarted_windows(report, &counted);
        let owner_of = |policy: &str, bucket: BucketId| match counted.get(policy) {
            Some(policy) => {
                RowOwner { tenant: customer_map.tenant(policy, bucket), is_meter: policy.meter.is_some() }
            }
            None => RowOwner::STRANGER,
        };
        let room = match self.cluster.feature_level() >= LEVEL_ROOM_FOR_CUSTOMERS {
            true => UsageEvictionState::new(rows_max, &owner_of),
            false => UsageEvictionState::without_owner_priority(),
        };
        self.usage.add(&report, dataset_id, now, room, |policy, bucket| {
            quota_of(customer_map, counted.get(policy)?, bucket)
        });
        let ended = report.periods.iter().filter(|(period, _)| period.window.end <= now);
        for count in ended.flat_map(|(_, counts)| counts) {
            self.apply_former_terms(count.bucket);
        }
        for count in report.periods.iter().flat_map(|(_, counts)| counts) {
            self.update_credit(count.bucket, Some(report.region), applied);
        }
        self.finalize_usage(applied);
    }

    /// Marks usage as final in the windows that all regions have fully reported, and drops expired usage
    /// rows.
    pub(super) fn finalize_usage(&mut self, applied: &mut Applied) {
        self.set_gap_end_times();
        if let Some(now) = self.cluster.now() {
            let certain = self.set_backs.trusted_time(now, self.cluster.raft_time);
            let complete = self.usage.reported_by_all(self.cluster.holders().map(|member| member.id));
            let complete = self.close_advances(complete.min(now), applied);
            for bucket in self.usage.finalize_and_expire(complete, certain) {
                self.former_terms.forget_row(bucket);
                let id = CustomerId::in_bucket(bucket);
                let is_removed = self.customers().get(id).is_none_or(|known| known.terms.is_none());
                if is_removed && self.cluster.feature_level() >= LEVEL_SAFE_DEFAULTS {
                    self.forget_registration_time(id);
                }
            }
        }
    }
}

fn top_up_event(
    policy: &Policy,
    (top_up, direction): (&TopUp, TopUpKind),
    expires: Option<Micros>,
) -> CustomerEventKind {
    let (policy, amount, id) = (Arc::clone(&policy.name), top_up.amount, top_up.id.clone());
    match (expires, direction) {
        (Some(expires), _) => CustomerEventKind::DatedTopUp {
            policy,
            amount: direction.signed(amount).cast_signed(),
            id,
            expires,
        },
        (None, TopUpKind::Add) => CustomerEventKind::TopUp { policy, amount, id },
        (None, TopUpKind::TakeBack) => CustomerEventKind::TakenBack { policy, amount, id },
    }
}

/// Checks that this amount can be added to, or taken back from, the `bucket` of a window.
fn check_top_up(
    customer_map: &Customers,
    policy: &Policy,
    bucket: BucketId,
    (amount, direction): (u64, TopUpKind),
) -> Result<(), CustomerRefusal> {
    let Some(limit @ Limit::Quota(quota)) = customer_map.limit(policy, bucket) else {
        return Err(CustomerRefusal::Invalid);
    };
    let is_registered =
        customer_map.get(CustomerId::in_bucket(bucket)).is_some_and(|known| known.terms.is_some());
    let added = customer_map.adjustment(bucket).added;
    match direction {
        TopUpKind::Add if quota.quota.saturating_add(amount) > limit.size_max(policy.mode) => {
            Err(CustomerRefusal::TooLarge)
        }
        TopUpKind::Add if quota.per == Period::Never && !is_registered => Err(CustomerRefusal::NotRegistered),
        TopUpKind::TakeBack if amount > added => Err(CustomerRefusal::NotAdded(added)),
        TopUpKind::Add | TopUpKind::TakeBack => Ok(()),
    }
}

/// The quota to show in a bucket's usage row: `NO_LIMIT` for a meter, and `None` if the limit is no quota.
pub(super) fn quota_of(customer_map: &Customers, policy: &Policy, bucket: BucketId) -> Option<u64> {
    if policy.meter.is_some() {
        return Some(NO_LIMIT);
    }
    quota_in(customer_map.limit(policy, bucket).as_ref().unwrap_or(&policy.limit))
}

pub(crate) fn quota_in(limit: &Limit) -> Option<u64> {
    match limit {
        Limit::Quota(quota) => Some(quota.quota),
        _ => None,
    }
}
