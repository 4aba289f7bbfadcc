//! Shows and changes customers through the log.

use super::proposal::{CATCH_UP_TIMEOUT, COMMIT_TIMEOUT, POLL_INTERVAL, apply_error, catch_up, note};
use super::search::Directory;
use super::usage::Selection;
use super::{activity, customer_history, erasure, known, subscriptions};
use crate::node::member::MemberDaemon;
use crate::node::status::denials;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use quorate_config::ValueError;
use quorate_config::customers::{FieldError, patched, to_json};
use quorate_config::error::excerpt;
use quorate_pool::{CUSTOMERS_MAX, CustomerChange, CustomerRefusal, Op, PolicyOutcome, SetCustomers};
use quorate_quota::amount::Micros;
use quorate_quota::customers::{Book, Catalogue, Customer, CustomerId, Plan, Terms};
use quorate_quota::limit::Period;
use quorate_quota::policy::Policy;
use quorate_quota::redaction::Redaction;
use quorate_server::admin::{
    ApplyError, AuditQuery, CustomerEdit, CustomerError, CustomerSearch, CustomerSource, EraseRequest,
    Expected, ResetError, SearchWalk, TimeRange, TopUpRequest, UsageQuery, UsageScan, WriteOptions,
};
use quorate_server::admin::{StatementQuery, StatementScan};
use quorate_server::state::{
    AuditPage, CustomerActivity, CustomerErased, CustomerPage, CustomerState, CustomersChanged, ToppedUp,
    UnitState, rfc3339,
};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use tokio::time::Instant;

/// The most faults in an answer.
const FAULTS_MAX: usize = 100;

/// The customers and the policies with a `customer_key`, at one log index.
struct Shop<'a> {
    book: Book,
    policies: Vec<Arc<Policy>>,
    redaction: &'a Redaction,
}

impl<'a> Shop<'a> {
    fn of(daemon: &'a MemberDaemon) -> Self {
        let pool = daemon.raft().pool();
        let pool = pool.read();
        let policies =
            pool.policies().filter(|view| view.policy.plans.is_some()).map(|view| Arc::clone(view.policy));
        Self {
            book: pool.customers().clone(),
            policies: policies.collect(),
            redaction: daemon.core().redaction(),
        }
    }

    /// The name under which a customer is stored, which hides a redacted one.
    fn stored_name(&self, name: &str) -> Result<String, ApplyError> {
        let keys = self.policies.iter().filter_map(|policy| policy.customer_key());
        let mut names: BTreeSet<_> = keys.map(|key| self.redaction.display_once(key, name)).collect();
        match (names.pop_first(), names.is_empty()) {
            (first, true) => Ok(first.map_or_else(|| name.to_owned(), Into::into)),
            _ => Err(ApplyError::Refused("a redacted `customer_key` differs from another policy's, so a customer would have two names; use the same key in all".into())),
        }
    }

    fn plan_named(&self, name: &str) -> Result<Plan, ApplyError> {
        let catalogue = Catalogue::of(self.policies.iter().map(|policy| &**policy));
        match catalogue.plan_named(name) {
            Some(plan) if !catalogue.plans.contains(&plan) => Err(ApplyError::Invalid(vec![format!(
                "plan: no policy has {}; name one of their `plans`",
                excerpt(&plan)
            )])),
            plan => Ok(plan),
        }
    }

    fn units(&self) -> BTreeMap<String, UnitState> {
        self.policies
            .iter()
            .filter_map(|policy| Some((policy.name.to_string(), UnitState::of(policy)?)))
            .collect()
    }

    fn find(&self, name: &str) -> Option<(&Customer, &Terms)> {
        let known = self.book.get(CustomerId::of(name)).filter(|known| *known.name == *name)?;
        Some((known, known.terms.as_ref()?))
    }

    /// The changes that `edits` ask for, and how many are of which kind.
    fn plan(
        &self,
        edits: &[CustomerEdit],
        anchor_of_restart: impl Fn(CustomerId) -> Option<Micros>,
    ) -> Result<(Vec<CustomerChange>, CustomersChanged), CustomerError> {
        let catalogue = Catalogue::of(self.policies.iter().map(|policy| &**policy));
        let room = u64::try_from(CUSTOMERS_MAX.saturating_sub(self.book.size())).unwrap_or(0);
        let mut counts = CustomersChanged { room, ..CustomersChanged::default() };
        let (mut changes, mut faults, mut names) = (Vec::new(), Vec::new(), HashSet::new());
        for (index, edit) in edits.iter().enumerate() {
            let name = self.stored_name(&edit.name).map_err(CustomerError::Apply)?;
            let (revision, before) =
                self.find(&name).map_or((0, None), |(known, terms)| (known.revision, Some(terms)));
            match edit.expected {
                Expected::Revision(expected) if expected != revision => {
                    return Err(CustomerError::Changed(revision));
                }
                Expected::Present if before.is_none() => return Err(CustomerError::Apply(unknown(&name))),
                _ => {}
            }
            let mut base = before.filter(|_| edit.keeps_others).cloned().unwrap_or_default();
            // The sender of a replacement cannot know the anchor that a restart has set.
            let lacks_anchor = edit.fields.as_ref().is_some_and(|fields| fields.get("anchor").is_none());
            if lacks_anchor && !edit.keeps_others {
                base.anchor = anchor_of_restart(CustomerId::of(&name));
            }
            let terms =
                edit.fields.as_ref().map(|fields| patched((&edit.name, before), base, fields, &catalogue));
            match terms.transpose() {
                Err(fault) => faults.push((index, fault)),
                Ok(_) if !names.insert(name.clone()) => {
                    let error = ValueError::new("is there twice", "give each customer once");
                    faults.push((index, FieldError { path: vec!["name".into()], error }));
                }
                Ok(terms) => {
                    *match before {
                        None => &mut counts.added,
                        _ if before == terms.as_ref() => &mut counts.unchanged,
                        Some(_) => &mut counts.changed,
                    } += 1;
                    // Even an unchanged one goes through the log, because this copy may lag.
                    let is_blind = !edit.keeps_others && !lacks_anchor && edit.expected == Expected::Any;
                    changes.push(CustomerChange { name, expected: (!is_blind).then_some(revision), terms });
                }
            }
        }
        faults.truncate(FAULTS_MAX);
        if faults.is_empty() { Ok((changes, counts)) } else { Err(CustomerError::Invalid(faults)) }
    }
}

impl CustomerSource for MemberDaemon {
    fn customer(&self, name: &str) -> Result<CustomerState, ApplyError> {
        let shop = Shop::of(self);
        let name = shop.stored_name(name)?;
        let (known, terms) = shop.find(&name).ok_or_else(|| unknown(&name))?;
        let in_force = |policy: &Arc<Policy>| {
            Some((
                policy.name.to_string(),
                to_json(shop.book.base_limit(policy, CustomerId::of(&name)).amount()?),
            ))
        };
        let history = customer_history::of(&self.raft().pool().read(), CustomerId::of(&name));
        Ok(CustomerState {
            in_force: shop.policies.iter().filter_map(in_force).collect(),
            history,
            ..state(known, terms)
        })
    }

    fn customers(
        &self,
        plan: Option<&str>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<CustomerPage, ApplyError> {
        let invalid =
            |_| ApplyError::Invalid(vec!["after: is no cursor; send the `next` of the last page".into()]);
        let after =
            after.map(|after| u64::from_str_radix(after, 16).map(CustomerId)).transpose().map_err(invalid)?;
        let shop = Shop::of(self);
        let wanted = plan.map(|name| shop.plan_named(name)).transpose()?;
        let present =
            shop.book.after(after).filter_map(|(id, known)| Some((id, known, known.terms.as_ref()?)));
        let mut selected =
            present.filter(|(.., terms)| wanted.as_ref().is_none_or(|plan| terms.plan == *plan));
        let page: Vec<_> = selected.by_ref().take(limit).collect();
        let next = selected.next().and(page.last()).map(|(id, ..)| format!("{:016x}", id.0));
        let mut customers: Vec<_> = page.into_iter().map(|(_, known, terms)| state(known, terms)).collect();
        customers.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(CustomerPage { customers, next, units: shop.units() })
    }

    fn search(&self, search: CustomerSearch) -> BoxFuture<'_, SearchWalk> {
        async move {
            let denied = denials::last_day(self).await;
            let shop = Shop::of(self);
            let plan = search.plan.as_deref().map(|name| shop.plan_named(name)).transpose();
            let stored = shop.stored_name(&search.name).unwrap_or_default();
            let directory = Directory {
                book: shop.book,
                usage: self.raft().pool().read().usage().clone(),
                policies: shop
                    .policies
                    .into_iter()
                    .map(|policy| (Arc::clone(&policy.name), policy))
                    .collect(),
                denied,
                now: self.core().time().now().unwrap_or_default(),
            };
            Box::new(move || Ok(directory.search(&search, &stored, plan?.as_ref()))) as SearchWalk
        }
        .boxed()
    }

    fn edit(
        &self,
        edits: Vec<CustomerEdit>,
        options: WriteOptions,
    ) -> BoxFuture<'_, Result<CustomersChanged, CustomerError>> {
        edit(self, edits, options).boxed()
    }

    fn top_up(&self, request: TopUpRequest) -> BoxFuture<'_, Result<ToppedUp, ResetError>> {
        subscriptions::top_up(self, request).boxed()
    }

    fn restart<'a>(
        &'a self,
        name: &'a str,
        id: String,
        options: WriteOptions,
    ) -> BoxFuture<'a, Result<bool, ApplyError>> {
        async move {
            let shop = Shop::of(self);
            if !shop.policies.iter().any(|policy| policy.window_period().is_some_and(Period::follows_anchors))
            {
                let problem =
                    "no policy with a `customer_key` has a quota per day, week, month, quarter or year";
                return Err(ApplyError::Refused(format!(
                    "{problem}; `quorate bucket reset` refills other limits"
                )));
            }
            subscriptions::restart(self, shop.stored_name(name)?, id, options).await
        }
        .boxed()
    }

    fn erase(&self, request: EraseRequest) -> BoxFuture<'_, Result<CustomerErased, ApplyError>> {
        async move {
            let stored = Shop::of(self).stored_name(&request.name)?;
            erasure::erase(self, &stored, request).await
        }
        .boxed()
    }

    fn activity<'a>(
        &'a self,
        name: &'a str,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<CustomerActivity, ApplyError>> {
        async move {
            let stored = Shop::of(self).stored_name(name)?;
            let (activity, id) = (activity::of(self, name, &stored, range).await, CustomerId::of(&stored));
            let pool = self.raft().pool();
            let pool = pool.read();
            let history = customer_history::of(&pool, id);
            let unknown =
                history.is_empty() && !known::is_customer(&pool, id) && !known::has_called(&activity);
            Ok(CustomerActivity { history, unknown, ..activity })
        }
        .boxed()
    }

    fn audit(&self, query: AuditQuery) -> BoxFuture<'_, Result<AuditPage, ApplyError>> {
        super::audit::page(self, query).boxed()
    }

    fn statements(&self, query: StatementQuery) -> Result<StatementScan, ApplyError> {
        let customer = query.customer.as_deref().map(|name| Shop::of(self).stored_name(name)).transpose()?;
        super::statements::scan(self, StatementQuery { customer, ..query })
    }

    fn usage(&self, query: UsageQuery) -> Result<Box<dyn UsageScan>, ApplyError> {
        Ok(Box::new(Selection::new(self, query)?))
    }
}

/// Plans again if another change came between, since the edits may build on what it changed.
async fn edit(
    daemon: &MemberDaemon,
    edits: Vec<CustomerEdit>,
    options: WriteOptions,
) -> Result<CustomersChanged, CustomerError> {
    let (WriteOptions { by, reason, dry_run }, deadline) = (options, Instant::now() + COMMIT_TIMEOUT);
    if let [CustomerEdit { expected: Expected::Revision(revision), .. }] = edits[..] {
        reach(daemon, revision).await;
    }
    loop {
        let anchor_of_restart = |id| daemon.raft().pool().read().anchor_of_restart(id);
        let (changes, counts) = Shop::of(daemon).plan(&edits, anchor_of_restart)?;
        if dry_run || changes.is_empty() {
            return Ok(CustomersChanged { dry_run, ..counts });
        }
        let set = SetCustomers { changes, note: note(daemon, by.clone(), reason.clone()) };
        match commit(daemon, Op::SetCustomers(Box::new(set)), deadline).await.map_err(CustomerError::Apply)? {
            Ok(_) => {
                quorate_logging::info!(
                    counts.added,
                    counts.changed,
                    by,
                    reason,
                    "customers were changed through the admin listener"
                );
                return Ok(counts);
            }
            Err(CustomerRefusal::Conflict) if Instant::now() + CATCH_UP_TIMEOUT < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            Err(refusal) => return Err(CustomerError::Apply(refused(refusal))),
        }
    }
}

/// Returns once this region's limiter goes by the change, so that the client's next request does. True means
/// that it was a repeat, which has changed nothing.
pub(super) async fn commit(
    daemon: &MemberDaemon,
    op: Op,
    deadline: Instant,
) -> Result<Result<bool, CustomerRefusal>, ApplyError> {
    match daemon.raft().propose(vec![op], deadline).await.map_err(apply_error)?.policies {
        Some(outcome @ (PolicyOutcome::Customers(Ok(revision)) | PolicyOutcome::Repeated(revision))) => {
            reach(daemon, revision).await;
            Ok(Ok(matches!(outcome, PolicyOutcome::Repeated(_))))
        }
        Some(PolicyOutcome::Customers(Err(refusal))) => Ok(Err(refusal)),
        _ => Err(ApplyError::Unavailable("the cluster has not been founded yet".into())),
    }
}

async fn reach(daemon: &MemberDaemon, revision: u64) {
    let applied = || match daemon.core().active() {
        active if active.is_known() => active.customers.book.revision(),
        _ => daemon.raft().pool().read().customers().revision(),
    };
    catch_up(|| applied() >= revision).await;
}

pub(super) fn refused(refusal: CustomerRefusal) -> ApplyError {
    use CustomerRefusal::*;
    match refusal {
        NoTime | TooSoon => ApplyError::Unavailable(refusal.to_string()),
        NotAdded(_) | NotDated(_) | NotUndated(_) | TooLarge => {
            ApplyError::Refused(format!("amount: {refusal}"))
        }
        NotPrepaid | NoUsage | DatePassed | TooManyDates => {
            ApplyError::Refused(format!("expires: {refusal}"))
        }
        _ => ApplyError::Refused(refusal.to_string()),
    }
}

pub(super) fn unknown(name: &str) -> ApplyError {
    ApplyError::NotFound(format!(
        "there is no customer {}; `quorate customers set` registers one",
        excerpt(name)
    ))
}

pub(super) fn time_text(time: Micros) -> String {
    rfc3339(u64::try_from(time.ceil_millis()).unwrap_or(0))
}

fn state(customer: &Customer, terms: &Terms) -> CustomerState {
    CustomerState {
        name: customer.name.to_string(),
        plan: terms.plan.as_deref().map(str::to_owned),
        anchor: terms.anchor.map(time_text),
        suspended: terms.is_suspended,
        limits: terms.limits.iter().map(|(policy, amount)| (policy.to_string(), to_json(*amount))).collect(),
        revision: customer.revision,
        ..CustomerState::default()
    }
}
