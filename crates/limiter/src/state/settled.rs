//! The receipts that this daemon has settled recently, so that a repeat is recognized even after the store
//! has lost its data.
//!
//! A *settlement* replaces a request's estimated cost with its actual cost. A *receipt* is the store's record
//! of a request id, by which it recognizes a retry or a settlement.

use crate::lock;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_store::maps::ProcessKeyedHasher;
use quorate_store::{
    FoundReceipt, ReceiptAction, ReceiptCustomer, ReceiptId, ReceiptLimits, ReceiptRetention, ReceiptStep,
    Store,
};
use std::collections::HashMap;
use std::sync::Mutex;
use tokio::sync::Notify;

/// The most settled receipts in each of the two maps (`young` and `old`). Together they take about 8 MiB.
const GENERATION_MAX: usize = 50_000;
/// Two readings of when the store lost its data count as the same loss if they differ by less than this.
const CLOCK_ERROR: Micros = Micros::millis(250);

#[derive(Default)]
pub struct SettledReceipts {
    state: Mutex<SettledGenerations>,
    has_any: Notify,
}

/// The settled receipts in two generations, and the last data loss. Times are on the daemon's clock.
#[derive(Default)]
struct SettledGenerations {
    young: HashMap<ReceiptId, Settled, ProcessKeyedHasher>,
    old: HashMap<ReceiptId, Settled, ProcessKeyedHasher>,
    last_at: Micros,
    loss: Option<LastDataLoss>,
}

/// What is kept of a settlement in order to recognize its repeat.
#[derive(Clone, Copy)]
struct Settled {
    home: ReceiptCustomer,
    digest: [u8; 16],
    windows_at: Micros,
    at: Micros,
}

/// The store's last loss of data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LastDataLoss {
    /// When the store's buckets start to refill after the loss, which may lie ahead. See
    /// [`Store::emptied_at`].
    emptied_at: Micros,
    /// The latest time at which the store's new data may have begun.
    pub since: Micros,
}

impl SettledReceipts {
    pub fn note(&self, &ReceiptStep { id, home, digest, windows_at, .. }: &ReceiptStep) {
        let (mut state, at) = (lock(&self.state), clock::now());
        if state.young.is_empty() {
            self.has_any.notify_one();
        } else if state.young.len() >= GENERATION_MAX {
            state.old = std::mem::take(&mut state.young);
        }
        state.young.insert(id, Settled { home, digest, windows_at, at });
        state.last_at = at;
    }

    /// If this daemon has settled the receipt of this `step`: what the store would have answered, had it kept
    /// the receipt.
    pub fn find(&self, step: &ReceiptStep) -> Option<FoundReceipt> {
        let state = lock(&self.state);
        let &Settled { digest, windows_at, at, .. } =
            state.young.get(&step.id).or(state.old.get(&step.id))?;
        let age = clock::now() - at;
        // A caller may use an id again once its receipt has expired.
        let is_this = windows_at == step.windows_at && age < step.limits.lifetime;
        is_this.then_some(FoundReceipt { is_same: digest == step.digest, is_settled: true, age, windows_at })
    }

    /// Resolves once there is a receipt that was settled within this `lifetime`.
    pub async fn any_within(&self, lifetime: Micros) {
        while !self.keep_for(lifetime) {
            self.has_any.notified().await;
        }
    }

    /// Frees the tables once all receipts have expired. Returns whether any are left.
    fn keep_for(&self, lifetime: Micros) -> bool {
        let mut state = lock(&self.state);
        if state.last_at + lifetime <= clock::now() {
            (state.young, state.old) = Default::default();
        }
        !state.young.is_empty()
    }

    /// The `store`'s last loss of data. Every call returns the same value until there is another loss.
    pub fn loss_of(&self, store: &impl Store) -> Option<LastDataLoss> {
        let (emptied_at, mut state) = (store.emptied_at()?, lock(&self.state));
        let is_same = |loss: &LastDataLoss| (loss.emptied_at - emptied_at).0.abs() < CLOCK_ERROR.0;
        let new = LastDataLoss { emptied_at, since: emptied_at.min(clock::now()) };
        state.loss = state.loss.filter(is_same).or(Some(new));
        state.loss
    }

    /// The settlements whose receipts the store may have lost in this `loss`, the newest last.
    pub fn lost_in(&self, loss: LastDataLoss, limits: ReceiptLimits) -> Vec<ReceiptStep> {
        let mut all = {
            let state = lock(&self.state);
            Vec::from_iter(state.old.iter().chain(&state.young).map(|(id, settled)| (*id, *settled)))
        };
        let lost = clock::now() - limits.lifetime..loss.emptied_at + CLOCK_ERROR;
        all.retain(|(_, settled)| lost.contains(&settled.at));
        all.sort_unstable_by_key(|(id, settled)| (settled.at, id.0));
        let step = |(id, Settled { home, digest, windows_at, .. })| ReceiptStep {
            id,
            home,
            action: ReceiptAction::Settle,
            digest,
            windows_at,
            kept: ReceiptRetention::AsUsual,
            limits,
        };
        all.into_iter().map(step).collect()
    }
}
