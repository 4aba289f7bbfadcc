//! Sees in the stores what no answer tells: that credit has taken over a quota's debt.

use crate::lock::lock;
use crate::store::spent::Spent;
use crate::world::World;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerId;
use quorate_store::{Take, UsageCharge};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

#[derive(Clone, Copy, Debug)]
pub struct MovedDebt {
    pub at: Micros,
    pub region: usize,
    pub tokens: i64,
    /// It has waited in the backlog, which keeps no count for refunds.
    pub is_deferred: bool,
}

#[derive(Default)]
pub struct MovedDebts {
    /// A failover may run one call twice.
    seen: BTreeSet<[u8; 16]>,
    unread: BTreeMap<CustomerId, Vec<MovedDebt>>,
}

impl MovedDebts {
    pub fn watch(world: &Arc<World>) -> Arc<Mutex<Self>> {
        let all = Arc::<Mutex<Self>>::default();
        for region in &world.regions {
            let (all, world, number) = (Arc::clone(&all), Arc::downgrade(world), region.number);
            region.store.on_take.get_or_init(|| {
                Box::new(move |take, spent| {
                    world
                        .upgrade()
                        .and_then(|world| lock(&all).note((number, world.time.now()), take, spent));
                })
            });
        }
        all
    }

    /// No call of a caller both refunds and charges.
    fn note(&mut self, (region, at): (usize, Micros), take: &Take, spent: &[Spent]) -> Option<()> {
        spent.iter().find(|of| of.cost.0 < 0)?;
        let tokens = spent.iter().find(|of| of.cost.is_positive())?.cost.0;
        let step = take.receipt.as_ref().filter(|step| self.seen.insert(step.id.0))?;
        let is_deferred = !take.usage.iter().any(UsageCharge::is_local);
        let unread = self.unread.entry(step.home.customer()?).or_default();
        unread.push(MovedDebt { at, region, tokens, is_deferred });
        Some(())
    }

    /// Those of a `customer` since the last call.
    pub fn read(&mut self, customer: &str) -> Vec<MovedDebt> {
        self.unread.remove(&CustomerId::of(customer)).unwrap_or_default()
    }
}
