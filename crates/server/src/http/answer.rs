//! The JSON body of a rate limit decision. This file writes the bytes itself, because serde would check each
//! byte of each field name for escapes, which takes a twentieth of a request's CPU time. A test checks that
//! the output equals serde's.

use quorate_quota::amount::Micros;
use quorate_quota::verdict::{Explanation, LimitVerdict, Verdict};
use schemars::JsonSchema;

/// A decision.
#[derive(JsonSchema)]
#[cfg_attr(test, derive(serde::Serialize))]
#[schemars(rename = "Answer")]
pub struct AnswerJson<'a> {
    /// After a report or a settlement: whether a check with a cost of 0 would pass now.
    pub allowed: bool,
    /// One for each matching limit.
    #[schemars(with = "Vec<LimitJson>")]
    #[cfg_attr(test, serde(serialize_with = "tests::limits"))]
    pub limits: &'a [LimitVerdict],
    /// `unknown` if the request may have been charged although it failed. Only an id makes its retry safe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<&'static str>,
    /// For an admission with `id` or `costs`: whether the region has a receipt of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remembered: Option<bool>,
    /// For `/v1/settle`, in this region.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receipt: Option<&'a str>,
    /// For an open estimate: it lapses after this time, unless it is settled or gets a sign of life.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_ms: Option<i64>,
    /// From `/v1/settle`. False if the receipt is forgotten, so that nothing has changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settled: Option<bool>,
    /// From `/v1/acquire`: the handle of the permits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<&'a str>,
    /// From `/v1/acquire`: the time until the permits expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<i64>,
    /// The shadow policies that would have denied it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub would_deny: Vec<&'a str>,
    /// The names in `costs` that no matching policy has.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub unknown_costs: &'a [String],
    /// If a policy with `explain` has denied the request: what its end user may be told.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub explanation: Option<ExplanationJson<'a>>,
}

/// Why a limit has denied a request.
#[derive(serde::Serialize, JsonSchema)]
#[schemars(rename = "Explanation")]
pub struct ExplanationJson<'a> {
    /// A sentence for end users, in the policy's `unit`.
    detail: &'a str,
    policy: &'a str,
    /// The whole tokens that the request needed of this limit.
    cost: u64,
    /// What it had left, with the credit behind it. Null in a pause, and if nothing counts it.
    remaining: Option<u64>,
}

impl<'a> From<&'a Explanation> for ExplanationJson<'a> {
    fn from(Explanation { policy, cost, remaining, detail }: &'a Explanation) -> Self {
        Self { detail, policy, cost: *cost, remaining: *remaining }
    }
}

/// One limit's part in a decision.
#[derive(JsonSchema)]
#[cfg_attr(test, derive(serde::Serialize))]
#[schemars(rename = "Limit")]
struct LimitJson<'a> {
    policy: &'a str,
    /// `strict`, `approximate`, `split`, `unlimited` or `exempt`.
    mode: &'static str,
    allowed: bool,
    /// The quota, the number of permits, or the larger of rate and burst. `None` if the policy is unlimited.
    limit: Option<u64>,
    /// The whole tokens that this region could get. 0 if Redis is unavailable and nothing counts them.
    remaining: Option<u64>,
    /// What the bucket has used in its window, if the policy counts usage.
    #[serde(skip_serializing_if = "Option::is_none")]
    used: Option<i64>,
    /// For a quota with `then` and for its credit: the part of the cost that this one has paid. Negative if
    /// tokens were returned to it. Absent unless the customer's top-ups add up to more than 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    paid: Option<i64>,
    /// The part of a refund that was dropped.
    #[serde(skip_serializing_if = "Option::is_none")]
    not_refunded: Option<u64>,
    /// The time until `remaining` grows.
    reset_ms: i64,
    /// The time until an unused token bucket or a quota has all of its limit again.
    #[serde(skip_serializing_if = "Option::is_none")]
    full_ms: Option<i64>,
    /// The time until the cost fits: 0 if it is allowed, and `None` if it never can.
    retry_after_ms: Option<i64>,
    /// `ok`, `shadow`, `over_limit`, `yielded`, `paused`, `suspended`, `no_lease`, `withheld`,
    /// `too_many_buckets` or `store_unavailable`.
    reason: &'static str,
}

impl<'a> AnswerJson<'a> {
    pub fn of(verdict: &'a Verdict, unknown_costs: &'a [String]) -> Self {
        let (allowed, limits) = (verdict.allowed, &verdict.limits[..]);
        let outcome = verdict.is_uncertain.then_some("unknown");
        let (remembered, receipt, open_ms, settled, lease, expires_ms) = Default::default();
        let explanation = verdict.explanation.as_deref().map(Into::into);
        Self {
            allowed,
            limits,
            outcome,
            remembered,
            receipt,
            open_ms,
            settled,
            lease,
            expires_ms,
            would_deny: verdict.would_deny(),
            unknown_costs,
            explanation,
        }
    }

    /// The approximate length of the JSON, in bytes.
    pub fn length(&self) -> usize {
        64 + self.limits.len() * 224 + self.receipt.map_or(0, str::len)
    }

    /// Writes the answer's fields and the closing brace.
    pub fn write_fields(&self, body: &mut JsonWriter) {
        body.flag(r#""allowed":"#, Some(self.allowed)).raw(r#","limits":["#);
        for (index, limit) in self.limits.iter().enumerate() {
            LimitJson::of(limit).write(body.raw(if index == 0 { "" } else { "," }));
        }
        body.raw("]")
            .unescaped(r#","outcome":"#, self.outcome)
            .flag(r#","remembered":"#, self.remembered)
            .unescaped(r#","receipt":"#, self.receipt)
            .number(r#","open_ms":"#, self.open_ms)
            .flag(r#","settled":"#, self.settled)
            .escaped(r#","lease":"#, self.lease)
            .number(r#","expires_ms":"#, self.expires_ms)
            .escaped(r#","would_deny":"#, Some(&self.would_deny).filter(|names| !names.is_empty()))
            .escaped(r#","unknown_costs":"#, Some(self.unknown_costs).filter(|names| !names.is_empty()))
            .escaped(r#","explanation":"#, self.explanation.as_ref())
            .raw("}");
    }
}

impl<'a> LimitJson<'a> {
    fn of(limit: &'a LimitVerdict) -> Self {
        Self {
            policy: &limit.policy,
            mode: limit.mode_name(),
            allowed: limit.allowed,
            limit: (!limit.unlimited).then_some(limit.limit),
            remaining: (!limit.unlimited).then_some(limit.remaining),
            used: limit.used,
            paid: limit.payment.map(|payment| payment.paid),
            not_refunded: Some(limit.not_refunded).filter(|tokens| *tokens > 0),
            reset_ms: limit.reset.ceil_millis(),
            full_ms: limit.until_full.map(Micros::ceil_millis),
            retry_after_ms: if limit.allowed { Some(0) } else { limit.retry_after.map(Micros::ceil_millis) },
            reason: limit.reason.name(),
        }
    }

    fn write(&self, body: &mut JsonWriter) {
        body.escaped(r#"{"policy":"#, Some(self.policy))
            .unescaped(r#","mode":"#, Some(self.mode))
            .flag(r#","allowed":"#, Some(self.allowed))
            .number_or_null(r#","limit":"#, self.limit)
            .number_or_null(r#","remaining":"#, self.remaining)
            .number(r#","used":"#, self.used)
            .number(r#","paid":"#, self.paid)
            .number(r#","not_refunded":"#, self.not_refunded)
            .number(r#","reset_ms":"#, Some(self.reset_ms))
            .number(r#","full_ms":"#, self.full_ms)
            .number_or_null(r#","retry_after_ms":"#, self.retry_after_ms)
            .unescaped(r#","reason":"#, Some(self.reason))
            .raw("}");
    }
}

/// A JSON body that is being written. Each method appends the text `before` and a value, or nothing if there
/// is no value.
pub struct JsonWriter(pub Vec<u8>);

impl JsonWriter {
    #[inline]
    pub fn raw(&mut self, text: &str) -> &mut Self {
        self.0.extend_from_slice(text.as_bytes());
        self
    }

    #[inline]
    pub fn flag(&mut self, before: &str, value: Option<bool>) -> &mut Self {
        let Some(value) = value else { return self };
        self.raw(before).raw(if value { "true" } else { "false" })
    }

    #[inline]
    pub fn number(&mut self, before: &str, value: Option<impl itoa::Integer>) -> &mut Self {
        let Some(value) = value else { return self };
        self.raw(before).raw(itoa::Buffer::new().format(value))
    }

    #[inline]
    fn number_or_null(&mut self, before: &str, value: Option<impl itoa::Integer>) -> &mut Self {
        if value.is_some() { self.number(before, value) } else { self.raw(before).raw("null") }
    }

    /// Appends a string that needs no escapes. Use it only for the daemon's own text.
    #[inline]
    pub fn unescaped(&mut self, before: &str, value: Option<&str>) -> &mut Self {
        let Some(value) = value else { return self };
        self.raw(before).raw("\"").raw(value).raw("\"")
    }

    pub fn escaped(&mut self, before: &str, value: Option<impl serde::Serialize>) -> &mut Self {
        if let Some(value) = value {
            // Serializing strings to memory cannot fail.
            let _ = serde_json::to_writer(&mut self.raw(before).0, &value);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn limits<S: serde::Serializer>(
        all: &[LimitVerdict],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(all.iter().map(LimitJson::of))
    }

    #[test]
    fn an_answer_is_what_serde_would_write() {
        let (names, verdict) = (["a\"b".to_owned(), "ü\n".to_owned()], Verdict::default());
        let full = AnswerJson {
            outcome: Some("unknown"),
            remembered: Some(false),
            receipt: Some("AQ-_"),
            settled: Some(true),
            lease: Some("a\\b"),
            expires_ms: Some(-1),
            would_deny: vec!["a\"b"],
            explanation: Some(ExplanationJson { detail: "\"€\"", policy: "p", cost: 3, remaining: None }),
            ..AnswerJson::of(&verdict, &names)
        };
        for answer in [AnswerJson::of(&verdict, &[]), full] {
            let mut body = JsonWriter("{".into());
            answer.write_fields(&mut body);
            assert_eq!(String::from_utf8(body.0).unwrap(), serde_json::to_string(&answer).unwrap());
        }
    }

    #[test]
    fn a_limit_is_what_serde_would_write() {
        for number in [None, Some(7_u32)] {
            let (unsigned, signed) = (number.map(u64::from), number.map(|number| -i64::from(number)));
            let limit = LimitJson {
                policy: "a\"\u{1}",
                mode: "strict",
                allowed: number.is_some(),
                limit: unsigned,
                remaining: unsigned.map(|_| u64::MAX),
                used: signed,
                paid: signed,
                not_refunded: unsigned.map(|number| number + 1),
                reset_ms: 3,
                full_ms: signed.map(i64::abs),
                retry_after_ms: signed.map(|_| 0),
                reason: "ok",
            };
            let mut body = JsonWriter(Vec::new());
            limit.write(&mut body);
            assert_eq!(String::from_utf8(body.0).unwrap(), serde_json::to_string(&limit).unwrap());
        }
    }
}
