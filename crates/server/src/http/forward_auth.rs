//! Extracts a request's attributes, such as its path or client address, for `ANY /v1/forward-auth`. Envoy's
//! descriptors of a whole request are normalized in the same way.
//!
//! A proxy calls that endpoint before it forwards a request (nginx `auth_request`, Traefik `forwardAuth`,
//! Caddy `forward_auth`). It describes the request in headers; [`ForwardAuth`] configures which of them are
//! trusted.
//!
//! A client can write some attributes so that services disagree on their value, such as `/a/../b` or
//! `?key=1&key=2`. Each combination of possible values is a *reading*, and all readings are charged.

use super::path;
use crate::problem::Problem;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use quorate_config::{AttributeSource, ForwardAuth, IPV6_PREFIX};
use quorate_quota::matching::{Request, Subject};
use quorate_quota::policy::Group;
use smallvec::{SmallVec, smallvec};
use std::borrow::Cow;
use std::net::IpAddr;

/// Headers with the original URI: the name that Traefik and Caddy use, then the nginx convention.
const URI: [&str; 2] = ["x-forwarded-uri", "x-original-uri"];
const METHOD: [&str; 2] = ["x-forwarded-method", "x-original-method"];
const HOST: [&str; 1] = ["x-forwarded-host"];
const FORWARDED_FOR: &str = "x-forwarded-for";

/// The distinct values that a backend service may take one attribute to have. Usually there is one.
type AttributeValues = SmallVec<[String; 1]>;

/// The attributes of the original request, omitting those without a value. `peer` is the proxy's address.
///
/// # Errors
/// Two headers contradict each other, so the client may have forged one. Or the path is too ambiguous.
pub fn attributes<'c>(
    config: &'c ForwardAuth,
    headers: &HeaderMap,
    peer: IpAddr,
) -> Result<Vec<(&'c str, AttributeValues)>, Problem> {
    let mut found = Vec::with_capacity(config.attributes.len());
    for (key, source) in &config.attributes {
        let values: Option<AttributeValues> = match source {
            AttributeSource::Header(name) => {
                unique_value(headers, &[name.as_str()])?.map(|value| smallvec![value.into_owned()])
            }
            AttributeSource::ClientIp { ipv6_prefix } => {
                Some(smallvec![network(client(headers, peer, config.trusted_proxies), *ipv6_prefix)])
            }
            AttributeSource::Method => {
                unique_value(headers, &METHOD)?.map(|method| methods(method.into_owned()))
            }
            AttributeSource::Host => unique_value(headers, &HOST)?.map(|host| smallvec![host_name(&host)]),
            AttributeSource::Path => unique_value(headers, &URI)?.map(|uri| paths(&uri)).transpose()?,
            AttributeSource::Query(name) => unique_value(headers, &URI)?
                .and_then(|uri| Some(query_parameter(path_and_query(&uri).1?, name))),
            AttributeSource::Cookie(name) => Some(cookie(headers, name)),
        };
        if let Some(values) = values.map(distinct).filter(|values| !values.is_empty()) {
            found.push((&**key, values));
        }
    }
    Ok(found)
}

/// Flattens the attributes into pairs of key and value, the form of
/// [readings](quorate_quota::matching::Subject::Readings).
pub fn entries<'a>(attributes: &'a [(&'a str, AttributeValues)]) -> SmallVec<[(&'a str, &'a str); 8]> {
    attributes.iter().flat_map(|(key, values)| values.iter().map(|value| (*key, value.as_str()))).collect()
}

/// The limiter's request for these [`entries`], with a cost of one token.
pub fn request<'a>(config: &'a ForwardAuth, entries: &'a [(&'a str, &'a str)]) -> Request<'a> {
    Request { domain: &config.domain, subject: Subject::Readings(entries), cost: 1 }
}

/// The 400 response to a [`request`] that the limiter has rejected as invalid.
pub fn refused(error: impl std::error::Error) -> Problem {
    Problem::new(StatusCode::BAD_REQUEST, error.to_string())
}

/// Converts an entry of Envoy's [whole request](quorate_quota::matching::WHOLE_REQUEST) descriptor to the key
/// and values that forward-auth would extract.
///
/// # Errors
/// The path is too ambiguous.
pub fn of_envoy(key: String, value: String) -> Result<(String, AttributeValues), Problem> {
    let (key, values) = match key.as_str() {
        "path" => (key, paths(&value)?),
        "method" => (key, methods(value)),
        "host" => (key, smallvec![host_name(&value)]),
        "remote_address" => {
            let named = address(&value).map_or(value, |address| network(address, IPV6_PREFIX));
            ("ip".to_owned(), smallvec![named])
        }
        _ => (key, smallvec![value]),
    };
    Ok((key, distinct(values)))
}

/// Removes duplicate and empty values. Some proxies drop an empty header and others pass it on, so an empty
/// value counts as none.
fn distinct(mut values: AttributeValues) -> AttributeValues {
    values.dedup();
    if values.iter().all(String::is_empty) { AttributeValues::new() } else { values }
}

/// The HTTP method in upper case, and also as it was sent if that differs.
fn methods(sent: String) -> AttributeValues {
    let is_lower = sent.bytes().any(|byte| byte.is_ascii_lowercase());
    is_lower.then(|| sent.to_ascii_uppercase()).into_iter().chain([sent]).collect()
}

/// The value of the headers with these names, which must all agree.
fn unique_value<'h>(headers: &'h HeaderMap, names: &[&str]) -> Result<Option<Cow<'h, str>>, Problem> {
    let mut values = names.iter().flat_map(|name| headers.get_all(*name));
    let Some(first) = values.next() else { return Ok(None) };
    if values.any(|other| other != first) {
        let detail = format!(
            "{} is there more than once, and not alike; let the proxy set one and remove what the caller sent",
            names.join(" or ")
        );
        return Err(Problem::new(StatusCode::BAD_REQUEST, detail));
    }
    Ok(Some(text(first)))
}

fn text(value: &HeaderValue) -> Cow<'_, str> {
    match crate::text::from_bytes(value.as_bytes()) {
        Cow::Borrowed(text) => Cow::Borrowed(text.trim()),
        owned => owned,
    }
}

/// The address of the client that connected to the outermost trusted proxy. Each proxy appends its peer's
/// address to `X-Forwarded-For`, so only the last `trusted` entries cannot be forged.
fn client(headers: &HeaderMap, peer: IpAddr, trusted: usize) -> IpAddr {
    let lines: Vec<Cow<'_, str>> = headers.get_all(FORWARDED_FOR).iter().map(text).collect();
    let added = lines.iter().rev().flat_map(|line| line.rsplit(','));
    // If there are fewer than `trusted` entries, the request bypassed the outer proxies. Trusted proxies then
    // added all of the entries.
    let client = added.take(trusted).last().and_then(|entry| address(entry.trim()));
    client.unwrap_or(peer)
}

/// The text by which a client is rate limited: its IPv4 address, or its IPv6 network of `ipv6_prefix` bits.
fn network(address: IpAddr, ipv6_prefix: u8) -> String {
    Group { v4: 32, v6: ipv6_prefix }.name_of(address.into())
}

/// Parses an entry of `X-Forwarded-For`, such as `192.0.2.1`, `2001:db8::1` or `[2001:db8::1]`. Some proxies
/// add a port, which is dropped.
fn address(entry: &str) -> Option<IpAddr> {
    let entry = entry.trim_matches('"');
    if let Ok(address) = entry.parse() {
        return Some(address);
    }
    let host = match entry.strip_prefix('[') {
        Some(bracketed) => bracketed.split_once(']')?.0,
        None => entry.rsplit_once(':')?.0,
    };
    host.parse().ok()
}

/// The host in lower case, without port or trailing dot.
fn host_name(host: &str) -> String {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) && !name.ends_with(':') => name,
        _ => host,
    };
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Each path that a backend may take `uri` to have: its normalized forms, and then the path as sent.
fn paths(uri: &str) -> Result<AttributeValues, Problem> {
    let sent = path_and_query(uri).0;
    let detail = "the path has `..` beside an unusual separator or an escaped dot; send it without `..`";
    let spellings = path::spellings(sent).ok_or_else(|| Problem::new(StatusCode::BAD_REQUEST, detail))?;
    Ok(spellings.into_iter().chain([sent.to_owned()]).collect())
}

fn path_and_query(uri: &str) -> (&str, Option<&str>) {
    // The URI may be absolute.
    let uri = match uri.split_once("://") {
        Some((scheme, rest)) if scheme.bytes().all(|b| b.is_ascii_alphanumeric()) => {
            rest.find(['/', '?']).map_or("/", |at| rest.split_at(at).1)
        }
        _ => uri,
    };
    let uri = uri.split('#').next().unwrap_or(uri);
    match uri.split_once('?') {
        Some((path, query)) => (path, Some(query)),
        None => (uri, None),
    }
}

fn query_parameter(query: &str, name: &str) -> AttributeValues {
    let pairs = url::form_urlencoded::parse(query.as_bytes());
    first_and_last(pairs.filter(|(key, _)| key == name).map(|(_, value)| value))
}

fn cookie(headers: &HeaderMap, name: &str) -> AttributeValues {
    let lines: Vec<Cow<'_, str>> = headers.get_all(header::COOKIE).iter().map(text).collect();
    let pairs = lines.iter().flat_map(|line| line.split(';')).filter_map(|pair| pair.split_once('='));
    first_and_last(
        pairs.filter(|(key, _)| key.trim() == name).map(|(_, value)| value.trim().trim_matches('"')),
    )
}

/// The first and the last value of a repeated cookie or query parameter. Web frameworks differ in which of
/// the two they use.
fn first_and_last(mut values: impl Iterator<Item: Into<String>>) -> AttributeValues {
    values.next().into_iter().chain(values.last()).map(Into::into).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(&'static str, &str)]) -> HeaderMap {
        lines
            .iter()
            .map(|(name, value)| (http::HeaderName::from_static(name), value.parse().unwrap()))
            .collect()
    }

    fn client_of(lines: &[&str], trusted: usize) -> String {
        let lines: Vec<_> = lines.iter().map(|line| (FORWARDED_FOR, *line)).collect();
        network(client(&headers(&lines), "::ffff:127.0.0.1".parse().unwrap(), trusted), 128)
    }

    #[test]
    fn a_client_is_keyed_by_ipv4_address_or_ipv6_prefix() {
        let named = |address: &str, ipv6_prefix| network(address.parse().unwrap(), ipv6_prefix);
        for (address, name) in [
            ("2001:db8:1:2::1", "2001:db8:1:2::/64"),
            ("2001:db8:1:2:ffff:ffff:ffff:ffff", "2001:db8:1:2::/64"),
            ("2001:db8:1:3::1", "2001:db8:1:3::/64"),
            ("192.0.2.1", "192.0.2.1"),
            ("::ffff:192.0.2.1", "192.0.2.1"),
            ("64:ff9b::192.0.2.1", "192.0.2.1"),
        ] {
            assert_eq!(named(address, 64), name, "{address}");
        }
        let address = "2001:db8:1:2ff::1";
        assert_eq!(named(address, 56), "2001:db8:1:200::/56");
        assert_eq!(named(address, 1), "::/1");
        assert_eq!(named(address, 127), "2001:db8:1:2ff::/127");
        assert_eq!(named(address, 128), address);
        assert_eq!(named("192.0.2.1", 1), "192.0.2.1");
    }

    #[test]
    fn only_addresses_added_by_trusted_proxies_count() {
        let forged = ["9.9.9.9, 8.8.8.8", "192.0.2.1,198.51.100.7"];
        assert_eq!(client_of(&forged, 0), "127.0.0.1");
        assert_eq!(client_of(&forged, 1), "198.51.100.7");
        assert_eq!(client_of(&forged, 2), "192.0.2.1");
        assert_eq!(client_of(&forged, 3), "8.8.8.8");
        assert_eq!(client_of(&["192.0.2.1"], 2), "192.0.2.1", "the request bypassed the outer proxy");
        assert_eq!(client_of(&[], 1), "127.0.0.1");
        assert_eq!(client_of(&["192.0.2.1, unknown"], 1), "127.0.0.1", "an untrusted entry is never used");
        assert_eq!(client_of(&["[2001:db8::1]:4711"], 1), "2001:db8::1");
        assert_eq!(client_of(&["2001:db8::1"], 1), "2001:db8::1");
        assert_eq!(client_of(&["192.0.2.1:4711"], 1), "192.0.2.1");
        assert_eq!(client_of(&["::ffff:192.0.2.1"], 1), "192.0.2.1");
    }

    #[test]
    fn contradicting_headers_are_rejected() {
        let uri = |lines: &[(&'static str, &str)]| {
            unique_value(&headers(lines), &URI).map(|uri| uri.map(Cow::into_owned))
        };
        assert_eq!(uri(&[("x-original-uri", "/a")]).unwrap().as_deref(), Some("/a"));
        assert_eq!(
            uri(&[("x-original-uri", "/a"), ("x-forwarded-uri", "/a")]).unwrap().as_deref(),
            Some("/a")
        );
        assert!(uri(&[("x-original-uri", "/a"), ("x-forwarded-uri", "/b")]).is_err());
        assert!(uri(&[("x-forwarded-uri", "/a"), ("x-forwarded-uri", "/b")]).is_err());
        assert_eq!(uri(&[]).unwrap(), None);
    }

    #[test]
    fn parses_uris_hosts_queries_and_cookies() {
        assert_eq!(path_and_query("/a/b?c=d#e"), ("/a/b", Some("c=d")));
        assert_eq!(path_and_query("https://h:1/a?b"), ("/a", Some("b")));
        assert_eq!(path_and_query("https://h"), ("/", None));
        assert_eq!(path_and_query("/a?next=https://h/b"), ("/a", Some("next=https://h/b")));
        assert_eq!(host_name("API.Example.:8443"), "api.example");
        assert_eq!(host_name("[2001:db8::1]:80"), "[2001:db8::1]");
        assert_eq!(host_name("[2001:db8::1]"), "[2001:db8::1]");
        assert_eq!(query_parameter("a=1&key=x%2Fy+z&key=1&k%65y=2", "key")[..], ["x/y z", "2"]);
        assert!(query_parameter("a=1", "key").is_empty());
        let with = headers(&[("cookie", "a=1; session=\"q=r\""), ("cookie", "b=2; a = 3")]);
        assert_eq!(cookie(&with, "session")[..], ["q=r"]);
        assert_eq!(cookie(&with, "b")[..], ["2"]);
        assert_eq!(cookie(&with, "a")[..], ["1", "3"]);
        assert!(cookie(&with, "c").is_empty());
    }
}
