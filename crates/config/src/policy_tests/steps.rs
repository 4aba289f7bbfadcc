//! Reads the steps of a policy test for `quorate test`. A step sends a request, waits, releases permits
//! (concurrency slots), or changes a customer.

use crate::customers::{self, FieldError};
use crate::decode::{self, Mapping, ValueError, choice};
use crate::error::{Diagnostics, Position, did_you_mean, excerpt, one_of};
use crate::yaml::{Value, YamlNode};
use http::{HeaderMap, HeaderName, HeaderValue};
use quorate_quota::amount::QUOTA_MAX;
use quorate_quota::customers::{Catalogue, CustomerTerms, NAME_BYTES_MAX};
use quorate_quota::policy::Policy;
use serde_json::Value as Json;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

/// The keys of a step. It must have exactly one of the first [`ACTIONS`] keys. The others are options of a
/// request.
pub const STEP_KEYS: &[&str] = &[
    "check",
    "report",
    "acquire",
    "request",
    "wait",
    "release",
    "customer",
    "top_up",
    "times",
    "every",
    "expect",
    "by",
    "would_deny",
    "policies",
    "remaining",
];
/// How many of the first `STEP_KEYS` name an action.
const ACTIONS: usize = 8;
const REQUEST: &[&str] = &["method", "path", "host", "ip", "headers"];
const CUSTOMER: &[&str] = &["name", "plan", "anchor", "suspended", "limits"];
const TIMES_MAX: u64 = 10_000_000;
const WAIT_MAX: Duration = Duration::from_secs(3_660 * 86_400);
const EVERY_MAX: Duration = Duration::from_secs(366 * 86_400);
/// The default client address of a test request. It is set aside for documentation (RFC 5737).
const CLIENT_DEFAULT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

#[derive(Clone, Debug)]
pub struct Step {
    pub position: Position,
    pub action: Action,
}

/// What one step of a policy test does.
#[derive(Clone, Debug)]
pub enum Action {
    Ask(Box<Ask>),
    Wait(Duration),
    /// Releases the permits (concurrency slots) of this many earlier `acquire` requests, the oldest first.
    Release(u64),
    /// Registers a customer, or changes it with these fields as the admin API does.
    Customer {
        name: String,
        fields: Json,
    },
    TopUp {
        customer: String,
        policy: Arc<str>,
        tokens: u64,
    },
}

/// A test's request, how often it is repeated, and the result expected each time.
#[derive(Clone, Debug)]
pub struct Ask {
    pub request: Request,
    pub times: u64,
    /// The time between two repeats.
    pub every: Duration,
    pub expected: Expected,
}

#[derive(Clone, Debug)]
pub enum Request {
    /// The JSON body of `/v1/check`.
    Check(String),
    Report(String),
    Acquire(String),
    /// What a proxy sends to forward-auth, and the client's address.
    Forwarded(HeaderMap, IpAddr),
}

/// The result that a test expects of a request.
#[derive(Clone, Debug, Default)]
pub struct Expected {
    pub is_allowed: Option<bool>,
    /// The policies that must each deny the request.
    pub by: BTreeSet<Arc<str>>,
    /// Exactly these shadow policies must be the ones that would deny.
    pub would_deny: Option<BTreeSet<Arc<str>>>,
    /// Exactly these policies must apply to the request.
    pub policies: Option<BTreeSet<Arc<str>>>,
    /// The tokens that each of these policies must have left after the last repeat.
    pub remaining: Vec<(Arc<str>, u64)>,
}

pub(super) struct Reader<'p> {
    policies: &'p [Policy],
    catalogue: Catalogue,
    has_forward_auth: bool,
}

impl<'p> Reader<'p> {
    pub(super) fn new(policies: &'p [Policy], has_forward_auth: bool) -> Self {
        Self { policies, catalogue: Catalogue::of(policies), has_forward_auth }
    }

    pub(super) fn step(&self, node: &YamlNode, errors: &mut Diagnostics) -> Option<Step> {
        let fields = Mapping::of(node, "", STEP_KEYS, errors)?;
        let (actions, of_requests) = STEP_KEYS.split_at(ACTIONS);
        let mut given = actions.iter().filter_map(|key| Some((*key, fields.get(key)?)));
        let (Some((key, value)), None) = (given.next(), given.next()) else {
            if !actions.iter().any(|key| fields.is_misspelt(key)) {
                errors.push(
                    &node.position,
                    "this step does not name one action",
                    format!("give it {}", one_of(actions)),
                );
            }
            return None;
        };
        let action = match key {
            "wait" => Action::Wait(
                fields.read(key, errors, |text| decode::duration(text, Duration::ZERO, WAIT_MAX))?,
            ),
            "release" => Action::Release(fields.read(key, errors, count)?),
            "customer" => self.customer(value, errors)?,
            "top_up" => self.top_up(value, errors)?,
            _ => Action::Ask(Box::new(self.ask(&fields, (key, value), errors)?)),
        };
        let stray = of_requests.iter().filter(|_| !matches!(action, Action::Ask(_)));
        for (other, position) in stray.filter_map(|other| Some((other, fields.key_position(other)?))) {
            errors.push(
                position,
                format!("`{other}` means nothing beside `{key}`"),
                "put it into a step with a request",
            );
        }
        Some(Step { position: node.position.clone(), action })
    }

    fn ask(
        &self,
        fields: &Mapping<'_>,
        (key, node): (&str, &YamlNode),
        errors: &mut Diagnostics,
    ) -> Option<Ask> {
        let body = || json(node, &["cost", "costs", "estimate", "age_ms"], false).to_string();
        let request = match key {
            "check" => Some(Request::Check(body())),
            "report" => Some(Request::Report(body())),
            "acquire" => Some(Request::Acquire(body())),
            _ => self.forwarded(node, errors),
        };
        let times = fields.read_or("times", 1, errors, count);
        let every = fields.read_or("every", Duration::ZERO, errors, |text| {
            decode::duration(text, Duration::ZERO, EVERY_MAX)
        });
        let expected = self.expected(fields, errors)?;
        Some(Ask { request: request?, times: times?, every: every?, expected })
    }

    fn expected(&self, fields: &Mapping<'_>, errors: &mut Diagnostics) -> Option<Expected> {
        let outcomes = [("allowed", Some(true)), ("denied", Some(false))];
        let is_allowed = fields.read_or("expect", None, errors, |text| choice(text, &outcomes));
        let mut names =
            |key| fields.get(key).map_or(Some(None), |node| self.names(node, key, errors).map(Some));
        let (by, would_deny, policies) = (names("by"), names("would_deny"), names("policies"));
        let mut remaining = Vec::new();
        let entries =
            fields.get("remaining").map_or(Some(&[][..]), |node| decode::entries(node, "remaining", errors));
        for (key, node) in entries? {
            let name = YamlNode { position: key.position.clone(), value: Value::Text(key.name.clone()) };
            let policy = decode::read(&name, "remaining", errors, |text| self.policy(text));
            let tokens = decode::read(node, "remaining", errors, |text| decode::whole(text, u64::MAX));
            remaining.extend(policy.map(|policy| Arc::clone(&policy.name)).zip(tokens));
        }
        let (by, is_allowed) = (by?.unwrap_or_default(), is_allowed?);
        if is_allowed == Some(true) && !by.is_empty() {
            let hint = "write `expect: denied`, or `would_deny` for a shadow";
            errors.push(
                fields.key_position("by")?,
                "`by` names who denies a request that is to be allowed",
                hint,
            );
        }
        Some(Expected { is_allowed, by, would_deny: would_deny?, policies: policies?, remaining })
    }

    /// Reads one policy's name, or a list of them.
    fn names(&self, node: &YamlNode, key: &str, errors: &mut Diagnostics) -> Option<BTreeSet<Arc<str>>> {
        let name = |node| decode::read(node, key, errors, |text| Ok(Arc::clone(&self.policy(text)?.name)));
        Vec::from_iter(node.one_or_more().iter().map(name)).into_iter().collect()
    }

    fn policy(&self, name: &str) -> Result<&'p Policy, ValueError> {
        self.policies.iter().find(|policy| *policy.name == *name).ok_or_else(|| {
            let known = Vec::from_iter(self.policies.iter().map(|policy| &*policy.name));
            ValueError::new(format!("names no policy: {}", excerpt(name)), did_you_mean(name, &known))
        })
    }

    fn forwarded(&self, node: &YamlNode, errors: &mut Diagnostics) -> Option<Request> {
        if !self.has_forward_auth {
            let hint = "name a region file that has it in `region: FILE`, or copy the section into this file";
            errors.push(
                &node.position,
                "`request` needs a `forward_auth`, which says what its attributes are",
                hint,
            );
        }
        let fields = Mapping::of(node, "request", REQUEST, errors)?;
        let value = |text: &str| {
            HeaderValue::from_str(text).map_err(|_| ValueError::new("has control characters", "remove them"))
        };
        let mut headers = HeaderMap::new();
        let of_proxy = [
            ("method", "x-forwarded-method", "GET"),
            ("path", "x-forwarded-uri", "/"),
            ("host", "x-forwarded-host", "localhost"),
        ];
        let sent = fields
            .get("headers")
            .map_or(Some(&[][..]), |node| decode::entries(node, "request.headers", errors));
        for (key, node) in sent.unwrap_or_default() {
            let name = HeaderName::try_from(key.name.as_str());
            if name.is_err() {
                errors.push(
                    &key.position,
                    format!("{} is no header's name", excerpt(&key.name)),
                    "use letters, digits and `-`",
                );
            }
            for node in node.one_or_more() {
                headers.extend(name.as_ref().ok().cloned().zip(decode::read(node, &key.name, errors, value)));
            }
        }
        for (key, header, default) in of_proxy {
            headers.insert(header, fields.read_or(key, HeaderValue::from_static(default), errors, value)?);
        }
        let address = |text: &str| {
            let invalid = |_| {
                ValueError::new(format!("is no address: {}", excerpt(text)), "write one such as 192.0.2.1")
            };
            text.parse().map_err(invalid)
        };
        Some(Request::Forwarded(headers, fields.read_or("ip", CLIENT_DEFAULT, errors, address)?))
    }

    pub(super) fn customer(&self, node: &YamlNode, errors: &mut Diagnostics) -> Option<Action> {
        let keys = Mapping::of(node, "customer", CUSTOMER, errors)?;
        keys.require("name", "name the customer, such as `name: acme`", errors)?;
        let name =
            keys.read("name", errors, |text| decode::plain(text, NAME_BYTES_MAX).map(str::to_owned))?;
        let fields = json(node, &["suspended", "limits"], false);
        if let Err(FieldError { path, error }) =
            customers::patched((&name, None), CustomerTerms::default(), &fields, &self.catalogue)
        {
            let position = &path.iter().try_fold(node, |node, key| node.get(key)).unwrap_or(node).position;
            // An unknown key is reported already.
            if path.first().is_none_or(|key| CUSTOMER.contains(&key.as_str())) {
                errors.push(position, format!("`{}` {}", path.join("."), error.problem()), error.hint());
            }
            return None;
        }
        Some(Action::Customer { name, fields })
    }

    fn top_up(&self, node: &YamlNode, errors: &mut Diagnostics) -> Option<Action> {
        let keys = ["customer", "policy", "tokens"];
        let fields = Mapping::of(node, "top_up", &keys, errors)?;
        for key in keys {
            fields.require(
                key,
                "write `top_up: { customer: acme, policy: credit, tokens: 1000 }`",
                errors,
            )?;
        }
        let policy = fields.read("policy", errors, |text| match self.policy(text)? {
            policy
                if policy
                    .customer_key()
                    .and(policy.period())
                    .and(policy.values_of_customer(""))
                    .is_some() =>
            {
                Ok(Arc::clone(&policy.name))
            }
            _ => Err(ValueError::new(
                format!("names {}, which has no one balance for each customer", excerpt(text)),
                "name a quota or credit that matches just its `customer_key`",
            )),
        });
        let customer = fields.read("customer", errors, |text| Ok(text.to_owned()));
        let tokens = fields.read("tokens", errors, |text| decode::whole(text, QUOTA_MAX.unsigned_abs()));
        Some(Action::TopUp { customer: customer?, policy: policy?, tokens: tokens? })
    }
}

fn count(text: &str) -> Result<u64, ValueError> {
    match decode::whole(text, TIMES_MAX)? {
        0 => Err(ValueError::new("is 0, so the step does nothing", "write 1 or more")),
        count => Ok(count),
    }
}

/// Converts a YAML node to JSON. Scalars become strings, so `tenant: 7` needs no quotes. Only below the
/// `typed` keys do they become numbers and booleans.
fn json(node: &YamlNode, typed: &[&str], is_typed: bool) -> Json {
    match &node.value {
        Value::Null => Json::Null,
        Value::Text(text) if is_typed => {
            text.replace('_', "").parse().unwrap_or_else(|_| text.as_str().into())
        }
        Value::Text(text) => text.as_str().into(),
        Value::List(items) => items.iter().map(|item| json(item, &[], is_typed)).collect(),
        Value::Map(entries) => (entries.iter())
            .map(|(key, node)| {
                (key.name.clone(), json(node, &[], is_typed || typed.contains(&key.name.as_str())))
            })
            .collect(),
    }
}
