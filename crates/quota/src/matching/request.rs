//! A caller's request, its size limits, and the charges that matching derives from it.

use super::readings;
use crate::amount::{QUOTA_MAX, Tokens};
use crate::bucket::BucketId;
use crate::limit::TokenBucket;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// The most descriptors in one request. Envoy sends one for each of a route's rules that the client meets.
pub const DESCRIPTORS_MAX: usize = 1_024;
/// The most entries in one descriptor, and the most keys in one policy's `match`.
pub const ENTRIES_MAX: usize = 160;
/// The most attributes in one request.
pub const ATTRIBUTES_MAX: usize = 64;
/// The longest domain name.
pub const DOMAIN_BYTES_MAX: usize = 1_024;
/// The most limits that one request may be charged against.
pub const CHARGES_MAX: usize = 64;
/// The largest cost or refund of one request. It exceeds every limit, including its overshoot.
pub const COST_MAX: i64 = 2 * QUOTA_MAX + 1;
/// Marks a descriptor whose other entries are all the attributes that a proxy knows of a request. It must be
/// the descriptor's first entry.
pub const WHOLE_REQUEST: (&str, &str) = ("quorate", "request");

/// A caller's request for a decision.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The namespace of the descriptors or attributes.
    pub domain: &'a str,
    pub subject: Subject<'a>,
    /// The cost in whole tokens at each limit, unless a descriptor overrides it. Zero checks without
    /// spending, and a negative cost is a refund.
    pub cost: i64,
}

impl<'a> Request<'a> {
    /// The request's values for `key`, beginning with those in the descriptor with this index.
    pub fn values_of<'k>(
        &self,
        key: &'k str,
        descriptor: usize,
    ) -> impl Iterator<Item = &'a str> + use<'a, 'k> {
        let (own, descriptors): (&[_], &[Descriptor<'a>]) = match self.subject {
            Subject::Attributes(entries) | Subject::Readings(entries) => (entries, &[]),
            Subject::Descriptors(all) => (all.get(descriptor).map_or(&[], |own| own.entries), all),
        };
        let others = descriptors.iter().flat_map(|other| other.entries);
        own.iter().chain(others).filter(move |entry| entry.0 == key).map(|entry| entry.1)
    }

    /// The keys and values of the attributes, or of the descriptor with this index. If they are ambiguous,
    /// returns the first interpretation that `is_meant` accepts.
    pub fn entries(
        &self,
        descriptor: usize,
        is_meant: impl Fn(&[(&'a str, &'a str)]) -> bool,
    ) -> Cow<'a, [(&'a str, &'a str)]> {
        let entries = match self.subject {
            Subject::Attributes(entries) => return entries.into(),
            Subject::Readings(entries) => entries,
            Subject::Descriptors(all) => {
                match all.get(descriptor).map(|own| (own.whole_request(), own.entries)) {
                    Some((Some(entries), _)) => entries,
                    own => return own.map_or(&[][..], |(_, entries)| entries).into(),
                }
            }
        };
        match readings::count(entries) {
            1 => entries.into(),
            _ => readings::each(entries).find(|reading| is_meant(reading)).unwrap_or_default().into(),
        }
    }

    /// Whether any descriptor brings its own limit.
    #[must_use]
    pub fn has_overrides(&self) -> bool {
        matches!(self.subject, Subject::Descriptors(all) if all.iter().any(|one| one.limit.is_some()))
    }

    /// The number of descriptors. Attributes count as one.
    #[must_use]
    pub fn descriptors(&self) -> usize {
        match self.subject {
            Subject::Descriptors(descriptors) => descriptors.len(),
            Subject::Attributes(_) | Subject::Readings(_) => 1,
        }
    }
}

/// The part of a request that policies match.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    /// Envoy-style descriptors. Each matches one policy, or several with the same `match`.
    Descriptors(&'a [Descriptor<'a>]),
    /// A flat map with unique keys. Every matching policy applies, and an empty map matches none.
    Attributes(&'a [(&'a str, &'a str)]),
    /// Attributes that may be ambiguous: a key is repeated, in adjacent entries, once for each value that it
    /// may have. Each combination of values is a *reading*. Every bucket that any reading matches is charged
    /// once, and the request is exempt only if all readings are.
    Readings(&'a [(&'a str, &'a str)]),
}

/// An ordered list of keys and values.
#[derive(Clone, Copy, Debug)]
pub struct Descriptor<'a> {
    pub entries: &'a [(&'a str, &'a str)],
    /// Overrides the request's cost.
    pub cost: Option<i64>,
    /// Envoy's limit override, which replaces the policy's limit.
    pub limit: Option<TokenBucket>,
}

impl<'a> Descriptor<'a> {
    /// The descriptor's entries after [`WHOLE_REQUEST`], if that is its first entry. They match as
    /// [readings](Subject::Readings) do, and the descriptor's own limit is ignored.
    #[must_use]
    pub fn whole_request(&self) -> Option<&'a [(&'a str, &'a str)]> {
        self.entries.strip_prefix(&[WHOLE_REQUEST])
    }
}

pub(super) fn value_of<'a>(entries: &[(&str, &'a str)], key: &str) -> Option<&'a str> {
    entries.iter().find(|(k, _)| *k == key).map(|(_, value)| *value)
}

/// The result of matching a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Matched {
    /// In descriptor order, or in policy order for attributes. If two descriptors name the same bucket, both
    /// charges count. An exempt request has a single charge, for the exempting policy.
    pub charges: Vec<MatchedCharge>,
    /// The indices of descriptors that matched no policy, in order. Attributes count as descriptor 0.
    pub unmatched: Vec<usize>,
    /// True if any policy belongs to the request's domain.
    pub domain_known: bool,
    /// The charges of policies whose limit a descriptor's override has replaced, if those policies bill usage
    /// or have customers. These charges limit nothing, but their usage counts, and their customer may be
    /// suspended.
    pub replaced: Vec<MatchedCharge>,
    /// The id of a policy that still applies although a descriptor has a limit override, because the policy
    /// does not [allow overrides](crate::policy::Policy::gives_way).
    pub policy_ignoring_override: Option<u32>,
    /// The prices by which charges were multiplied. A settlement multiplies the true cost likewise.
    pub prices: Vec<MatchedPrice>,
    /// Whether an unmatched descriptor was left out by a policy's `except`, so that the lack of a match is
    /// intended.
    pub is_excepted: bool,
}

/// The price (cost multiplier) that a policy's `prices` gave one charge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MatchedPrice {
    /// The policy's id, and the descriptor's index.
    charge: (Option<u32>, usize),
    price: u32,
}

impl MatchedPrice {
    pub(super) fn new(charge: (Option<u32>, usize), price: u32) -> Self {
        Self { charge, price }
    }

    /// The price, if this entry belongs to `charge`.
    #[must_use]
    pub fn of_charge(&self, charge: &MatchedCharge) -> Option<u32> {
        (self.charge == (charge.policy(), charge.descriptor)).then_some(self.price)
    }
}

/// One charge against one bucket. A daemon may keep it on disk, so its layout is a stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MatchedCharge {
    pub limit: ChargeLimit,
    pub bucket: BucketId,
    /// The tokens to charge, in the bucket's [scale](crate::amount::Scale).
    pub cost: Tokens,
    /// The index of the descriptor that caused the charge, or 0 for attributes.
    pub descriptor: usize,
}

impl MatchedCharge {
    /// The quota that the descriptor's limit override sets for the policy's bucket, if it sets one.
    #[must_use]
    pub const fn quota(&self) -> Option<u64> {
        if let ChargeLimit::Resized { quota, .. } = self.limit { Some(quota) } else { None }
    }

    /// The id of the matching policy. An override may have none.
    #[must_use]
    pub const fn policy(&self) -> Option<u32> {
        match self.limit {
            ChargeLimit::Policy(id) | ChargeLimit::Resized { policy: id, .. } => Some(id),
            ChargeLimit::Override { policy, .. } => policy,
        }
    }
}

/// The limit that a charge is checked against.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChargeLimit {
    /// The policy with this id.
    Policy(u32),
    /// A policy that [takes overrides](crate::policy::Policy::takes_overrides), with the quota from the
    /// descriptor's override.
    Resized { policy: u32, quota: u64 },
    /// The descriptor's limit override, which applies in this region only.
    Override {
        limit: TokenBucket,
        /// The policy whose limit it replaces, if one matched.
        policy: Option<u32>,
        /// The id of the token bucket that releases before 0.3.0 kept for this override.
        former: BucketId,
    },
}
