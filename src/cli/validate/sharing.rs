//! Describes, for `quorate validate`, the settings for a bucket that tenants share. With `yield`, a class of
//! requests leaves tokens to more important classes. With `fair_by`, tenants get equal parts. With
//! `pause_max`, a caller may pause the bucket.

use quorate_config::decode::format_duration;
use quorate_quota::amount::Tokens;
use quorate_quota::limit::Limit;
use quorate_quota::policy::{Class, Floor, Fraction, Policy, Sharing};
use serde_json::{Value as Json, json};

/// How many requests are assumed to arrive together. The tokens that a flood leaves to others protect a
/// request only if they cover this many times its cost.
const SIMULTANEOUS_REQUESTS: i64 = 5;

/// How much of a full bucket one class of `yield` can take.
struct YieldClassAllowance {
    name: String,
    /// The tokens that the class must leave in the bucket for classes with priority over it.
    leaves: i64,
    /// The most tokens that one tenant can take at once, in small requests.
    at_once: i64,
}

/// The figures of a token bucket with `yield` or `fair_by`, in whole tokens.
struct SharingFigures {
    classes: Vec<YieldClassAllowance>,
    /// The fewest tokens that one tenant's flood of requests leaves to others, if one region has the whole
    /// bucket.
    kept: i64,
}

impl SharingFigures {
    fn of(policy: &Policy) -> Option<Self> {
        let (Some(sharing), Limit::TokenBucket(limit)) = (policy.floors(), &policy.limit) else {
            return None;
        };
        let (burst, all) = (limit.burst(), i64::from(Fraction::ALL.0));
        let floors = Vec::from_iter(
            (0..)
                .map(Class)
                .zip(sharing.leaves())
                .map(|(class, _)| (class, sharing.floor(class, burst, *limit))),
        );
        let room = |&(class, floor): &(Class, Floor)| {
            let leaves = floor.fixed.of_tokens(burst);
            let at_once = (burst - leaves).mul_div(all, all + i64::from(floor.fairness_fraction().0));
            YieldClassAllowance {
                name: sharing.name_of(class),
                leaves: leaves.floor(),
                at_once: at_once.floor().max(1),
            }
        };
        // A tenant that takes all of the rate has half of the burst as its recent use.
        let by_tenant =
            floors.iter().map(|(_, floor)| floor.fairness_fraction().of_tokens(burst).percent(50));
        let by_class =
            floors.windows(2).map(|pair| pair[1].1.fixed.of_tokens(burst) - pair[0].1.fixed.of_tokens(burst));
        let kept =
            by_tenant.chain(by_class).filter(|tokens| tokens.is_positive()).min().unwrap_or(Tokens::ZERO);
        Some(Self { classes: floors.iter().map(room).collect(), kept: kept.floor() })
    }

    /// The largest cost of a request that another tenant's flood cannot crowd out.
    fn largest_protected(&self) -> i64 {
        self.kept / SIMULTANEOUS_REQUESTS
    }
}

/// The labelled lines about `yield`, `fair_by` and `pause_max` in a policy's summary.
pub(super) fn lines(policy: &Policy) -> Vec<(&'static str, Option<String>)> {
    let pause = policy.pause_max().map(|most| {
        format!("a caller can stop a bucket in all regions for up to {}", format_duration(most.to_duration()))
    });
    let Some((figures, sharing)) = SharingFigures::of(policy).zip(policy.floors()) else {
        return vec![("pause:", pause)];
    };
    let yields = figures.classes.iter().skip(1).map(|YieldClassAllowance { name, leaves, .. }| {
        format!("{} leaves {leaves} in the bucket", name.escape_debug())
    });
    let yields = Some(Vec::from_iter(yields).join("; ")).filter(|line| !line.is_empty());
    vec![
        ("yield:", yields),
        ("fair:", fair(sharing, &figures)),
        ("flood:", Some(flood(&figures))),
        ("pause:", pause),
    ]
}

fn fair(sharing: &Sharing, figures: &SharingFigures) -> Option<String> {
    let (key, live) = sharing.fair_by.as_ref().zip(figures.classes.first())?;
    Some(format!(
        "equal parts by {}; one alone gets the whole rate, and {} at once",
        key.escape_debug(),
        live.at_once
    ))
}

fn flood(figures: &SharingFigures) -> String {
    match figures.largest_protected() {
        0 => "the burst is too small to protect anyone from a flood; raise it".into(),
        cost => format!(
            "one flood leaves {} to the others, which protects costs up to {cost}; less if several flood, or regions divide the burst",
            figures.kept
        ),
    }
}

pub(super) fn to_json(policy: &Policy) -> Option<Json> {
    let mut json =
        json!({ "pause_max_ms": policy.sharing.as_ref()?.pause_max.map(|most| most.ceil_millis()) });
    if let Some(figures) = SharingFigures::of(policy) {
        let class = |room: &YieldClassAllowance| json!({ "class": room.name, "leaves": room.leaves, "at_once": room.at_once });
        json["classes"] = figures.classes.iter().map(class).collect();
        json["kept_from_a_flood"] = figures.kept.into();
        json["largest_protected_cost"] = figures.largest_protected().into();
    }
    Some(json)
}
