//! Shares the extra room beyond a cap among customers, so that no one customer uses it up. The room is for
//! buckets with *further keys*: keys beside the one that names the customer.
//!
//! A customer may take more while it has less than a quarter of what is free, as the ports of a switch share
//! its buffer (Choudhury and Hahne, 1998). So it gets a fifth at most, and each newcomer finds some.

use crate::lock;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerId;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The places that each customer may take under each policy, however few are free.
const ALLOWED_MIN: usize = 16;
/// The most pairs of customer and policy that are counted separately. Further ones share one count.
const TALLIES_MAX: usize = 65_536;
const SHARED: RoomUser = (CustomerId(0), u32::MAX);
const SWEEP_INTERVAL: Micros = Micros::seconds(1);

/// A customer, and a policy's id. The buckets of one policy last about equally long.
pub type RoomUser = (CustomerId, u32);

#[derive(Debug, Default)]
pub struct KeyRoom(Mutex<RoomCounts>);

#[derive(Debug, Default)]
struct RoomCounts {
    /// For each customer and policy: the places taken, and until when they count.
    by_user: BTreeMap<RoomUser, (usize, Micros)>,
    total: usize,
    swept: Micros,
}

impl KeyRoom {
    /// Takes one place in a room of this `size`, for something that `lasts` this long.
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
