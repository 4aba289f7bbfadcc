//! Reads the region file's `policies` when it names a gateway's configuration (xDS servers or a folder)
//! instead of a policy file.

use crate::decode::{self, Mapping, ValueError};
use crate::error::{Diagnostics, excerpt};
use crate::gateway::{Gateway, GatewaySource, Xds, XdsTls};
use crate::secrets::Secret;
use crate::url::PeerUrl;
use crate::yaml::{Value, YamlNode};
use std::path::{Path, PathBuf};
use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue};

const POLICIES: &[&str] = &["xds", "envoy_ratelimit", "defaults"];
const XDS: &[&str] = &["url", "node", "node_metadata", "headers", "tls"];
const TLS: &[&str] = &["ca", "cert", "key", "server_name"];
const NODE_DEFAULT: &str = "envoy-ratelimit";
const SOURCES_MAX: usize = 8;

pub(super) fn read(node: &YamlNode, folder: &Path, errors: &mut Diagnostics) -> Option<Gateway> {
    let fields = Mapping::of(node, "policies", POLICIES, errors)?;
    let servers = match fields.get("xds") {
        Some(YamlNode { value: Value::List(items), .. }) => items.as_slice(),
        one => one.map(std::slice::from_ref).unwrap_or_default(),
    };
    let servers: Vec<_> = servers.iter().map(|server| xds(server, folder, errors)).collect();
    let [files, defaults] = ["envoy_ratelimit", "defaults"].map(|key| path(&fields, key, folder, errors));
    let mut sources: Vec<GatewaySource> = servers.into_iter().collect::<Option<_>>()?;
    sources.extend(files.map(GatewaySource::Folder));
    sources.sort_by(|a, b| a.name().cmp(b.name()));
    if !(1..=SOURCES_MAX).contains(&sources.len()) {
        let hint = format!("name 1 to {SOURCES_MAX} with `xds` and `envoy_ratelimit`, or name a policy file");
        errors.push(&node.position, format!("`policies` has {} sources", sources.len()), hint);
    }
    if let Some(pair) = sources.windows(2).find(|pair| pair[0].name() == pair[1].name()) {
        let problem = format!("`policies.xds` has the node {} twice", excerpt(pair[0].name()));
        errors.push(&node.position, problem, "follow each node once");
    }
    Some(Gateway { sources, defaults })
}

fn xds(node: &YamlNode, folder: &Path, errors: &mut Diagnostics) -> Option<GatewaySource> {
    let fields = Mapping::of(node, "policies.xds", XDS, errors)?;
    fields.require("url", "name the management server, such as `https://envoy-gateway:18001`", errors)?;
    let has_tls = fields.get("tls").is_some();
    let url = fields.read("url", errors, |text| url(text, has_tls));
    let id = fields.read_or("node", NODE_DEFAULT.to_owned(), errors, name);
    let node_metadata = pairs(&fields, "node_metadata", errors, |_, value| Ok(value.to_owned()));
    let headers = pairs(&fields, "headers", errors, |key, value| {
        let valid = key.parse::<AsciiMetadataKey>().is_ok() && value.parse::<AsciiMetadataValue>().is_ok();
        let invalid =
            || ValueError::new("is not a gRPC header", "use printable ASCII, and no spaces in names");
        valid.then(|| Secret::new(value)).ok_or_else(invalid)
    });
    let tls = fields.get("tls").and_then(|node| tls(node, folder, errors));
    Some(GatewaySource::Xds(Box::new(Xds { url: url?, node: id?, node_metadata, headers, tls })))
}

/// Parses the URL of an xDS server. Accepts `HOST:PORT` too, as gRPC clients do.
fn url(text: &str, has_tls: bool) -> Result<PeerUrl, ValueError> {
    if text.contains('@') {
        return Err(ValueError::new("has credentials", "send them in `policies.xds.headers`"));
    }
    let text = text.strip_prefix("dns:///").unwrap_or(text);
    let scheme = if has_tls { "https" } else { "http" };
    let url: PeerUrl =
        if text.contains("://") { text.parse() } else { format!("{scheme}://{text}").parse() }?;
    match (url.tls, has_tls) {
        (true, false) => Err(ValueError::new("uses TLS", "add `tls: { ca: FILE }` beside it")),
        (false, true) => Err(ValueError::new("does not use TLS", "write `https://`, or remove `tls`")),
        _ => Ok(url),
    }
}

fn tls(node: &YamlNode, folder: &Path, errors: &mut Diagnostics) -> Option<XdsTls> {
    let fields = Mapping::of(node, "policies.xds.tls", TLS, errors)?;
    fields.require("ca", "name the authority that signs the server's certificate (PEM)", errors);
    for (present, needed) in [("cert", "key"), ("key", "cert")] {
        if fields.get(present).is_some() {
            fields.require(needed, "name both the client certificate and its key (PEM)", errors);
        }
    }
    let [ca, cert, key] = ["ca", "cert", "key"].map(|key| path(&fields, key, folder, errors));
    let server_name = fields.read("server_name", errors, name);
    Some(XdsTls { ca: ca?, identity: cert.zip(key), server_name })
}

/// Reads a mapping with arbitrary keys. `parse` gets each key and value.
fn pairs<T>(
    fields: &Mapping<'_>,
    key: &str,
    errors: &mut Diagnostics,
    parse: impl Fn(&str, &str) -> Result<T, ValueError>,
) -> Vec<(String, T)> {
    let path = fields.name(key);
    let entries = fields.get(key).and_then(|node| decode::entries(node, &path, errors)).unwrap_or_default();
    let pairs = entries.iter().filter_map(|(key, node)| {
        let value = decode::read(node, &path, errors, |text| parse(&key.name, text))?;
        Some((key.name.clone(), value))
    });
    pairs.collect()
}

fn name(text: &str) -> Result<String, ValueError> {
    decode::plain(text, 255).map(str::to_owned)
}

fn path(fields: &Mapping<'_>, key: &str, folder: &Path, errors: &mut Diagnostics) -> Option<PathBuf> {
    fields.read(key, errors, |text| decode::plain(text, 4096).map(|text| folder.join(text)))
}
