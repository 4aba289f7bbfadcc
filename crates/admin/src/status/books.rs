//! Reads each region's *drift* of some buckets, for an audit. The drift is the number of tokens by which a
//! bucket in the region's store (Redis or memory) disagrees with that store's own count of usage. A *dataset*
//! is a store's data since it was last empty.

use super::bucket::{PEER_QUERY_TIMEOUT, ask_peers, parse_bucket_id};
use crate::{Admin, StandbyControl, StandbyStore};
use quorate_quota::bucket::BucketId;
use quorate_server::state::StatusQuery;
use quorate_store::RegionStore as _;
use quorate_usage::read_buckets;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most buckets in one query for drifts. They fit in one call between peers, and a store reads them well
/// within its timeout.
pub const BUCKETS_MAX: usize = 256;

/// The answer to [`StatusQuery::Books`].
#[derive(Debug, Serialize, Deserialize)]
pub struct RegionDrifts {
    /// The region's name. A standby in charge answers under the name of the region that it stands in for.
    pub region: String,
    /// The id of the store's dataset that was read. `None` if the store has failed.
    pub data: Option<u64>,
    /// The drift of each bucket in the query's order, if the store can tell it.
    pub tokens: Vec<Option<i64>>,
}

/// Asks all regions for the buckets' drifts, and returns the answers that come in time. Each bucket is given
/// with its policy's id.
pub async fn everywhere(admin: &Admin, buckets: &[(u32, BucketId)]) -> Vec<RegionDrifts> {
    let query = StatusQuery::Books {
        buckets: buckets.iter().map(|(policy, bucket)| (*policy, bucket.to_string())).collect(),
    };
    let mine = tokio::time::timeout(PEER_QUERY_TIMEOUT, here(admin, buckets));
    let (mine, others) = tokio::join!(mine, ask_peers(admin, &query));
    others.into_values().chain(mine.ok().flatten()).collect()
}

/// Answers another region's query for the drifts of these buckets.
pub async fn answer(admin: &Admin, buckets: &[(u32, String)]) -> Option<RegionDrifts> {
    (buckets.len() <= BUCKETS_MAX).then_some(())?;
    let parsed = buckets.iter().map(|(policy, bucket)| Some((*policy, parse_bucket_id(bucket)?)));
    here(admin, &parsed.collect::<Option<Vec<_>>>()?).await
}

/// Reads the buckets' drifts from this region's store. `None` if this daemon serves no region.
async fn here(admin: &Admin, buckets: &[(u32, BucketId)]) -> Option<RegionDrifts> {
    let core = admin.serving_core()?;
    let store = match admin.standby().map(StandbyControl::store) {
        None => admin.store().clone(),
        Some(StandbyStore::TakenOver(store, _)) => store,
        Some(StandbyStore::Watched(_)) => return None,
    };
    let region = admin.standby().map_or(&admin.config().region, StandbyControl::region).to_string();
    let session = store.session().borrow().session();
    let (gaps, statements) = {
        let pool = admin.raft().pool();
        let pool = pool.read();
        let gaps =
            session.zip(pool.region(&region)).and_then(|(of, me)| pool.cluster().gaps_of(me, of.dataset_id));
        (gaps, Vec::from_iter(buckets.iter().filter_map(|(policy, bucket)| pool.statement(*policy, *bucket))))
    };
    let read = match (session, gaps) {
        (Some(session), Some(gaps)) => {
            read_buckets(&core, &store.only_in(session), gaps, statements).await.ok()
        }
        // The pool does not know yet which reserves this dataset has.
        (Some(_), None) => Some(Vec::new()),
        (None, _) => None,
    };
    // If the store's session has changed meanwhile, the read may have been sent again and answered from a new
    // dataset.
    let is_same = store.session().borrow().session() == session;
    let data = session.filter(|_| read.is_some() && is_same).map(|session| session.dataset_id);
    let drifts =
        BTreeMap::from_iter(read.into_iter().flatten().map(|(found, read)| (found.bucket, read.drift.0)));
    let tokens = buckets.iter().map(|(_, bucket)| drifts.get(bucket).copied()).collect();
    Some(RegionDrifts { region, data, tokens })
}
