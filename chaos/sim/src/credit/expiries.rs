//! Judges what has expired of one customer's promotions, once that is final.
//!
//! - X11: promotions pay for nothing after their dates, but for what a region in trouble has spent before it
//!   could report, and for a debt. A region that is cut off has only its stock.
//! - X12: promotions pay for all that credit paid before their dates, so bought credit never expires.
//! - X13: nobody who has lost credit to an expiry owes any.

use super::KNOWN_AFTER;
use super::books::{CLOCK_ERROR, CREDIT, Entry, Kind};
use super::caller::Caller;
use super::offer::NEVER_REACHED;
use quorate_quota::amount::Micros;

/// Without a fault, regions have reported and returned their stock this long after a date.
const EXPIRED_WITHIN: Micros = Micros::seconds(3);
/// Where requests pass without the store, a region calls its usage complete only this long after an outage,
/// or after its start.
pub const CAUGHT_UP_WITHIN: Micros = Micros::seconds(60);

/// The rule that is broken if the credit has `used` this much, and so much has `expired`. The answers may not
/// be `are_complete`.
pub fn judge(caller: &Caller<'_>, (used, expired): (i64, i64), are_complete: bool) -> Option<&'static str> {
    let books = &caller.books;
    let past = || books.offer.promotions.iter().filter(|of| of.expires < NEVER_REACHED);
    let paid_by_past = past().map(|of| of.amount).sum::<i64>() - expired;
    // Each pays what the earlier ones have left of the `spending` before its date.
    let in_turn = |spending: &dyn Fn(Micros) -> i64| {
        past().fold(0, |paid, of| (paid + of.amount).min(spending(of.expires)).max(0))
    };
    let repaid = (books.paid(CREDIT) - used).max(0);
    let least = in_turn(&|date| surely_before(caller, date) - repaid);
    let most = in_turn(&|date| perhaps_before(caller, date));
    let may_owe = !caller.conditions.is_strict[CREDIT]
        || books.charges().any(|entry| entry.kind != Kind::Check && entry.paid[CREDIT] > 0);
    let debt = if may_owe { used + repaid - books.offer.credit_at(NEVER_REACHED - Micros(1)) } else { 0 };
    if expired > 0 && used > books.credit() - expired {
        Some("X13: an expiry has left a debt")
    } else if paid_by_past < if are_complete { least } else { 0 } {
        Some("X12: credit has expired that was spent")
    } else {
        (are_complete && paid_by_past > most.max(debt)).then_some("X11: credit was spent after its date")
    }
}

/// The least that credit has paid for requests before a `date`.
fn surely_before(caller: &Caller<'_>, date: Micros) -> i64 {
    let counts = |entry: &&Entry| match entry.paid[CREDIT] {
        0.. => entry.at < date - CLOCK_ERROR,
        _ => entry.began < date + CLOCK_ERROR || entry.kind == Kind::Refund,
    };
    caller.books.charges().filter(counts).map(|entry| entry.paid[CREDIT]).sum()
}

/// The most that credit has paid before the pool could know that a `date` had passed in each region.
fn perhaps_before(caller: &Caller<'_>, date: Micros) -> i64 {
    let catching_up = if caller.conditions.serves.contains(&true) { CAUGHT_UP_WITHIN } else { Micros::ZERO };
    let counted_by = |region: usize| {
        // The fault may have taken the leader from the other regions.
        let prolong = |by: Micros, &(of, since, until): &(usize, Micros, Micros)| match since <= by {
            true => by.max(if of == region { until + catching_up } else { since + KNOWN_AFTER }),
            false => by,
        };
        caller.conditions.faults.borrow().iter().fold(date + EXPIRED_WITHIN, prolong)
    };
    let counts = |entry: &&Entry| match entry.paid[CREDIT] {
        0.. => entry.at < counted_by(entry.region),
        _ => entry.at < date - EXPIRED_WITHIN && !entry.has_had_fault,
    };
    caller.books.charges().filter(counts).map(|entry| entry.paid[CREDIT]).sum()
}
