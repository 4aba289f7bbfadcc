//! Reads envoyproxy/ratelimit's environment variables, which use Go's syntax for flags and durations. Writes
//! their values into the YAML tree of a region file.

use crate::decode::{self, ValueError};
use crate::error::{Diagnostics, Position, excerpt};
use crate::yaml::{Key, Value, YamlNode};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

/// The address that listens on all IPv4 and IPv6 interfaces, as Go does when it is given `0.0.0.0` or no
/// host.
pub(super) const ALL_ADDRESSES: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// The environment variables, and the region file's YAML tree that they fill in.
pub(super) struct Variables {
    /// The variables by name. An empty variable counts as unset.
    pub(super) values: BTreeMap<String, String>,
    pub(super) root: YamlNode,
    pub(super) errors: Diagnostics,
    /// Messages about variables that are set but have no effect.
    pub(super) notes: Vec<String>,
}

impl Variables {
    pub(super) fn new(environment: &[(OsString, OsString)], root: YamlNode, errors: Diagnostics) -> Self {
        let text = |text: &OsString| text.to_string_lossy().into_owned();
        let set = environment.iter().filter(|(_, value)| !value.is_empty());
        let values = set.map(|(name, value)| (text(name), text(value))).collect();
        Self { values, root, errors, notes: Vec::new() }
    }

    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.values.get(name).cloned()
    }

    pub(super) fn get_or(&self, name: &str, default: &str) -> String {
        self.get(name).unwrap_or_else(|| default.to_owned())
    }

    /// Returns `None` if the variable is unset or invalid.
    pub(super) fn read<T>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, ValueError>,
    ) -> Option<T> {
        let parsed = parse(&self.get(name)?);
        parsed.map_err(|error| self.refuse(name, &format!("it {}", error.problem()), error.hint())).ok()
    }

    /// Parses one of `choices` in any case.
    pub(super) fn choice<T: Copy>(&mut self, name: &str, choices: &[(&str, T)]) -> Option<T> {
        self.read(name, |text| {
            let known = choices.iter().find(|(choice, _)| choice.eq_ignore_ascii_case(text));
            decode::choice(known.map_or(text, |(choice, _)| choice), choices)
        })
    }

    pub(super) fn flag(&mut self, name: &str) -> bool {
        let flag = self.read(name, |text| match text {
            "1" | "t" | "T" => Ok(true),
            "0" | "f" | "F" => Ok(false),
            other => decode::boolean(other),
        });
        flag.unwrap_or(false)
    }

    /// Parses a duration such as `1h30m` or `1.5s`. Zero stands for the default.
    pub(super) fn duration(&mut self, name: &str) -> Option<Duration> {
        let duration = self.read(name, |text| {
            let parsed = if text == "0" { "0s" } else { text }.parse::<jiff::SignedDuration>();
            let invalid =
                || ValueError::new(format!("is {}", excerpt(text)), "write a duration such as `10s`");
            parsed.ok().and_then(|signed| Duration::try_from(signed).ok()).ok_or_else(invalid)
        });
        let (min, max) = (Duration::from_millis(1), Duration::from_secs(365 * 86_400));
        duration.filter(|duration| !duration.is_zero()).map(|duration| duration.clamp(min, max))
    }

    pub(super) fn address(&mut self, host_name: &str, port_name: &str, default: u16) -> SocketAddr {
        let host = self.read(host_name, host).unwrap_or(ALL_ADDRESSES);
        SocketAddr::new(host, self.read(port_name, port).unwrap_or(default))
    }

    pub(super) fn refuse(&mut self, name: &str, problem: &str, hint: &str) {
        self.errors.push(&Position::Env(name.into()), problem, hint);
    }

    /// Explains why the variables that are set among `names` have no effect. A final `*` matches a prefix.
    pub(super) fn unused(&mut self, names: &[&str], why: &str) {
        let matches = |set: &&String| {
            names
                .iter()
                .any(|name| name.strip_suffix('*').map_or(set == name, |start| set.starts_with(start)))
        };
        let set: Vec<&str> = self.values.keys().filter(matches).map(String::as_str).collect();
        if !set.is_empty() {
            self.notes.push(format!("{}: not used, because {why}", set.join(", ")));
        }
    }

    /// The value in the region file of a dotted key, such as `store.redis.url`.
    pub(super) fn key(&self, key: &str) -> Option<&Value> {
        key.split('.').try_fold(&self.root.value, |value, name| match value {
            Value::Map(entries) => entries.iter().find(|(key, _)| key.name == name).map(|(_, n)| &n.value),
            _ => None,
        })
    }

    pub(super) fn is_replica(&self) -> bool {
        matches!(self.key("role"), Some(Value::Text(role)) if role == "replica")
    }

    /// Whether the region file already sets `key`. It then wins over the environment variables `names`, and a
    /// note says so.
    pub(super) fn is_overridden_by_file(&mut self, key: &str, names: &[&str]) -> bool {
        let is_set = self.key(key).is_some();
        if is_set {
            self.unused(names, &format!("`{key}` is set by the region file or a QUORATE_ variable"));
        }
        is_set
    }

    /// Sets `key` in the region file, unless it is set already. Errors in the value will name the first
    /// variable of `names`.
    pub(super) fn set(&mut self, key: &str, names: &[&str], value: impl ToString) {
        if !self.is_overridden_by_file(key, names) {
            let position = Position::Env(names.first().copied().unwrap_or("environment").into());
            insert(&mut self.root, &key.split('.').collect::<Vec<_>>(), value.to_string(), &position);
        }
    }

    /// Sets a key to a variable's value, if it has one.
    pub(super) fn copy(&mut self, key: &str, name: &str) {
        if let Some(value) = self.get(name) {
            self.set(key, &[name], value);
        }
    }

    /// Sets a key to the mapping in a variable with comma-separated pairs. With `skips_others`, ignores items
    /// without the `separator`, as upstream does for some variables.
    pub(super) fn copy_pairs(&mut self, key: &str, name: &str, separator: char, skips_others: bool) {
        let Some(pairs) = self.get(name).filter(|_| !self.is_overridden_by_file(key, &[name])) else {
            return;
        };
        for pair in pairs.split(',').filter(|pair| !skips_others || pair.contains(separator)) {
            let Some((entry, value)) = pair.split_once(separator) else {
                return self.refuse(
                    name,
                    "it is not a list of pairs",
                    &format!("write `a{separator}1,b{separator}2`"),
                );
            };
            let path: Vec<&str> = key.split('.').chain([entry.trim()]).collect();
            insert(&mut self.root, &path, value.trim().to_owned(), &Position::Env(name.into()));
        }
    }
}

/// Sets the value at `path`. Does nothing if a node on the way is not a mapping; the region file's reader
/// reports that.
fn insert(node: &mut YamlNode, path: &[&str], value: String, position: &Position) {
    let Some((name, rest)) = path.split_first() else {
        node.value = Value::Text(value);
        return;
    };
    if node.value == Value::Null {
        node.value = Value::Map(Vec::new());
    }
    let Value::Map(entries) = &mut node.value else { return };
    let at = entries.iter().position(|(key, _)| key.name == *name).unwrap_or_else(|| {
        let key = Key { position: position.clone(), name: (*name).to_owned() };
        entries.push((key, YamlNode { position: position.clone(), value: Value::Null }));
        entries.len() - 1
    });
    insert(&mut entries[at].1, rest, value, position);
}

pub(super) fn host(text: &str) -> Result<IpAddr, ValueError> {
    let invalid = |_| ValueError::new(format!("has the host {}", excerpt(text)), "write an IP address");
    match text {
        "" | "0.0.0.0" => Ok(ALL_ADDRESSES),
        "localhost" => Ok(Ipv4Addr::LOCALHOST.into()),
        _ => text.trim_matches(['[', ']']).parse().map_err(invalid),
    }
}

pub(super) fn port(text: &str) -> Result<u16, ValueError> {
    text.parse().map_err(|_| ValueError::new(format!("has the port {}", excerpt(text)), "write 0 to 65535"))
}
