//! Formats durations for people to read.

const UNITS: [(u64, &str); 4] = [(86_400, "day"), (3_600, "hour"), (60, "minute"), (1, "second")];

/// Formats a duration: below a minute as seconds with three decimals, otherwise in its two largest units. It
/// rounds up, so that whoever waits that long has waited enough.
pub(super) fn duration(ms: u64) -> String {
    if ms < 60_000 {
        return format!("{}.{:03} s", ms / 1_000, ms % 1_000);
    }
    let mut left = ms.div_ceil(1_000);
    let step = UNITS.windows(2).find(|pair| left >= pair[0].0).map_or(1, |pair| pair[1].0);
    left = left.div_ceil(step) * step;
    let mut parts = Vec::new();
    for (seconds, name) in UNITS {
        match left / seconds {
            0 => {}
            1 => parts.push(format!("1 {name}")),
            count => parts.push(format!("{count} {name}s")),
        }
        left %= seconds;
    }
    parts.join(" ")
}

#[cfg(test)]
mod tests {
    use super::duration;

    #[test]
    fn long_durations_have_two_units_and_are_rounded_up() {
        for (ms, text) in [
            (350, "0.350 s"),
            (59_999, "59.999 s"),
            (60_000, "1 minute"),
            (61_001, "1 minute 2 seconds"),
            (3_599_001, "1 hour"),
            (53_960_144, "15 hours"),
            (86_399_000, "1 day"),
            (1_283_460_970, "14 days 21 hours"),
        ] {
            assert_eq!(duration(ms), text);
        }
        assert!(duration(u64::MAX).contains("days"));
    }
}
