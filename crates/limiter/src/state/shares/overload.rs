//! Finds the tenants that want more than their part, and the costs that they must leave room for.
//!
//! A mark ranks requests only if they cost the same. So while a class is denied, its greedy tenants and all
//! that yield to it [pass only where the largest request would](quorate_quota::policy::Mark::behind).

use quorate_quota::amount::Tokens;
use quorate_quota::policy::Class;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An overload ends once less than this part of its class's demand is denied.
const DENIED_MIN: f64 = 0.01;

/// What one tenant has lately asked for and got.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asker {
    pub class: Class,
    pub asked: f64,
    pub admitted: f64,
    pub largest: Tokens,
}

/// Of one bucket's classes in a region. It lacks those that leave nothing for larger costs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Overloads(BTreeMap<Class, Overload>);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Overload {
    /// A tenant that has lately asked for this much wants more than an equal part.
    greedy_from: Tokens,
    /// The largest cost of the class, and of those that it yields to.
    largest: Tokens,
}

impl Overloads {
    /// The cost that a tenant of this `class` leaves room for, if it has lately `asked` for so much.
    pub(super) fn largest_for(&self, class: Class, asked: f64) -> Tokens {
        let overload = self.0.get(&class).filter(|of| asked >= of.greedy_from.0 as f64);
        overload.map_or(Tokens::ZERO, |of| of.largest)
    }

    /// Those that follow these, by what all `askers` have done since.
    pub(super) fn next(&self, mut askers: Vec<Asker>) -> Self {
        askers.sort_by(|a, b| a.class.cmp(&b.class).then(b.asked.total_cmp(&a.asked)));
        let (mut next, mut largest, mut count) = (BTreeMap::new(), Tokens::ZERO, 0);
        for own in askers.chunk_by(|a, b| a.class == b.class) {
            let Some(&Asker { class, .. }) = own.first() else { continue };
            largest = own.iter().map(|of| of.largest).fold(largest, Tokens::max);
            count += own.len();
            let asked: f64 = own.iter().map(|of| of.asked).sum();
            let denied = asked - own.iter().map(|of| of.admitted).sum::<f64>();
            // One small denial starts none, since that would raise the mark of its own retry.
            let least = if self.0.contains_key(&class) { 0.0 } else { largest.0 as f64 / 2.0 };
            if !next.is_empty() {
                next.insert(class, Overload { greedy_from: Tokens::ZERO, largest });
            } else if count > 1 && denied > least.max(asked * DENIED_MIN) {
                next.insert(class, Overload { greedy_from: Tokens(equal_part(own, denied) as i64), largest });
            }
        }
        Self(next)
    }
}

/// What each gets, if all that is `denied` is taken from those who ask for most. They come first in `askers`.
fn equal_part(askers: &[Asker], denied: f64) -> f64 {
    let (mut asked, mut part) = (0.0, 0.0);
    for (asker, count) in askers.iter().zip(1..) {
        if asker.asked <= part {
            break;
        }
        asked += asker.asked;
        part = (asked - denied) / f64::from(count);
    }
    part
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH: Class = Class(1);

    fn live(asked: f64, admitted: f64, largest: i64) -> Asker {
        Asker { class: Class::LIVE, asked, admitted, largest: Tokens(largest) }
    }

    #[test]
    fn only_greedy_tenants_and_lower_classes_leave_room() {
        let batch = Asker { class: BATCH, ..live(10.0, 10.0, 1) };
        let askers = vec![live(90.0, 90.0, 5), live(9_000.0, 1_400.0, 50), live(800.0, 400.0, 400), batch];
        let overloads = Overloads::default().next(askers);
        let largest = [90.0, 800.0, 9_000.0].map(|asked| overloads.largest_for(Class::LIVE, asked).0);
        assert_eq!(largest, [0, 0, 400]);
        assert_eq!(overloads.largest_for(BATCH, 10.0), Tokens(400));
    }

    #[test]
    fn an_overload_begins_with_a_large_denial_and_lasts_while_any_go_on() {
        let after = |before: &Overloads, denied: f64| {
            before.next(vec![live(1_300.0, 1_300.0 - denied, 50), live(800.0, 800.0, 400)])
        };
        let leaves = |overloads: Overloads| overloads.largest_for(Class::LIVE, 1_300.0).0;
        let (calm, begun) = (Overloads::default(), after(&Overloads::default(), 300.0));
        assert_eq!([after(&calm, 50.0), after(&begun, 50.0), after(&begun, 5.0)].map(leaves), [0, 400, 0]);
        assert_eq!(leaves(calm.next(vec![live(9_000.0, 1_000.0, 400)])), 0, "a tenant that is alone");
    }
}
