//! Charges the store with what `on_store_failure: local` has admitted, for buckets that get no further
//! request.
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

/// Drops the debts that have run out, and repays the others for as long as the store answers.
async fn pass(core: &Core, store: &impl Store) {
    // A repayment without an answer may be charged twice, so a read goes first.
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

/// The debtor's charge under the `active` policies, or as it was if they no longer have its bucket.
fn current_take(core: &Core, active: &ActivePolicies, debtor: &Debtor) -> Take {
    let charge = debtor.matched.and_then(|matched| matching::resolve(core, active, matched));
    match charge.filter(|charge| charge.is_limited() && charge.bucket() == debtor.charge.bucket()) {
        Some(charge) => store_call::build([Line::new(charge)].iter(), None),
        None => Take::of([debtor.charge]),
    }
}
