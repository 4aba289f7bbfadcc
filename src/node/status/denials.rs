//! Gathers a customer's recent denials from the memory of all regions.

use super::bucket::ask_peers;
use super::cluster::present;
use crate::limiter::denial_log::{Denied, Minute};
use crate::node::member::MemberDaemon;
use crate::quota::customers::CustomerId;
use crate::quota::policy::STANDBY_SUFFIX;
use crate::server::state::{DenialCount, StatusQuery, rfc3339};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The most counts of one region. As JSON they fit a call between peers.
const COUNTS_MAX: usize = 900;

/// Those of this daemon and its replicas. A standby has them while it is in charge.
pub fn here(daemon: &MemberDaemon, customer: CustomerId) -> Denied {
    daemon.serving_core().as_deref().unwrap_or(daemon.core()).denial_log().of(
        customer,
        COUNTS_MAX,
        Minute::now(),
    )
}

/// The counts, newest first, and the regions that may have denied more.
pub async fn everywhere(daemon: &MemberDaemon, customer: CustomerId) -> (Vec<DenialCount>, Vec<String>) {
    let mut answers = ask_peers(daemon, &StatusQuery::Denials { customer: customer.0 }).await;
    answers.insert(daemon.config().region.clone(), here(daemon, customer));
    let pool = daemon.raft().pool();
    let pool = pool.read();
    let names: BTreeMap<u32, &str> = pool.policies().map(|view| (view.id, &*view.policy.name)).collect();
    let mut sums = BTreeMap::<_, u64>::new();
    for (node, denied) in &answers {
        let region = node.strip_suffix(STANDBY_SUFFIX).unwrap_or(node);
        for &(minute, policy, reason, count) in &denied.counts {
            let policy = names.get(&policy).copied().unwrap_or("(removed)");
            let sum = sums.entry((Reverse(minute), policy, reason, region)).or_default();
            *sum = sum.saturating_add(count);
        }
    }
    let counts = sums.into_iter().map(|((Reverse(minute), policy, reason, region), count)| DenialCount {
        minute: rfc3339(u64::try_from(minute.start().ceil_millis()).unwrap_or(0)),
        policy: policy.into(),
        reason: reason.name().into(),
        region: region.into(),
        count,
    });
    let serving = present(&pool).filter(|member| !member.witness);
    let unsure = serving.filter(|member| answers.get(&member.name).is_none_or(|denied| denied.is_incomplete));
    (counts.collect(), unsure.map(|member| member.name.to_string()).collect())
}
