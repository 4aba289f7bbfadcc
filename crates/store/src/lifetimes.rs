//! Estimates when a full store will have room again, from the remaining lifetimes of a few random keys.

use quorate_quota::amount::Micros;
use quorate_quota::usage::REPORT_WITHIN;

/// How many random keys are sampled for one estimate.
pub(super) const SAMPLE_KEYS: usize = 64;

/// The time until one key expires. `Micros::MAX` if it never expires.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyLifetime {
    pub left: Micros,
    /// The key is a usage count for billing. A full store drops such a key early, once its window's usage is
    /// final.
    pub is_count: bool,
}

/// Estimates from a `sample` of a store's `stored` keys how long it takes until fewer than `most` are left. A
/// usage count can be dropped about `final_after` after its window ends.
pub(super) fn time_for_room(
    sample: &[KeyLifetime],
    (stored, most): (u64, u64),
    final_after: Micros,
) -> Option<Micros> {
    let left = |key: &KeyLifetime| match key.is_count {
        true => (key.left - REPORT_WITHIN + final_after).or_zero(),
        false => key.left,
    };
    let mut times = Vec::from_iter(sample.iter().map(left));
    times.sort_unstable();
    let excess = stored.saturating_sub(most) + 1;
    // Round the rank up and skip one more key, so that a single outlier does not decide.
    let rank = excess.saturating_mul(u64::try_from(times.len()).ok()?).div_ceil(stored.max(1));
    times.get(usize::try_from(rank).ok()?).or(times.last()).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_keys_make_room_only_if_there_are_enough_of_them() {
        let key = |seconds, is_count| KeyLifetime { left: Micros::seconds(seconds), is_count };
        let week = REPORT_WITHIN.ceil_seconds();
        let sample =
            [vec![key(30, false); 16], vec![key(900_000, false); 24], vec![key(week + 800_000, true); 24]];
        let wait = |stored| time_for_room(&sample.concat(), (stored, 4_000), Micros::seconds(600));
        let expected = [30, 800_600, 900_000].map(|seconds| Some(Micros::seconds(seconds)));
        assert_eq!([4_000, 6_000, u64::MAX / 100].map(wait), expected);
        assert_eq!(time_for_room(&[], (9, 9), Micros::ZERO), None);
    }
}
