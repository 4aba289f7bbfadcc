//! Divides the capacity (*room*) for receipts among the shards of a Redis Cluster. A *receipt* is the store's
//! record of a request's idempotency id.
//!
//! If receipts are placed by id, they spread evenly, and each shard has an equal part. If they are placed by
//! customer, a customer's receipts all lie on one shard, so a shard may use what the others leave. A daemon
//! that issues receipts reads each shard's use once a second, and the region may exceed its room by that
//! second's receipts.

use super::placement::Placement;
use super::scripts::{SCRIPTS, run};
use super::slots::SHARDS;
use super::state::{ConnectionCell, RedisState, ShardState};
use super::timeouts::BACKGROUND_TIMEOUT;
use super::wire::decode_receipt_room;
use crate::ReceiptLimits;
use futures::future::join_all;
use std::convert::Infallible;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const READ_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct ReceiptRoom {
    /// How much of the capacity for receipts each shard uses. Zero while no request of this daemon needs to
    /// know.
    used: [AtomicU64; SHARDS],
    /// A request has needed `used` since it was last read.
    is_needed: AtomicBool,
}

impl ReceiptRoom {
    /// One shard's part of the region's `limits` on receipts.
    pub(super) fn on_shard(
        &self,
        placement: Placement,
        shard: usize,
        limits: ReceiptLimits,
    ) -> ReceiptLimits {
        let pages = NonZeroU32::new(limits.pages.get() / SHARDS as u32).unwrap_or(NonZeroU32::MIN);
        let max = match placement {
            Placement::ByBucket => limits.max.div_ceil(SHARDS as u64),
            Placement::ByCustomer => {
                if !self.is_needed.load(Relaxed) {
                    self.is_needed.store(true, Relaxed);
                }
                let others = self.used.iter().enumerate().filter(|(other, _)| *other != shard);
                others.fold(limits.max, |left, (_, used)| left.saturating_sub(used.load(Relaxed)))
            }
        };
        ReceiptLimits { max, pages, ..limits }
    }
}

/// Rereads once a second how much of the capacity for receipts each shard uses. `cells` holds the connection
/// to each shard.
pub(super) async fn follow(state: &RedisState, cells: &[Arc<ConnectionCell>]) -> Infallible {
    if state.placement() != Some(Placement::ByCustomer) {
        return std::future::pending().await;
    }
    let room = &state.receipt_room;
    loop {
        if room.is_needed.swap(false, Relaxed) {
            let each = join_all(state.shards.iter().zip(cells).map(|(shard, cell)| read(shard, cell))).await;
            for (used, read) in room.used.iter().zip(each) {
                // After a failed read, keep the last value. The heartbeat handles the failure.
                used.store(read.unwrap_or_else(|| used.load(Relaxed)), Relaxed);
            }
        } else {
            room.used.iter().for_each(|used| used.store(0, Relaxed));
        }
        sleep(READ_INTERVAL).await;
    }
}

async fn read(shard: &ShardState, cell: &ConnectionCell) -> Option<u64> {
    let live = cell.live.load_full()?;
    let call = live.attached.keys.receipt_room(shard.call_range(quorate_clock::now(), BACKGROUND_TIMEOUT)?);
    let answer = timeout(BACKGROUND_TIMEOUT, run(&live.client, &SCRIPTS.receipt_room, call)).await.ok()?;
    answer.and_then(decode_receipt_room).ok()
}
