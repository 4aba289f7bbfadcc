//! Parses JSON request bodies and passes them to the limiter. Errors carry a JSON pointer.

use crate::limiter::Decide;
use crate::limiter::permits::PermitHandle;
use crate::quota::amount::Tokens;
use crate::quota::matching::{Descriptor, Request, RequestError, RequestPart, Subject};
use crate::quota::verdict::Verdict;
use crate::server::problem::Problem;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserialize, Deserializer, MapAccess, Visitor};
use serde_path_to_error::{Path, Segment};
use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::marker::PhantomData;

/// The largest cost or refund of one request.
const COST_MAX: i64 = 1 << 31;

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

/// The limiter operation that an endpoint calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Check,
    Report,
    Acquire,
}

impl Operation {
    async fn run<D: Decide>(
        self,
        decide: &D,
        request: &Request<'_>,
    ) -> Result<(Verdict, Option<PermitHandle>), RequestError> {
        match self {
            Self::Check => Ok((decide.check(request, None).await?, None)),
            Self::Report => Ok((Box::pin(decide.report(request)).await?, None)),
            Self::Acquire => Box::pin(decide.acquire(request)).await,
        }
    }
}

/// The body of `/v1/check`, `/v1/report` and `/v1/acquire`.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DecisionBody<'a> {
    #[serde(borrow)]
    domain: Option<Text<'a>>,
    #[serde(borrow)]
    attributes: Option<Attributes<'a>>,
    #[serde(borrow)]
    descriptors: Option<Vec<Vec<Object<Entry<'a>>>>>,
    pub cost: Option<Cost>,
}

impl DecisionBody<'_> {
    pub fn domain(&self) -> &str {
        self.domain.as_ref().map_or("", Text::as_str)
    }

    pub async fn decide<D: Decide>(
        &self,
        decide: &D,
        operation: Operation,
    ) -> Result<(Verdict, Option<PermitHandle>), Problem> {
        let domain = self.domain();
        let cost = self.cost.as_ref().map_or(1, |cost| cost.0);
        if !(-COST_MAX..=COST_MAX).contains(&cost) {
            let error = format!("is out of range; it may be from -{COST_MAX} to {COST_MAX}");
            return Err(Problem::at("#/cost", error));
        }
        let cost = Tokens::whole(cost);
        let checked = match (&self.attributes, &self.descriptors) {
            (Some(Attributes(none)), None) if none.is_empty() && !domain.is_empty() => {
                Err(RequestError::NoEntries { place: RequestPart::Attributes })
            }
            (Some(Attributes(attributes)), None) => {
                let attributes: Vec<_> = attributes.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
                let request = Request { domain, subject: Subject::Attributes(&attributes), cost };
                operation.run(decide, &request).await
            }
            (None, Some(wire)) if wire.iter().any(Vec::is_empty) && !domain.is_empty() => {
                let index = wire.iter().take_while(|entries| !entries.is_empty()).count();
                Err(RequestError::NoEntries { place: RequestPart::Descriptor(index) })
            }
            (None, Some(wire)) => {
                let entries: Vec<_> =
                    wire.iter().flatten().map(|Object(e)| (e.key.as_str(), e.value.as_str())).collect();
                let mut rest = &entries[..];
                let descriptor = |own: &Vec<Object<Entry<'_>>>| {
                    let (entries, others) = rest.split_at_checked(own.len()).unwrap_or_default();
                    rest = others;
                    Descriptor { entries, cost: None, limit: None }
                };
                let descriptors: Vec<_> = wire.iter().map(descriptor).collect();
                let request = Request { domain, subject: Subject::Descriptors(&descriptors), cost };
                operation.run(decide, &request).await
            }
            (Some(_), Some(_)) => {
                return Err(Problem::at("#/attributes", "stands beside `descriptors`; send one of them"));
            }
            (None, None) if domain.is_empty() => Err(RequestError::EmptyDomain),
            (None, None) => Err(RequestError::NoDescriptors),
        };
        checked.map_err(|error| Problem::at(error_pointer(&error), error.to_string()))
    }
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry<'a> {
    #[serde(borrow)]
    key: Text<'a>,
    #[serde(borrow)]
    value: Text<'a>,
}

/// The body of `/v1/renew` and `/v1/release`. `lease` is the permit handle.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PermitBody<'a> {
    #[serde(borrow)]
    pub lease: Text<'a>,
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
        RequestError::TooManyCharges => "#".into(),
    }
}

/// Accepts only a JSON object. By default serde also reads a struct from an array of its values.
struct Object<T>(T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Members<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for Members<T> {
            type Value = Object<T>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map)).map(Object)
            }
        }
        deserializer.deserialize_map(Members(PhantomData))
    }
}

/// A cost whose range is not checked yet.
pub struct Cost(pub i64);

impl<'de> Deserialize<'de> for Cost {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Whole;
        impl Visitor<'_> for Whole {
            type Value = Cost;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a whole number")
            }
            fn visit_i64<E: de::Error>(self, cost: i64) -> Result<Self::Value, E> {
                Ok(Cost(cost))
            }
            fn visit_u64<E: de::Error>(self, cost: u64) -> Result<Self::Value, E> {
                Ok(Cost(i64::try_from(cost).unwrap_or(i64::MAX)))
            }
        }
        deserializer.deserialize_i64(Whole)
    }
}

/// A flat map in the order sent. It keeps duplicate keys, so that the limiter can reject them.
struct Attributes<'a>(Vec<(Text<'a>, Text<'a>)>);

impl<'de: 'a, 'a> Deserialize<'de> for Attributes<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Pairs;
        impl<'de> Visitor<'de> for Pairs {
            type Value = Attributes<'de>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object of strings")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut pairs = Vec::new();
                while let Some(pair) = map.next_entry()? {
                    pairs.push(pair);
                }
                Ok(Attributes(pairs))
            }
        }
        deserializer.deserialize_map(Pairs)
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

/// A JSON pointer as a URI fragment (RFC 6901, section 6).
fn pointer(path: &Path) -> String {
    let mut out = String::from("#");
    for segment in path {
        out.push('/');
        match segment {
            Segment::Seq { index } => drop(write!(out, "{index}")),
            Segment::Map { key } | Segment::Enum { variant: key } => {
                for byte in key.bytes() {
                    match byte {
                        b'~' => out.push_str("~0"),
                        b'/' => out.push_str("~1"),
                        b'-' | b'.' | b'_' => out.push(char::from(byte)),
                        _ if byte.is_ascii_alphanumeric() => out.push(char::from(byte)),
                        _ => drop(write!(out, "%{byte:02X}")),
                    }
                }
            }
            Segment::Unknown => {
                out.pop();
            }
        }
    }
    out
}
