//! What the classes and tenants of a policy with `yield` or `fair_by` got in one run.

use super::traffic::Traffic;
use crate::replay::figures::Ratio;
use quorate_checks::judge::history::Sender;
use quorate_quota::amount::Tokens;
use quorate_quota::policy::{Policy, Sharing};
use std::collections::BTreeMap;

/// The requests of one class. Under `fair_by`, those of the busiest tenant are apart. Field names are keys of
/// `--json`.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct Share {
    pub name: String,
    /// Of the tokens that they asked for.
    pub admitted: Ratio,
    pub admitted_by_ideal: Ratio,
}

pub struct Shares<'a> {
    sharing: Option<&'a Sharing>,
    /// The user that asks for most.
    busiest: Option<usize>,
    all: BTreeMap<(usize, bool), Share>,
}

impl<'a> Shares<'a> {
    pub fn new(policy: &'a Policy, traffic: &Traffic) -> Self {
        let mut asked = BTreeMap::<usize, Tokens>::new();
        for (arrival, _) in traffic.requests.iter().filter(|(arrival, _)| !traffic.is_greedy(arrival.tenant))
        {
            *asked.entry(arrival.sender.user).or_default() += arrival.cost;
        }
        let is_fair = policy.floors().is_some_and(|sharing| sharing.fair_by.is_some());
        let busiest = asked.into_iter().max_by_key(|(_, tokens)| *tokens).filter(|_| is_fair);
        Self { sharing: policy.floors(), busiest: busiest.map(|(user, _)| user), all: BTreeMap::new() }
    }

    pub fn count(&mut self, sender: Sender, cost: Tokens, (is_admitted, is_ideal): (bool, bool)) {
        let Some(sharing) = self.sharing else { return };
        let is_busiest = self.busiest == Some(sender.user);
        let share = self.all.entry((sender.class, is_busiest)).or_insert_with(|| {
            let rule = sender.class.checked_sub(1).and_then(|place| sharing.yields.get(place));
            let class = rule.map_or("live".into(), |rule| rule.when.to_string());
            Share { name: class + if is_busiest { ", busiest" } else { "" }, ..Share::default() }
        });
        let tokens = cost.floor().unsigned_abs();
        for (ratio, counts) in [(&mut share.admitted, is_admitted), (&mut share.admitted_by_ideal, is_ideal)]
        {
            *ratio =
                Ratio { part: ratio.part + if counts { tokens } else { 0 }, whole: ratio.whole + tokens };
        }
    }

    /// Live requests come first. A policy without marks has none.
    pub fn finish(self) -> Vec<Share> {
        self.all.into_values().collect()
    }
}
