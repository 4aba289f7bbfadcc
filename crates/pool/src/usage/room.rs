//! Decides which usage rows are evicted when the table is full. A *usage row* is what one bucket has used in
//! one window, for billing. A *period* is all rows of one policy's window. A *stranger* is a tenant that is
//! not a registered customer. A *further key* is a customer's bucket for a further attribute, such as a
//! model.
//!
//! | a new row of | fits while the table has less than | may push out the oldest final periods of |
//! | --- | --- | --- |
//! | a stranger | its limit | strangers |
//! | a customer's further key | one and a half times that | strangers, and then customers |
//! | a customer | twice that | the same |
//!
//! Meters, which count usage without a limit, follow the same table, and push out only each other. Invoices
//! rest on the rows of limits, so those push out any period of a meter before all else, even a running one.
//!
//! A period is evicted whole, so strangers and customers have separate periods, on different *shelves*. A
//! shelf is a suffix of the policy's name in [`Usage::numbers`]. Once the table is at its limit, new further
//! keys go on a shelf chosen by their customer. That shelf's size shows how much room the customer has taken.

use super::{RowKey, SWEEP_STEP, USAGE_ROWS_MAX, Usage};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::Tenant;
use quorate_quota::usage::UsagePeriod;
use std::sync::Arc;

/// The shelf (name suffix) for the periods of unregistered tenants.
const STRANGERS: &str = "";
/// The shelf (name suffix) for the periods of registered customers.
const CUSTOMERS: &str = "\0";
/// The prefix of the shelves for meters.
const METERS: &str = "\0m";
/// The number of shelves over which customers' further keys are spread once the table is at its limit.
const FURTHER_KEY_SHELVES: u64 = 1_024;
/// In each period, one shelf for further keys holds at most the table's row limit divided by this, but at
/// least [`FURTHER_ROWS_MIN`] rows.
const FURTHER_KEY_ROWS_DIVISOR: usize = 32;
const FURTHER_ROWS_MIN: usize = 16;

/// Identifies a period: its window's end and start, and the policy's name with the shelf appended.
pub(super) type PeriodKey = (Micros, Micros, Arc<str>);

/// What kind of tenant a usage row belongs to, and whether its policy is a meter. That decides how soon the
/// row is evicted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowOwner {
    pub(crate) tenant: Tenant,
    pub(crate) is_meter: bool,
}

impl RowOwner {
    pub(crate) const STRANGER: Self = Self { tenant: Tenant::Stranger, is_meter: false };

    fn shelf(self, suffix: &str) -> String {
        [if self.is_meter { METERS } else { "" }, suffix].concat()
    }
}

/// Finds a row's owner from a policy's name and one of its buckets.
type OwnerOf<'a> = &'a dyn Fn(&str, BucketId) -> RowOwner;

/// The cap on rows, and the state of eviction, while one report is applied.
pub(crate) struct UsageEvictionState<'a> {
    rows_max: usize,
    /// Finds each row's owner. `None` below feature level 9, where all rows are evicted alike.
    owner_of: Option<OwnerOf<'a>>,
    /// These three flags skip searches that have already failed during this report: for a period to evict
    /// before customers' periods, for any meter's period, and for a meter's final period.
    has_only_customers: bool,
    has_no_meter: bool,
    has_no_final_meter: bool,
}

impl<'a> UsageEvictionState<'a> {
    pub(crate) fn without_owner_priority() -> Self {
        let (has_only_customers, has_no_meter, has_no_final_meter) = (false, true, true);
        Self {
            rows_max: USAGE_ROWS_MAX,
            owner_of: None,
            has_only_customers,
            has_no_meter,
            has_no_final_meter,
        }
    }

    /// The eviction state for a table of at most `rows_max` rows. `owner_of` takes a policy's name and a
    /// bucket.
    pub(crate) fn new(rows_max: usize, owner_of: OwnerOf<'a>) -> Self {
        let (has_only_customers, has_no_meter, has_no_final_meter) = Default::default();
        Self { rows_max, owner_of: Some(owner_of), has_only_customers, has_no_meter, has_no_final_meter }
    }

    fn owner(&self, of: &UsagePeriod, bucket: BucketId) -> RowOwner {
        self.owner_of.map_or(RowOwner::STRANGER, |owner_of| owner_of(&of.policy, bucket))
    }
}

/// The key of the period `of` on this `shelf`.
pub(super) fn period_key_on_shelf(shelf: &str, of: &UsagePeriod) -> PeriodKey {
    let name = if shelf.is_empty() { Arc::clone(&of.policy) } else { [&*of.policy, shelf].concat().into() };
    (of.window.end, of.window.start, name)
}

/// Splits a period's name into the policy's name and the shelf.
pub(super) fn split(name: &str) -> (&str, &str) {
    name.find(CUSTOMERS).and_then(|at| name.split_at_checked(at)).unwrap_or((name, STRANGERS))
}

impl Usage {
    /// The number of the period that a count belongs to, and whether the table has room for its row.
    pub(super) fn place(
        &mut self,
        of: &UsagePeriod,
        bucket: BucketId,
        room: &mut UsageEvictionState<'_>,
    ) -> (u64, bool) {
        let Some(number) = self.rows.get(&RowKey::of(bucket)).map(|row| row.period) else {
            return self.place_new(of, room.owner(of, bucket), room);
        };
        if room.owner_of.is_none() || self.periods.get(&number).is_none() {
            return (self.number_of(of, STRANGERS), true);
        }
        let is_strangers = self.numbers.get(&period_key_on_shelf(STRANGERS, of)) == Some(&number);
        if is_strangers && room.owner(of, bucket).tenant != Tenant::Stranger {
            let registered = self.number_of(of, CUSTOMERS);
            self.move_row(bucket, registered);
            return (registered, true);
        }
        (number, true)
    }

    fn place_new(
        &mut self,
        of: &UsagePeriod,
        owner: RowOwner,
        room: &mut UsageEvictionState<'_>,
    ) -> (u64, bool) {
        let most = room.rows_max;
        match owner.tenant {
            Tenant::Stranger => {
                let has_room = self.make_room(most, owner, room);
                (self.number_of(of, &owner.shelf(STRANGERS)), has_room)
            }
            Tenant::FurtherKey(customer) if self.size() >= most => {
                let shelf = owner.shelf(&format!("{CUSTOMERS}{}", customer.0 % FURTHER_KEY_SHELVES));
                let (number, allowed) =
                    (self.number_of(of, &shelf), (most / FURTHER_KEY_ROWS_DIVISOR).max(FURTHER_ROWS_MIN));
                let is_modest = self.periods.get(&number).is_some_and(|period| period.rows < allowed);
                (number, is_modest && self.make_room(most.saturating_add(most / 2), owner, room))
            }
            Tenant::Customer | Tenant::FurtherKey(_) => {
                let has_room = self.make_room(most.saturating_mul(2), owner, room);
                (self.number_of(of, &owner.shelf(CUSTOMERS)), has_room)
            }
        }
    }

    /// Evicts the oldest period of a meter that a new row of this `owner` may push out. Returns whether there
    /// was one.
    fn evict_meter_period(&mut self, owner: RowOwner, room: &mut UsageEvictionState<'_>) -> bool {
        let has_none = if owner.is_meter { &mut room.has_no_final_meter } else { &mut room.has_no_meter };
        let may_go = |((end, _, name), number): &(&PeriodKey, &u64)| {
            split(name).1.starts_with(METERS)
                && (!owner.is_meter || *end <= self.final_until)
                && self.periods.get(*number).is_some_and(|period| period.rows > 0)
        };
        let found = self.numbers.into_iter().take(if *has_none { 0 } else { SWEEP_STEP }).find(may_go);
        let found = found.and_then(|((.., name), number)| {
            Some((Arc::clone(name), *number, self.periods.get(number)?.of.clone()))
        });
        *has_none = found.is_none();
        let Some((name, number, of)) = found else { return false };
        self.evict_period(number);
        // Later reports may bring some of the evicted rows back, so mark the period as incomplete.
        let number = self.number_of(&of, split(&name).1);
        self.periods.get_mut_cow(&number).into_iter().for_each(|period| period.is_incomplete = true);
        true
    }

    fn evict_period(&mut self, number: u64) {
        let rows = self.drop_period(number);
        self.dropped = self.dropped.saturating_add(u64::try_from(rows).unwrap_or(u64::MAX));
    }

    /// Evicts periods until the table has fewer than `most` rows. Returns false if too few may be evicted for
    /// this `owner`.
    fn make_room(&mut self, most: usize, owner: RowOwner, room: &mut UsageEvictionState<'_>) -> bool {
        while self.size() >= most {
            if self.evict_meter_period(owner, room) {
                continue;
            } else if owner.is_meter {
                return false;
            }
            let oldest = || self.numbers.into_iter().take_while(|((end, ..), _)| *end <= self.final_until);
            // A customer's further keys that have overflowed their shelf are evicted as early as strangers'
            // rows.
            let goes_first = |((.., name), number): &(&PeriodKey, &u64)| match split(name).1 {
                STRANGERS => true,
                CUSTOMERS => false,
                _ => self.periods.get(*number).is_some_and(|period| period.is_incomplete),
            };
            let searched = if room.has_only_customers { 0 } else { SWEEP_STEP };
            let first = oldest().take(searched).find(goes_first);
            room.has_only_customers = first.is_none();
            let next = first.or_else(|| oldest().next().filter(|_| owner.tenant != Tenant::Stranger));
            let Some(number) = next.map(|(_, number)| *number) else { return false };
            self.evict_period(number);
        }
        true
    }

    /// The key of a period in [`Self::numbers`].
    pub(super) fn key_of(&self, number: u64) -> Option<PeriodKey> {
        let mut shelves =
            self.numbers.range(period_key_on_shelf(STRANGERS, &self.periods.get(&number)?.of)..);
        shelves.find(|(_, of)| **of == number).map(|(key, _)| key.clone())
    }

    pub(super) fn move_row(&mut self, bucket: BucketId, number: u64) {
        let Some(row) = self.rows.get_mut_cow(&RowKey::of(bucket)) else { return };
        let former = std::mem::replace(&mut Arc::make_mut(row).period, number);
        for (number, more) in [(former, -1), (number, 1)] {
            if let Some(period) = self.periods.get_mut_cow(&number) {
                period.rows = period.rows.saturating_add_signed(more);
            }
        }
    }
}
