//! Finds the patterns that a value fits, in a time that does not depend on how many there are.

use crate::policy::{Network, Route, ValueMatch};
use ahash::AHashMap;
use ipnet::IpNet;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A map from exact values, networks and prefixes to `T`.
#[derive(Clone, Debug, Default)]
pub(super) struct ValueIndex<T> {
    exact: AHashMap<Arc<str>, T>,
    /// The networks, grouped by prefix length, the longest first.
    networks: BTreeMap<Reverse<u8>, AHashMap<IpNet, T>>,
    /// The prefixes, grouped by length, the longest first.
    prefixes: BTreeMap<Reverse<usize>, AHashMap<Arc<str>, T>>,
    any: Option<T>,
}

impl<T: Default> ValueIndex<T> {
    pub(super) fn slot(&mut self, value: &ValueMatch) -> &mut T {
        match value {
            ValueMatch::Exact(text) => self.exact.entry(Arc::clone(text)).or_default(),
            ValueMatch::Network(network) | ValueMatch::SharedNetwork(network) => {
                let same_length = self.networks.entry(Reverse(network.net().prefix_len())).or_default();
                same_length.entry(network.net()).or_default()
            }
            ValueMatch::Any | ValueMatch::Grouped(_) => self.any.get_or_insert_default(),
            ValueMatch::Shared(text) if text.is_empty() => self.any.get_or_insert_default(),
            ValueMatch::Prefix(text) | ValueMatch::Shared(text) => {
                let same_length = self.prefixes.entry(Reverse(text.len())).or_default();
                same_length.entry(Arc::clone(text)).or_default()
            }
        }
    }
}

impl<T> ValueIndex<T> {
    /// The entries that match `value`, most specific first.
    pub(super) fn matching<'s, 'v>(&'s self, value: &'v str) -> impl Iterator<Item = &'s T> + use<'s, 'v, T> {
        let prefixes =
            self.prefixes.iter().filter_map(move |(Reverse(length), map)| map.get(value.get(..*length)?));
        let address = if self.networks.is_empty() { None } else { Network::of_value(value) };
        let networks = self.networks.iter().filter_map(move |(&Reverse(length), map)| {
            let address = address.filter(|address| address.prefix_len() >= length)?;
            map.get(&IpNet::new(address.addr(), length).ok()?.trunc())
        });
        self.exact.get(value).into_iter().chain(networks).chain(prefixes).chain(&self.any)
    }
}

/// A map from routes to `T`, with one level for each segment. A router would find only the best route, but
/// all policies that fit must apply.
#[derive(Clone, Debug)]
pub(super) struct RouteIndex<T> {
    /// The routes that end here, or take the rest of the path.
    routes: Vec<(Route, T)>,
    literals: AHashMap<Box<str>, Self>,
    /// The child for all path segments that contain a `{parameter}`.
    parameter: Option<Box<Self>>,
}

impl<T> Default for RouteIndex<T> {
    fn default() -> Self {
        Self { routes: Vec::new(), literals: AHashMap::new(), parameter: None }
    }
}

impl<T> RouteIndex<T> {
    pub(super) fn insert(&mut self, route: &Route, value: T) {
        let node = route.segments().iter().fold(self, |node, segment| match segment.literal() {
            Some(text) => node.literals.entry(text.into()).or_default(),
            None => node.parameter.get_or_insert_default(),
        });
        node.routes.push((route.clone(), value));
    }

    /// Calls `each` with the value of every route that accepts `path`.
    pub(super) fn visit(&self, path: &str, each: &mut impl FnMut(&T)) {
        self.descend(path, Some(path), each);
    }

    /// Visits the routes of this node and below. `rest` has the segments of `path` that the levels above have
    /// not read.
    fn descend(&self, path: &str, rest: Option<&str>, each: &mut impl FnMut(&T)) {
        let ending = self.routes.iter().filter(|(route, _)| route.has_rest() == rest.is_some());
        ending.filter(|(route, _)| route.accepts(path)).for_each(|(_, value)| each(value));
        let Some(rest) = rest else { return };
        let (segment, rest) = rest.split_once('/').map_or((rest, None), |(first, rest)| (first, Some(rest)));
        for child in self.literals.get(segment).into_iter().chain(self.parameter.as_deref()) {
            child.descend(path, rest, each);
        }
    }
}
