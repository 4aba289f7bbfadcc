//! Reads `forward_auth`: the sources of the attributes of a proxied request.

use crate::decode::{self, KEY_BYTES_MAX, Mapping, ValueError};
use crate::error::{Diagnostics, excerpt};
use crate::settings::{AttributeSource, ForwardAuth, IPV6_PREFIX};
use crate::yaml::YamlNode;
use quorate_quota::matching::{ATTRIBUTES_MAX, DOMAIN_BYTES_MAX};
use std::str::FromStr;
use std::sync::Arc;

const FORWARD_AUTH: &[&str] = &["domain", "trusted_proxies", "attributes"];
const PROXIES_MAX: u64 = 16;

pub(super) fn read(node: &YamlNode, errors: &mut Diagnostics) -> Option<ForwardAuth> {
    let fields = Mapping::of(node, "forward_auth", FORWARD_AUTH, errors)?;
    let domain = fields
        .require("domain", "name the domain that is asked", errors)
        .and_then(|_| fields.read("domain", errors, |t| decode::plain(t, DOMAIN_BYTES_MAX).map(Arc::from)));
    let trusted = fields.read_or("trusted_proxies", 0, errors, |t| decode::whole(t, PROXIES_MAX));
    let hint = "name at least one, such as `ip: client-ip`";
    let attributes = fields.require("attributes", hint, errors)?;
    let entries = decode::entries(attributes, "forward_auth.attributes", errors)?;
    if entries.is_empty() || entries.len() > ATTRIBUTES_MAX {
        let problem = format!("`forward_auth.attributes` has {} attributes", entries.len());
        errors.push(&attributes.position, problem, format!("name 1 to {ATTRIBUTES_MAX}"));
        return None;
    }
    let mut sources: Vec<(Arc<str>, AttributeSource)> = Vec::with_capacity(entries.len());
    for (key, node) in entries {
        let name = decode::plain(&key.name, KEY_BYTES_MAX);
        if name.is_err() {
            let problem = format!("{} is not an attribute's key", excerpt(&key.name));
            errors.push(&key.position, problem, format!("use 1 to {KEY_BYTES_MAX} printable bytes"));
        }
        let path = format!("forward_auth.attributes.{}", key.name);
        let source = decode::read(node, &path, errors, attribute_source);
        if let (Ok(name), Some(source)) = (name, source) {
            sources.push((name.into(), source));
        }
    }
    sources.sort_by(|(a, _), (b, _)| a.cmp(b));
    (sources.len() == entries.len()).then_some(())?;
    // `trusted_proxies` has no safe default: with too few, all clients share a bucket, and with too many,
    // clients choose their own.
    if sources.iter().any(|(_, source)| matches!(source, AttributeSource::ClientIp { .. })) {
        let hint = "`client-ip` needs it: write how many proxies and load balancers append to X-Forwarded-For, \
                    usually 1; with 0, the address is that of whoever calls the daemon";
        fields.require("trusted_proxies", hint, errors)?;
    }
    let trusted_proxies = usize::try_from(trusted?).unwrap_or(0);
    Some(ForwardAuth { domain: domain?, trusted_proxies, attributes: sources })
}

fn attribute_source(text: &str) -> Result<AttributeSource, ValueError> {
    let invalid = |problem: String| {
        let hint =
            "write `header:NAME`, `cookie:NAME`, `query:NAME`, `client-ip`, `method`, `host` or `path`";
        ValueError::new(problem, hint)
    };
    if let Some(length) = text.strip_prefix("client-ip/") {
        return match length.parse() {
            Ok(ipv6_prefix @ 1..=128) => Ok(AttributeSource::ClientIp { ipv6_prefix }),
            _ => {
                let hint =
                    "write how many bits of an IPv6 address count, from `client-ip/1` to `client-ip/128`";
                Err(ValueError::new(format!("names no part of an address: {}", excerpt(text)), hint))
            }
        };
    }
    let named = |name: &str| match decode::plain(name.trim(), KEY_BYTES_MAX) {
        Ok(name) => Ok(name.into()),
        Err(_) => Err(invalid(format!("names nothing: {}", excerpt(text)))),
    };
    match text.split_once(':') {
        None if text == "client-ip" => Ok(AttributeSource::ClientIp { ipv6_prefix: IPV6_PREFIX }),
        None if text == "method" => Ok(AttributeSource::Method),
        None if text == "host" => Ok(AttributeSource::Host),
        None if text == "path" => Ok(AttributeSource::Path),
        Some(("query", name)) => named(name).map(AttributeSource::Query),
        Some(("cookie", name)) => named(name).map(AttributeSource::Cookie),
        Some(("header", name)) => http::HeaderName::from_str(name.trim())
            .map(AttributeSource::Header)
            .map_err(|_| invalid(format!("names no possible header: {}", excerpt(text)))),
        _ => Err(invalid(format!("is an unknown source: {}", excerpt(text)))),
    }
}
