//! Reads the region file's `caller_limits` (caps on callers' resources), `receipts` (stored results of
//! requests, for retries) and `limit_headers`.

use crate::decode::{self, Mapping, ValueError, choice};
use crate::error::Diagnostics;
use crate::policies::policy_name;
use crate::settings::{CallerLimits, LimitHeaders, Receipts};
use crate::yaml::YamlNode;
use quorate_quota::verdict::{HeaderFamilies, ResetFormat};
use std::sync::Arc;
use std::time::Duration;

const CALLER_LIMITS: &[&str] = &[
    "connections",
    "connections_per_address",
    "streams",
    "new_buckets_per_second",
    "buckets",
    "lease_memory_mib",
    "usage_rows",
];
/// The largest `usage_rows`. More rows of billed usage would leave too little room in a Raft snapshot for the
/// pool's state of each bucket.
const USAGE_ROWS_MAX: u64 = 30_000_000;
const RECEIPTS: &[&str] = &["ttl", "memory_mib"];
/// The shortest lifetime of a receipt (the stored result of a request), which must outlast the request's
/// retries.
const RECEIPT_TTL_MIN: Duration = Duration::from_secs(60);
const RECEIPT_TTL_MAX: Duration = Duration::from_secs(86_400);
const LIMIT_HEADERS: &[&str] = &["http", "grpc", "x_ratelimit_of", "reset"];
const FAMILIES: [(&str, HeaderFamilies); 5] = [
    ("all", HeaderFamilies::ALL),
    ("RateLimit", HeaderFamilies { ratelimit: true, ..HeaderFamilies::NONE }),
    ("X-RateLimit", HeaderFamilies { x_ratelimit: true, ..HeaderFamilies::NONE }),
    ("RateLimit-Limit", HeaderFamilies { ratelimit_limit: true, ..HeaderFamilies::NONE }),
    ("none", HeaderFamilies::NONE),
];
const RESETS: [(&str, ResetFormat); 2] = [("seconds", ResetFormat::Seconds), ("epoch", ResetFormat::Epoch)];
/// The most policies in `x_ratelimit_of`. Each response searches that list.
const HEADER_POLICIES_MAX: usize = 64;

pub(super) fn caller_limits(top: &Mapping<'_>, errors: &mut Diagnostics) -> Option<CallerLimits> {
    let default = CallerLimits::default();
    let Some(node) = top.get("caller_limits") else { return Some(default) };
    let fields = Mapping::of(node, "caller_limits", CALLER_LIMITS, errors)?;
    let mut number = |key: &str, default: u64, max: u64| {
        fields.read_or(key, default, errors, |text| match decode::whole(text, max)? {
            0 => Err(ValueError::new("is 0", format!("write a whole number from 1 to {max}"))),
            number => Ok(number),
        })
    };
    let (connections, streams) = (u64::from(default.connections), u64::from(default.streams));
    let connections = number("connections", connections, 1_000_000);
    let per_address =
        number("connections_per_address", u64::from(default.connections_per_address), 1_000_000);
    let streams = number("streams", streams, 100_000);
    let new_buckets = number("new_buckets_per_second", u64::from(default.new_buckets_per_second), 10_000_000);
    let buckets = number("buckets", default.buckets, 1_000_000_000);
    let lease_memory_mib = number("lease_memory_mib", u64::from(default.lease_memory_mib), 1_000_000);
    let usage_rows = number("usage_rows", u64::from(default.usage_rows), USAGE_ROWS_MAX);
    let to_u32 = |n: u64| u32::try_from(n).unwrap_or(u32::MAX);
    Some(CallerLimits {
        connections: to_u32(connections?),
        connections_per_address: to_u32(per_address?),
        streams: to_u32(streams?),
        new_buckets_per_second: to_u32(new_buckets?),
        buckets: buckets?,
        lease_memory_mib: to_u32(lease_memory_mib?),
        usage_rows: to_u32(usage_rows?),
    })
}

pub(super) fn receipts(top: &Mapping<'_>, errors: &mut Diagnostics) -> Option<Receipts> {
    let default = Receipts::default();
    let Some(node) = top.get("receipts") else { return Some(default) };
    let fields = Mapping::of(node, "receipts", RECEIPTS, errors)?;
    let ttl = fields
        .read_or("ttl", default.ttl, errors, |text| decode::duration(text, RECEIPT_TTL_MIN, RECEIPT_TTL_MAX));
    let memory_mib = fields
        .read_or("memory_mib", default.memory_mib.into(), errors, |text| decode::whole(text, 1_000_000));
    Some(Receipts { ttl: ttl?, memory_mib: u32::try_from(memory_mib?).unwrap_or(u32::MAX) })
}

pub(super) fn limit_headers(top: &Mapping<'_>, errors: &mut Diagnostics) -> Option<LimitHeaders> {
    let Some(node) = top.get("limit_headers") else { return Some(LimitHeaders::default()) };
    let fields = Mapping::of(node, "limit_headers", LIMIT_HEADERS, errors)?;
    let (http, grpc) = (families(&fields, "http", errors), families(&fields, "grpc", errors));
    let reset = fields.read_or("reset", ResetFormat::default(), errors, |text| choice(text, &RESETS));
    let x_ratelimit_of =
        fields.get("x_ratelimit_of").map_or(Some(Arc::default()), |list| policy_names(list, errors));
    Some(LimitHeaders { http: http?, grpc: grpc?, x_ratelimit_of: x_ratelimit_of?, reset: reset? })
}

/// Reads one family of headers, or a list of them.
fn families(fields: &Mapping<'_>, key: &str, errors: &mut Diagnostics) -> Option<HeaderFamilies> {
    let Some(node) = fields.get(key) else { return Some(HeaderFamilies::default()) };
    let read = |item| decode::read(item, &fields.name(key), errors, |text| choice(text, &FAMILIES));
    let each = Vec::from_iter(node.one_or_more().iter().map(read));
    each.into_iter().try_fold(HeaderFamilies::NONE, |all, one| Some(all.with(one?)))
}

fn policy_names(list: &YamlNode, errors: &mut Diagnostics) -> Option<Arc<[Arc<str>]>> {
    const KEY: &str = "limit_headers.x_ratelimit_of";
    let items = decode::items(list, KEY, errors)?;
    if items.len() > HEADER_POLICIES_MAX {
        let problem = format!("`{KEY}` names {} policies", items.len());
        errors.push(&list.position, problem, format!("name at most {HEADER_POLICIES_MAX}"));
        return None;
    }
    let names: Vec<_> = items.iter().map(|item| decode::read(item, KEY, errors, policy_name)).collect();
    names.into_iter().collect()
}
