//! Begins and ends a region's `fail-open` orders. With such an order, an operator lets the region admit
//! requests on its own while it is cut off from the other regions.

use super::proposal::audit_note;
use crate::Admin;
use crate::fail_open::{StoredOrders, adopt_newer_orders, pass_to_limiter};
use crate::overview::now_ms;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use quorate_config::error::excerpt;
use quorate_limiter::Core;
use quorate_logging::text::short_list;
use quorate_pool::ResetNote;
use quorate_quota::policy::{Mode, Policy};
use quorate_server::admin::{ApplyError, FailOpenRequest, FailOpenSource};
use quorate_server::state::{FailOpenOrder, FailOpenState, rfc3339};

/// The most `fail-open` orders in force at a time. The list must stay short because replicas read it every
/// second.
const ORDERS_MAX: usize = 64;
const STRICT_PERMITS_REFUSAL: &str =
    "a region that is cut off has only its reserve of `strict` permits; give them `mode: approximate`";

impl FailOpenSource for Admin {
    fn fail_open_state(&self) -> FailOpenState {
        let region = self.standby().map_or(&self.config().region, |standby| standby.region()).to_string();
        let (core, orders) = (self.serving_core(), self.fail_open_orders());
        let cut_off = core.as_ref().is_some_and(|core| core.link().is_cut_off());
        let warnings = core.map(|core| warnings(&core, &orders)).unwrap_or_default();
        FailOpenState { region, orders, cut_off, warnings }
    }

    fn order(&self, request: FailOpenRequest) -> BoxFuture<'_, Result<FailOpenState, ApplyError>> {
        async move {
            adopt_newer_orders(self);
            record(self, request)?;
            pass_to_limiter(self);
            let unsaved = self.orders.save().await.err();
            let mut state = self.fail_open_state();
            let warn = |error| format!("data_dir cannot be written ({error}); repeat this after a restart");
            state.warnings.extend(unsaved.map(warn));
            Ok(state)
        }
        .boxed()
    }
}

/// Begins or ends the requested order in memory, and queues a note for the audit trail.
fn record(admin: &Admin, request: FailOpenRequest) -> Result<(), ApplyError> {
    let FailOpenRequest { policy, length, by, reason } = request;
    let millis = u64::try_from(length.unwrap_or_default().as_millis()).unwrap_or(0);
    let order = FailOpenOrder { policy, until_ms: now_ms().saturating_add(millis), by, reason };
    let mut stored_orders = admin.orders.stored_orders();
    let what = if length.is_some() {
        check(admin, order.policy.as_deref())?;
        begin(&mut stored_orders, &order)?;
        format!("fail-open of {} until {} was ordered", order.subject(), rfc3339(order.until_ms))
    } else if end(&mut stored_orders, &order)? {
        format!("fail-open of {} was ended", order.subject())
    } else {
        return Ok(());
    };
    quorate_logging::warn!(by = order.by, reason = order.reason, "audit: {what}");
    stored_orders.record_change(ResetNote::of_order(what, audit_note(admin, order.by, order.reason)));
    Ok(())
}

/// Refuses a `fail-open` order that could not change any decision.
fn check(admin: &Admin, policy: Option<&str>) -> Result<(), ApplyError> {
    let Some(core) = admin.serving_core() else {
        let why = "this daemon is in charge of no region's callers; ask that region's member";
        return Err(ApplyError::Refused(why.into()));
    };
    let (Some(name), active) = (policy, core.active()) else { return Ok(()) };
    let why = match active.policies().find(|active| &*active.policy.name == name) {
        None => return Err(ApplyError::NotFound(format!("there is no policy {}", excerpt(name)))),
        Some(active) if !admin.raft().pool().read().limits().may_be_pooled(active.id) => {
            "it has no pool, so a partition takes nothing from it"
        }
        Some(active) if active.count.is_some() && !is_approximate(&active.policy) => STRICT_PERMITS_REFUSAL,
        Some(_) => return Ok(()),
    };
    Err(ApplyError::Refused(format!("`{name}` cannot fail open: {why}")))
}

fn is_approximate(policy: &Policy) -> bool {
    matches!(policy.written_mode(), Mode::Approximate { .. })
}

/// Adds a `fail-open` order. It replaces an earlier order for the same policies.
fn begin(stored_orders: &mut StoredOrders, order: &FailOpenOrder) -> Result<(), ApplyError> {
    stored_orders.orders.retain(|earlier| earlier.policy != order.policy);
    if stored_orders.orders.len() >= ORDERS_MAX && order.policy.is_some() {
        return Err(ApplyError::Refused(format!(
            "{ORDERS_MAX} orders are in force; give one for all policies"
        )));
    }
    stored_orders.orders.push(order.clone());
    Ok(())
}

/// Ends the order for `order`'s policy, or all orders if it names none. Returns whether any was in force.
fn end(stored_orders: &mut StoredOrders, order: &FailOpenOrder) -> Result<bool, ApplyError> {
    if order.policy.is_some() && stored_orders.orders.iter().any(|earlier| earlier.policy.is_none()) {
        let why = "all policies are open; end that order, and open those that need it one by one";
        return Err(ApplyError::Refused(why.into()));
    }
    let before = stored_orders.orders.len();
    stored_orders.orders.retain(|earlier| order.policy.is_some() && earlier.policy != order.policy);
    Ok(stored_orders.orders.len() < before)
}

/// Warns of what the `orders` do not open: `strict` concurrency limits, and withheld tokens.
fn warnings(core: &Core, orders: &[FailOpenOrder]) -> Vec<String> {
    let (active, losses) = (core.active(), core.faults().losses());
    let is_open = |name: &str| orders.iter().any(|order| order.policy.as_deref().is_none_or(|of| of == name));
    let open = || active.in_order().filter(|active| is_open(&active.policy.name));
    let permits = short_list(
        open().filter(|p| p.policy.leases_permits() && !is_approximate(&p.policy)).map(|p| &p.policy.name),
    );
    let withholding =
        short_list(open().filter(|p| losses.withheld.contains_key(&p.id)).map(|p| &p.policy.name));
    let permits = permits.map(|names| format!("not opened: {names}, because {STRICT_PERMITS_REFUSAL}"));
    let withholding = withholding.map(|names| format!("what is withheld stays so: {names}"));
    permits.into_iter().chain(withholding).collect()
}
