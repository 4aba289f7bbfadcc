//! Updates the customers' monthly [statements of prepaid credit](crate::credit_statements) when their
//! balances change.

use crate::Pool;
use crate::credit_statements::{CreditStatements, CreditTotals, TopUpAmount};
use crate::entry::LEVEL_OPEN_ESTIMATES;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_quota::limit::Period;
use quorate_quota::matching::bucket_of;
use quorate_quota::policy::Policy;
use quorate_quota::redaction::Redaction;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The most customers whose statements one log entry updates after a policy change.
const WALK_STEP: usize = 512;

/// Whether the policy has monthly statements. It must be prepaid and keep usage, which tells what was spent.
fn has_statements(policy: &Policy) -> bool {
    policy.is_prepaid() && policy.keeps_usage.is_some()
}

impl Pool {
    #[must_use]
    pub fn credit_statements(&self) -> &CreditStatements {
        &self.credit_statements
    }

    /// Updates the statement of the `policy`'s `bucket`. Call this whenever the balance may have changed, and
    /// both before and after a `payment`.
    pub(super) fn update_statement(
        &mut self,
        policy: &Policy,
        bucket: BucketId,
        payment: Option<TopUpAmount>,
    ) {
        let is_kept = has_statements(policy) && self.cluster.feature_level() >= LEVEL_OPEN_ESTIMATES;
        let Some(now) = self.cluster.now().filter(|_| is_kept) else { return };
        let credit = self.expiries.get(bucket);
        let expired = credit.map_or(0, |credit| credit.expired());
        let dated =
            credit.iter().flat_map(|of| of.valid()).map(|part| part.unspent).fold(0, i64::saturating_add);
        let given = match self.customers().get(CustomerId::in_bucket(bucket)).and_then(|of| of.terms.as_ref())
        {
            Some(_) => {
                let size = self.quota_size(policy, bucket) + self.limits.corrections.added(&bucket);
                policy.scale.count(size).saturating_add(expired)
            }
            // A removed customer's credit stays unchanged until the customer is registered again.
            None => self.credit_statements.given(bucket).saturating_add(payment.unwrap_or_default().amount),
        };
        let totals = CreditTotals { given, spent: self.credit_used(bucket).unwrap_or(0), expired, dated };
        let known = self.limits.customers.customer_map().get(CustomerId::in_bucket(bucket));
        let customer = known.map_or("", |known| &known.name);
        self.credit_statements.update((&policy.name, bucket), customer, totals, payment, now);
    }

    /// Updates the credit statement of a bucket whose usage has changed. The policy is found through the
    /// bucket's row in the usage table.
    pub(super) fn update_statement_of_row(&mut self, bucket: BucketId) -> Option<()> {
        let period = self.usage.row(bucket)?.period;
        (period.window == Period::Never.window_at(period.window.start)).then_some(())?;
        let policy = Arc::clone(self.limits.policies.policy(self.policy_named(&period.policy)?.0)?);
        self.update_statement(&policy, bucket, None);
        Some(())
    }

    /// Updates the statements of all the customer's balances under these `policies`.
    pub(super) fn update_statements_of(&mut self, id: CustomerId, policies: &[Arc<Policy>]) {
        for policy in policies.iter().filter(|policy| has_statements(policy)) {
            let accounts = self.credit_statements.accounts(Some(id), None);
            let accounts = accounts.filter(|(_, of)| of.policy == policy.name).map(|(bucket, _)| bucket);
            let rows = self.usage.rows(Some(id), None).filter(|row| row.period.policy == policy.name);
            let all =
                accounts.chain(rows.map(|row| row.bucket)).chain(self.single_balance_bucket(policy, id));
            for bucket in BTreeSet::from_iter(all) {
                self.update_statement(policy, bucket, None);
            }
        }
    }

    /// The customer's credit bucket under this policy, if the customer's name is all that is needed to find
    /// it. `None` for a redacted name, which is only a hash.
    fn single_balance_bucket(&self, policy: &Policy, id: CustomerId) -> Option<BucketId> {
        let name = &*self.customers().get(id)?.name;
        (!Redaction::is_hash(name)).then_some(())?;
        let name = bucket_of(&Redaction::default(), policy, &policy.values_of_customer(name)?)?;
        policy.window_bucket(name, policy.window_at(self.cluster.now()?)?.start)
    }

    /// Updates the next batch of customers' statements after a policy change, which may have changed their
    /// starting credit.
    pub(super) fn walk_statements(&mut self) {
        let (statements, version) = (&mut self.credit_statements, self.limits.policies.version());
        if self.cluster.feature_level() < LEVEL_OPEN_ESTIMATES || self.cluster.now().is_none() {
            return;
        }
        if statements.walk.is_none() && std::mem::replace(&mut statements.version, version) != version {
            statements.walk = Some(None);
        }
        let Some(after) = statements.walk else { return };
        let policies =
            Vec::from_iter(self.customer_policies().into_iter().filter(|policy| has_statements(policy)));
        let most = if policies.is_empty() { 0 } else { WALK_STEP };
        let page = Vec::from_iter(self.customers().after(after).map(|(id, _)| id).take(most));
        page.iter().for_each(|id| self.update_statements_of(*id, &policies));
        let statements = &mut self.credit_statements;
        statements.walk = (page.len() == WALK_STEP).then(|| page.last().copied());
        statements.knows_all |= statements.walk.is_none();
    }
}
