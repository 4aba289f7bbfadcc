//! The names and formats of all rate limit response headers. They are in one place because the IETF draft
//! that defines them still changes.

use super::Verdict;
use super::per_limit::{LimitVerdict, Reason};
use crate::amount::Micros;
use crate::limit::Period;
use std::sync::Arc;

/// A header field of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Header {
    /// `RateLimit-Policy`: the limit and its window.
    Policy,
    /// `RateLimit`: the remaining quota and its reset time.
    State,
    /// `X-RateLimit-Limit`: the limit's size in tokens.
    XLimit,
    /// The remaining whole tokens.
    XRemaining,
    /// When more tokens are available, in the chosen [`ResetFormat`].
    XReset,
    /// `Limit`, `Remaining` and `Reset` have the values of `XLimit`, `XRemaining` and `XReset`, under the
    /// early drafts' names.
    Limit,
    Remaining,
    Reset,
    /// Seconds until the same request can succeed.
    RetryAfter,
    /// The name of the internal fault that caused a denial. See [`Verdict::fault`].
    Reason,
}

impl Header {
    /// Every header field, in the order of the variants.
    pub const ALL: [Self; 10] = [
        Self::Policy,
        Self::State,
        Self::XLimit,
        Self::XRemaining,
        Self::XReset,
        Self::Limit,
        Self::Remaining,
        Self::Reset,
        Self::RetryAfter,
        Self::Reason,
    ];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Policy => "ratelimit-policy",
            Self::State => "ratelimit",
            Self::XLimit => "x-ratelimit-limit",
            Self::XRemaining => "x-ratelimit-remaining",
            Self::XReset => "x-ratelimit-reset",
            Self::Limit => "ratelimit-limit",
            Self::Remaining => "ratelimit-remaining",
            Self::Reset => "ratelimit-reset",
            Self::RetryAfter => "retry-after",
            Self::Reason => "x-ratelimit-reason",
        }
    }
}

/// Selects the header fields that report a limit. [`Header::RetryAfter`] and [`Header::Reason`] are sent
/// regardless.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeaderFamilies {
    /// [`Header::Policy`] and [`Header::State`].
    pub ratelimit: bool,
    /// [`Header::XLimit`], [`Header::XRemaining`] and [`Header::XReset`].
    pub x_ratelimit: bool,
    /// [`Header::Limit`], [`Header::Remaining`] and [`Header::Reset`].
    pub ratelimit_limit: bool,
}

impl HeaderFamilies {
    pub const NONE: Self = Self { ratelimit: false, x_ratelimit: false, ratelimit_limit: false };
    pub const ALL: Self = Self { ratelimit: true, x_ratelimit: true, ratelimit_limit: true };

    /// The union of both sets of families.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self {
            ratelimit: self.ratelimit || other.ratelimit,
            x_ratelimit: self.x_ratelimit || other.x_ratelimit,
            ratelimit_limit: self.ratelimit_limit || other.ratelimit_limit,
        }
    }
}

impl Default for HeaderFamilies {
    fn default() -> Self {
        Self { ratelimit: true, x_ratelimit: true, ratelimit_limit: false }
    }
}

/// How [`Header::XReset`] and [`Header::Reset`] state their time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResetFormat {
    /// Seconds from now.
    #[default]
    Seconds,
    /// Seconds since the Unix epoch.
    Epoch,
}

/// Which rate limit headers a listener sends, and what they describe.
#[derive(Clone, Debug, Default)]
pub struct HeaderChoice {
    pub families: HeaderFamilies,
    /// The headers that hold a single number, such as `X-RateLimit-Limit`, describe the first of these
    /// policies that limits the request. If none does, they describe the most restrictive limit.
    pub x_ratelimit_of: Arc<[Arc<str>]>,
    pub reset: ResetFormat,
}

impl HeaderChoice {
    /// Calls `write` with each field of a `verdict`. Every value is printable ASCII. `wall` reads the time
    /// since the Unix epoch.
    #[inline]
    pub fn write(&self, verdict: &Verdict, wall: fn() -> Micros, mut write: impl FnMut(Header, &str)) {
        if let Some(fields) = self.fields(verdict, wall) {
            if self.families.ratelimit {
                write(Header::Policy, &fields.policy);
                fields.state.inspect(|state| write(Header::State, state));
            }
            let mut number = |header, number: u64| write(header, itoa::Buffer::new().format(number));
            let families = [
                (self.families.x_ratelimit, [Header::XLimit, Header::XRemaining, Header::XReset]),
                (self.families.ratelimit_limit, [Header::Limit, Header::Remaining, Header::Reset]),
            ];
            for (_, [limit, remaining, reset]) in families.into_iter().filter(|(is_chosen, _)| *is_chosen) {
                number(limit, fields.limit);
                if let Some((left, seconds)) = fields.remaining_and_reset {
                    number(remaining, left);
                    number(reset, seconds);
                }
            }
            fields.retry_after.inspect(|seconds| number(Header::RetryAfter, *seconds));
        }
        verdict.fault().inspect(|fault| write(Header::Reason, fault));
    }

    /// The fields of a `verdict`, or `None` if no policy with a limit matched.
    #[must_use]
    pub fn fields(&self, verdict: &Verdict, wall: fn() -> Micros) -> Option<HeaderFields> {
        let binding = verdict.binding().filter(|limit| !limit.unlimited)?;
        let mut fields = HeaderFields::new(binding);
        let chosen = self.x_ratelimit_of.iter().find_map(|policy| verdict.tightest_of(policy));
        if let Some(chosen) = chosen {
            (fields.limit, fields.remaining_and_reset) = (chosen.limit, remaining_and_reset(chosen));
        }
        if let (ResetFormat::Epoch, Some((_, reset))) = (self.reset, &mut fields.remaining_and_reset) {
            *reset = reset_at(chosen.unwrap_or(binding), wall());
        }
        Some(fields)
    }
}

/// The header fields that report the most restrictive limit.
///
/// `RateLimit-Policy` and `RateLimit` follow draft-ietf-httpapi-ratelimit-headers-10, an Internet-Draft. They
/// carry one quota policy item with `q` and `w` (section 3), and one service limit item with `r` and `t`
/// (section 4). A concurrency limit has `qu="concurrent-requests"` instead of `w`. Names are Structured Field
/// strings (RFC 9651, section 3.3.3), and numbers are integers of at most 15 digits (section 3.3.1).
///
/// Draft 12 calls the same two numbers `a` and `w`. They follow, and a client of draft 10 takes them for
/// comments.
///
/// `X-RateLimit-*` are the older, informal fields. `RateLimit-Limit`, `-Remaining` and `-Reset` have the same
/// values, under the names of the early drafts. `Retry-After` follows RFC 9110, section 10.2.3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeaderFields {
    /// [`Header::Policy`].
    pub policy: String,
    /// [`Header::State`]. `None` if the count is unknown.
    pub state: Option<String>,
    /// [`Header::XLimit`].
    pub limit: u64,
    /// [`Header::XRemaining`], and [`Header::XReset`] in seconds, even if the cost can never fit. `None` if
    /// the count is unknown.
    pub remaining_and_reset: Option<(u64, u64)>,
    /// [`Header::RetryAfter`], in seconds. `None` omits the field.
    pub retry_after: Option<u64>,
}

impl HeaderFields {
    #[must_use]
    pub fn new(limit: &LimitVerdict) -> Self {
        let never = !limit.allowed && limit.retry_after.is_none();
        let remaining_and_reset = remaining_and_reset(limit);
        let name_length = limit.policy.len();
        let mut policy = String::with_capacity(name_length.saturating_add(48));
        let number = |out: &mut String, key: &str, n: u64| {
            out.push_str(key);
            out.push_str(itoa::Buffer::new().format(n));
        };
        quoted(&mut policy, &limit.policy);
        number(&mut policy, ";q=", sf_integer(limit.limit));
        match limit.per {
            Some(Period::Never) => {}
            Some(per) => {
                let length = limit.window.map_or(per.seconds(), Micros::ceil_seconds);
                number(&mut policy, ";w=", u64::try_from(length).unwrap_or(0));
            }
            None => policy.push_str(";qu=\"concurrent-requests\""),
        }
        let state = remaining_and_reset.map(|(remaining, reset)| {
            let mut state = String::with_capacity(name_length.saturating_add(64));
            quoted(&mut state, &limit.policy);
            for (left, seconds) in [(";r=", ";t="), (";a=", ";w=")] {
                number(&mut state, left, sf_integer(remaining));
                if !never {
                    number(&mut state, seconds, sf_integer(reset));
                }
            }
            state
        });
        let retry_after = limit.retry_after.map(|t| whole_seconds(t).max(1));
        Self { policy, state, limit: limit.limit, remaining_and_reset, retry_after }
    }
}

fn remaining_and_reset(limit: &LimitVerdict) -> Option<(u64, u64)> {
    // A denial with a reset of 0 seconds would invite an immediate retry.
    let seconds = whole_seconds(until_reset(limit)).max(u64::from(!limit.allowed));
    (!limit.is_count_unknown).then_some((limit.remaining, seconds))
}

/// The limit's reset time in seconds since the Unix epoch. For a denial it is always after `now`.
fn reset_at(limit: &LimitVerdict, now: Micros) -> u64 {
    let reset = until_reset(limit);
    // A window ends on a whole second. Rounding up would add one whenever `now` was read a little later.
    let is_window_end = limit.window.is_some() && limit.until_full == Some(reset);
    let slack = if is_window_end { Micros::millis(500) } else { Micros::ZERO };
    let soonest = if limit.allowed { Micros::ZERO } else { now + Micros(1) };
    whole_seconds((now + reset - slack).max(soonest))
}

fn until_reset(limit: &LimitVerdict) -> Micros {
    match limit.retry_after {
        // A large cost may fit only long after the next token has come.
        Some(retry) if limit.reason == Reason::OverLimit && limit.reset.is_positive() => {
            retry.min(limit.reset)
        }
        // `Retry-After` must not come before the reset, and a fault may end long before the window does.
        Some(retry) => retry,
        None => limit.reset,
    }
}

fn whole_seconds(time: Micros) -> u64 {
    u64::try_from(time.ceil_seconds()).unwrap_or(0)
}

/// Clamps `n` to the largest Structured Field integer (RFC 9651, section 3.3.1).
fn sf_integer(n: u64) -> u64 {
    n.min(999_999_999_999_999)
}

/// Appends `name` as a Structured Field string (RFC 9651, section 3.3.3): printable ASCII, with `"` and `\`
/// escaped. Any other character becomes `_`.
fn quoted(out: &mut String, name: &str) {
    out.push('"');
    if name.bytes().all(|b| matches!(b, b' '..=b'~') && b != b'"' && b != b'\\') {
        out.push_str(name);
        out.push('"');
        return;
    }
    for c in name.chars() {
        match c {
            '"' | '\\' => {
                out.push('\\');
                out.push(c);
            }
            ' '..='~' => out.push(c),
            _ => out.push('_'),
        }
    }
    out.push('"');
}

#[cfg(test)]
mod tests {
    use super::Header;

    #[test]
    fn each_header_is_listed_at_its_own_number() {
        assert!(Header::ALL.into_iter().map(|header| header as usize).eq(0..Header::ALL.len()));
    }
}
