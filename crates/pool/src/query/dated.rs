//! Reads prepaid credit that [expires at a date](crate::dated). A *dated part* is the credit of one balance
//! that expires at one date.

use crate::Pool;
use crate::dated::{ExpiringCredit, ExpiryStage};
use crate::entry::RegionId;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, is_unpaid};

impl Pool {
    /// A bucket's expiring credit, after deducting the usage that regions have reported.
    #[must_use]
    pub fn dated_credit(&self, bucket: BucketId) -> Option<ExpiringCredit> {
        let mut credit = self.credit_after_usage(bucket, None)?;
        self.size_without_expiries(bucket).into_iter().for_each(|size| credit.fit(size));
        Some(credit)
    }

    /// The expiring credit of each of the customer's buckets that has had any.
    pub fn dated_credits(&self, customer: CustomerId) -> impl Iterator<Item = ExpiringCredit> {
        self.expiries.of_customer(customer).filter_map(|(bucket, _)| self.dated_credit(bucket))
    }

    /// Whether an expiry of credit waits for the region to report all its spending `until` this cluster time.
    /// Also true if an expiry is merely due by then, because an idle log has few other entries that would
    /// trigger it.
    #[must_use]
    pub fn expiry_awaits_report(&self, region: RegionId, until: Micros) -> bool {
        let after = self.expiries.counted_until(region) + Micros(1);
        let firsts = [(ExpiryStage::Valid, Micros::ZERO), (ExpiryStage::Counting, after)];
        let mut dates =
            firsts.into_iter().filter_map(|(stage, from)| self.expiries.in_stage(stage, from).next());
        dates.any(|(date, _)| date <= until) || self.expiries.settled_by(until).next().is_some()
    }

    /// A copy of a bucket's dated credit, charged with its latest usage. `region` is the one that reported
    /// the new usage.
    pub(crate) fn credit_after_usage(
        &self,
        bucket: BucketId,
        region: Option<RegionId>,
    ) -> Option<ExpiringCredit> {
        let mut credit = self.expiries.get(bucket)?.clone();
        if let Some(used) = self.credit_used(bucket) {
            self.estimates.pending.ended.get(&bucket).inspect(|ended| credit.apply_estimates(used, **ended));
            credit
                .apply_usage(used, region.map_or(Micros::MAX, |region| self.expiries.counted_until(region)));
        }
        Some(credit)
    }

    /// The tokens spent of prepaid credit, without open estimates. If credit got the same tokens back twice,
    /// from a quota's repayment and from a refund, the surplus counts as spent.
    pub(crate) fn credit_used(&self, bucket: BucketId) -> Option<i64> {
        let overpaid = self.advances.concerning(bucket).map(|(_, advance)| advance.overpaid());
        let row = self.usage.row(bucket)?;
        let held = if planted(Bug::HeldCreditSpent) { 0 } else { row.held };
        Some(overpaid.fold(row.used.saturating_sub(held), i64::saturating_add))
    }

    /// The total credit that a bucket has been given, including what has expired. `None` if it has no
    /// expiring credit, or while its customer is not registered and so has a limit of 0.
    pub(crate) fn size_without_expiries(&self, bucket: BucketId) -> Option<i64> {
        let credit = self.expiries.get(bucket)?;
        let terms = self.customers().get(CustomerId::in_bucket(bucket)).and_then(|of| of.terms.as_ref());
        let policy = self.limits.policies.policy(credit.policy).filter(|policy| !is_unpaid(terms, policy))?;
        let size = self.quota_size(policy, bucket) + self.limits.corrections.added(&bucket);
        Some(policy.scale.count(size).saturating_add(credit.expired()))
    }
}
