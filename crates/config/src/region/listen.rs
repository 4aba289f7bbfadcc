//! Reads `listen`: the addresses of the four listeners.

use crate::decode::{Mapping, ValueError};
use crate::error::{Diagnostics, excerpt};
use crate::settings::{CallerAddress, Listen};
use crate::yaml::{Value, YamlNode};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

const LISTEN: &[&str] = &["http", "grpc", "peer", "admin"];
/// The longest Unix socket path that works on every system.
const SOCKET_PATH_BYTES_MAX: usize = 103;

pub(super) fn read(
    top: &Mapping<'_>,
    tls: bool,
    is_replica: bool,
    errors: &mut Diagnostics,
) -> Option<Listen> {
    let empty = YamlNode { position: top.position().clone(), value: Value::Null };
    let fields = Mapping::of(top.get("listen").unwrap_or(&empty), "listen", LISTEN, errors)?;
    let all = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
    let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let http = fields.read_or("http", loopback(8080).into(), errors, caller_address);
    let grpc = fields.read_or("grpc", loopback(8081).into(), errors, caller_address);
    // With `peer_tls` only other regions can connect, so the default is then all interfaces.
    let peer = fields.read_or("peer", if tls { all(8082) } else { loopback(8082) }, errors, |text| {
        let address = address(text)?;
        if tls || is_replica || address.ip().is_loopback() {
            return Ok(address);
        }
        let problem = format!("is {}, which is not on loopback, and there is no `peer_tls`", excerpt(text));
        Err(ValueError::new(problem, "add `peer_tls` (cert, key, ca), or listen at 127.0.0.1"))
    });
    let admin = fields.read_or("admin", loopback(8083), errors, address);
    let listen = Listen { http: http?, grpc: grpc?, peer: peer?, admin: admin? };
    check_distinct(&fields, &listen, is_replica, errors);
    Some(listen)
}

/// Reports listeners whose addresses overlap.
fn check_distinct(fields: &Mapping<'_>, listen: &Listen, is_replica: bool, errors: &mut Diagnostics) {
    if listen.http == listen.grpc && listen.http.tcp().is_none() {
        let position = fields.get("grpc").map_or(fields.position(), |node| &node.position);
        errors.push(
            position,
            "`listen.grpc` has the socket of `listen.http`",
            "give each listener its own path",
        );
    }
    let peer = (!is_replica).then_some(listen.peer);
    let all = [
        ("http", listen.http.tcp()),
        ("grpc", listen.grpc.tcp()),
        ("peer", peer),
        ("admin", Some(listen.admin)),
    ];
    let all: Vec<_> = all.into_iter().filter_map(|(name, address)| Some((name, address?))).collect();
    for (at, (name, address)) in all.iter().enumerate() {
        let overlaps = |other: &SocketAddr| {
            let anywhere = |ip: IpAddr| ip.is_unspecified();
            other.port() == address.port()
                && address.port() != 0
                && (other.ip() == address.ip() || anywhere(other.ip()) || anywhere(address.ip()))
        };
        if let Some((earlier, _)) = all.iter().take(at).find(|(_, a)| overlaps(a)) {
            let position =
                fields.get(name).or(fields.get(earlier)).map_or(fields.position(), |node| &node.position);
            let problem = format!("`listen.{name}` has the port of `listen.{earlier}`: {}", address.port());
            errors.push(position, problem, "give each listener its own port");
        }
    }
}

fn caller_address(text: &str) -> Result<CallerAddress, ValueError> {
    let Some(path) = text.strip_prefix("unix://").or(text.strip_prefix("unix:")) else {
        return address(text).map(CallerAddress::Tcp);
    };
    if path.starts_with('/') && path.len() <= SOCKET_PATH_BYTES_MAX && !path.contains(char::is_control) {
        return Ok(CallerAddress::Unix(path.into()));
    }
    let hint = format!(
        "write an absolute path of up to {SOCKET_PATH_BYTES_MAX} bytes, such as `unix:/run/quorate/grpc`"
    );
    Err(ValueError::new(format!("is not a socket's path: {}", excerpt(text)), hint))
}

fn address(text: &str) -> Result<SocketAddr, ValueError> {
    text.parse().map_err(|_| {
        let hint = "write an IP address and a port, such as `127.0.0.1:8080` or `[::]:8080`";
        ValueError::new(format!("is not an address: {}", excerpt(text)), hint)
    })
}
