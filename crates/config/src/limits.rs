//! Parses a policy's `limit`: a token bucket, a quota, or concurrent permits.

use super::decode::{self, Mapping, ValueError, choice};
use super::error::{Diagnostics, Position, excerpt, one_of};
use super::yaml::YamlNode;
use super::zones;
use quorate_quota::amount::{Micros, QUOTA_MAX, TOKENS_MAX};
use quorate_quota::lease_times::LEASED_TTL_MAX;
use quorate_quota::limit::{
    Algorithm, Concurrent, LENGTH_MAX_S, Limit, PERMITS_MAX, Period, Quota, TTL_DEFAULT, TTL_MAX, TTL_MIN,
    TokenBucket, Unit,
};
use quorate_quota::policy::Mode;
use quorate_quota::zone::Calendar;
use std::sync::Arc;

/// The keys of `limit`, grouped by kind of limit.
const KEYS: &[&str] = &["rate", "burst", "quota", "per", "time_zone", "algorithm", "concurrent", "ttl"];
const RATE_KEYS: &[&str] = &["rate", "burst"];
const QUOTA_KEYS: &[&str] = &["quota", "per", "algorithm"];
const PERMIT_KEYS: &[&str] = &["concurrent", "ttl"];
const ALGORITHMS: [Algorithm; 3] = [Algorithm::FixedWindow, Algorithm::SlidingWindow, Algorithm::SlidingLog];

/// Reads a policy's `limit`.
pub fn read(node: &YamlNode, errors: &mut Diagnostics) -> Option<Limit> {
    let fields = Mapping::of(node, "limit", KEYS, errors)?;
    let has = |keys: &[&str]| keys.iter().any(|key| fields.get(key).is_some());
    let kinds = [RATE_KEYS, QUOTA_KEYS, PERMIT_KEYS].into_iter().filter(|keys| has(keys));
    if kinds.count() > 1 {
        let problem =
            "`limit` is a rate, a quota or a number of permits, and this one is more than one of them";
        let hint = "make a policy of each: every attribute policy that matches is charged";
        errors.push(&node.position, problem, hint);
        return None;
    }
    if has(QUOTA_KEYS) {
        quota(&fields, errors).map(Limit::Quota)
    } else if has(PERMIT_KEYS) {
        concurrent(&fields, errors).map(Limit::Concurrent)
    } else {
        token_bucket(&fields, errors).map(Limit::TokenBucket)
    }
}

/// Reads the `time_zone` of a valid `limit`. The inner `None` means UTC.
pub fn calendar(node: &YamlNode, limit: &Limit, errors: &mut Diagnostics) -> Option<Option<Arc<Calendar>>> {
    let Some(value) = node.get("time_zone") else {
        return Some(None);
    };
    let zone = decode::read(value, "limit.time_zone", errors, |text| match limit {
        Limit::Quota(Quota { per: Period::Calendar(_), .. }) if is_fixed_window(limit) => zones::zone(text),
        _ => Err(ValueError::new(
            "applies only to a fixed-window quota per calendar unit",
            "remove it, or write a limit such as `quota: 1000, per: day`",
        )),
    })?;
    Some(zone.map(|zone| Arc::new(Calendar { zone, change: None })))
}

/// Reports an error and returns `None` if `mode` does not support `limit`.
pub fn check_mode(node: &YamlNode, limit: &Limit, mode: Mode, errors: &mut Diagnostics) -> Option<()> {
    let Some((problem, hint)) = mode_conflict(limit, mode) else { return Some(()) };
    errors.push(&node.position, problem, hint);
    None
}

/// Reports the keys that have no effect on an `approximate` `concurrent` limit. Returns `None` if the policy
/// has any.
pub fn check_approximate_permits(policy: &Mapping<'_>, errors: &mut Diagnostics) -> Option<()> {
    let is_set =
        |key: &&str| policy.get(key).is_some_and(|node| (*key, node.text()) != ("reserve", Some("0%")));
    let mut is_valid = true;
    for key in ["max_overshoot", "reserve", "weights"].into_iter().filter(is_set) {
        let problem = format!(
            "`{key}` means nothing for `approximate` permits: the pool has all of them, and they are exact while regions are connected"
        );
        let hint = "remove it; `on_fault: serve` gives the whole limit to a region that is cut off";
        errors.push(policy.key_position(key).unwrap_or(policy.position()), problem, hint);
        is_valid = false;
    }
    is_valid.then_some(())
}

pub fn is_fixed_window(limit: &Limit) -> bool {
    matches!(limit, Limit::Quota(Quota { algorithm: Algorithm::FixedWindow, .. }))
}

/// The problem and hint if regions cannot guarantee `limit` in `mode`.
fn mode_conflict(limit: &Limit, mode: Mode) -> Option<(String, String)> {
    match (limit, mode) {
        (Limit::Quota(quota), Mode::Split) if quota.quota > limit.size_max(mode) => {
            let (name, size, most) = (quota.algorithm.name(), quota.quota, limit.size_max(mode));
            let problem = format!("`algorithm: {name}` cannot count a quota of {size} in `mode: split`");
            let other = if size <= tokens_max() { "sliding_window" } else { "fixed_window" };
            let hint = format!(
                "at most {most} are possible; the nearest that can be more: `mode: strict`, or `algorithm: {other}`"
            );
            Some((problem, hint))
        }
        (Limit::Concurrent(Concurrent { ttl, .. }), _) if mode != Mode::Split && *ttl > LEASED_TTL_MAX => {
            let max_s = LEASED_TTL_MAX.ceil_seconds();
            let problem = format!(
                "permits that last {} s would keep what a region that is cut off was lent for twice as long, and `mode: {}` lends none for more than {max_s} s",
                ttl.ceil_seconds(),
                mode.name()
            );
            let hint =
                format!("the nearest that can be kept: `ttl: {max_s}s`, and renewing it; or `mode: split`");
            Some((problem, hint))
        }
        _ => None,
    }
}

pub(super) fn token_bucket(fields: &Mapping<'_>, errors: &mut Diagnostics) -> Option<TokenBucket> {
    fields.require("rate", "add a rate, such as `rate: 1000/s`", errors)?;
    let rate = fields.read("rate", errors, decode::rate);
    let burst = fields.read_or("burst", None, errors, |text| decode::whole(text, tokens_max()).map(Some));
    let ((amount, per), burst) = (rate?, burst?);
    let burst = burst.unwrap_or(amount);
    match (amount, burst) {
        (0, 1..) => {
            let problem = format!("a rate of 0 never refills the burst of {burst}");
            errors.push(fields.position(), problem, "give it a rate, or `burst: 0` to deny everything");
            None
        }
        (1.., 0) => {
            let problem = "a burst of 0 denies everything, whatever the rate";
            let hint = "give it a burst of at least 1, or `rate: 0/s` if that is meant";
            errors.push(fields.position(), problem, hint);
            None
        }
        _ => Some(TokenBucket { amount, per, burst }),
    }
}

fn quota(fields: &Mapping<'_>, errors: &mut Diagnostics) -> Option<Quota> {
    let quota = fields
        .require("quota", "add what a window has, such as `quota: 1000`", errors)
        .and_then(|_| fields.read("quota", errors, |text| decode::whole(text, QUOTA_MAX.unsigned_abs())));
    let hint = "add what the quota is for: `per: month`, or a length such as `per: 15m`";
    let per = fields.require("per", hint, errors).and_then(|_| fields.read("per", errors, period));
    let algorithm = fields.read_or("algorithm", Algorithm::FixedWindow, errors, |text| {
        choice(text, &ALGORITHMS.map(|algorithm| (algorithm.name(), algorithm)))
    });
    let quota = Quota { quota: quota?, per: per?, algorithm: algorithm? };
    check_algorithm(&quota, fields.key_position("per").unwrap_or(fields.position()), errors).then_some(quota)
}

/// Reports an error and returns false if the algorithm does not support the quota's period.
fn check_algorithm(quota: &Quota, per_position: &Position, errors: &mut Diagnostics) -> bool {
    let name = quota.algorithm.name();
    let length = match quota.per {
        Period::Calendar(Unit::Month) => "30d",
        Period::Calendar(Unit::Quarter) => "90d",
        Period::Calendar(Unit::Year) | Period::Never => "365d",
        Period::Calendar(_) | Period::Length { .. } => return true,
    };
    if quota.algorithm == Algorithm::FixedWindow {
        return true;
    }
    let problem =
        format!("a {} of the calendar has no fixed length for `algorithm: {name}` to slide", quota.per);
    errors.push(
        per_position,
        problem,
        format!("the nearest that has: `per: {length}`, or `algorithm: fixed_window`"),
    );
    false
}

fn concurrent(fields: &Mapping<'_>, errors: &mut Diagnostics) -> Option<Concurrent> {
    let permits = fields
        .require("concurrent", "add how many at a time, such as `concurrent: 3`", errors)
        .and_then(|_| fields.read("concurrent", errors, |text| decode::whole(text, PERMITS_MAX)));
    let ttl = fields.read_or("ttl", TTL_DEFAULT, errors, |text| {
        let ttl = decode::duration(text, TTL_MIN.to_duration(), TTL_MAX.to_duration())?;
        Ok(Micros::from_duration(ttl))
    });
    Some(Concurrent { permits: permits?, ttl: ttl? })
}

/// Parses a calendar unit such as `month`, or a length such as `15m`.
pub(super) fn period(text: &str) -> Result<Period, ValueError> {
    let named = Unit::ALL.into_iter().find(|unit| unit.name() == text);
    if let Some(unit) = named {
        return Ok(Period::Calendar(unit));
    }
    if text == "never" {
        return Ok(Period::Never);
    }
    let names = Unit::ALL.map(Unit::name);
    let form =
        || format!("write {}, or a length from 1s to 366d such as `15m` (s, m, h or d)", one_of(&names));
    let at = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(at);
    if matches!(unit, "ms" | "us") && !number.is_empty() {
        let problem = format!("is shorter than a second or has a part of one: {}", excerpt(text));
        return Err(ValueError::new(
            problem,
            "write whole seconds, or use a token bucket such as `limit: { rate: 10/s }`",
        ));
    }
    let unit_s = match unit {
        "s" => Unit::Second.seconds(),
        "m" => Unit::Minute.seconds(),
        "h" => Unit::Hour.seconds(),
        "d" => Unit::Day.seconds(),
        _ => return Err(ValueError::new(format!("is no window of time: {}", excerpt(text)), form())),
    };
    let number: Option<u32> = number.parse().ok();
    let seconds = number.and_then(|n| n.checked_mul(u32::try_from(unit_s).ok()?));
    match seconds.filter(|s| (1..=LENGTH_MAX_S).contains(s)) {
        Some(seconds) => Ok(Period::Length { seconds }),
        None => Err(ValueError::new(format!("is out of range: {}", excerpt(text)), form())),
    }
}

const fn tokens_max() -> u64 {
    TOKENS_MAX.unsigned_abs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{print, yaml};
    use std::path::Path;

    fn parse(text: &str, mode: Mode) -> Result<Limit, String> {
        let file = Path::new("f");
        let node = yaml::parse(file, text).unwrap();
        let mut errors = Diagnostics::new(file);
        let limit = read(&node, &mut errors);
        let limit = limit.filter(|limit| {
            mode_conflict(limit, mode).is_none_or(|(problem, hint)| {
                errors.push(&node.position, problem, hint);
                false
            })
        });
        errors.into_result(limit).map_err(|errors| errors.to_string())
    }

    fn quota(quota: u64, per: Period, algorithm: Algorithm) -> Limit {
        Limit::Quota(Quota { quota, per, algorithm })
    }

    #[test]
    fn quotas_and_permits_are_read_and_written_back() {
        let (log, sliding) = (Algorithm::SlidingLog, Algorithm::SlidingWindow);
        let length = |seconds| Period::Length { seconds };
        let month = Period::Calendar(Unit::Month);
        for (text, limit) in [
            ("{ quota: 1000000, per: month }", quota(1_000_000, month, Algorithm::FixedWindow)),
            ("{ quota: 4294967296, per: 15m }", quota(1 << 32, length(900), Algorithm::FixedWindow)),
            ("{ quota: 0, per: 366d }", quota(0, length(LENGTH_MAX_S), Algorithm::FixedWindow)),
            ("{ quota: 7, per: 90s, algorithm: sliding_window }", quota(7, length(90), sliding)),
            (
                "{ quota: 10000, per: week, algorithm: sliding_log }",
                quota(10_000, Period::Calendar(Unit::Week), log),
            ),
            (
                "{ concurrent: 3, ttl: 90s }",
                Limit::Concurrent(Concurrent { permits: 3, ttl: Micros::seconds(90) }),
            ),
        ] {
            assert_eq!(parse(text, Mode::Split), Ok(limit.clone()), "{text}");
            assert_eq!(print::limit(&limit).as_deref(), Some(text));
        }
        for unit in Unit::ALL {
            let text = format!("{{ quota: 1, per: {}, algorithm: fixed_window }}", unit.name());
            let limit = quota(1, Period::Calendar(unit), Algorithm::FixedWindow);
            assert_eq!(parse(&text, Mode::Strict), Ok(limit), "{text}");
        }
        let strict = Limit::Concurrent(Concurrent { permits: 3, ttl: LEASED_TTL_MAX });
        assert_eq!(parse("{ concurrent: 3, ttl: 5m }", Mode::Strict), Ok(strict));
        let default_ttl = Limit::Concurrent(Concurrent { permits: 0, ttl: TTL_DEFAULT });
        assert_eq!(parse("{ concurrent: 0 }", Mode::Split), Ok(default_ttl));
    }

    #[test]
    fn invalid_limits_are_rejected_with_the_nearest_alternative() {
        for (text, mode, error) in [
            (
                "{ quota: 1000000000000001, per: day }",
                Mode::Split,
                "f:1:10: `limit.quota` is too large: `1000000000000001`; write a whole number from 0 to 1000000000000000",
            ),
            (
                "{ quota: 4294967297, per: day, algorithm: sliding_window }",
                Mode::Split,
                "f:1:1: `algorithm: sliding_window` cannot count a quota of 4294967297 in `mode: split`; at most 4294967296 are possible; the nearest that can be more: `mode: strict`, or `algorithm: fixed_window`",
            ),
            (
                "{ quota: 5 }",
                Mode::Split,
                "f:1:1: `limit.per` is missing; add what the quota is for: `per: month`, or a length such as `per: 15m`",
            ),
            (
                "{ per: day }",
                Mode::Split,
                "f:1:1: `limit.quota` is missing; add what a window has, such as `quota: 1000`",
            ),
            (
                "{ ttl: 60s }",
                Mode::Split,
                "f:1:1: `limit.concurrent` is missing; add how many at a time, such as `concurrent: 3`",
            ),
            (
                "{ quota: 5, per: 500ms }",
                Mode::Split,
                "f:1:18: `limit.per` is shorter than a second or has a part of one: `500ms`; write whole seconds, or use a token bucket such as `limit: { rate: 10/s }`",
            ),
            (
                "{ quota: 5, per: 367d }",
                Mode::Split,
                "f:1:18: `limit.per` is out of range: `367d`; write `second`, `minute`, `hour`, `day`, `week`, `month`, `quarter` or `year`, or a length from 1s to 366d such as `15m` (s, m, h or d)",
            ),
            (
                "{ quota: 5, per: fortnight }",
                Mode::Split,
                "f:1:18: `limit.per` is no window of time: `fortnight`; write `second`, `minute`, `hour`, `day`, `week`, `month`, `quarter` or `year`, or a length from 1s to 366d such as `15m` (s, m, h or d)",
            ),
            (
                "{ quota: 5, per: 0s }",
                Mode::Split,
                "f:1:18: `limit.per` is out of range: `0s`; write `second`, `minute`, `hour`, `day`, `week`, `month`, `quarter` or `year`, or a length from 1s to 366d such as `15m` (s, m, h or d)",
            ),
            (
                "{ quota: 5, per: day, algorithm: gcra }",
                Mode::Split,
                "f:1:34: `limit.algorithm` is `gcra`; write `fixed_window`, `sliding_window` or `sliding_log`",
            ),
            (
                "{ quota: 5, per: day, burst: 5 }",
                Mode::Split,
                "f:1:1: `limit` is a rate, a quota or a number of permits, and this one is more than one of them; make a policy of each: every attribute policy that matches is charged",
            ),
            (
                "{ quota: 10001, per: day, algorithm: sliding_log }",
                Mode::Split,
                "f:1:1: `algorithm: sliding_log` cannot count a quota of 10001 in `mode: split`; at most 10000 are possible; the nearest that can be more: `mode: strict`, or `algorithm: sliding_window`",
            ),
            (
                "{ quota: 5, per: month, algorithm: sliding_window }",
                Mode::Split,
                "f:1:13: a month of the calendar has no fixed length for `algorithm: sliding_window` to slide; the nearest that has: `per: 30d`, or `algorithm: fixed_window`",
            ),
            (
                "{ concurrent: 3, ttl: 1h }",
                Mode::APPROXIMATE,
                "f:1:1: permits that last 3600 s would keep what a region that is cut off was lent for twice as long, and `mode: approximate` lends none for more than 300 s; the nearest that can be kept: `ttl: 300s`, and renewing it; or `mode: split`",
            ),
            (
                "{ concurrent: 3, ttl: 301s }",
                Mode::Strict,
                "f:1:1: permits that last 301 s would keep what a region that is cut off was lent for twice as long, and `mode: strict` lends none for more than 300 s; the nearest that can be kept: `ttl: 300s`, and renewing it; or `mode: split`",
            ),
            (
                "{ concurrent: 3, ttl: 25h }",
                Mode::Split,
                "f:1:23: `limit.ttl` is out of range: `25h`; write a number and `us`, `ms`, `s`, `m`, `h` or `d`, from 1s to 86400s",
            ),
            (
                "{ concurrent: 3, ttl: 20ms }",
                Mode::Split,
                "f:1:23: `limit.ttl` is out of range: `20ms`; write a number and `us`, `ms`, `s`, `m`, `h` or `d`, from 1s to 86400s",
            ),
            (
                "{ concurrent: 10001 }",
                Mode::Split,
                "f:1:15: `limit.concurrent` is too large: `10001`; write a whole number from 0 to 10000",
            ),
        ] {
            assert_eq!(parse(text, mode), Err(error.to_owned()));
        }
    }
}
