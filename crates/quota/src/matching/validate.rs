//! Rejects malformed and oversized requests.

use super::readings::{self, READINGS_MAX};
use super::request::{
    ATTRIBUTES_MAX, CHARGES_MAX, COST_MAX, DESCRIPTORS_MAX, DOMAIN_BYTES_MAX, Descriptor, ENTRIES_MAX,
    Request, Subject,
};

use std::fmt;
use std::sync::Arc;

pub(super) fn check(request: &Request<'_>) -> Result<(), RequestError> {
    check_domain(request.domain)?;
    check_cost(request.cost, RequestPart::Request)?;
    match request.subject {
        Subject::Descriptors(descriptors) => check_descriptors(descriptors),
        Subject::Attributes(attributes) => check_attributes(attributes),
        Subject::Readings(entries) => check_readings(entries),
    }
}

fn check_readings(entries: &[(&str, &str)]) -> Result<(), RequestError> {
    if readings::count(entries) > READINGS_MAX { Err(RequestError::TooManyReadings) } else { Ok(()) }
}

fn check_domain(domain: &str) -> Result<(), RequestError> {
    match domain.len() {
        0 => Err(RequestError::EmptyDomain),
        1..=DOMAIN_BYTES_MAX => Ok(()),
        bytes => Err(RequestError::DomainTooLong { bytes }),
    }
}

fn check_cost(cost: i64, place: RequestPart) -> Result<(), RequestError> {
    if cost.unsigned_abs() > COST_MAX.unsigned_abs() {
        return Err(RequestError::CostTooLarge { place });
    }
    Ok(())
}

fn check_descriptors(descriptors: &[Descriptor<'_>]) -> Result<(), RequestError> {
    match descriptors.len() {
        0 => return Err(RequestError::NoDescriptors),
        1..=DESCRIPTORS_MAX => {}
        count => return Err(RequestError::TooManyDescriptors { count }),
    }
    for (index, descriptor) in descriptors.iter().enumerate() {
        let place = RequestPart::Descriptor(index);
        match descriptor.entries.len() {
            // With `skip_if_absent`, Envoy sends an empty descriptor for a client that omits a header.
            0..=ENTRIES_MAX => {}
            count => return Err(RequestError::TooManyEntries { place, count, max: ENTRIES_MAX }),
        }
        check_entries(descriptor.entries, place)?;
        descriptor.whole_request().map_or(Ok(()), check_readings)?;
        check_cost(descriptor.cost.unwrap_or(0), place)?;
    }
    Ok(())
}

fn check_attributes(attributes: &[(&str, &str)]) -> Result<(), RequestError> {
    let place = RequestPart::Attributes;
    match attributes.len() {
        0..=ATTRIBUTES_MAX => {}
        count => return Err(RequestError::TooManyEntries { place, count, max: ATTRIBUTES_MAX }),
    }
    check_entries(attributes, place)?;
    for (entry, (key, _)) in attributes.iter().enumerate() {
        if attributes.iter().take(entry).any(|(earlier, _)| earlier == key) {
            return Err(RequestError::DuplicateKey { place, entry });
        }
    }
    Ok(())
}

fn check_entries(entries: &[(&str, &str)], place: RequestPart) -> Result<(), RequestError> {
    if let Some(entry) = entries.iter().position(|(key, _)| key.is_empty()) {
        return Err(RequestError::EmptyKey { place, entry });
    }
    Ok(())
}

/// The part of a request that an error refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestPart {
    Request,
    Attributes,
    /// The descriptor with this index.
    Descriptor(usize),
}

impl RequestPart {
    /// The path of one entry, for error messages.
    fn entry(self, entry: usize) -> String {
        match self {
            Self::Descriptor(index) => format!("descriptors[{index}].entries[{entry}]"),
            Self::Attributes | Self::Request => format!("attributes[{entry}]"),
        }
    }
}

impl fmt::Display for RequestPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Request => f.write_str("the request"),
            Self::Attributes => f.write_str("attributes"),
            Self::Descriptor(index) => write!(f, "descriptors[{index}]"),
        }
    }
}

/// A caller's mistake that prevents a decision. Messages give the location and a hint, and never echo the
/// caller's values.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("domain is empty; name the domain of the policies to check")]
    EmptyDomain,
    #[error("domain has {bytes} bytes; at most {DOMAIN_BYTES_MAX} are possible")]
    DomainTooLong { bytes: usize },
    #[error("descriptors is empty; give at least one descriptor")]
    NoDescriptors,
    #[error("descriptors has {count} descriptors; at most {DESCRIPTORS_MAX} are possible in one request")]
    TooManyDescriptors { count: usize },
    #[error("{place} is empty; give at least one key and value")]
    NoEntries { place: RequestPart },
    #[error("{place} has {count} keys; at most {max} are possible")]
    TooManyEntries { place: RequestPart, count: usize, max: usize },
    #[error("{}.key is empty; give every value a key", place.entry(*entry))]
    EmptyKey { place: RequestPart, entry: usize },
    #[error("{}.key is there twice; give every key once", place.entry(*entry))]
    DuplicateKey {
        place: RequestPart,
        /// The index of the second occurrence.
        entry: usize,
    },
    #[error("the cost of {place} is out of range; it may be from -{max} to {max}", max = COST_MAX)]
    CostTooLarge { place: RequestPart },
    #[error("the request matches more than {CHARGES_MAX} policies; send fewer attributes or merge policies")]
    TooManyCharges,
    #[error("the request repeats too many cookies or query parameters; send each of them once")]
    TooManyReadings,
    #[error(transparent)]
    UnknownCost(Box<UnknownCost>),
}

/// The request names a cost that seems misspelt: no policy charges that name, and the cost that a matching
/// policy does charge is missing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "no policy of the domain charges the cost {unknown:?}, and `{policy}` charges `{name}`, which is missing; \
     correct the name, or send `{name}` too, which may be 0"
)]
pub struct UnknownCost {
    pub unknown: Box<str>,
    pub policy: Arc<str>,
    pub name: Arc<str>,
}
