//! Policies: the requests they match, their limits, and how regions share those limits.
//!
//! A region's *reserve* is the part of a limit that it may spend without a lease. Its *overdraft* is what it
//! may admit beyond the limit in `approximate` mode, and all overdrafts together are the *overshoot*. In
//! `split` mode each region has a fixed share, and the other modes are *pooled*. A *permit* is a concurrency
//! slot. A *meter* is a policy that only counts usage. The *store* is a region's Redis, or memory.
//!
//! `config::policies` validates these values when it builds them from YAML. They are stored in the Raft log,
//! so fields and variants may only be appended.

mod division;
mod gateway;
mod layout;
mod network;
mod route;
mod schedule;
mod scope;
mod sharing;
mod succession;
mod wire;
mod wording;

pub use division::{Division, Fraction, Share, advance, empty_burst_max, unleased_deficit_max};
pub use gateway::{GatewayLevel, GatewayRule};
pub use network::{Group, Network, NetworkError};
pub use route::{Route, RouteError, loose_path};
pub use scope::{Clause, Condition, Pattern, Price, Scope};

use super::amount::{Micros, Rate, Scale, Tokens};
use super::bucket::SlotExpiry;
use super::calendar::Window;
use super::lease_times::permit_lease_length;
use super::lease_times::{LEASE_MAX, LEASE_MIN};
use super::limit::{Algorithm, Amount, Concurrent, Limit, Period, Quota};
use super::zone::{Calendar, Zone, ZoneChange};
pub use layout::{Holdings, Layout, Layouts, ShortfallCause};
pub use schedule::{Schedule, WindowLayout};
pub use sharing::{Class, Floor, LEAVE_DEFAULT, Sharing, TenantInClass, YIELDS_MAX, Yield};
pub use succession::share_counts;
pub use wording::{Denomination, Wording, money};

use division::{shares_of, whole_shares};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use wire::WirePolicy;

/// The default fraction of a limit's rate that is set aside as the regions' reserves. It is small because
/// other regions cannot use the rate that an idle region keeps.
pub const RESERVE_RATE_DEFAULT: Fraction = Fraction::percent(2);
/// The default fraction of a limit's burst that is set aside as the regions' reserves.
pub const RESERVE_BURST_DEFAULT: Fraction = Fraction::percent(5);

/// The default fraction of the burst by which `approximate` mode may exceed a limit. Each region's share of
/// it is then raised to at least one token.
pub const OVERSHOOT_DEFAULT: Fraction = Fraction::percent(5);
/// The largest `max_overshoot`: the whole burst once for each of 64 regions, the most that a cluster can
/// have.
pub const OVERSHOOT_MAX: Fraction = Fraction::percent(6_400);

/// The longest quota window that counts as short. Tenants plan their spending by a longer window, so a data
/// loss must cost them little of it.
pub const SHORT_WINDOW_MAX: Micros = Micros::seconds(60);

/// The mode reported for a policy without a limit.
pub const UNLIMITED: &str = "unlimited";
/// The mode reported for a policy that exempts requests.
pub const EXEMPT: &str = "exempt";

/// A region's name, as in `region.yaml`.
pub type RegionName = Arc<str>;
/// The suffix that turns a region's name into its standby's name.
pub const STANDBY_SUFFIX: &str = "-standby";

/// One rate-limiting rule, identical in every region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "WirePolicy", into = "WirePolicy")]
pub struct Policy {
    /// Unique among the policies of the cluster.
    pub name: Arc<str>,
    /// Envoy's domain: a namespace of descriptors.
    pub domain: Arc<str>,
    /// The keys that a request must have: in this order for a descriptor, in any order for attributes.
    pub matches: Vec<KeyMatch>,
    pub limit: Limit,
    pub mode: Mode,
    /// The part of the limit that regions may spend without coordination. Split mode ignores it and reserves
    /// everything.
    pub reserve: Reserve,
    /// Each region's weight in the reserve, or in the whole limit in split mode. An empty map gives every
    /// region weight 1; otherwise an unlisted region has weight 0.
    pub weights: BTreeMap<RegionName, u32>,
    pub charge: Charging,
    /// How long a request may wait for a lease (not in split mode).
    pub wait: Micros,
    pub on_store_failure: OnStoreFailure,
    /// True if the policy counts and reports but never denies.
    pub shadow: bool,
    /// Where a calendar quota's windows begin. `None` means UTC.
    pub calendar: Option<Arc<Calendar>>,
    /// Set if the policy comes from a gateway's configuration.
    pub gateway: Option<Arc<GatewayRule>>,
    /// The name of the request's cost that this policy charges, if it charges a named cost.
    pub cost: Option<Arc<str>>,
    /// Set if a key's value names a customer.
    pub plans: Option<Arc<Plans>>,
    /// How long a window's usage is kept after its end. `None` if usage is not counted.
    pub keeps_usage: Option<Micros>,
    /// Whether the policy's buckets count whole tokens or millionths. It follows from the other fields,
    /// except that a quota that is already in force [keeps](Self::continuing) its scale.
    pub scale: Scale,
    /// How a descriptor's limit override affects this policy. See [`Self::gives_way`] for `None`.
    pub limit_override: Option<LimitOverride>,
    /// The name that bucket ids are derived from, if not `name`. It is the name of [another
    /// policy](share_counts) whose counts this one continues, or a fresh name for a sliding limit whose
    /// counts were reset.
    pub counted_as: Option<Arc<str>>,
    /// The `on_partition` setting as written. [`Self::effective_on_partition`] fills in the default.
    pub on_partition: Option<OnPartition>,
    /// How many policy changes have moved capacity between the reserve and the pool, while only one region
    /// served. Only for token buckets and sliding limits. The pool increments it, and stored buckets
    /// [adjust](super::bucket::CapacityMoves) when it changes.
    pub moves: u32,
    /// The name of the prepaid credit that pays once this quota is used up.
    pub then: Option<Arc<str>>,
    /// Set for a *meter*, which has no limit and counts usage in windows of this period.
    pub meter: Option<Period>,
    /// Whether a token bucket really uses a pool, or runs as `split` because only one region serves. The pool
    /// sets this field.
    pub pooling: Pooling,
    /// Set if some requests must leave tokens for others (`yield`), tenants get equal parts (`fair_by`), or
    /// callers may pause a bucket.
    pub sharing: Option<Arc<Sharing>>,
    /// Set if the policy has a `unit`, or explains its denials.
    pub wording: Option<Arc<Wording>>,
    /// Set if the policy has `only`, `except`, `replaces` or `prices`.
    pub scope: Option<Arc<Scope>>,
}

/// Whether a token bucket runs in the mode that its policy file names. With only one serving region it may
/// run without a pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pooling {
    #[default]
    AsWritten,
    /// Only one region serves and the bucket fills quickly, so it runs as `split`. The value is the mode that
    /// the policy file names.
    Unneeded(Mode),
    /// The bucket ran as `split` until a second region was added, at this Raft time. Its pool began empty
    /// then.
    Since(Micros),
}

/// How a descriptor's own limit replaces that of a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitOverride {
    /// Each region counts the override separately. This is the default, except for a policy with customers.
    Regional,
    /// An override in this quota's unit becomes the bucket's quota in all regions. An override in another
    /// unit is regional.
    Global,
}

impl LimitOverride {
    pub const ALL: [Self; 2] = [Self::Regional, Self::Global];

    /// The name in YAML.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Regional => "regional",
            Self::Global => "global",
        }
    }
}

/// How a policy identifies customers, and the limit that each plan gives them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plans {
    /// The key of `match` whose value names the customer.
    pub customer_key: Arc<str>,
    /// The size of the limit under each plan, by the plan's name.
    pub amounts: BTreeMap<Arc<str>, Amount>,
}

/// One key of a policy's `match`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyMatch {
    pub key: Arc<str>,
    pub value: ValueMatch,
}

/// Which values of a key match.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ValueMatch {
    /// `value: x`
    Exact(Arc<str>),
    /// `value: x*`
    Prefix(Arc<str>),
    /// No `value`: a bucket for each value.
    Any,
    /// `value: x*` (or no value) with `shared: true`: all values with the prefix share one bucket. Sharing
    /// does not affect precedence.
    Shared(Arc<str>),
    /// `network: x`: a bucket for each address in it.
    Network(Network),
    /// `network: x` with `shared: true`: one bucket for all of them.
    SharedNetwork(Network),
    /// `group: x`: a bucket for each network of that size, and one for each value that is no address.
    Grouped(Group),
}

impl ValueMatch {
    #[must_use]
    pub fn accepts(&self, value: &str) -> bool {
        match self {
            Self::Exact(text) => **text == *value,
            Self::Prefix(text) | Self::Shared(text) => value.starts_with(&**text),
            Self::Any | Self::Grouped(_) => true,
            Self::Network(network) | Self::SharedNetwork(network) => network.contains(value),
        }
    }

    /// The text that replaces a matching value in the bucket's id, if all matching values share one bucket.
    #[must_use]
    pub fn shared_as(&self) -> Option<&str> {
        match self {
            Self::Shared(prefix) => Some(prefix),
            Self::SharedNetwork(network) => Some(network.as_str()),
            Self::Exact(_) | Self::Prefix(_) | Self::Any | Self::Network(_) | Self::Grouped(_) => None,
        }
    }

    /// The text that represents this `value` in its bucket's id.
    #[must_use]
    pub fn bucket_value<'a>(&'a self, value: &'a str) -> Cow<'a, str> {
        let of_group = self.group().and_then(|group| group.name_of_value(value));
        of_group.map_or_else(|| self.shared_as().unwrap_or(value).into(), Cow::Owned)
    }

    #[must_use]
    pub fn group(&self) -> Option<Group> {
        if let Self::Grouped(group) = self { Some(*group) } else { None }
    }

    /// Whether different matching values get different buckets.
    #[must_use]
    pub fn has_many_buckets(&self) -> bool {
        matches!(self, Self::Any | Self::Prefix(_) | Self::Network(_) | Self::Grouped(_))
    }

    #[must_use]
    pub fn network(&self) -> Option<&Network> {
        if let Self::Network(network) | Self::SharedNetwork(network) = self { Some(network) } else { None }
    }
}

impl std::fmt::Display for KeyMatch {
    /// Formats as `tenant=*`, `op=search` or `path=/api/*`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.value {
            ValueMatch::Exact(value) => write!(f, "{}={value}", self.key),
            ValueMatch::Prefix(prefix) => write!(f, "{}={prefix}*", self.key),
            ValueMatch::Any => write!(f, "{}=*", self.key),
            ValueMatch::Shared(prefix) => write!(f, "{}={prefix}* (shared)", self.key),
            ValueMatch::Network(network) => write!(f, "{} in {}", self.key, network.as_str()),
            ValueMatch::SharedNetwork(network) => write!(f, "{} in {} (shared)", self.key, network.as_str()),
            ValueMatch::Grouped(Group { v4, v6 }) => write!(f, "{}=* (by /{v4} and /{v6})", self.key),
        }
    }
}

/// How regions share a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// All regions together never exceed the limit.
    Strict,
    /// All regions together never exceed the limit plus `max_overshoot`. Permits have no overshoot.
    Approximate {
        /// The overdraft of all regions together, as a fraction of the burst. Each gets at most the burst.
        /// [`Mode::APPROXIMATE`] has a sentinel value here instead, so compute with [`Mode::overshoot`].
        max_overshoot: Fraction,
    },
    /// Each region has a fixed share of the limit and does not coordinate.
    Split,
}

impl Mode {
    /// `approximate` with the default overshoot. That needs a sentinel, because no single fraction gives
    /// every region at least one token, whatever the size of the limit and the number of regions. The
    /// sentinel is above [`OVERSHOOT_MAX`], so no policy file can contain it.
    pub const APPROXIMATE: Self = Self::Approximate { max_overshoot: Fraction(u32::MAX) };

    /// The fraction of the burst by which all regions together may exceed the limit.
    #[must_use]
    pub fn overshoot(self) -> Fraction {
        match self {
            Self::APPROXIMATE => OVERSHOOT_DEFAULT,
            Self::Approximate { max_overshoot } => max_overshoot,
            Self::Strict | Self::Split => Fraction::NONE,
        }
    }

    /// The smallest overdraft (tokens beyond the limit) of a region whose weight is not zero.
    #[must_use]
    pub fn overdraft_min(self, scale: Scale) -> Tokens {
        if self == Self::APPROXIMATE { scale.one() } else { Tokens::ZERO }
    }

    /// The name in YAML and in responses.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Strict => "strict",
            Self::Approximate { .. } => "approximate",
            Self::Split => "split",
        }
    }
}

/// The fractions of a limit's rate and burst that are divided among the regions, to spend without a lease.
/// The rest is the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserve {
    pub rate: Fraction,
    pub burst: Fraction,
}

impl Reserve {
    pub const NONE: Self = Self { rate: Fraction::NONE, burst: Fraction::NONE };
}

impl Default for Reserve {
    fn default() -> Self {
        Self { rate: RESERVE_RATE_DEFAULT, burst: RESERVE_BURST_DEFAULT }
    }
}

/// How a region decides while its store is unavailable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnStoreFailure {
    /// Let requests through (never in strict mode).
    Allow,
    /// Refuse, with 503 and `store_unavailable`.
    #[default]
    Deny,
    /// Decide from a bucket in the daemon's memory, which starts empty (never in strict mode).
    Local,
    /// Let requests through, and charge them when the store is back (never in strict mode).
    AllowAndCount,
}

impl OnStoreFailure {
    /// Whether requests pass without a limit.
    #[must_use]
    pub const fn allows(self) -> bool {
        matches!(self, Self::Allow | Self::AllowAndCount)
    }
}

/// The percentage of a pool that all regions together may keep through a partition, under
/// [`OnPartition::Keep`], if several regions serve.
pub const KEPT_PERCENT: i64 = 50;

/// How much of a pooled limit a region may use while it cannot reach a Raft majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnPartition {
    /// The region has only its reserve, and the quota tokens that the pool has already handed to it.
    Reserve,
    /// The region also keeps a part of its lease. The limit's bound still holds.
    Keep,
    /// The region may use the whole limit, less what it knows to be used (only in approximate mode).
    Local,
}

impl OnPartition {
    pub const ALL: [Self; 3] = [Self::Reserve, Self::Keep, Self::Local];

    /// The name in YAML and in responses.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Reserve => "reserve",
            Self::Keep => "keep",
            Self::Local => "local",
        }
    }
}

/// Whether a policy charges a cost that exceeds the tokens left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Charging {
    /// Only costs that fit, and only if the request is allowed.
    #[default]
    Fitting,
    /// Every cost; the excess becomes debt. For callers that report usage afterwards.
    Always,
}

impl Policy {
    /// A policy with no name, domain or keys, and with every option off. It never waits for a lease, and
    /// denies when the store fails. Set further fields with `Policy { name, ..Policy::new(limit, mode) }`.
    #[must_use]
    pub fn new(limit: Limit, mode: Mode) -> Self {
        Self {
            name: "".into(),
            domain: "".into(),
            matches: Vec::new(),
            limit,
            mode,
            reserve: Reserve::default(),
            weights: BTreeMap::new(),
            charge: Charging::Fitting,
            wait: Micros::ZERO,
            on_store_failure: OnStoreFailure::Deny,
            shadow: false,
            calendar: None,
            gateway: None,
            cost: None,
            plans: None,
            keeps_usage: None,
            scale: Scale::default(),
            limit_override: None,
            counted_as: None,
            moves: 0,
            then: None,
            meter: None,
            pooling: Pooling::default(),
            sharing: None,
            wording: None,
            scope: None,
            on_partition: None,
        }
    }

    /// The mode for responses and metrics. Policies without a limit report `unlimited` or `exempt`.
    #[must_use]
    pub const fn mode_name(&self) -> &'static str {
        match self.limit {
            Limit::Unlimited => UNLIMITED,
            Limit::Exempt => EXEMPT,
            Limit::TokenBucket(_) | Limit::Quota(_) | Limit::Concurrent(_) => self.written_mode().name(),
        }
    }

    /// The mode that the policy file names, and that callers are told. It differs from `mode` while a token
    /// bucket needs no pool.
    #[must_use]
    pub const fn written_mode(&self) -> Mode {
        if let Pooling::Unneeded(mode) = self.pooling { mode } else { self.mode }
    }

    /// The period of a fixed-window quota, or `None` for any other limit.
    #[must_use]
    pub fn period(&self) -> Option<Period> {
        match self.limit {
            Limit::Quota(Quota { per, algorithm: Algorithm::FixedWindow, .. }) => Some(per),
            _ => None,
        }
    }

    /// The period of a fixed-window quota or of a meter.
    #[must_use]
    pub fn window_period(&self) -> Option<Period> {
        self.period().or(self.meter)
    }

    /// The window of a fixed-window quota or meter that contains the Unix time `wall`.
    #[must_use]
    pub fn window_at(&self, wall: Micros) -> Option<Window> {
        Some(self.window_period()?.window_on(self.calendar.as_deref(), wall))
    }

    /// The window that begins exactly at `start`, if there is one.
    #[must_use]
    pub fn window_starting_at(&self, start: Micros) -> Option<Window> {
        self.window_at(start).filter(|window| window.start == start)
    }

    /// The quota's time zone, or `None` for UTC.
    #[must_use]
    pub fn zone(&self) -> Option<&Zone> {
        self.calendar.as_ref().map(|calendar| &calendar.zone).filter(|zone| zone.name.is_some())
    }

    /// The name of [`Self::zone`].
    #[must_use]
    pub fn zone_name(&self) -> Option<&str> {
        self.zone()?.name.as_deref()
    }

    /// The display unit of the policy's tokens, such as a currency.
    #[must_use]
    pub fn unit(&self) -> Option<&Denomination> {
        self.wording.as_ref()?.unit.as_ref()
    }

    /// Whether a denied caller is told the policy's name, the cost and what is left.
    #[must_use]
    pub fn explains(&self) -> bool {
        self.wording.as_ref().is_some_and(|wording| wording.explains)
    }

    /// Whole `tokens` for people to read: as money, or else as the bare number.
    #[must_use]
    pub fn amount_text(&self, tokens: impl Into<i128>) -> String {
        let tokens = tokens.into();
        self.unit().map_or_else(|| tokens.to_string(), |unit| money(&unit.symbol, unit.per.into(), tokens))
    }

    /// Formats `limit`, such as a plan's size of this policy's limit, in the policy's display unit.
    #[must_use]
    pub fn text_of(&self, limit: &Limit) -> String {
        limit.text(|tokens| self.amount_text(tokens))
    }

    /// The policy's `only`, `except`, `replaces` and `prices`.
    #[must_use]
    pub fn scope(&self) -> &Scope {
        self.scope.as_deref().unwrap_or(Scope::ALL)
    }

    /// The keys of the policy's `match`, and then its conditions, as text for people.
    #[must_use]
    pub fn requests_text(&self) -> String {
        let keys = Vec::from_iter(self.matches.iter().map(ToString::to_string)).join(", ");
        self.scope.as_ref().map_or_else(|| keys.clone(), |scope| format!("{keys}; {scope}"))
    }

    /// True if both policies are equal apart from their [`Wording`] and [`Scope`], which no bucket depends
    /// on.
    #[must_use]
    pub fn decides_like(&self, other: &Self) -> bool {
        self == other
            || (&self.wording, &self.scope) != (&other.wording, &other.scope)
                && Self { wording: other.wording.clone(), scope: other.scope.clone(), ..self.clone() }
                    == *other
    }

    /// The limit for people to read, with its time zone.
    #[must_use]
    pub fn limit_text(&self) -> String {
        let limit = self.meter.map_or_else(|| self.text_of(&self.limit), |per| format!("a meter per {per}"));
        self.zone_name().map_or_else(|| limit.clone(), |zone| format!("{limit} ({zone})"))
    }

    /// The last change of the quota's time zone.
    #[must_use]
    pub fn zone_change(&self) -> Option<&ZoneChange> {
        self.calendar.as_ref()?.change.as_ref()
    }

    /// The policy without the state that it has inherited from its earlier versions, for comparison with a
    /// policy from a file.
    #[must_use]
    pub fn as_written(&self) -> Self {
        let calendar = self.zone().map(|zone| Arc::new(Calendar { zone: zone.clone(), change: None }));
        let (mode, pooling) = (self.written_mode(), Pooling::AsWritten);
        Self {
            calendar,
            mode,
            pooling,
            scale: self.usual_scale(),
            counted_as: None,
            moves: 0,
            ..self.clone()
        }
    }

    /// The concurrency limit, or `None` for any other limit.
    #[must_use]
    pub fn permits(&self) -> Option<Concurrent> {
        match self.limit {
            Limit::Concurrent(permits) => Some(permits),
            _ => None,
        }
    }

    /// True if regions lease this policy's permits from a pool.
    #[must_use]
    pub fn leases_permits(&self) -> bool {
        self.permits().is_some() && self.mode != Mode::Split
    }

    /// The effective `on_partition`: how much of this limit a region that is cut off may use. The default is
    /// `keep` wherever that is valid.
    #[must_use]
    pub fn effective_on_partition(&self) -> OnPartition {
        let default = || if self.needs_liveness() { OnPartition::Keep } else { OnPartition::Reserve };
        self.on_partition.unwrap_or_else(default)
    }

    /// Whether the policy says `limit_override: global`.
    #[must_use]
    pub fn takes_overrides(&self) -> bool {
        self.limit_override == Some(LimitOverride::Global)
    }

    /// Whether a descriptor's limit override replaces this policy's limit. A policy with customers allows
    /// that only if it sets `limit_override`.
    #[must_use]
    pub fn gives_way(&self) -> bool {
        self.plans.is_none() || self.limit_override.is_some()
    }

    /// Whether this policy tracks a request's cost as an [open estimate](crate::estimates), to be settled
    /// later. It does if it affects billing, or charges a named cost to a window that outlasts most calls.
    #[must_use]
    pub fn holds_estimates(&self) -> bool {
        let is_budget = self.period().is_some_and(|period| period.shortest() >= crate::usage::WINDOW_MIN);
        self.keeps_usage.is_some()
            || self.then.is_some()
            || self.is_prepaid()
            || is_budget && self.cost.is_some()
    }

    /// Whether the policy affects billing: it records usage, is prepaid credit, or is a quota that falls back
    /// on credit.
    #[must_use]
    pub fn counts_money(&self) -> bool {
        self.keeps_usage.is_some() || self.is_prepaid() || self.then.is_some()
    }

    /// Whether the policy has the settings that `on_fault: serve` stands for. During a fault it would rather
    /// admit a token twice than deny a request that is within its limit.
    #[must_use]
    pub fn serves_through_faults(&self) -> bool {
        self.on_partition == Some(OnPartition::Local)
            && self.on_store_failure == OnStoreFailure::AllowAndCount
    }

    /// Whether this policy grants permits while the store is down, and counts them once it is back. Permits
    /// that a store has lost count as free until their holders renew them.
    #[must_use]
    pub fn counts_permits_later(&self) -> bool {
        self.permits().is_some() && self.on_store_failure == OnStoreFailure::AllowAndCount
    }

    /// Whether a region that is cut off may use all of this policy's permits. Its lease of permits then ends
    /// at the region's shared lease deadline, so that the other regions may use them all too.
    #[must_use]
    pub fn uses_all_permits_cut_off(&self) -> bool {
        self.leases_permits() && self.on_partition == Some(OnPartition::Local)
    }

    /// Whether the other regions may use the part of this limit that an unreachable region holds. Under
    /// `on_partition: local` that region admits requests without its lease, so it needs none of it.
    #[must_use]
    pub fn reuses_away_regions_parts(&self) -> bool {
        self.on_partition == Some(OnPartition::Local) && self.mode != Mode::Split
    }

    /// True if both policies are quotas and are equal apart from the quota's size and time zone.
    #[must_use]
    pub fn differs_only_in_quota(&self, other: &Self) -> bool {
        let (Limit::Quota(mine), Limit::Quota(theirs)) = (&self.limit, &other.limit) else { return false };
        let limit = Limit::Quota(Quota { quota: theirs.quota, ..*mine });
        Self { limit, calendar: other.calendar.clone(), ..self.clone() }.decides_like(other)
    }

    /// True if both policies would divide the same limit in the same way.
    #[must_use]
    pub fn divides_like(&self, other: &Self) -> bool {
        (self.mode, self.reserve, &self.weights) == (other.mode, other.reserve, &other.weights)
    }

    #[must_use]
    pub fn weight(&self, region: &str) -> u32 {
        if self.weights.is_empty() { 1 } else { self.weights.get(region).copied().unwrap_or(0) }
    }

    /// Whether this is a quota whose windows last a minute or less.
    #[must_use]
    pub fn has_short_windows(&self) -> bool {
        self.period().is_some_and(|period| period.shortest() <= SHORT_WINDOW_MAX)
    }

    /// The key whose value names a customer.
    #[must_use]
    pub fn customer_key(&self) -> Option<&str> {
        self.plans.as_deref().map(|plans| &*plans.customer_key)
    }

    /// Whether the limit's size can differ between buckets, as with customers' plans. A [`Layout`] then
    /// divides each bucket's limit.
    #[must_use]
    pub fn is_sized(&self) -> bool {
        self.plans.is_some() || self.scale == Scale::Whole
    }

    #[must_use]
    pub fn is_token_bucket(&self) -> bool {
        matches!(self.limit, Limit::TokenBucket(_))
    }

    /// The policy's sharing rules, if they make some requests leave a [minimum](Floor) of tokens in the
    /// bucket for others.
    #[must_use]
    pub fn floors(&self) -> Option<&Sharing> {
        self.sharing.as_deref().filter(|sharing| sharing.has_floors())
    }

    /// The longest that a caller may pause a bucket, if at all.
    #[must_use]
    pub fn pause_max(&self) -> Option<Micros> {
        self.sharing.as_ref()?.pause_max
    }

    /// Whether the policy is prepaid credit, whose one window never ends.
    #[must_use]
    pub fn is_prepaid(&self) -> bool {
        self.period() == Some(Period::Never)
    }

    /// How the policy divides a limit of any size, if regions have these `weights`.
    #[must_use]
    pub fn layout(&self, weights: Vec<u32>) -> Layout {
        Layout { mode: self.mode, reserve: self.reserve, weights }
    }

    /// Whether regions keep their lease of this quota's tokens from one window to the next, without asking
    /// the pool again.
    #[must_use]
    pub fn has_standing_allotments(&self) -> bool {
        self.has_short_windows() && self.mode != Mode::Split
    }

    /// Whether regions hold leases of this limit that end at their shared lease deadline (their liveness),
    /// unless `on_partition: keep` extends them.
    #[must_use]
    pub fn needs_liveness(&self) -> bool {
        self.has_liveness_leases() || self.has_standing_allotments()
    }

    /// Whether all regions together may exceed the limit by more than its burst.
    #[must_use]
    pub fn overshoots_burst(&self) -> bool {
        self.mode.overshoot() > Fraction::ALL
    }

    /// Whether this is a token bucket that regions lease from a pool.
    #[must_use]
    pub fn leases_rate(&self) -> bool {
        self.is_token_bucket() && self.mode != Mode::Split
    }

    /// How long admitted tokens count against a sliding limit that regions lease from a pool. `None` for any
    /// other limit.
    #[must_use]
    pub fn slide(&self) -> Option<SlotExpiry> {
        match &self.limit {
            Limit::Quota(quota) if self.mode != Mode::Split => SlotExpiry::of(quota),
            _ => None,
        }
    }

    /// The window length of a pooled sliding limit. `None` for any other limit.
    #[must_use]
    pub fn slides_over(&self) -> Option<Micros> {
        let Limit::Quota(quota) = &self.limit else { return None };
        let is_pooled = quota.algorithm != Algorithm::FixedWindow && self.mode != Mode::Split;
        is_pooled.then(|| Micros::seconds(quota.per.seconds()))
    }

    /// Whether the policy's leases last until their region's shared lease deadline, without being renewed one
    /// by one.
    #[must_use]
    pub fn has_liveness_leases(&self) -> bool {
        self.leases_rate() || self.slides_over().is_some()
    }

    /// The part of a token bucket's rate that all reserves together have, before rounding.
    #[must_use]
    pub fn reserved_rate(&self) -> Fraction {
        if self.mode == Mode::Split { Fraction::ALL } else { self.reserve.rate }
    }

    /// Divides the limit among `regions`. Returns `None` if the policy has no limit.
    #[must_use]
    pub fn divide(&self, regions: &[RegionName]) -> Option<Division> {
        let mut division = self.divide_without_min_reserve(regions)?;
        if division.pooled && self.reserve == Reserve::default() && !self.is_sized() {
            let weights: Vec<u32> = regions.iter().map(|region| self.weight(region)).collect();
            if self.leases_rate() {
                division.apply_min_bucket_reserves(self.reserve.rate, &weights);
            } else if self.has_short_windows() {
                division.apply_min_quota_reserves(&weights, Scale::Micro);
            }
        }
        Some(division)
    }

    /// Like [`Self::divide`], but a default reserve may be too small for one request. A cluster uses this
    /// until all its members support the minimum reserve of one token.
    #[must_use]
    pub fn divide_without_min_reserve(&self, regions: &[RegionName]) -> Option<Division> {
        let weights: Vec<u32> = regions.iter().map(|region| self.weight(region)).collect();
        match self.is_sized() {
            true => self.layout(weights).divide(&self.limit, self.scale),
            false => self.limit.divide(self.mode, self.reserve, &weights, Scale::Micro),
        }
    }
}

impl Limit {
    /// Divides the limit among regions with these `weights`, or returns `None` if it limits nothing.
    fn divide(&self, mode: Mode, reserve: Reserve, weights: &[u32], scale: Scale) -> Option<Division> {
        let (rate, burst) = match self {
            Limit::TokenBucket(bucket) => (bucket.rate(), bucket.burst()),
            Limit::Quota(quota) => (Rate::ZERO, quota.tokens_in(scale)),
            Limit::Concurrent(concurrent) => (Rate::ZERO, concurrent.tokens()),
            Limit::Unlimited | Limit::Exempt => return None,
        };
        // `approximate` permits are exact while regions are connected, so the pool has all of them.
        let (mode, reserve) = match (self, mode) {
            (Limit::Concurrent(_), Mode::Approximate { .. }) => (Mode::Strict, Reserve::NONE),
            _ => (mode, reserve),
        };
        let reserve =
            if mode == Mode::Split { Reserve { rate: Fraction::ALL, burst: Fraction::ALL } } else { reserve };
        let by_weight = |whole: Tokens| match self {
            Limit::Quota(_) | Limit::Concurrent(_) => whole_shares(whole, weights, scale),
            _ => shares_of(whole.0, weights).map(Tokens).collect(),
        };
        let rates = shares_of(reserve.rate.of_rate(rate).0, weights).map(Rate);
        let bursts = by_weight(reserve.burst.of_tokens(burst));
        // An overdraft of the whole burst already lets every request within the limit pass, so it is capped
        // there.
        let (overdrafts, whole) = (by_weight(mode.overshoot().of_tokens(burst)), burst);
        let overdrafts = overdrafts.into_iter().zip(weights).map(|(overdraft, weight)| {
            if *weight > 0 { overdraft.max(mode.overdraft_min(scale)) } else { overdraft }
        });
        let shares = rates.zip(bursts).zip(overdrafts).map(|((rate, burst), overdraft)| {
            let share = Share { rate, burst, overdraft: overdraft.min(whole) };
            // A reserve too small for one request is useless, so it stays in the pool.
            let useless = mode != Mode::Split && share.cap() < scale.one();
            if useless { Share { overdraft: share.overdraft, ..Share::default() } } else { share }
        });
        let shares = shares.collect();
        let fill = match self {
            // A quota does not refill before its window ends.
            Limit::Quota(quota) => quota.per.shortest(),
            // The lease must outlast the permits that it backs.
            Limit::Concurrent(permits) if mode != Mode::Split => {
                return Some(Division {
                    rate,
                    burst,
                    shares,
                    lease: permit_lease_length(permits.ttl),
                    pooled: true,
                });
            }
            _ => rate.time_for(burst).unwrap_or(LEASE_MAX),
        };
        let lease = fill.clamp(LEASE_MIN, LEASE_MAX);
        Some(Division { rate, burst, shares, lease, pooled: mode != Mode::Split })
    }
}

#[cfg(test)]
mod tests;
