//! Parses a scenario's `customers` with the daemon's own reader.

use super::values::named_file;
use crate::cluster::application::fields;
use crate::cluster::files::read_customers;
use crate::workload::Load;
use quorate_checks::application::is_behind_quota;
use quorate_config::customers::{FieldError, patched};
use quorate_config::decode::{self, Mapping};
use quorate_config::error::excerpt;
use quorate_config::yaml::{Value, YamlNode};
use quorate_config::{Diagnostics, Position};
use quorate_quota::customers::{Catalogue, CustomerTerms, limit_of};
use quorate_quota::limit::Amount;
use quorate_quota::policy::{KeyMatch, Policy};
use serde_json::Value as Json;
use std::collections::BTreeMap;
use std::path::Path;

const KEYS: &[&str] = &["name", "plan", "anchor", "suspended", "limits"];

#[derive(Default)]
pub(super) struct Customers {
    /// Those that the scenario lists. Of a file, only the loads' are registered.
    listed: Vec<Json>,
    pub terms: BTreeMap<String, CustomerTerms>,
}

impl Customers {
    pub fn read(file: &Path, list: &YamlNode, policies: &[Policy], errors: &mut Diagnostics) -> Option<Self> {
        if let Some(path) = named_file(file, list) {
            let report = |error| {
                errors.push(
                    &list.position,
                    format!("the customers cannot be read: {error:#}"),
                    "correct that file",
                )
            };
            return Some(Self {
                listed: Vec::new(),
                terms: read_customers(&path, policies).map_err(report).ok()?,
            });
        }
        let (catalogue, items) = (Catalogue::of(policies), decode::items(list, "customers", errors)?);
        let mut all = Self::default();
        let added = items.iter().filter_map(|item| all.add(item, &catalogue, errors)).count();
        (added == items.len()).then_some(all)
    }

    fn add(&mut self, node: &YamlNode, catalogue: &Catalogue, errors: &mut Diagnostics) -> Option<()> {
        let mapping = Mapping::of(node, "customers", KEYS, errors)?;
        mapping.require("name", "give the value of the policies' `customer_key`", errors)?;
        let name = mapping.read("name", errors, |text| Ok(text.to_owned()))?;
        let fields: Json = KEYS.iter().filter_map(|key| Some((*key, json(key, mapping.get(key)?)))).collect();
        let report = |FieldError { path, error }| {
            let place = path.iter().fold(node, |node, key| node.get(key).unwrap_or(node));
            errors.push(
                &place.position,
                format!("`customers.{}` {}", path.join("."), error.problem()),
                error.hint(),
            );
        };
        let terms =
            patched((&name, None), CustomerTerms::default(), &fields, catalogue).map_err(report).ok()?;
        if self.terms.insert(name.clone(), terms).is_some() {
            errors.push(
                &node.position,
                format!("{} is there twice", excerpt(&name)),
                "give each customer once",
            );
        }
        self.listed.push(fields);
        Some(())
    }

    /// Those to register, as the admin API takes them.
    pub fn registered(&self, loads: &[Load]) -> Vec<Json> {
        let of_loads = BTreeMap::from_iter(
            loads.iter().flat_map(|load| &load.customers).map(|(name, terms)| (name, terms)),
        );
        let named = |(name, terms): (&String, &CustomerTerms)| {
            let mut customer = fields(terms);
            customer["name"] = name.as_str().into();
            customer
        };
        if self.listed.is_empty() { of_loads.into_iter().map(named).collect() } else { self.listed.clone() }
    }

    fn terms(&self, load: &Load, policy: &Policy) -> Option<&CustomerTerms> {
        self.terms.get(load.customer(policy)?)
    }

    /// The load with the terms of the customers that its bucket names.
    pub fn known_to(&self, load: Load) -> Load {
        let known = |(_, name): &(String, String)| Some((name.clone(), self.terms.get(name)?.clone()));
        let customers = load.bucket.iter().filter_map(known).collect();
        Load { customers, ..load }
    }

    /// Reports prepaid credit that would deny all of the load: its own policy, or one with the same `match`.
    pub fn check_credit(
        &self,
        load: &Load,
        policies: &[Policy],
        position: &Position,
        errors: &mut Diagnostics,
    ) {
        let own: Option<&Vec<KeyMatch>> =
            policies.iter().find(|p| *p.name == *load.policy).map(|p| &p.matches);
        let applying = policies.iter().filter(|p| *p.domain == *load.domain && Some(&p.matches) == own);
        let pays_alone =
            |policy: &&Policy| policy.is_prepaid() && !policy.shadow && !is_behind_quota(policies, policy);
        for policy in applying.filter(pays_alone) {
            if limit_of(self.terms(load, policy), policy).amount() == Some(Amount::Quota(0)) {
                let (name, policy) = (load.customer(policy).unwrap_or_default(), &policy.name);
                errors.push(
                    position,
                    format!(
                        "{} has no prepaid credit under `{policy}`, so every request would be denied",
                        excerpt(name)
                    ),
                    format!(
                        "give it some: `customers: [{{ name: {name:?}, limits: {{ {policy}: 100000 }} }}]`"
                    ),
                );
            }
        }
    }
}

/// The value of `key` as the admin API takes it.
fn json(key: &str, node: &YamlNode) -> Json {
    match &node.value {
        Value::Null => Json::Null,
        Value::Text(text) => match key {
            "suspended" => decode::boolean(text).map_or_else(|_| text.as_str().into(), Json::Bool),
            "quota" | "burst" | "concurrent" => {
                text.parse::<u64>().map_or_else(|_| text.as_str().into(), Json::from)
            }
            _ => text.as_str().into(),
        },
        Value::List(items) => items.iter().map(|item| json(key, item)).collect(),
        Value::Map(entries) => {
            entries.iter().map(|(key, value)| (key.name.as_str(), json(&key.name, value))).collect()
        }
    }
}
