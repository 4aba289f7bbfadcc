//! The binary encoding of a [`Policy`] for storage and transfer. Each policy uses the oldest encoding that
//! can express it, so that older releases can read it. A *feature level* numbers what all of a cluster's
//! members support.

use super::{
    Charging, GatewayRule, KeyMatch, LimitOverride, Mode, OnPartition, OnStoreFailure, Plans, Policy,
    Pooling, RegionName, Reserve, Scope, Sharing, Wording,
};
use crate::amount::{Micros, Scale};
use crate::limit::{Limit, Period};
use crate::zone::Calendar;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The serialized form of a `Policy`. Fields are encoded by position, so new ones go into the [`Tail`].
#[derive(Serialize, Deserialize)]
pub(super) struct WirePolicy {
    name: Arc<str>,
    domain: Arc<str>,
    matches: Vec<KeyMatch>,
    limit: Limit,
    mode: Mode,
    reserve: Reserve,
    weights: BTreeMap<RegionName, u32>,
    wait: Micros,
    on_store_failure: OnStoreFailure,
    tail: Tail,
}

/// The optional fields of a serialized policy. Later variants carry more of them, and the leading `bool` is
/// `shadow`. The first two variants encode like the plain `shadow: bool` of released versions.
#[derive(Serialize, Deserialize)]
enum Tail {
    Enforced,
    Shadow,
    Extended(bool, Extension),
    Metered(bool, Extension, Metering),
    Partitioned(bool, Extension, Metering, OnPartition),
    Moved(bool, Extension, Metering, Option<OnPartition>, u32),
    Level9(bool, Extension, Metering, Option<OnPartition>, u32, Level9Fields),
    Shared(bool, Extension, Metering, Option<OnPartition>, u32, Level9Fields, Arc<Sharing>),
    Worded(
        bool,
        Extension,
        Metering,
        Option<OnPartition>,
        u32,
        Level9Fields,
        Option<Arc<Sharing>>,
        Arc<Wording>,
    ),
    /// A policy that says `limit_override: regional`.
    Regional(bool, Extension, Metering, Option<OnPartition>, u32, Level9Fields, Extras),
    /// A policy with a scope. The last flag says `limit_override: regional`.
    Scoped(bool, Extension, Metering, Option<OnPartition>, u32, Level9Fields, Extras, Arc<Scope>, bool),
}

type Extras = (Option<Arc<Sharing>>, Option<Arc<Wording>>);

/// The policy fields that were added at the cluster's feature level 5.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct Extension {
    charge: Charging,
    calendar: Option<Arc<Calendar>>,
    gateway: Option<Arc<GatewayRule>>,
}

/// The policy fields that were added at the cluster's feature level 6, mostly for customers and billing.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct Metering {
    cost: Option<Arc<str>>,
    plans: Option<Arc<Plans>>,
    keeps_usage: Option<Micros>,
    scale: Scale,
    takes_overrides: bool,
    counted_as: Option<Arc<str>>,
}

/// The policy fields that were added at the cluster's feature level 9, apart from `Policy::moves`.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct Level9Fields {
    then: Option<Arc<str>>,
    meter: Option<Period>,
    pooling: Pooling,
}

impl From<Policy> for WirePolicy {
    fn from(policy: Policy) -> Self {
        let takes_overrides = policy.takes_overrides();
        let Policy { name, domain, matches, limit, mode, reserve, weights, wait, on_store_failure, .. } =
            policy;
        let Policy { shadow, charge, calendar, gateway, .. } = policy;
        let Policy { cost, plans, keeps_usage, scale, counted_as, .. } = policy;
        let extension = Extension { charge, calendar, gateway };
        let metering = Metering { cost, plans, keeps_usage, scale, takes_overrides, counted_as };
        let level9 = Level9Fields { then: policy.then, meter: policy.meter, pooling: policy.pooling };
        let (moves, is_regional) = (policy.moves, policy.limit_override == Some(LimitOverride::Regional));
        let tail = match (policy.on_partition, (policy.sharing, policy.wording), policy.scope) {
            (chosen, extras, Some(scope)) => {
                Tail::Scoped(shadow, extension, metering, chosen, moves, level9, extras, scope, is_regional)
            }
            (chosen, extras, _) if is_regional => {
                Tail::Regional(shadow, extension, metering, chosen, moves, level9, extras)
            }
            (chosen, (sharing, Some(wording)), _) => {
                Tail::Worded(shadow, extension, metering, chosen, moves, level9, sharing, wording)
            }
            (chosen, (Some(sharing), _), _) => {
                Tail::Shared(shadow, extension, metering, chosen, moves, level9, sharing)
            }
            (chosen, ..) if level9 != Level9Fields::default() => {
                Tail::Level9(shadow, extension, metering, chosen, moves, level9)
            }
            (chosen, ..) if moves > 0 => Tail::Moved(shadow, extension, metering, chosen, moves),
            (Some(on_partition), ..) => Tail::Partitioned(shadow, extension, metering, on_partition),
            _ if metering != Metering::default() => Tail::Metered(shadow, extension, metering),
            _ if extension != Extension::default() => Tail::Extended(shadow, extension),
            _ if shadow => Tail::Shadow,
            _ => Tail::Enforced,
        };
        Self { name, domain, matches, limit, mode, reserve, weights, wait, on_store_failure, tail }
    }
}

impl From<WirePolicy> for Policy {
    fn from(wire: WirePolicy) -> Self {
        let WirePolicy { name, domain, matches, limit, mode, reserve, weights, wait, on_store_failure, tail } =
            wire;
        let (mut moves, mut level9, mut sharing, mut wording, mut scope) = Default::default();
        let regional =
            matches!(tail, Tail::Regional(..) | Tail::Scoped(.., true)).then_some(LimitOverride::Regional);
        let (shadow, extension, metering, on_partition) = match tail {
            Tail::Enforced => (false, Extension::default(), Metering::default(), None),
            Tail::Shadow => (true, Extension::default(), Metering::default(), None),
            Tail::Extended(shadow, extension) => (shadow, extension, Metering::default(), None),
            Tail::Metered(shadow, extension, metering) => (shadow, extension, metering, None),
            Tail::Partitioned(shadow, extension, metering, on_partition) => {
                (shadow, extension, metering, Some(on_partition))
            }
            Tail::Moved(shadow, extension, metering, chosen, count) => {
                moves = count;
                (shadow, extension, metering, chosen)
            }
            Tail::Level9(shadow, extension, metering, chosen, count, sold) => {
                (moves, level9) = (count, sold);
                (shadow, extension, metering, chosen)
            }
            Tail::Shared(shadow, extension, metering, chosen, count, sold, shared) => {
                (moves, level9, sharing) = (count, sold, Some(shared));
                (shadow, extension, metering, chosen)
            }
            Tail::Worded(shadow, extension, metering, chosen, count, sold, shared, worded) => {
                (moves, level9, sharing, wording) = (count, sold, shared, Some(worded));
                (shadow, extension, metering, chosen)
            }
            Tail::Regional(shadow, extension, metering, chosen, count, sold, extras) => {
                (moves, level9, (sharing, wording)) = (count, sold, extras);
                (shadow, extension, metering, chosen)
            }
            Tail::Scoped(shadow, extension, metering, chosen, count, sold, extras, scoped, _) => {
                (moves, level9, (sharing, wording), scope) = (count, sold, extras, Some(scoped));
                (shadow, extension, metering, chosen)
            }
        };
        let Level9Fields { then, meter, pooling } = level9;
        let Extension { charge, calendar, gateway } = extension;
        let Metering { cost, plans, keeps_usage, scale, takes_overrides, counted_as } = metering;
        Self {
            name,
            domain,
            matches,
            limit,
            mode,
            reserve,
            weights,
            charge,
            wait,
            on_store_failure,
            shadow,
            calendar,
            gateway,
            cost,
            plans,
            keeps_usage,
            scale,
            limit_override: takes_overrides.then_some(LimitOverride::Global).or(regional),
            counted_as,
            on_partition,
            moves,
            then,
            meter,
            pooling,
            sharing,
            wording,
            scope,
        }
    }
}
