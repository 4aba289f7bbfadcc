//! What the judge of a round must know of earlier rounds.

use quorate_checks::judge::size_of;
use quorate_checks::oracle::{EarlierCharge, FaultSpan, History, Outcome};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::Limit;
use quorate_quota::policy::Charging;
use std::collections::BTreeMap;

/// A bucket with more charges has them merged in pairs.
const CHARGES_MAX: usize = 32;
/// Older faults are forgotten, except each region's last loss of data, whose tokens may stay withheld.
const FAULTS_MATTER: Micros = Micros::seconds(300);

/// Each round's admissions count as one charge at its end, which favours the cluster.
#[derive(Debug, Default)]
pub struct Carry {
    /// By the account's name: how long a charge counts, and the charges from the oldest on.
    buckets: BTreeMap<String, (Micros, Vec<EarlierCharge>)>,
    /// In Unix time, from the oldest on.
    faults: Vec<FaultSpan>,
}

/// After this time a limit has surely forgotten a charge, or a debt.
pub fn memory_of(limit: &Limit) -> Micros {
    match limit {
        Limit::TokenBucket(bucket) => {
            bucket.rate().time_for(bucket.burst()).map_or(Micros::MAX, |fill| fill.percent(300))
        }
        Limit::Quota(quota) => Micros::seconds(quota.per.seconds()).percent(200),
        _ => Micros::ZERO,
    }
}

impl Carry {
    /// Gives a round's history what came before it, and remembers the round.
    pub fn pass(&mut self, history: &mut History) {
        self.pass_faults(history);
        self.pass_charges(history);
    }

    fn pass_faults(&mut self, history: &mut History) {
        let shifted = |fault: &FaultSpan, by| FaultSpan {
            from: fault.from + by,
            to: fault.to.map(|to| to + by),
            ..fault.clone()
        };
        let last_loss =
            |region| self.faults.iter().rfind(|f| f.may_lose_data() && f.regions.contains(&region));
        let last_losses =
            Vec::from_iter((0..history.regions.len()).filter_map(last_loss).map(|fault| fault.from));
        self.faults
            .retain(|f| f.to > Some(history.wall_start - FAULTS_MATTER) || last_losses.contains(&f.from));
        history.earlier_faults =
            self.faults.iter().map(|fault| shifted(fault, -history.wall_start)).collect();
        for fault in &history.faults {
            let ended = FaultSpan { to: fault.to.or(Some(history.end)), ..fault.clone() };
            self.faults.push(shifted(&ended, history.wall_start));
        }
    }

    fn pass_charges(&mut self, history: &mut History) {
        self.buckets.retain(|_, (memory, charges)| {
            charges.retain(|charge| charge.by + *memory > history.wall_start);
            !charges.is_empty()
        });
        for account in &mut history.accounts {
            account.earlier = self.buckets.get(&account.name).map(|(_, all)| all.clone()).unwrap_or_default();
        }
        for account in &history.accounts {
            let (limit, charges_all) = (&account.policy.limit, account.policy.charge == Charging::Always);
            let requests = history.requests_of(account).map(|(_, request)| request);
            let cost: Tokens =
                requests.filter(|r| charges_all || r.outcome != Outcome::Denied).map(|r| r.cost).sum();
            let (_, charges) =
                self.buckets.entry(account.name.clone()).or_insert((memory_of(limit), Vec::new()));
            // A token bucket owes at most one more burst.
            let cost = cost.min(Tokens::whole(size_of(limit)).percent(200));
            charges.push(EarlierCharge { by: history.wall_start + history.end, cost });
            if charges.len() > CHARGES_MAX {
                let merged = |pair: &[EarlierCharge]| EarlierCharge {
                    by: pair[pair.len() - 1].by,
                    cost: pair.iter().map(|charge| charge.cost).sum(),
                };
                *charges = charges.chunks(2).map(merged).collect();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_checks::invariants::synthetic::*;

    /// What the last of so many rounds of a minute is told. Each admits one request and denies one.
    fn earlier(limit: &str, rounds: i64) -> Vec<EarlierCharge> {
        let (mut carry, mut history) = (Carry::default(), history_of(1, Vec::new()));
        history.accounts.push(account(&format!("limit: {limit}, mode: strict")));
        history.add_request(0, ms(1), ms(2), Outcome::Allowed);
        history.add_request(0, ms(3), ms(4), Outcome::Denied);
        for round in 0..rounds {
            history.wall_start = Micros::seconds(60 * round);
            carry.pass(&mut history);
        }
        history.accounts.remove(0).earlier
    }

    #[test]
    fn only_recent_faults_and_the_last_loss_are_passed_on() {
        let (mut carry, mut history) = (Carry::default(), history_of(1, Vec::new()));
        history.fault(0, ms(1_000), ms(2_000), "a fault");
        for round in 0..100 {
            (history.wall_start, history.faults[0].disables) = (Micros::seconds(100 * round), round <= 9);
            carry.pass(&mut history);
        }
        let began = Vec::from_iter(history.earlier_faults.iter().map(|fault| fault.from));
        assert_eq!(began, [-8_999, -299, -199, -99].map(Micros::seconds));
    }

    #[test]
    fn a_long_window_keeps_its_sum_in_few_charges_and_a_short_one_forgets() {
        let month = earlier("{ quota: 9000, per: month }", 1_001);
        assert!(month.len() <= CHARGES_MAX);
        assert_eq!(month.iter().map(|charge| charge.cost).sum::<Tokens>(), Tokens::whole(1_000));
        assert_eq!(earlier("{ rate: 10/s }", 50).len(), 1);
    }
}
