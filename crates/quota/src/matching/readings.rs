//! Lists the *readings* of an ambiguous request: its possible interpretations.
//!
//! Services disagree on some values, such as the path `/a/../b`. The request then repeats that key, in
//! adjacent entries, once for each possible value. Every combination of values is a reading.

/// The most interpretations that one ambiguous request may have.
pub const READINGS_MAX: usize = 32;

type KeyValue<'a> = (&'a str, &'a str);

fn by_key<'e, 'a>(entries: &'e [KeyValue<'a>]) -> impl Iterator<Item = &'e [KeyValue<'a>]> {
    entries.chunk_by(|a, b| a.0 == b.0)
}

pub(super) fn count(entries: &[KeyValue<'_>]) -> usize {
    by_key(entries).fold(1, |count, values| count.saturating_mul(values.len()))
}

pub(super) fn each<'a>(entries: &[KeyValue<'a>]) -> impl Iterator<Item = Vec<KeyValue<'a>>> {
    // The number of a reading has one digit for each key, which selects its value.
    (0..count(entries).min(READINGS_MAX)).map(move |mut number| {
        let value = |values: &[KeyValue<'a>]| {
            let digit = number.checked_rem(values.len())?;
            number = number.checked_div(values.len())?;
            values.get(digit).copied()
        };
        by_key(entries).filter_map(value).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readings_are_all_combinations() {
        let all = Vec::from_iter(each(&[("a", "1"), ("a", "2"), ("b", "3"), ("c", "4"), ("c", "5")]));
        let values = all.iter().map(|reading| String::from_iter(reading.iter().map(|(_, value)| *value)));
        assert_eq!(Vec::from_iter(values), ["134", "234", "135", "235"]);
    }
}
