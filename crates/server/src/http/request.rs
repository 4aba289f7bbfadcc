//! Parses JSON request bodies and passes them to the limiter. Errors carry a JSON pointer.

use super::response::permit_problem;
use crate::json::{Object, WholeNumber};
use crate::problem::{Problem, child, push_escaped};
use http::StatusCode;
use quorate_limiter::Decide;
use quorate_limiter::calls::{
    Answer, Call, CallBuckets, CallError, MatchError, Operation, PausedLimit, ReceiptWanted,
};
use quorate_limiter::receipt::{ActualCosts, SettleError, Settlement};
use quorate_quota::amount::{Micros, QUOTA_MAX};
use quorate_quota::matching::{
    ATTRIBUTES_MAX, Audience, CHARGES_MAX, DESCRIPTORS_MAX, DOMAIN_BYTES_MAX, Descriptor, ENTRIES_MAX,
    PolicyReason, Request, RequestError, RequestPart, Subject,
};
use schemars::{JsonSchema, Schema};
use serde::de::{self, Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::{Value, json};
use serde_path_to_error::{Path, Segment};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::marker::PhantomData;
use std::pin::pin;

/// The largest cost or refund of one request.
const COST_MAX: i64 = QUOTA_MAX;
const ID_BYTES_MAX: usize = 255;

/// Parses a JSON object. On failure, a second, slower pass locates the error.
pub fn parse<'b, T: Deserialize<'b>>(bytes: &'b [u8]) -> Result<T, Problem> {
    serde_json::from_slice(bytes).map(|Object(body)| body).map_err(|error| {
        let mut json = serde_json::Deserializer::from_slice(bytes);
        let read: Result<Object<T>, _> = serde_path_to_error::deserialize(&mut json);
        match read {
            Err(again) => Problem::at(pointer(again.path()), again.inner().to_string()),
            // The object is valid, but has trailing data.
            Ok(_) => Problem::at("#", error.to_string()),
        }
    })
}

/// The first value of the parameter `name` in a URL's query string.
pub fn query_value<'q>(query: Option<&'q str>, name: &str) -> Option<&'q str> {
    query?.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// Reads the query parameter `receipt`, which says whether an admitted request gets a receipt for settling
/// its cost later.
pub fn receipt_wanted(query: Option<&str>) -> Result<ReceiptWanted, Problem> {
    match query_value(query, "receipt") {
        None | Some("always") => Ok(ReceiptWanted::Always),
        Some("named_costs") => Ok(ReceiptWanted::ForNamedCosts),
        Some("never") => Ok(ReceiptWanted::Never),
        Some(_) => Err(Problem::new(
            StatusCode::BAD_REQUEST,
            "`receipt` in the query is unknown; use always, named_costs or never",
        )),
    }
}

/// The body of `/v1/check`, `/v1/report` and `/v1/acquire`. It has either `attributes` or `descriptors`.
#[derive(serde::Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Charge", transform = subject_schema)]
pub struct DecisionBody<'a> {
    /// The domain of the policies to check. Its length counts in bytes.
    #[serde(borrow)]
    #[schemars(with = "String")]
    domain: Option<Text<'a>>,
    /// Each policy picks the keys that it matches.
    #[serde(borrow)]
    #[schemars(with = "Option<BTreeMap<String, String>>")]
    attributes: Option<Attributes<'a>>,
    /// Each is matched as Envoy's are: with all of its entries, in their order.
    #[serde(borrow)]
    #[schemars(with = "Option<Vec<Vec<DescriptorEntry>>>")]
    descriptors: Option<Descriptors<'a>>,
    /// 1 by default, but 0 in a report with `costs`. 0 asks without spending, and a negative cost is a
    /// refund.
    #[schemars(with = "Option<i64>", range(min = -COST_MAX, max = COST_MAX))]
    cost: Option<Cost>,
    /// What the policies that name a `cost` charge. One whose name is left out charges nothing.
    #[serde(borrow)]
    #[schemars(with = "Option<BTreeMap<String, i64>>")]
    #[schemars(extend("maxProperties" = CHARGES_MAX, "additionalProperties" = cost_schema(-COST_MAX)))]
    costs: Option<OrderedMap<'a, Cost>>,
    /// Makes a retry safe. It is unique for its domain and endpoint, and its length counts in bytes.
    #[serde(borrow)]
    #[schemars(with = "Option<String>", length(min = 1, max = ID_BYTES_MAX))]
    id: Option<Text<'a>>,
    /// For a check or an acquisition: the cost is an estimate. It is given back unless it is settled.
    estimate: Option<bool>,
    /// For a report: how long ago the usage was. It is billed in the window of that time, unless that is
    /// final.
    #[schemars(with = "Option<i64>", range(min = 0, max = AGE_MS_MAX))]
    age_ms: Option<WholeNumber>,
}

/// The largest `age_ms`: how long ago the usage in a report may have happened.
const AGE_MS_MAX: i64 = quorate_quota::estimates::SETTLE_WITHIN.0 / 1_000;

impl DecisionBody<'_> {
    pub fn domain(&self) -> &str {
        self.domain.as_ref().map_or("", Text::as_str)
    }

    pub async fn decide<D: Decide>(
        &self,
        decide: &D,
        operation: Operation,
        receipt: ReceiptWanted,
    ) -> Result<Answer, Problem> {
        let (domain, cost, costs) = (self.domain(), self.cost(operation)?, self.named_costs(operation)?);
        let call = self.call(Call { operation, costs: costs.as_deref(), receipt, ..Call::CHECK }, cost)?;
        let (mut entries, mut descriptors) = (Vec::new(), Vec::new());
        let subject = subject(domain, (&self.attributes, &self.descriptors), &mut entries, &mut descriptors)?;
        let request = Request { domain, subject, cost };
        // Pinned in place, because `await` would copy this large future.
        pin!(decide.call(&request, call)).await.map_err(|error| match &error {
            CallError::Request(invalid) => invalid_request(invalid),
            CallError::Conflict(_) => Problem::new(StatusCode::CONFLICT, error.to_string()),
            CallError::Permits(error) => permit_problem(error),
        })
    }

    /// Says why each policy applies or not. The body must be valid for a check or a report.
    pub fn explain(&self, decide: &impl Decide, audience: Audience) -> Result<Vec<PolicyReason>, Problem> {
        let operation = if self.age_ms.is_some() { Operation::Report } else { Operation::Check };
        let (cost, costs) = (self.cost(operation)?, self.named_costs(operation)?);
        self.call(Call { operation, costs: costs.as_deref(), ..Call::CHECK }, cost)?;
        self.without_cost(|request| decide.explain(request, audience))?
            .map_err(|error| match_error_problem(&error))
    }

    /// The buckets that the request would charge. Empty if the request is invalid.
    pub fn buckets(&self, decide: &impl Decide) -> CallBuckets {
        self.without_cost(|request| decide.buckets(request)).unwrap_or_default()
    }

    /// Calls `ask` with the part of the request that policies match on, without its cost.
    fn without_cost<T>(&self, ask: impl FnOnce(&Request<'_>) -> T) -> Result<T, Problem> {
        let (domain, mut entries, mut descriptors) = (self.domain(), Vec::new(), Vec::new());
        let subject = subject(domain, (&self.attributes, &self.descriptors), &mut entries, &mut descriptors)?;
        Ok(ask(&Request { domain, subject, cost: 0 }))
    }

    fn named_costs(&self, operation: Operation) -> Result<Option<Vec<(&str, i64)>>, Problem> {
        let least = if operation == Operation::Acquire { 0 } else { -COST_MAX };
        self.costs.as_ref().map(|costs| named_costs(costs, least)).transpose()
    }

    /// Completes `call` with the body's `id`, `estimate` and `age_ms`, if those are valid for it and its
    /// `cost`.
    fn call<'c>(&'c self, mut call: Call<'c>, cost: i64) -> Result<Call<'c>, Problem> {
        call.id = self.id.as_ref().map(Text::as_str);
        if call.id.is_some_and(|id| !(1..=ID_BYTES_MAX).contains(&id.len())) {
            let error = format!("is empty or too long; use 1 to {ID_BYTES_MAX} bytes, such as a UUID");
            return Err(Problem::at("#/id", error));
        }
        if self.estimate.is_some() || self.age_ms.is_some() {
            self.read_estimate_and_age(&mut call, cost)?;
        }
        Ok(call)
    }

    /// Validates two fields of the body and copies them into `call`. `estimate` says that the cost is a
    /// forecast, and `age_ms` that the reported usage lies in the past.
    #[cold]
    fn read_estimate_and_age(&self, call: &mut Call<'_>, cost: i64) -> Result<(), Problem> {
        let is_report = call.operation == Operation::Report;
        if self.estimate == Some(true) {
            let costs = call.costs.unwrap_or_default().iter().map(|(_, cost)| *cost);
            if is_report || costs.chain([cost]).any(|cost| cost < 0) {
                return Err(Problem::at(
                    "#/estimate",
                    "is for what a check will cost; leave it out of a report or a refund",
                ));
            }
            call.receipt = ReceiptWanted::ForEstimate;
        }
        call.age = match self.age_ms {
            None => Micros::ZERO,
            Some(_) if !is_report => {
                return Err(Problem::at("#/age_ms", "is for past usage; send that to /v1/report"));
            }
            Some(WholeNumber(age @ 0..=AGE_MS_MAX)) => Micros::millis(age),
            Some(_) => {
                let error = format!(
                    "is out of range; it may be from 0 to {AGE_MS_MAX}, so leave it out for older usage"
                );
                return Err(Problem::at("#/age_ms", error));
            }
        };
        Ok(())
    }

    /// The plain cost, which is charged by the policies that do not charge one of the named `costs`. It
    /// defaults to 1. In a report with named costs it defaults to 0, so that the request is not counted
    /// twice.
    fn cost(&self, operation: Operation) -> Result<i64, Problem> {
        match &self.cost {
            None if operation == Operation::Report && self.costs.is_some() => Ok(0),
            None => Ok(1),
            Some(Cost(WholeNumber(..1))) if operation == Operation::Acquire => {
                Err(Problem::at("#/cost", "is less than 1; say how many permits to take"))
            }
            Some(cost) => cost.tokens(-COST_MAX).map_err(|error| Problem::at("#/cost", error)),
        }
    }
}

type Attributes<'a> = OrderedMap<'a, Text<'a>>;
type Descriptors<'a> = Vec<Vec<Object<DescriptorEntry<'a>>>>;

/// Adds to a body's JSON Schema the rules that [`subject`] enforces for `domain`, `attributes` and
/// `descriptors`.
fn subject_schema(body: &mut Schema) {
    let attributes =
        json!({ "minProperties": 1, "maxProperties": ATTRIBUTES_MAX, "propertyNames": { "minLength": 1 } });
    // With `oneOf` in place of `if`, client generators would drop the fields.
    let one_of_both = json!({
        "if": { "required": ["descriptors"], "properties": { "descriptors": { "type": "array" } } },
        "then": { "properties": { "attributes": { "type": "null" } } },
        "else": { "required": ["attributes"], "properties": { "attributes": { "type": "object" } } },
    });
    let rules = [
        ("/properties/domain", json!({ "minLength": 1, "maxLength": DOMAIN_BYTES_MAX })),
        ("/properties/attributes", attributes),
        ("/properties/descriptors", json!({ "minItems": 1, "maxItems": DESCRIPTORS_MAX })),
        ("/properties/descriptors/items", json!({ "minItems": 1, "maxItems": ENTRIES_MAX })),
        ("", one_of_both),
    ];
    for (place, rules) in rules {
        if let (Some(Value::Object(schema)), Value::Object(rules)) = (body.pointer_mut(place), rules) {
            schema.extend(rules);
        }
    }
}

/// The part of a body that policies match on. The result borrows from the buffers `entries` and
/// `descriptors`, which start empty.
#[inline]
fn subject<'s, 'b: 's>(
    domain: &str,
    sent: (&'b Option<Attributes<'_>>, &'b Option<Descriptors<'_>>),
    entries: &'s mut Vec<(&'b str, &'b str)>,
    descriptors: &'s mut Vec<Descriptor<'s>>,
) -> Result<Subject<'s>, Problem> {
    let invalid = match sent {
        (Some(OrderedMap(none)), None) if none.is_empty() && !domain.is_empty() => {
            RequestError::NoEntries { place: RequestPart::Attributes }
        }
        (Some(OrderedMap(attributes)), None) => {
            *entries = attributes.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
            return Ok(Subject::Attributes(entries));
        }
        (None, Some(wire)) if wire.iter().any(Vec::is_empty) && !domain.is_empty() => {
            let index = wire.iter().take_while(|entries| !entries.is_empty()).count();
            RequestError::NoEntries { place: RequestPart::Descriptor(index) }
        }
        (None, Some(wire)) => {
            *entries = wire.iter().flatten().map(|Object(e)| (e.key.as_str(), e.value.as_str())).collect();
            let mut rest = &entries[..];
            let descriptor = |own: &Vec<Object<DescriptorEntry<'_>>>| {
                let (entries, others) = rest.split_at_checked(own.len()).unwrap_or_default();
                rest = others;
                Descriptor { entries, cost: None, limit: None }
            };
            *descriptors = wire.iter().map(descriptor).collect();
            return Ok(Subject::Descriptors(descriptors));
        }
        (Some(_), Some(_)) => {
            return Err(Problem::at("#/attributes", "stands beside `descriptors`; send one of them"));
        }
        (None, None) if domain.is_empty() => RequestError::EmptyDomain,
        (None, None) => RequestError::NoDescriptors,
    };
    Err(invalid_request(&invalid))
}

fn invalid_request(error: &RequestError) -> Problem {
    Problem::at(error_pointer(error), error.to_string())
}

/// The body of `/v1/pause`. It has either `attributes` or `descriptors`, as a check of the buckets would.
#[derive(serde::Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Pause", transform = subject_schema)]
pub struct PauseBody<'a> {
    /// The domain of the policies. Its length counts in bytes.
    #[serde(borrow)]
    #[schemars(with = "String")]
    domain: Option<Text<'a>>,
    #[serde(borrow)]
    #[schemars(with = "Option<BTreeMap<String, String>>")]
    attributes: Option<Attributes<'a>>,
    #[serde(borrow)]
    #[schemars(with = "Option<Vec<Vec<DescriptorEntry>>>")]
    descriptors: Option<Descriptors<'a>>,
    /// Each policy cuts it to its `pause_max`.
    #[schemars(with = "i64", range(min = 1, max = PAUSE_MS_MAX))]
    for_ms: WholeNumber,
}

/// The longest time for which a caller may ask to block a bucket, over 30 years. The bound is generous
/// because a caller may pass on any delay that its upstream provider has demanded.
const PAUSE_MS_MAX: i64 = 1_000_000_000_000;

impl PauseBody<'_> {
    pub fn pause(&self, decide: &impl Decide) -> Result<Vec<PausedLimit>, Problem> {
        let (domain, WholeNumber(millis)) = (self.domain.as_ref().map_or("", Text::as_str), &self.for_ms);
        if *millis < 1 {
            return Err(Problem::at("#/for_ms", "is less than 1; `quorate bucket reset` ends a pause"));
        }
        if *millis > PAUSE_MS_MAX {
            return Err(Problem::at("#/for_ms", "is over 30 years; send a duration, and not a time"));
        }
        let (mut entries, mut descriptors) = (Vec::new(), Vec::new());
        let subject = subject(domain, (&self.attributes, &self.descriptors), &mut entries, &mut descriptors)?;
        let length = Micros::millis(*millis);
        decide
            .pause(&Request { domain, subject, cost: 0 }, length)
            .map_err(|error| match_error_problem(&error))
    }
}

/// Converts the failure to match a request against the policies to an error response.
fn match_error_problem(error: &MatchError) -> Problem {
    match error {
        MatchError::Request(invalid) => invalid_request(invalid),
        MatchError::Undecided => Problem::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}

/// What an admitted request has cost. In a settlement, whatever is left out keeps its estimate.
#[derive(serde::Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Settlement")]
pub struct SettleBody<'a> {
    /// From the answer that admitted the request.
    #[serde(borrow)]
    #[schemars(with = "String")]
    receipt: Text<'a>,
    /// Replaces what was charged as `cost`.
    #[schemars(with = "Option<i64>", range(min = 0, max = COST_MAX))]
    cost: Option<Cost>,
    #[serde(borrow)]
    #[schemars(with = "Option<BTreeMap<String, i64>>")]
    #[schemars(extend("maxProperties" = CHARGES_MAX, "additionalProperties" = cost_schema(0)))]
    costs: Option<OrderedMap<'a, Cost>>,
}

impl SettleBody<'_> {
    pub async fn settle<D: Decide>(&self, decide: &D) -> Result<Settlement, Problem> {
        let (cost, costs) = (self.plain_cost()?, self.named_costs()?);
        decide
            .settle(self.receipt.as_str(), ActualCosts { cost, costs: &costs })
            .await
            .map_err(settle_error_problem)
    }

    pub async fn keep_open<D: Decide>(&self, decide: &D) -> Result<Micros, Problem> {
        let (cost, costs) = (self.plain_cost()?, self.named_costs()?);
        decide
            .keep_open(self.receipt.as_str(), ActualCosts { cost, costs: &costs })
            .await
            .map_err(settle_error_problem)
    }

    pub fn buckets(&self, decide: &impl Decide) -> CallBuckets {
        decide.buckets_of_receipt(self.receipt.as_str())
    }

    fn plain_cost(&self) -> Result<Option<i64>, Problem> {
        self.cost
            .as_ref()
            .map(|cost| cost.tokens(0))
            .transpose()
            .map_err(|error| Problem::at("#/cost", error))
    }

    fn named_costs(&self) -> Result<Vec<(&str, i64)>, Problem> {
        Ok(self.costs.as_ref().map(|costs| named_costs(costs, 0)).transpose()?.unwrap_or_default())
    }
}

/// Converts a failed settlement to an error response.
fn settle_error_problem(error: SettleError) -> Problem {
    let status = match error {
        SettleError::Malformed => return Problem::at("#/receipt", error.to_string()),
        SettleError::Costs(invalid) => return invalid_request(&invalid),
        SettleError::Unnamed => return Problem::at("#/cost", error.to_string()),
        SettleError::OtherRegion { .. } => StatusCode::MISDIRECTED_REQUEST,
        SettleError::OtherCosts => StatusCode::CONFLICT,
        SettleError::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
    };
    Problem::new(status, error.to_string())
}

fn cost_schema(least: i64) -> Value {
    json!({ "type": "integer", "format": "int64", "minimum": least, "maximum": COST_MAX })
}

/// Validates the body's `costs`, and returns each name with its tokens. No cost may be below `least`.
fn named_costs<'m>(
    OrderedMap(members): &'m OrderedMap<'_, Cost>,
    least: i64,
) -> Result<Vec<(&'m str, i64)>, Problem> {
    if members.len() > CHARGES_MAX {
        return Err(Problem::at(
            "#/costs",
            format!("has {} names; at most {CHARGES_MAX} are possible", members.len()),
        ));
    }
    let mut costs: Vec<(&str, i64)> = Vec::with_capacity(members.len());
    for (name, cost) in members {
        let problem = |error: String| Problem::at(child("#/costs".into(), name.as_str()), error);
        if costs.iter().any(|(earlier, _)| *earlier == name.as_str()) {
            return Err(problem("is there twice; give every cost once".to_owned()));
        }
        costs.push((name.as_str(), cost.tokens(least).map_err(problem)?));
    }
    Ok(costs)
}

#[derive(serde::Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Entry")]
struct DescriptorEntry<'a> {
    #[serde(borrow)]
    #[schemars(with = "String", length(min = 1))]
    key: Text<'a>,
    #[serde(borrow)]
    #[schemars(with = "String")]
    value: Text<'a>,
}

/// The body of `/v1/renew` and `/v1/release`.
#[derive(serde::Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Handle")]
pub struct PermitBody<'a> {
    /// The handle from `/v1/acquire`.
    #[serde(borrow)]
    #[schemars(with = "String")]
    pub lease: Text<'a>,
}

impl PermitBody<'_> {
    pub async fn release(&self, decide: &impl Decide) -> Result<(), Problem> {
        decide.release(self.lease.as_str()).await.map_err(|error| permit_problem(&error))
    }
}

/// The JSON pointer to the invalid part of the body.
fn error_pointer(error: &RequestError) -> String {
    let of = |place: &RequestPart| match place {
        RequestPart::Request => "#".to_owned(),
        RequestPart::Attributes => "#/attributes".to_owned(),
        RequestPart::Descriptor(index) => format!("#/descriptors/{index}"),
    };
    match error {
        RequestError::EmptyDomain | RequestError::DomainTooLong { .. } => "#/domain".into(),
        RequestError::NoDescriptors | RequestError::TooManyDescriptors { .. } => "#/descriptors".into(),
        RequestError::CostTooLarge { .. } => "#/cost".into(),
        RequestError::NoEntries { place } | RequestError::TooManyEntries { place, .. } => of(place),
        RequestError::EmptyKey { place, entry } | RequestError::DuplicateKey { place, entry } => {
            match place {
                RequestPart::Descriptor(index) => format!("#/descriptors/{index}/{entry}/key"),
                // Members of an object have no index.
                RequestPart::Attributes | RequestPart::Request => of(place),
            }
        }
        RequestError::TooManyCharges | RequestError::TooManyReadings => "#".into(),
        RequestError::UnknownCost(_) => "#/costs".into(),
    }
}

/// A cost in tokens as the caller sent it, before its range is checked.
#[derive(serde::Deserialize)]
#[serde(transparent)]
struct Cost(WholeNumber);

impl Cost {
    fn tokens(&self, least: i64) -> Result<i64, String> {
        let Self(WholeNumber(cost)) = *self;
        (least..=COST_MAX)
            .contains(&cost)
            .then_some(cost)
            .ok_or_else(|| format!("is out of range; it may be from {least} to {COST_MAX}"))
    }
}

/// A JSON object's members in the order in which they were sent. Duplicate keys are kept, so that they can be
/// rejected.
pub struct OrderedMap<'a, T>(pub Vec<(Text<'a>, T)>);

/// A type that can be the value of an [`OrderedMap`].
pub trait MapValue {
    /// How an error message describes a map of such values.
    const MAP: &'static str;
}

impl MapValue for Text<'_> {
    const MAP: &'static str = "an object of strings";
}

impl MapValue for Cost {
    const MAP: &'static str = "an object of whole numbers";
}

impl<'de: 'a, 'a, T: MapValue + Deserialize<'de>> Deserialize<'de> for OrderedMap<'a, T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Pairs<'a, T>(PhantomData<(Text<'a>, T)>);
        impl<'de: 'a, 'a, T: MapValue + Deserialize<'de>> Visitor<'de> for Pairs<'a, T> {
            type Value = OrderedMap<'a, T>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(T::MAP)
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut pairs = Vec::new();
                while let Some(pair) = map.next_entry()? {
                    pairs.push(pair);
                }
                Ok(OrderedMap(pairs))
            }
        }
        deserializer.deserialize_map(Pairs(PhantomData))
    }
}

/// A string: borrowed from the body unless it has escapes.
pub struct Text<'a>(Cow<'a, str>);

impl Text<'_> {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Text<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Str;
        impl<'de> Visitor<'de> for Str {
            type Value = Text<'de>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }
            fn visit_borrowed_str<E: de::Error>(self, text: &'de str) -> Result<Self::Value, E> {
                Ok(Text(Cow::Borrowed(text)))
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
                Ok(Text(Cow::Owned(text.to_owned())))
            }
        }
        deserializer.deserialize_str(Str)
    }
}

/// Converts serde's path of an error to a JSON pointer in URI fragment form (RFC 6901, section 6).
fn pointer(path: &Path) -> String {
    let mut out = String::from("#");
    for segment in path {
        out.push('/');
        match segment {
            Segment::Seq { index } => drop(write!(out, "{index}")),
            Segment::Map { key } | Segment::Enum { variant: key } => push_escaped(&mut out, key),
            Segment::Unknown => {
                out.pop();
            }
        }
    }
    out
}
