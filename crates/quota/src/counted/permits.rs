//! Tracks the permits (concurrency slots) of one bucket that are in use.
//!
//! Every permit expires unless its holder renews it, so a crashed holder's permits become free again.

use super::action::PermitId;

use super::action::CountAction;
use super::allowance::Allowance;
use crate::amount::Micros;
use crate::bucket::ClockInterval;
use quorate_bugs::{Bug, planted};
use std::collections::{BTreeMap, HashMap};

/// One bucket's permits that are in use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permits {
    /// The number of permits under each id, ordered by expiry.
    by_expiry: BTreeMap<(Micros, PermitId), i64>,
    expiry_by_id: HashMap<PermitId, Micros>,
    total: i64,
}

impl Permits {
    pub(super) fn entries(&self) -> usize {
        self.expiry_by_id.len()
    }

    pub(super) fn used(&self, now: Micros) -> i64 {
        let expired = self.by_expiry.iter().take_while(|((end, _), _)| *end <= now).map(|(_, count)| *count);
        expired.fold(self.total, i64::saturating_sub)
    }

    /// The remaining lifetime of `id`, if it is live and holds exactly `count` permits.
    pub(super) fn time_left(&self, id: &PermitId, count: i64, now: Micros) -> Option<Micros> {
        let end = *self.expiry_by_id.get(id)?;
        let same = self.by_expiry.get(&(end, *id)) == Some(&count);
        (same && end > now).then(|| end - now)
    }

    /// The time until `need` of the permits in use have expired.
    pub(super) fn until_expired(&self, need: i64, now: Micros) -> Micros {
        let mut freed = 0_i64;
        let live = self.by_expiry.iter().skip_while(|((end, _), _)| *end <= now);
        let mut ends = live.map(|((end, _), count)| {
            freed = freed.saturating_add(*count);
            (freed, *end)
        });
        if need <= 0 {
            return Micros::ZERO;
        }
        ends.find(|(freed, _)| *freed >= need).map_or(Micros::ZERO, |(_, end)| end - now)
    }

    /// The expiry of permits acquired or renewed at `when`. See rule 2 in [`super::leased`].
    fn expiry_for(
        &self,
        action: CountAction,
        count: i64,
        allowance: &Allowance,
        when: ClockInterval,
    ) -> Micros {
        let end = when.late + allowance.span;
        let Some(leased) = allowance.leased.filter(|leased| leased.live(when.late) > 0) else { return end };
        let before = match action {
            CountAction::Renew(id) => self.expiry_by_id.get(&id).copied(),
            _ => None,
        };
        let own = before.filter(|end| *end > leased.until).map_or(0, |_| count);
        let later = self.by_expiry.iter().rev().take_while(|((end, _), _)| *end > leased.until);
        let others = later.map(|(_, count)| *count).fold(0, i64::saturating_add).saturating_sub(own);
        if others.saturating_add(count) <= allowance.limit_at(when.now) || planted(Bug::PermitOutlivesLease) {
            return end;
        }
        end.min(leased.until).max(before.unwrap_or(Micros::ZERO))
    }

    /// Applies `action`. Returns the permits' expiry (the current time if they were removed), or `None` if
    /// nothing changed.
    pub(super) fn apply(
        &mut self,
        action: CountAction,
        count: i64,
        allowance: &Allowance,
        when: ClockInterval,
    ) -> Option<Micros> {
        let (id, end) = match action {
            CountAction::Count => return None,
            CountAction::Forget => {
                *self = Self::default();
                return Some(when.late);
            }
            CountAction::Reinstate(id, lifetime) if lifetime.is_positive() => {
                (id, Some(when.late + lifetime))
            }
            CountAction::Acquire(id) | CountAction::Renew(id) | CountAction::Reinstate(id, _) => {
                (id, Some(self.expiry_for(action, count, allowance, when)))
            }
            CountAction::Release(id) => (id, None),
        };
        while let Some((&(end, id), _)) =
            self.by_expiry.first_key_value().filter(|((end, _), _)| *end <= when.now)
        {
            self.remove(id, end);
        }
        if let Some(old) = self.expiry_by_id.get(&id).copied() {
            self.remove(id, old);
        }
        if let Some(end) = end.filter(|_| count > 0) {
            self.expiry_by_id.insert(id, end);
            self.by_expiry.insert((end, id), count);
            self.total = self.total.saturating_add(count);
        }
        Some(end.unwrap_or(when.late))
    }

    /// The time at which all permits have expired, or `None` if there are none.
    pub(super) fn expires_at(&self) -> Option<Micros> {
        self.by_expiry.last_key_value().map(|((end, _), _)| *end)
    }

    fn remove(&mut self, id: PermitId, end: Micros) {
        self.expiry_by_id.remove(&id);
        self.total = self.total.saturating_sub(self.by_expiry.remove(&(end, id)).unwrap_or(0));
    }
}
