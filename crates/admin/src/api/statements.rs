//! Selects monthly statements of prepaid credit (opening balance, movements and closing balance) for the
//! admin API. It works on a copy of the pool's data, and so holds no lock while it pages.

use super::customers::{time_text, unknown};
use crate::Admin;
use crate::status::bucket::parse_bucket_id;
use quorate_config::error::excerpt;
use quorate_pool::{CreditAccount, CreditMonth, CreditStatements, LEVEL_OPEN_ESTIMATES, Movements, Usage};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, Customers};
use quorate_quota::policy::Policy;
use quorate_server::admin::{ApplyError, StatementQuery, StatementScan};
use quorate_server::state::{CreditStatement, StatementPage, UnitState};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A query for statements, with copies of all that it reads from the pool.
struct StatementSelection {
    query: StatementQuery,
    statements: CreditStatements,
    customer_map: Customers,
    usage: Usage,
    /// The prepaid policies in force, by name. A statement may outlive its policy.
    policies: BTreeMap<Arc<str>, Arc<Policy>>,
    /// The current cluster time, by which the pool assigns movements of credit to months.
    now: Micros,
}

/// Copies the statements that the `query` selects. The query must give its customer's name as it is stored,
/// which is a hash if the name is redacted.
pub(super) fn scan(admin: &Admin, query: StatementQuery) -> Result<StatementScan, ApplyError> {
    let pool = admin.raft().pool();
    let pool = pool.read();
    if pool.cluster().feature_level() < LEVEL_OPEN_ESTIMATES {
        return Err(ApplyError::Refused(
            "statements begin once you have run `quorate upgrade finish`".into(),
        ));
    }
    let prepaid = pool.policies().filter(|view| view.policy.is_prepaid());
    let selection = StatementSelection {
        query,
        statements: pool.credit_statements().clone(),
        customer_map: pool.customers().clone(),
        usage: pool.usage().clone(),
        policies: prepaid.map(|view| (Arc::clone(&view.policy.name), Arc::clone(view.policy))).collect(),
        now: pool.cluster().time(pool.raft_time()).unwrap_or_default(),
    };
    drop(pool);
    selection.check()?;
    Ok(Arc::new(move |after, limit| selection.page(after, limit)))
}

impl StatementSelection {
    fn owner(&self) -> Option<CustomerId> {
        self.query.customer.as_deref().map(CustomerId::of)
    }

    fn is_selected(&self, policy: &str) -> bool {
        self.query.policy.as_deref().is_none_or(|wanted| wanted == policy)
    }

    fn accounts(&self, after: Option<BucketId>) -> impl Iterator<Item = (BucketId, &CreditAccount)> {
        self.statements.accounts(self.owner(), after).filter(|(_, account)| self.is_selected(&account.policy))
    }

    /// Refuses a query with an unknown name: a misspelling must not look like a month without credit.
    fn check(&self) -> Result<(), ApplyError> {
        if self.accounts(None).next().is_some() {
            return Ok(());
        }
        let selected = || self.policies.values().filter(|policy| self.is_selected(&policy.name));
        match (&self.query.policy, &self.query.customer, selected().next()) {
            (Some(name), _, None) => {
                Err(ApplyError::NotFound(format!("{} is no prepaid credit", excerpt(name))))
            }
            (None, _, None) => {
                Err(ApplyError::Refused("no policy is prepaid credit, with `per: never`".into()))
            }
            (.., Some(policy)) if selected().all(|policy| policy.keeps_usage.is_none()) => {
                Err(ApplyError::Refused(format!(
                    "only usage tells what was spent of `{}`; add `usage: {{ keep: 40d }}` to it",
                    policy.name
                )))
            }
            (_, Some(name), _) if self.customer_map.get(CustomerId::of(name)).is_none() => Err(unknown(name)),
            _ => Ok(()),
        }
    }

    fn page(&self, after: Option<&str>, limit: usize) -> Option<StatementPage> {
        let mut accounts = self.accounts(after.map_or(Some(None), |after| parse_bucket_id(after).map(Some))?);
        let page = Vec::from_iter(accounts.by_ref().take(limit));
        let next = accounts.next().and(page.last()).map(|(bucket, _)| bucket.to_string());
        let mut statements =
            Vec::from_iter(page.iter().flat_map(|(bucket, account)| self.months(*bucket, account)));
        statements
            .sort_by(|a, b| (&a.customer, &a.policy, &a.values).cmp(&(&b.customer, &b.policy, &b.values)));
        Some(StatementPage { statements, next })
    }

    fn months(&self, bucket: BucketId, account: &CreditAccount) -> impl Iterator<Item = CreditStatement> {
        let policy = self.policies.get(&account.policy);
        let key = policy.and_then(|policy| policy.customer_key()).unwrap_or("customer");
        let entries = self.usage.row(bucket).into_iter().flat_map(|row| row.values.entries());
        let mut values = BTreeMap::from_iter(entries.map(|(key, value)| (key.to_owned(), value.to_owned())));
        values.remove(key);
        let state = move |CreditMonth { month, opening, movements, closing }| {
            let Movements { bought, granted, taken_back, spent, spent_dated, expired } = movements;
            CreditStatement {
                customer: account.customer.to_string(),
                policy: account.policy.to_string(),
                values: values.clone(),
                month: time_text(month.start).chars().take("2027-03".len()).collect(),
                opening,
                bought,
                granted,
                taken_back,
                spent,
                spent_dated,
                spent_bought: spent - spent_dated,
                expired,
                closing,
                is_final: month.end <= self.now,
                unit: policy.and_then(|policy| UnitState::of(policy)),
            }
        };
        let StatementQuery { from, to, .. } = &self.query;
        account.months(self.now).into_iter().map(state).filter(move |of| {
            from.as_ref().is_none_or(|from| *from <= of.month) && to.as_ref().is_none_or(|to| of.month <= *to)
        })
    }
}
