//! What a customer has over time, after changes with dates.

use super::*;
use crate::customers::time;
use quorate_quota::customers::Customer;
use quorate_quota::limit::Amount;

const POLICIES: &str = "
x-sold: &sold { domain: d, match: [{ key: c }], customer_key: c, mode: strict }
policies:
  - { <<: *sold, name: tokens, limit: { quota: 100, per: month, time_zone: Europe/Berlin }, plans: { pro: { quota: 500 } } }
  - { <<: *sold, name: yearly, limit: { quota: 9000, per: year, time_zone: Europe/Berlin } }
";

fn day(number: u8) -> String {
    format!("2041-03-{number:02}T00:00:00Z")
}

/// A customer's `fields` are read on this day, and the new changes get their ids.
fn read_on(
    number: u8,
    before: &TermsAndSchedule,
    fields: &Value,
    intent: Intent,
) -> Result<TermsAndSchedule, FieldError> {
    let policies = crate::policies::parse("p.yaml".as_ref(), POLICIES, None).unwrap();
    let (catalogue, now) = (&Catalogue::of(&policies), time(&day(number)).unwrap());
    let period_end = &|terms: &CustomerTerms, wall| {
        let customer = Customer::unknown("acme").changed(Some(terms.clone()), [].into_iter(), now);
        customer.period_end(policies.iter(), wall)
    };
    let reader = Reader { name: "acme", before: Some(before), catalogue, now, period_end };
    let base = if intent == Intent::Replace { CustomerTerms::default() } else { before.terms.clone() };
    let mut next = reader.read(base, fields, intent)?;
    let mut last_id = before.scheduled.changes().iter().map(|change| change.id).max().unwrap_or(0);
    next.scheduled.number(&mut last_id);
    Ok(next)
}

/// An own limit, and the days of `at` and `until`. 0 is none.
type Dated = (u64, u8, u8);

fn fields((quota, at, until): Dated) -> Value {
    let [at, until] = [at, until].map(|number| (number > 0).then(|| day(number)));
    json!({ "limits": { "tokens": quota }, "at": at, "until": until })
}

/// A customer with an own limit of 1, after these changes on the first day.
fn after(changes: &[Dated]) -> TermsAndSchedule {
    let make = |before, change: &Dated| read_on(1, &before, &fields(*change), Intent::Patch).unwrap();
    [(1, 0, 0)].iter().chain(changes).fold(TermsAndSchedule::default(), make)
}

/// Its limit on each of the first eight days, as digits.
fn days(TermsAndSchedule { mut terms, mut scheduled }: TermsAndSchedule) -> String {
    let limit_on = |number| {
        while scheduled.step(&mut terms, time(&day(number)).unwrap()).is_some() {}
        let [(_, Amount::Quota(quota))] = terms.limits[..] else { panic!("{terms:?}") };
        quota.to_string()
    };
    let digits = (1..=8).map(limit_on).collect();
    assert_eq!(scheduled, Scheduled::default());
    digits
}

#[test]
fn the_change_that_was_made_later_wins() {
    for (changes, expected) in [
        (&[(5, 3, 0)][..], "11555555"),
        (&[(5, 0, 3)], "55111111"),
        (&[(5, 3, 5)], "11551111"),
        (&[(5, 0, 7), (9, 0, 4)], "99955511"),
        (&[(5, 0, 4), (9, 0, 7)], "99999911"),
        (&[(5, 0, 7), (5, 0, 4)], "55511111"),
        (&[(5, 2, 5), (9, 4, 7)], "15599911"),
        (&[(9, 4, 7), (5, 2, 5)], "15559911"),
        (&[(5, 0, 7), (5, 0, 0)], "55555555"),
        (&[(5, 4, 0), (1, 0, 0)], "11111111"),
        (&[(5, 4, 0), (9, 4, 0)], "11199999"),
        (&[(5, 6, 0), (9, 3, 0)], "11999555"),
        (&[(5, 0, 7), (9, 3, 0)], "55999999"),
        (&[(5, 3, 0), (9, 0, 6)], "99999555"),
        (&[(5, 0, 4), (9, 4, 0)], "55599999"),
    ] {
        assert_eq!(days(after(changes)), expected, "{changes:?}");
        let repeated = [changes, &changes[changes.len() - 1..]].concat();
        assert_eq!(after(&repeated), after(changes), "a repeat of the last of {changes:?}");
    }
}

#[test]
fn a_cancellation_changes_nothing_now() {
    for (id, expected) in [(1, "99955755"), (2, "99999799"), (3, "99955511")] {
        let mut customer = after(&[(5, 0, 7), (9, 0, 4), (7, 6, 7)]);
        assert!(
            customer.scheduled.cancel(id, &customer.terms) && !customer.scheduled.cancel(id, &customer.terms)
        );
        assert_eq!(days(customer), expected, "{id}");
    }
}

#[test]
fn only_a_new_value_of_a_file_or_a_replacement_cancels() {
    let customer = after(&[(5, 0, 4), (9, 6, 0)]);
    for (intent, quota, expected) in [
        (Intent::Import, 1, "55511999"),
        (Intent::Import, 5, "55511999"),
        (Intent::Import, 7, "77777777"),
        (Intent::Replace, 5, "55511999"),
        (Intent::Replace, 1, "11111111"),
    ] {
        let next = read_on(1, &customer, &fields((quota, 0, 0)), intent).unwrap();
        assert_eq!(days(next), expected, "{intent:?} {quota}");
    }
}

#[test]
fn a_saved_row_brings_its_changes_and_makes_those_that_have_passed() {
    let [one, five, nine] = [1, 5, 9].map(|quota| json!({ "limits": { "tokens": quota } }));
    let scheduled = json!([{ "until": day(4), "set": five, "before": one }, { "at": day(6), "set": nine }]);
    let (row, customer) =
        (json!({ "limits": five["limits"], "scheduled": scheduled }), after(&[(5, 0, 4), (9, 6, 0)]));
    for before in [&customer, &TermsAndSchedule::default()] {
        assert_eq!(read_on(1, before, &row, Intent::Import).unwrap(), customer);
    }
    assert_eq!(days(read_on(5, &TermsAndSchedule::default(), &row, Intent::Import).unwrap()), "11111999");
    assert_eq!(read_on(1, &customer, &row, Intent::Patch).unwrap(), customer, "an answer that is sent back");
}

#[test]
fn dates_and_periods_are_in_the_policies_zone() {
    for (fields, due) in [
        (json!({ "plan": "pro", "at": "2041-03-09" }), "2041-03-08T23:00:00Z"),
        (json!({ "plan": "pro", "at": "period-end" }), "2041-03-31T22:00:00Z"),
        (json!({ "anchor": "2041-01-17", "until": "period-end" }), "2041-03-16T23:00:00Z"),
    ] {
        let next = read_on(2, &TermsAndSchedule::default(), &fields, Intent::Patch).unwrap();
        assert_eq!(next.scheduled.due(), time(due).ok(), "{fields}");
    }
}

#[test]
fn a_fault_names_its_field() {
    let full = after(&Vec::from_iter((2..18).map(|number| (5, number, 0))));
    for (fields, path, says) in [
        (fields((5, 1, 0)), "at", "has passed"),
        (fields((5, 0, 1)), "until", "has passed"),
        (fields((5, 4, 4)), "until", "is not after `at`"),
        (fields((5, 20, 0)), "at", "more than 16"),
        (json!({ "until": day(4) }), "until", "nothing to change"),
        (json!({ "plan": "pro", "at": "friday" }), "at", "is no time"),
        (json!({ "plan": "pro", "at": 7 }), "at", "or period-end"),
        (json!({ "plan": "prro", "at": day(4) }), "plan", "is no plan"),
        (json!({ "scheduled": 7 }), "scheduled", "is no list"),
        (json!({ "scheduled": [{ "set": { "plan": "pro" } }] }), "scheduled.0", "neither `at` nor `until`"),
        (json!({ "scheduled": [{ "at": day(4), "plan": "pro" }] }), "scheduled.0.plan", "is no field"),
        (
            json!({ "scheduled": [{ "at": day(4), "set": { "plan": "x" } }] }),
            "scheduled.0.set.plan",
            "is no plan",
        ),
    ] {
        let fault = read_on(1, &full, &fields, Intent::Import).unwrap_err();
        assert!(
            fault.path.join(".") == path && fault.error.to_string().contains(says),
            "{fields}: {fault:?}"
        );
    }
}
