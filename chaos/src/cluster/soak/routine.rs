//! What a soak demands beyond the invariants, if its cluster has seen only routine events.

use crate::cluster::usage::Export;
use quorate_checks::invariants::{BREACHES_MAX, Breach, Judgement, Verdict};
use quorate_checks::ledger::Ledger;
use quorate_quota::amount::Micros;
use quorate_quota::policy::Policy;
use quorate_quota::verdict::Reason;
use quorate_server::state::UsageState;
use std::collections::{BTreeMap, BTreeSet};

/// Judges a round by its ledger, and by the cluster's rows before and after it.
pub fn judge(ledger: &Ledger, before: &Export, after: &Export) -> [Judgement; 3] {
    let judgement = |name: &str, promise: &str, found: Vec<String>| {
        let breach = |detail| Breach { detail, span: (Micros::ZERO, ledger.end), ..Breach::default() };
        let verdict = match found.is_empty() {
            true => Verdict::Held { detail: "none".into() },
            false => Verdict::Broken { breaches: found.into_iter().take(BREACHES_MAX).map(breach).collect() },
        };
        Judgement { name: name.into(), promise: promise.into(), verdict }
    };
    [
        judgement(
            "nothing-withheld",
            "No answer says `withheld`, and no policy withholds.",
            withheld(ledger),
        ),
        judgement("nothing-marked", "No gap is listed, and no row of usage is marked.", marks(after)),
        judgement("bills-stay", "The settled rows of earlier rounds do not change.", changes(before, after)),
    ]
}

fn withheld(ledger: &Ledger) -> Vec<String> {
    // A restore empties the limits that refill, unless they serve through faults.
    let is_restored = ledger.faults.iter().any(|fault| fault.restores);
    let is_emptied = |own: &Policy| is_restored && own.period().is_none() && !own.serves_through_faults();
    let mut found = Vec::new();
    for (number, policy) in ledger.policies.iter().enumerate().filter(|(_, own)| !is_emptied(own)) {
        let entries = ledger.calls().flat_map(|call| &call.entries);
        let said =
            entries.filter(|own| *own.policy == *policy.name && own.reason == Reason::Withheld).count();
        found.extend((said > 0).then(|| format!("`{}` answered `withheld` {said} times", policy.name)));
        let mut statements =
            ledger.buckets.iter().filter(|own| own.policy == number).map(|own| &own.statement);
        let withholds = statements.any(|own| own.is_withholding);
        found.extend(withholds.then(|| format!("`{}` withholds tokens", policy.name)));
    }
    let gave_back = ledger.buckets.iter().any(|own| own.statement.remaining_after_give_back.is_some());
    found.extend(gave_back.then(|| "withheld tokens had to be given back".into()));
    found
}

fn marks(rows: &Export) -> Vec<String> {
    let marked = rows.usage.iter().filter(|row| !row.lost.is_empty()).count();
    let marked = (marked > 0).then(|| format!("{marked} of {} rows are marked", rows.usage.len()));
    marked
        .into_iter()
        .chain(rows.gaps.iter().map(|gap| format!("{} has a gap until {}", gap.region, gap.to)))
        .collect()
}

/// Each round has customers of its own. An open estimate may yet change all rows of its customer.
fn changes(before: &Export, after: &Export) -> Vec<String> {
    let key = |row: &UsageState| (row.policy.clone(), row.values.clone(), row.start.clone());
    let now = BTreeMap::from_iter(after.usage.iter().map(|row| (key(row), row.used)));
    let open = before.usage.iter().filter(|row| row.held != 0).flat_map(|row| row.values.values());
    let open = BTreeSet::from_iter(open);
    let change = |row: &UsageState| {
        let customer = row.values.values().find(|name| name.contains("round") && !open.contains(name))?;
        // A final row goes once it has been kept for long enough.
        let used = now.get(&key(row)).copied().unwrap_or(if row.is_final { row.used } else { 0 });
        (used != row.used)
            .then(|| format!("`{}` had billed {customer} {}, and now {used}", row.policy, row.used))
    };
    before.usage.iter().filter_map(change).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_checks::invariants::synthetic::account;
    use quorate_checks::ledger::Bucket;
    use serde_json::{Value, json};

    fn rows(used: i64, held: i64, lost: &[&str]) -> Value {
        json!({ "usage": [{ "values": { "k": "round1-dry-3" }, "used": used, "held": held, "lost": lost }] })
    }

    fn broken(ledger: &Ledger, exports: [Value; 2]) -> String {
        let [before, after] = exports.map(|json| serde_json::from_value(json).unwrap());
        let broken = judge(ledger, &before, &after).into_iter().filter(|own| own.verdict.is_broken());
        broken.map(|own| own.name).collect()
    }

    #[test]
    fn a_mark_a_gap_a_changed_bill_and_a_withheld_token_each_break_the_round() {
        let policies = vec![account("limit: { quota: 9, per: hour }, mode: strict").policy];
        let mut ledger = Ledger { policies, buckets: vec![Bucket::default()], ..Ledger::default() };
        for (before, after, expected) in [
            (rows(5, 0, &[]), rows(5, 0, &[]), ""),
            (rows(5, 2, &[]), rows(3, 0, &[]), ""),
            (rows(5, 0, &[]), rows(6, 0, &[]), "bills-stay"),
            (rows(5, 0, &[]), json!({}), "bills-stay"),
            (json!({}), rows(5, 0, &["a"]), "nothing-marked"),
            (json!({}), json!({ "gaps": [{ "region": "a" }] }), "nothing-marked"),
        ] {
            assert_eq!(broken(&ledger, [before, after]), expected);
        }
        ledger.buckets[0].statement.is_withholding = true;
        assert_eq!(broken(&ledger, [json!({}), json!({})]), "nothing-withheld");
    }
}
