//! Customers may exceed a cap on the number of buckets by some extra *room*. This file divides that room
//! among them, so that no one customer uses it up. The room is for buckets with *further keys*: descriptor
//! keys beside the one that names the customer.
//!
//! A customer may take more while it holds less than a quarter of the free room, as the ports of a switch
//! share its buffer (Choudhury and Hahne, 1998). So one customer gets a fifth at most, and each newcomer
//! finds some room.

use crate::lock;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerId;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// Each customer may have this many extra buckets under each policy, however little room is free.
const ALLOWED_MIN: usize = 16;
/// The most pairs of customer and policy that are counted separately. Further ones share one count.
const TALLIES_MAX: usize = 65_536;
/// The key under which all pairs of customer and policy beyond `TALLIES_MAX` are counted.
const SHARED: RoomUser = (CustomerId(0), u32::MAX);
const SWEEP_INTERVAL: Micros = Micros::seconds(1);

/// Whom extra buckets are counted against: a customer, and a policy's id. Policies are counted apart because
/// the buckets of one policy last about equally long.
pub type RoomUser = (CustomerId, u32);

/// The extra room beyond a cap on buckets, and how much of it each customer has taken.
#[derive(Debug, Default)]
pub struct KeyRoom(Mutex<RoomCounts>);

#[derive(Debug, Default)]
struct RoomCounts {
    /// For each customer and policy: the number of extra buckets, and until when they count.
    by_user: BTreeMap<RoomUser, (usize, Micros)>,
    total: usize,
    swept: Micros,
}

impl KeyRoom {
    /// Takes room for one bucket that `lasts` this long. The whole room holds `size` buckets.
    ///
    /// # Errors
    /// The customer has used its part of the room. The value is the time until it gets more.
    pub fn take(&self, room_user: RoomUser, size: usize, lasts: Micros, now: Micros) -> Result<(), Micros> {
        let RoomCounts { by_user, total, swept } = &mut *lock(&self.0);
        if now >= *swept + SWEEP_INTERVAL {
            by_user.retain(|_, (_, until)| now < *until);
            (*total, *swept) = (by_user.values().map(|(taken, _)| taken).sum(), now);
        }
        let room_user =
            if by_user.len() < TALLIES_MAX || by_user.contains_key(&room_user) { room_user } else { SHARED };
        let (taken, until) = by_user.entry(room_user).or_insert((0, now + lasts));
        if *taken >= (size.saturating_sub(*total) / 4).max(ALLOWED_MIN) {
            return Err((*until - now).or_zero() + SWEEP_INTERVAL);
        }
        (*taken, *total) = (*taken + 1, *total + 1);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Micros = Micros::seconds(3_600);

    fn taken(room: &KeyRoom, customer: u64, now: Micros) -> usize {
        (0..10_000).filter(|_| room.take((CustomerId(customer), 1), 1_000, HOUR, now).is_ok()).count()
    }

    #[test]
    fn each_greedy_customer_leaves_room_for_the_next() {
        let room = KeyRoom::default();
        assert_eq!([1, 2, 3].map(|customer| taken(&room, customer, HOUR)), [200, 160, 128]);
        assert!((4..100).all(|customer| taken(&room, customer, HOUR) >= ALLOWED_MIN));
    }

    #[test]
    fn a_customer_gets_more_at_the_time_that_it_was_told() {
        let room = KeyRoom::default();
        taken(&room, 1, HOUR);
        let wait = room.take((CustomerId(1), 1), 1_000, HOUR, HOUR).unwrap_err();
        assert_eq!(taken(&room, 1, HOUR + wait - Micros::millis(1_001)), 0);
        assert_eq!(taken(&room, 1, HOUR + wait), 200);
    }
}
