//! Derives bucket ids from policies and a request's values.
//!
//! Stores and the Raft log contain these ids, so they must be the same in every region and every version.

use crate::amount::{Micros, Scale};
use crate::bucket::BucketId;
use crate::customers::CustomerId;
use crate::framed_hasher::FramedHasher;
use crate::limit::{Period, TokenBucket, Unit};
use crate::policy::{KeyMatch, Policy, ValueMatch};
use crate::redaction::Redaction;
use smallvec::SmallVec;

/// The id of a policy's bucket for `entries`, which follow the order of the policy's `match`.
///
/// The id is a 128-bit prefix of BLAKE3 over the policy's name and each key and value. Every part is
/// length-prefixed, so different inputs never hash the same bytes.
#[must_use]
pub fn bucket_id<'a>(policy: &str, entries: impl IntoIterator<Item = (&'a str, &'a str)>) -> BucketId {
    Redaction::default().bucket_id(policy, entries)
}

impl Redaction {
    /// Like [`bucket_id`], but replaces redacted values with their keyed hashes.
    #[must_use]
    pub fn bucket_id<'a>(
        &self,
        policy: &str,
        entries: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> BucketId {
        let mut hash = FramedHasher::new(b"policy");
        hash.text(policy);
        for (key, value) in entries {
            hash.text(key).value(self, key, value);
        }
        hash.finish()
    }

    /// The id of a limit override's bucket, which is the same for all amounts. It differs from that of every
    /// policy, and of every other domain, descriptor or unit.
    #[must_use]
    pub fn override_bucket_id(&self, domain: &str, entries: &[(&str, &str)], unit: Unit) -> BucketId {
        self.former_override_bucket_id(
            domain,
            entries,
            &TokenBucket { amount: u64::MAX, per: unit, burst: 0 },
        )
    }

    /// The id that a limit override's bucket had before 0.3.0, which depends on the amount.
    #[must_use]
    pub fn former_override_bucket_id(
        &self,
        domain: &str,
        entries: &[(&str, &str)],
        limit: &TokenBucket,
    ) -> BucketId {
        let mut hash = FramedHasher::new(b"override");
        hash.text(domain);
        hash.number(limit.amount).number(limit.per.seconds().unsigned_abs()).number(limit.burst);
        for (key, value) in entries {
            hash.text(key).value(self, key, value);
        }
        hash.finish()
    }
}

/// The policy's bucket for `values` in any order, or `None` if the policy does not match them. A repeated key
/// takes its values in order.
#[must_use]
pub fn bucket_of(redaction: &Redaction, policy: &Policy, values: &[(&str, &str)]) -> Option<BucketId> {
    let mut unused = values.to_vec();
    let entries: Option<Vec<(&str, &str)>> = policy
        .matches
        .iter()
        .map(|m| {
            let at = unused.iter().position(|(key, _)| *key == &*m.key)?;
            let entry = unused.remove(at);
            m.value.accepts(entry.1).then_some(entry)
        })
        .collect();
    let names = (&*policy.bucket_name(), policy.customer_key());
    Some(grouped_bucket_id(redaction, names, &policy.matches, entries?.into_iter()))
}

/// Like [`policy_bucket_id`], for a policy that may [group](ValueMatch::Grouped) addresses.
pub(super) fn grouped_bucket_id<'a>(
    redaction: &Redaction,
    names: (&str, Option<&str>),
    matches: &'a [KeyMatch],
    entries: impl Iterator<Item = (&'a str, &'a str)>,
) -> BucketId {
    let grouped = matches.iter().zip(entries).map(|(m, (key, value))| (key, m.value.bucket_value(value)));
    let grouped: SmallVec<[_; 4]> = grouped.collect();
    policy_bucket_id(
        redaction,
        names,
        matches,
        grouped.iter().map(|(key, value)| (*key, &**value)),
        &mut None,
    )
}

/// Caches the customer id last derived for a request, with its key and value. The limits of one request
/// mostly name the same customer.
pub(super) type LastCustomer<'a> = Option<((&'a str, &'a str), CustomerId)>;

/// The id of a policy's bucket. Under `shared: true`, the prefix or network is hashed in place of the
/// request's value. This is unambiguous, because the same keys are shared in all of a policy's buckets.
pub(super) fn policy_bucket_id<'a>(
    redaction: &Redaction,
    (policy, customer_key): (&str, Option<&'a str>),
    matches: &'a [KeyMatch],
    entries: impl Iterator<Item = (&'a str, &'a str)>,
    last: &mut LastCustomer<'a>,
) -> BucketId {
    let named =
        matches.iter().zip(entries).map(|(m, (key, value))| (key, m.value.shared_as().unwrap_or(value)));
    let Some(customer_key) = customer_key else { return redaction.bucket_id(policy, named) };
    let mut customer = "";
    let named = named.inspect(|(key, value)| customer = if *key == customer_key { value } else { customer });
    let bucket = redaction.bucket_id(policy, named);
    last.take_if(|(entry, _)| *entry != (customer_key, customer));
    let hash = || ((customer_key, customer), CustomerId::of(&redaction.display(customer_key, customer)));
    last.get_or_insert_with(hash).1.mark(bucket)
}

impl Policy {
    /// The keys and values of the customer with this `name`, if the policy gives it just one bucket.
    #[must_use]
    pub fn values_of_customer<'a>(&'a self, name: &'a str) -> Option<Vec<(&'a str, &'a str)>> {
        let entry = |rule: &'a KeyMatch| match &rule.value {
            _ if Some(&*rule.key) == self.customer_key() => Some((&*rule.key, name)),
            ValueMatch::Exact(value) | ValueMatch::Shared(value) => Some((&*rule.key, &**value)),
            _ => None,
        };
        self.matches.iter().map(entry).collect()
    }

    /// The id of the bucket `name` in the window that begins at `start`. The id keeps the customer id that
    /// `name` embeds.
    #[must_use]
    pub fn window_bucket(&self, name: BucketId, start: Micros) -> Option<BucketId> {
        let mut bucket = window_bucket(name, self.window_period()?, start);
        if let (Scale::Whole, [first, ..]) = (self.scale, &mut bucket.0) {
            // Each scale has its own id, so that no bucket is read in two scales.
            *first ^= 1;
        }
        Some(if self.plans.is_some() { CustomerId::in_bucket(name).mark(bucket) } else { bucket })
    }
}

/// Derives the id of one quota window's bucket from its [`bucket_id`]. Different periods get different
/// buckets, even if their windows start together.
#[must_use]
pub fn window_bucket(bucket: BucketId, period: Period, start: Micros) -> BucketId {
    let mut hash = FramedHasher::new(b"window");
    hash.bytes(&bucket.0).text(&period.to_string()).number(start.0.unsigned_abs());
    hash.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::ValueMatch;
    use std::sync::Arc;

    fn redaction(keys: &[&str], secret: &str) -> Redaction {
        Redaction::new(keys.iter().map(|key| Arc::from(*key)).collect(), secret)
    }

    #[test]
    fn an_id_is_the_digest_of_its_framed_parts_at_any_length() {
        let framed =
            |text: &str| [&u64::try_from(text.len()).unwrap().to_le_bytes()[..], text.as_bytes()].concat();
        for value in (0..200).map(|length| "v".repeat(length)) {
            let parts =
                [b"policy".to_vec(), framed("p"), framed("a"), framed(&value), framed("b"), framed("")];
            let id = bucket_id("p", [("a", value.as_str()), ("b", "")]);
            assert_eq!(id.0, blake3::hash(&parts.concat()).as_bytes()[..16]);
        }
    }

    #[test]
    fn a_customer_is_the_digest_of_its_name_at_any_length() {
        for name in (0..200).map(|length| "c".repeat(length)) {
            let digest = blake3::hash(format!("customer{name}").as_bytes());
            assert_eq!(CustomerId::of(&name).0.to_be_bytes(), digest.as_bytes()[..8]);
        }
    }

    #[test]
    fn each_limit_of_a_request_has_its_own_customer() {
        let (redaction, mut last) = (redaction(&["secret"], "one"), None);
        let entries = [("org", "a"), ("org", "a"), ("org", "b"), ("secret", "b")];
        let matches = entries.map(|(key, _)| [KeyMatch { key: key.into(), value: ValueMatch::Any }]);
        for ((key, value), matches) in entries.into_iter().zip(&matches) {
            let entry = [(key, value)].into_iter();
            let bucket = policy_bucket_id(&redaction, ("p", Some(key)), matches, entry, &mut last);
            assert_eq!(CustomerId::in_bucket(bucket), CustomerId::of(&redaction.display(key, value)));
        }
    }

    #[test]
    fn ids_of_redacted_values_depend_on_the_secret() {
        let one = redaction(&["api_key"], "one");
        let id = |redaction: &Redaction, entries: &[(&str, &str)]| {
            redaction.bucket_id("p", entries.iter().copied())
        };
        let secret = [("tenant", "7"), ("api_key", "sk-1")];
        assert_eq!(id(&one, &secret), id(&redaction(&["api_key"], "one"), &secret));
        assert_ne!(id(&one, &secret), id(&redaction(&["api_key"], "two"), &secret));
        assert_ne!(id(&one, &secret), bucket_id("p", secret));
        assert_ne!(id(&one, &secret), id(&one, &[("tenant", "7"), ("api_key", "sk-2")]));
        let plain = [("tenant", "7"), ("op", "x")];
        assert_eq!(id(&one, &plain), bucket_id("p", plain), "ids without redacted values are unchanged");
        // A caller who sends the displayed hash does not reach the value's bucket.
        let hash = one.display("api_key", "sk-1").into_owned();
        assert_ne!(id(&one, &[("tenant", "7"), ("api_key", &hash)]), id(&one, &secret));
        assert_ne!(id(&one, &[("tenant", "7"), ("key", &hash)]), id(&one, &secret));
    }
}
