//! Releases (*opens*) more of a quota to the store when a replica asks for it. A *replica* is a further
//! daemon of the region, which has no disk and so keeps no accounts itself.

use super::{Accounts, CLOCK_SLACK, OpenedCapacity};
use crate::accounts::account::{Account, Dataset, OpenRequest, OpenedAccount, is_overdue};
use crate::{ChargeWindow, TakeCharge};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, DebtRule, ReserveShape, StoreWindow};

/// How long replicas cache the answer that a bucket has no tokens to spend. That can change when the region
/// first joins its cluster.
const CLOSED_ACCOUNT_CACHE_TTL: Micros = Micros::seconds(1);
/// A bound on how far a replica's cluster time can be ahead of that of the region's main daemon.
const REPLICA_AHEAD_MAX: Micros = Micros::seconds(2);

impl Accounts {
    /// Opens the tokens that a replica has asked for, plus a margin for its next requests. `now` is cluster
    /// time.
    pub fn open_tokens_for_replicas(
        &self,
        request: &OpenRequest,
        (now, for_store): (Micros, StoreWindow),
        dataset: &Dataset,
    ) -> OpenedAccount {
        let &OpenRequest { bucket, window, split_since_start, share, needed, scale, past } = request;
        let lifetime = (window.end - now).or_zero() + CLOCK_SLACK;
        let closed = OpenedAccount {
            dataset_id: dataset.id,
            opened: share,
            lost: share,
            supplement: Tokens::ZERO,
            is_overdue: true,
            lifetime: CLOSED_ACCOUNT_CACHE_TTL,
        };
        if window.start > now + REPLICA_AHEAD_MAX {
            // The replica is in a window that has not begun, by an earlier daemon's clock. It may have spent
            // there in data that is lost.
            return closed;
        }
        let window = &ChargeWindow {
            charge: 0,
            window,
            now,
            split_since_start,
            is_capped: false,
            may_be_pooled: false,
            scale,
            past,
        };
        let (shape, initial, debt) =
            (ReserveShape::windowed(share), AbsentBucket::Window(for_store), DebtRule::default());
        let charge = &TakeCharge { bucket, shape, initial, cost: Tokens(1), enforce: true, debt };
        self.open_for(charge, window, dataset);
        self.finish(charge);
        let opening = self.opening(charge, window, dataset);
        let mut shard = self.shard(&bucket);
        if opening == OpenedCapacity::Probe {
            shard.accounts.entry(bucket).or_insert(self.probed_account(charge, window, dataset));
        }
        let Some(account) = shard.accounts.get_mut(&bucket) else {
            let closed = OpenedAccount { is_overdue: is_overdue(charge), ..closed };
            let is_open = opening == OpenedCapacity::Untracked && dataset.covers(initial);
            return if is_open { OpenedAccount { lost: Tokens::ZERO, lifetime, ..closed } } else { closed };
        };
        let wanted = (account.lost + needed + self.advance(charge, window)).min(share + account.supplement);
        if wanted > account.opened {
            self.set_opened_tokens(&bucket, account, wanted);
        }
        let Account { dataset_id, opened, lost, supplement, is_overdue, .. } = *account;
        OpenedAccount { dataset_id, opened, lost, supplement, is_overdue, lifetime }
    }
}
