//! A background task that charges the store with what the local buckets admitted during an outage. A request
//! repays its own bucket's debt, so this is for buckets that get no further request.
//!
//! The *store* is the region's Redis, or its in-memory substitute. *Local buckets* are the in-memory buckets
//! of `on_store_failure: local`.
//!
//! Otherwise their debts would fill the table of local buckets, which could then take no new bucket in the
//! next outage.

use crate::line::Line;
use crate::policy::active::ActivePolicies;
use crate::state::Core;
use crate::state::local_buckets::Debtor;
use crate::steps::{matching, store_call};
use futures::future::join_all;
use quorate_store::{Store, Take};
use std::convert::Infallible;
use std::time::Duration;

/// The most repayments in flight.
const PAGE: usize = 64;
/// The pause before each pass over the debts.
const PAUSE: Duration = Duration::from_secs(1);

/// Repays the local buckets' debts in the background, until the future is dropped.
pub async fn run(core: &Core, store: &impl Store) -> Infallible {
    loop {
        core.local_buckets().in_debt().await;
        tokio::time::sleep(PAUSE).await;
        pass(core, store).await;
    }
}

/// Makes one pass over the local buckets' debts. Drops the expired ones, and repays the others for as long as
/// the store answers.
async fn pass(core: &Core, store: &impl Store) {
    // A repayment that gets no answer may be charged twice, so first check with a read that the store is up.
    let (mut is_up, mut after) = (store.contains(Vec::new()).await.is_ok(), None);
    loop {
        let ((debtors, last), active) = (core.local_buckets().page(after, PAGE), core.active());
        if is_up && active.is_known() && !active.awaits_store {
            let mut repayments = Vec::new();
            for debtor in &debtors {
                let take = current_take(core, &active, debtor);
                repayments.push(core.local_buckets().repay(store, move || take));
            }
            is_up = join_all(repayments).await.iter().all(Result::is_ok);
        }
        if last.is_none() {
            return;
        }
        after = last;
        tokio::task::yield_now().await;
    }
}

/// The store call that repays a debt: built under the `active` policies, or the original charge if those no
/// longer have its bucket.
fn current_take(core: &Core, active: &ActivePolicies, debtor: &Debtor) -> Take {
    let charge = debtor.matched.and_then(|matched| matching::resolve(core, active, matched));
    match charge.filter(|charge| charge.is_limited() && charge.bucket() == debtor.charge.bucket()) {
        Some(charge) => store_call::build([Line::new(charge)].iter(), None),
        None => Take::of([debtor.charge]),
    }
}
