//! A back office that changes customers' terms, tops them up, restarts them, and changes their policies.

use crate::faults::inject::{propose_in_background, propose_policies};
use crate::machine::sleep;
use crate::phase::Phase;
use crate::policies::customers::{self, CUSTOMERS, POLICIES, QUOTA};
use crate::world::{Effect, World};
use quorate_pool::{ChangeNote, CustomerChange, Op, Restart, SetCustomers, TopUp, TopUpKind};
use quorate_quota::amount::Micros;
use quorate_quota::customers::{CustomerId, CustomerTerms};
use quorate_quota::limit::Amount;
use quorate_quota::matching::bucket_id;
use std::sync::Arc;

const HOUR: Micros = Micros::seconds(3_600);

/// Registers all customers but the last.
pub async fn register(world: &World) {
    for name in &CUSTOMERS[..CUSTOMERS.len() - 1] {
        let anchor = anchor(world).filter(|_| world.rng.percent(40));
        set_surely(
            world,
            name,
            CustomerTerms { anchor, ..customers::terms(&world.rng, &world.committed_policies()) },
        )
        .await;
    }
}

/// Proposes the `terms` until they are committed.
pub async fn set_surely(world: &World, name: &str, terms: CustomerTerms) {
    while known(world, name).1.as_ref() != Some(&terms) && world.phase() != Phase::Over {
        let op = set(name, known(world, name).0, Some(terms.clone()));
        propose_in_background(world, world.rng.index(world.regions.len()), [op]);
        sleep(Micros::millis(500)).await;
    }
}

pub async fn run(world: Arc<World>) {
    let gap_max = Micros::seconds(world.rng.pick(&[3, 15, 60]));
    let mut top_ups = Vec::<TopUp>::new();
    loop {
        sleep(world.rng.time(Micros::millis(100), gap_max)).await;
        if world.phase() != Phase::Faults {
            return;
        }
        let (region, name) = (world.rng.index(world.regions.len()), world.rng.pick(&CUSTOMERS));
        let op = match world.rng.int(0, 11) {
            0..2 => {
                let (mut next, changed) = (world.committed_policies(), world.rng.pick(&POLICIES));
                let policy = next.iter_mut().find(|policy| &*policy.name == changed);
                policy
                    .into_iter()
                    .for_each(|policy| customers::change(&world.rng, policy, &world.member_names()));
                propose_policies(&world, region, next);
                continue;
            }
            2..5 => {
                // Every other one is a repeat, perhaps through another region.
                top_ups.extend(
                    top_up(&world, name, top_ups.len())
                        .filter(|_| top_ups.is_empty() || world.rng.percent(50)),
                );
                let Some(last) = top_ups.last() else { continue };
                Op::TopUp { top_up: Box::new(last.clone()), kind: TopUpKind::Add, expires: None }
            }
            5 => {
                let Some(last) = top_ups.last() else { continue };
                Op::TopUp {
                    top_up: Box::new(TopUp { id: format!("chargeback-{}", last.id), ..last.clone() }),
                    kind: TopUpKind::TakeBack,
                    expires: None,
                }
            }
            6 if name == CUSTOMERS[1] => {
                let id = world.rng.int(0, 2).to_string();
                Op::Restart(Box::new(Restart { customer: name.into(), id, note: ChangeNote::default() }))
            }
            _ => change(&world, name),
        };
        world.record_fault(Micros::ZERO, &[region], Effect::None, format!("the back office sends {op:?}"));
        propose_in_background(&world, region, [op]);
    }
}

/// The customer's revision and terms.
pub fn known(world: &World, name: &str) -> (u64, Option<CustomerTerms>) {
    let known = world.bound.with_pool(|pool| pool.customers().get(CustomerId::of(name)).cloned());
    known.filter(|known| known.terms.is_some()).map(|known| (known.revision, known.terms)).unwrap_or_default()
}

fn change(world: &World, name: &str) -> Op {
    let (revision, before) = known(world, name);
    // A customer that is registered with an anchor may leave unreported usage behind, as the guarantees say.
    let anchor = before.and_then(|before| if world.rng.percent(50) { anchor(world) } else { before.anchor });
    let terms = world
        .rng
        .percent(92)
        .then(|| CustomerTerms { anchor, ..customers::terms(&world.rng, &world.committed_policies()) });
    set(name, revision, terms)
}

/// Often the hour that begins during the run.
fn anchor(world: &World) -> Option<Micros> {
    Some(world.wall_start? + HOUR.mul_div(world.rng.pick(&[1, 1, 0, -5, 9]), 1))
}

pub fn set(name: &str, revision: u64, terms: Option<CustomerTerms>) -> Op {
    let changes = vec![CustomerChange { name: name.into(), expected: Some(revision), terms }];
    Op::SetCustomers {
        set: Box::new(SetCustomers { changes, note: ChangeNote::default() }),
        scheduled: [].into(),
    }
}

fn top_up(world: &World, name: &str, number: usize) -> Option<TopUp> {
    let (policy, usual) = world.bound.with_pool(|pool| {
        pool.policies()
            .find(|view| &*view.policy.name == QUOTA)
            .map(|view| (view.id, view.policy.limit.amount()))
    })?;
    let Amount::Quota(usual) = usual? else { return None };
    let (bucket, customer) = (CustomerId::of(name).mark(bucket_id(QUOTA, [(QUOTA, name)])), name.to_owned());
    Some(TopUp {
        policy,
        name: bucket,
        customer,
        amount: usual / 3,
        id: number.to_string(),
        note: ChangeNote::default(),
    })
}
