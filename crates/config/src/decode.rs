//! Decodes YAML nodes: mappings with known keys, and scalars such as durations, rates and percentages.
//!
//! A function that takes [`Diagnostics`] records its errors there and returns `None`. The caller continues
//! with the next key, so one run finds every error.

use super::error::{Diagnostics, Position, did_you_mean, excerpt, nearest, one_of};
use super::yaml::{Key, Value, YamlNode};
use quorate_quota::amount::TOKENS_MAX;
use quorate_quota::limit::Unit;
use quorate_quota::policy::{Fraction, ValueMatch};
use std::collections::HashMap;
use std::time::Duration;

/// How many of a mapping's keys an error suggests.
const KEYS_SHOWN: usize = 3;

/// The longest descriptor or attribute key.
pub(super) const KEY_BYTES_MAX: usize = 255;
pub(super) const VALUE_BYTES_MAX: usize = 4096;

/// An invalid scalar, with a hint on how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}; {hint}")]
pub struct ValueError {
    problem: String,
    hint: String,
}

impl ValueError {
    /// `problem` continues a sentence that starts with the key's name, as in "is empty".
    pub fn new(problem: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { problem: problem.into(), hint: hint.into() }
    }

    pub fn problem(&self) -> &str {
        &self.problem
    }

    /// How to fix the value.
    pub fn hint(&self) -> &str {
        &self.hint
    }
}

/// A YAML mapping whose allowed keys are known, with methods that read and validate their values.
pub struct Mapping<'n> {
    position: &'n Position,
    path: &'n str,
    entries: &'n [(Key, YamlNode)],
    /// The allowed keys that the mapping seems to contain in misspelt form.
    misspelt: Vec<&'n str>,
}

impl<'n> Mapping<'n> {
    /// Reads `node` as a mapping, and reports unknown and duplicate keys. `path` names the mapping in
    /// messages, and is empty for the root.
    pub fn of(
        node: &'n YamlNode,
        path: &'n str,
        known: &[&'n str],
        errors: &mut Diagnostics,
    ) -> Option<Self> {
        let entries = entries_of(node, path, known, errors)?;
        let mut misspelt = Vec::new();
        for (key, _) in entries.iter().filter(|(key, _)| !known.contains(&key.name.as_str())) {
            if errors.is_full() {
                // Further errors are only counted, so skip the expensive search for a suggestion.
                errors.push(&key.position, "", "");
                continue;
            }
            let context = if path.is_empty() { String::new() } else { format!(" in `{path}`") };
            let (name, hint) = describe_unknown(key, known);
            errors.push(&key.position, format!("unknown key {name}{context}"), hint);
            misspelt.extend(nearest(&key.name, known));
        }
        Some(Self { position: &node.position, path, entries, misspelt })
    }

    /// Where the mapping begins.
    pub const fn position(&self) -> &'n Position {
        self.position
    }

    pub fn get(&self, key: &str) -> Option<&'n YamlNode> {
        self.entry(key).map(|(_, node)| node)
    }

    /// The location of `key`, if present.
    pub fn key_position(&self, key: &str) -> Option<&'n Position> {
        self.entry(key).map(|(key, _)| &key.position)
    }

    /// True if an unknown key is probably a misspelling of `key`. That is already reported, so a second error
    /// is unnecessary.
    pub fn is_misspelt(&self, key: &str) -> bool {
        self.misspelt.contains(&key)
    }

    /// The value of a required key. Reports an error if it is missing.
    pub fn require(&self, key: &str, hint: &str, errors: &mut Diagnostics) -> Option<&'n YamlNode> {
        let found = self.get(key);
        if found.is_none() && !self.is_misspelt(key) {
            errors.push(self.position, format!("`{}` is missing", self.name(key)), hint);
        }
        found
    }

    /// Parses the scalar at `key`. Returns `None` if it is absent or invalid.
    pub fn read<T>(
        &self,
        key: &str,
        errors: &mut Diagnostics,
        parse: impl FnOnce(&str) -> Result<T, ValueError>,
    ) -> Option<T> {
        read(self.get(key)?, &self.name(key), errors, parse)
    }

    /// Parses the scalar at `key`. Returns `default` if it is absent, and `None` if it is invalid.
    pub fn read_or<T>(
        &self,
        key: &str,
        default: T,
        errors: &mut Diagnostics,
        parse: impl FnOnce(&str) -> Result<T, ValueError>,
    ) -> Option<T> {
        if self.get(key).is_some() { self.read(key, errors, parse) } else { Some(default) }
    }

    /// The full dotted path of `key`.
    pub fn name(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    fn entry(&self, key: &str) -> Option<&'n (Key, YamlNode)> {
        self.entries.iter().find(|(k, _)| k.name == key)
    }
}

/// An unknown key in a form that is safe to show in a message, and a hint.
fn describe_unknown(key: &Key, known: &[&str]) -> (String, String) {
    let name = key.name.as_str();
    // Without a space after the colon, the value is part of the key, and it may be a secret.
    if let Some((start, _)) = name.split_once([':', '=']) {
        let hint =
            format!("write `key: value` with a space after the colon; the key may be {}", one_of(known));
        return (excerpt(&format!("{start}…")), hint);
    }
    if name.len() == 3 && name.bytes().all(|byte| byte.is_ascii_digit()) {
        return (excerpt(name), "a comma separates keys here: write the number before it without any".into());
    }
    let joins_levels = |separator: char| {
        let starts = |level: &&str| name.strip_prefix(*level).is_some_and(|rest| rest.starts_with(separator));
        nearest(name, known).is_none() && known.iter().any(starts)
    };
    let hint = match key.position {
        Position::Env(_) if joins_levels('_') => {
            "separate levels with `__`, as in QUORATE_STORE__REDIS__URL".into()
        }
        Position::At { .. } if joins_levels('.') => {
            "nest the keys, as in `store: { redis: { url: … } }`".into()
        }
        _ => did_you_mean(name, known),
    };
    (excerpt(name), hint)
}

/// The entries of a mapping with arbitrary keys. Treats null as an empty mapping, and reports duplicate keys.
pub fn entries<'n>(
    node: &'n YamlNode,
    path: &str,
    errors: &mut Diagnostics,
) -> Option<&'n [(Key, YamlNode)]> {
    entries_of(node, path, &[], errors)
}

/// Like `entries`. If the node is not a mapping, the error names the first of the `known` keys.
fn entries_of<'n>(
    node: &'n YamlNode,
    path: &str,
    known: &[&str],
    errors: &mut Diagnostics,
) -> Option<&'n [(Key, YamlNode)]> {
    let entries = match &node.value {
        Value::Null => return Some(&[]),
        Value::Map(entries) => entries,
        other => {
            // An empty path means the root or an item of its list.
            let name = if path.is_empty() { "this".to_owned() } else { format!("`{path}`") };
            let keys = Vec::from_iter(known.iter().take(KEYS_SHOWN).map(|key| format!("`{key}`"))).join(", ");
            let example = if keys.is_empty() { keys } else { format!(", such as {keys}") };
            errors.push(
                &node.position,
                format!("{name} is {}", other.kind()),
                format!("write `key: value` entries there{example}"),
            );
            return None;
        }
    };
    let mut seen: HashMap<&str, &Position> = HashMap::new();
    for (key, _) in entries {
        if let Some(first) = seen.get(key.name.as_str()) {
            let problem = format!("{} is there twice", excerpt(&key.name));
            errors.push(&key.position, problem, format!("remove this one or the one on {first}"));
        } else {
            seen.insert(&key.name, &key.position);
        }
    }
    Some(entries)
}

/// The items of a list.
pub fn items<'n>(node: &'n YamlNode, name: &str, errors: &mut Diagnostics) -> Option<&'n [YamlNode]> {
    match &node.value {
        Value::List(items) => Some(items),
        other => {
            let problem = format!("`{name}` is {}", other.kind());
            errors.push(&node.position, problem, "write a list: `- …` lines, or `[]` for none");
            None
        }
    }
}

/// Parses a scalar node. `name` identifies it in messages.
pub fn read<T>(
    node: &YamlNode,
    name: &str,
    errors: &mut Diagnostics,
    parse: impl FnOnce(&str) -> Result<T, ValueError>,
) -> Option<T> {
    let Value::Text(text) = &node.value else {
        errors.push(&node.position, format!("`{name}` is {}", node.value.kind()), "give it a single value");
        return None;
    };
    match parse(text) {
        Ok(value) => Some(value),
        Err(ValueError { problem, hint }) => {
            errors.push(&node.position, format!("`{name}` {problem}"), hint);
            None
        }
    }
}

/// Parses `true` or `false`.
pub fn boolean(text: &str) -> Result<bool, ValueError> {
    match text {
        "true" | "True" | "TRUE" => Ok(true),
        "false" | "False" | "FALSE" => Ok(false),
        _ => Err(ValueError::new(format!("is {}", excerpt(text)), "write `true` or `false`")),
    }
}

/// Parses one of the names in `choices` into its value.
pub(super) fn choice<T: Copy>(text: &str, choices: &[(&str, T)]) -> Result<T, ValueError> {
    if let Some((_, value)) = choices.iter().find(|(name, _)| *name == text) {
        return Ok(*value);
    }
    let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
    Err(ValueError::new(format!("is {}", excerpt(text)), format!("write {}", one_of(&names))))
}

/// Parses a whole number up to `max`. Underscores may group its digits.
pub fn whole(text: &str, max: u64) -> Result<u64, ValueError> {
    let hint = format!("write a whole number from 0 to {max}");
    match digits(text) {
        Some(Some(number)) if number <= max => Ok(number),
        Some(_) => Err(ValueError::new(format!("is too large: {}", excerpt(text)), hint)),
        None => Err(ValueError::new(format!("is not a whole number: {}", excerpt(text)), hint)),
    }
}

/// Parses a duration such as `20ms`, `10s` or `1h`, between `min` and `max`.
pub fn duration(text: &str, min: Duration, max: Duration) -> Result<Duration, ValueError> {
    let hint = || {
        format!(
            "write a number and `us`, `ms`, `s`, `m`, `h` or `d`, from {} to {}",
            format_duration(min),
            format_duration(max)
        )
    };
    let malformed = || ValueError::new(format!("is not a duration: {}", excerpt(text)), hint());
    let at = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(at);
    let unit_us: u64 = match unit {
        "us" => 1,
        "ms" => 1_000,
        "s" => 1_000_000,
        "m" => 60_000_000,
        "h" => 3_600_000_000,
        "d" => 86_400_000_000,
        "" if number == "0" => 1,
        _ => return Err(malformed()),
    };
    let number = digits(number).ok_or_else(malformed)?;
    let duration = number.and_then(|n| n.checked_mul(unit_us)).map(Duration::from_micros);
    match duration {
        Some(duration) if (min..=max).contains(&duration) => Ok(duration),
        _ => Err(ValueError::new(format!("is out of range: {}", excerpt(text)), hint())),
    }
}

/// The inverse of [`duration`].
pub fn format_duration(duration: Duration) -> String {
    match duration.as_micros() {
        0 => "0s".to_owned(),
        us if us % 1_000_000 == 0 => format!("{}s", us / 1_000_000),
        us if us % 1_000 == 0 => format!("{}ms", us / 1_000),
        us => format!("{us}us"),
    }
}

/// Parses a rate such as `1000/s` into its amount and unit.
pub fn rate(text: &str) -> Result<(u64, Unit), ValueError> {
    let form = "write an amount and a unit of time, such as `1000/s` (s, m, h or d)";
    let (amount, unit) = text
        .split_once('/')
        .ok_or_else(|| ValueError::new(format!("has no unit of time: {}", excerpt(text)), form))?;
    let (amount, unit) = (amount.trim(), unit.trim());
    let parsed = whole(amount, TOKENS_MAX.unsigned_abs()).and_then(|amount| {
        let unknown = || {
            let is_long = matches!(unit, "week" | "month" | "quarter" | "year");
            let hint = if is_long {
                format!("write a quota: `quota: {amount}, per: {unit}`")
            } else {
                form.to_owned()
            };
            ValueError::new(format!("has an unknown unit of time: {}", excerpt(unit)), hint)
        };
        Ok((amount, rate_unit(unit).ok_or_else(unknown)?))
    });
    parsed.map_err(|error| match equal_rate(amount, unit) {
        Some(equal) => ValueError::new(error.problem, format!("write `{equal}`, which is the same rate")),
        None => error,
    })
}

fn rate_unit(text: &str) -> Option<Unit> {
    match text {
        "s" | "sec" | "second" => Some(Unit::Second),
        "m" | "min" | "minute" => Some(Unit::Minute),
        "h" | "hour" => Some(Unit::Hour),
        "d" | "day" => Some(Unit::Day),
        _ => None,
    }
}

/// Rewrites a rate such as `0.5/s`, `5/10s` or nginx's `10r/s` with a whole amount and a plain unit.
fn equal_rate(amount: &str, unit: &str) -> Option<String> {
    let amount = amount.trim_end_matches('r');
    let (integer, decimals) = amount.split_once(['.', ',']).unwrap_or((amount, ""));
    if decimals.len() == 3 && integer != "0" {
        // `1,000` and `1.000` may mean a thousand.
        return None;
    }
    let (count, unit) = unit.split_at(unit.find(|c: char| !c.is_ascii_digit())?);
    let count = if count.is_empty() { 1 } else { digits(count)?? };
    let seconds = |unit: &str| Some(rate_unit(unit)?.seconds().unsigned_abs());
    let scale = 10_u64.checked_pow(u32::try_from(decimals.len()).ok()?)?;
    let divisor = seconds(unit.trim())?.checked_mul(count)?.checked_mul(scale)?;
    let scaled = digits(&format!("{integer}{decimals}"))??;
    ["s", "m", "h", "d"].into_iter().find_map(|unit| {
        let product = scaled.checked_mul(seconds(unit)?)?;
        let amount = product.checked_div(divisor).filter(|amount| *amount <= TOKENS_MAX.unsigned_abs())?;
        product.is_multiple_of(divisor).then(|| format!("{amount}/{unit}"))
    })
}

/// Parses a percentage such as `10%` or `2.5%`, with at most four decimals and up to 100%.
pub fn percent(text: &str) -> Result<Fraction, ValueError> {
    percent_up_to(Fraction::ALL, text)
}

/// Like [`percent`], up to `max`.
pub fn percent_up_to(max: Fraction, text: &str) -> Result<Fraction, ValueError> {
    let invalid = || {
        let max = format_percent(max);
        let hint =
            format!("write a percentage from 0% to {max}, such as `10%` or `2.5%` (at most four decimals)");
        ValueError::new(format!("is not a percentage: {}", excerpt(text)), hint)
    };
    let number = text.strip_suffix('%').ok_or_else(invalid)?.trim_end();
    let (whole, decimals) = number.split_once('.').unwrap_or((number, "0"));
    if decimals.is_empty() || decimals.len() > 4 || whole.is_empty() || whole.len() > 4 {
        return Err(invalid());
    }
    let all_digits = |s: &str| s.bytes().all(|b| b.is_ascii_digit());
    if !all_digits(whole) || !all_digits(decimals) {
        return Err(invalid());
    }
    let ppm: u32 = format!("{whole}{decimals:0<4}").parse().map_err(|_| invalid())?;
    if ppm > max.0 { Err(invalid()) } else { Ok(Fraction(ppm)) }
}

/// The inverse of [`percent`].
pub fn format_percent(fraction: Fraction) -> String {
    let (whole, decimals) = (fraction.0 / 10_000, fraction.0 % 10_000);
    if decimals == 0 {
        return format!("{whole}%");
    }
    format!("{whole}.{}%", format!("{decimals:04}").trim_end_matches('0'))
}

/// Validates a region or cluster name: 1 to 63 characters of `[a-z0-9-]`.
pub fn name(text: &str) -> Result<&str, ValueError> {
    let fits = (1..=63).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
    let hint = "use 1 to 63 of a-z, 0-9 and `-`, such as `us-east`";
    if fits { Ok(text) } else { Err(ValueError::new(format!("is not a name: {}", excerpt(text)), hint)) }
}

/// Validates free text: 1 to `bytes_max` bytes without control characters.
pub fn plain(text: &str, bytes_max: usize) -> Result<&str, ValueError> {
    if text.is_empty() {
        return Err(ValueError::new("is empty", "give it a value"));
    }
    if text.len() > bytes_max {
        let problem = format!("has {} bytes", text.len());
        return Err(ValueError::new(problem, format!("at most {bytes_max} are possible")));
    }
    if text.chars().any(char::is_control) {
        let problem = format!("has control characters: {}", excerpt(text));
        return Err(ValueError::new(problem, "use printable characters"));
    }
    Ok(text)
}

/// Returns `None` if `text` is not a number, and `Some(None)` if it overflows.
fn digits(text: &str) -> Option<Option<u64>> {
    let grouped = text.starts_with(|c: char| c.is_ascii_digit()) && !text.ends_with('_');
    if !grouped || !text.bytes().all(|b| b.is_ascii_digit() || b == b'_') {
        return None;
    }
    Some(text.replace('_', "").parse().ok())
}

/// Parses `x` as exact, `x*` as a prefix and `*` as any value. `x\*` ends in a literal star, and stars
/// elsewhere are literal.
pub(super) fn value_match(text: &str) -> Result<ValueMatch, ValueError> {
    if text.len() > VALUE_BYTES_MAX {
        let problem = format!("has {} bytes", text.len());
        return Err(ValueError::new(problem, format!("at most {VALUE_BYTES_MAX} are possible")));
    }
    if let Some(start) = text.strip_suffix("\\*") {
        return Ok(ValueMatch::Exact(format!("{start}*").into()));
    }
    match text.strip_suffix('*') {
        Some("") => Ok(ValueMatch::Any),
        Some(prefix) => Ok(ValueMatch::Prefix(prefix.into())),
        None => Ok(ValueMatch::Exact(text.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_are_exact() {
        assert_eq!(percent("10%"), Ok(Fraction::percent(10)));
        assert_eq!(percent("2.5%"), Ok(Fraction(25_000)));
        assert_eq!(percent("0.0001%"), Ok(Fraction(1)));
        assert_eq!(percent("100%"), Ok(Fraction::ALL));
        for text in
            ["100.0001%", "10", "-1%", "1e1%", "%", ".5%", "5.%", "1.00001%", "999999999999%", "1_0%", ""]
        {
            assert!(percent(text).is_err(), "{text}");
        }
        for ppm in (0..=1_000_000).step_by(777) {
            assert_eq!(percent(&format_percent(Fraction(ppm))), Ok(Fraction(ppm)));
        }
    }

    #[test]
    fn durations_have_units_and_bounds() {
        let (min, max) = (Duration::from_millis(1), Duration::from_secs(60));
        assert_eq!(duration("20ms", min, max), Ok(Duration::from_millis(20)));
        assert_eq!(duration("1m", min, max), Ok(max));
        assert_eq!(duration("2h", min, 200 * max), Ok(120 * max));
        assert_eq!(duration("1500us", min, max), Ok(Duration::from_micros(1500)));
        for text in ["20", "ms", "1 s", "-1s", "1.5s", "61s", "0", "99999999999999999999s", "1h", ""] {
            assert!(duration(text, min, max).is_err(), "{text}");
        }
        assert_eq!(duration("0", Duration::ZERO, max), Ok(Duration::ZERO));
        assert_eq!(format_duration(Duration::from_millis(1500)), "1500ms");
    }

    #[test]
    fn rates_are_bounded_and_the_hint_gives_the_maximum() {
        assert_eq!(rate("4294967296/s"), Ok((1 << 32, Unit::Second)));
        assert_eq!(rate("1_000 / day"), Ok((1000, Unit::Day)));
        for too_large in ["4294967297/s", "9007199254740993/s", "99999999999999999999999/s"] {
            let Err(invalid) = rate(too_large) else { panic!("{too_large}") };
            assert!(invalid.hint.contains("4294967296"), "{invalid:?}");
        }
        for text in ["10", "10/x", "/s", "-1/s", "1.5/s", "_1/s", "1_/s", "10/s/s"] {
            assert!(rate(text).is_err(), "{text}");
        }
    }
}
