//! Carries out the admin API's requests. `quorate_server::admin` parses them, and calls the traits that
//! [`Admin`] implements here.

mod activity;
mod audit;
mod customer_history;
mod customers;
mod differences;
mod erasure;
mod expiring_credit;
mod fail_open;
pub(super) mod history;
mod impact;
mod known_names;
mod money;
mod own_limits;
mod policies;
mod proposal;
mod recovery;
mod regions;
mod resets;
mod scheduled;
mod search;
mod set_back;
mod staleness;
mod statements;
mod subscriptions;
mod usage;

use super::status::bucket::{bucket_view, checked_bucket_id, find_bucket, policy_id};
use super::status::state::describe;
use crate::Admin;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use history::PoliciesInForce;
use policies::apply_policies;
use quorate_server::admin::{
    AdminSource, ApplyError, BucketError, DenialQuery, EndGapsRequest, Feed, GiveBackRequest, PolicyChange,
    RegionAction, ResetError, ResetRequest, SetBackRequest,
};
use quorate_server::state::{
    AppliedPolicies, BucketReset, BucketView, DaemonState, DenialReport, GapsEnded, GivenBack, PauseList,
    PolicyHistory, PolicyVersion, RegionStep, RegionsState, TimeSetBack, UpgradeStep, WithholdingState,
};
use regions::{list_regions, step_region};
use resets::commit_reset;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

impl AdminSource for Admin {
    fn state(&self) -> BoxFuture<'_, DaemonState> {
        async { describe(self) }.boxed()
    }

    fn policies(&self) -> (u64, String) {
        let in_force = PoliciesInForce::read(self);
        (in_force.version, in_force.yaml(&in_force.policies))
    }

    fn history(&self) -> PolicyHistory {
        PoliciesInForce::read(self).history()
    }

    fn policy_version(&self, version: u64) -> Result<PolicyVersion, ApplyError> {
        PoliciesInForce::read(self).describe(version)
    }

    fn apply(&self, change: PolicyChange) -> BoxFuture<'_, Result<AppliedPolicies, ApplyError>> {
        apply_policies(self, change).boxed()
    }

    fn regions(&self) -> RegionsState {
        list_regions(self)
    }

    fn change_region(
        &self,
        region: String,
        action: RegionAction,
    ) -> BoxFuture<'_, Result<RegionStep, ApplyError>> {
        async move {
            let step = step_region(self, &region, action.clone()).await;
            match &step {
                Ok(step) => quorate_logging::info!(
                    region,
                    ?action,
                    done = step.done,
                    waits_for = step.waits_for,
                    "a region is changed through the admin listener"
                ),
                Err(error) => {
                    quorate_logging::info!(region, ?action, %error, "a change of a region was not made")
                }
            }
            step
        }
        .boxed()
    }

    fn bucket<'a>(
        &'a self,
        policy: &'a str,
        values: Vec<(String, String)>,
    ) -> BoxFuture<'a, Result<BucketView, BucketError>> {
        async move {
            let known = policy_id(self, policy)?;
            let bucket = find_bucket(self, policy, &values)?.0;
            Ok(bucket_view(self, policy, known, bucket).await)
        }
        .boxed()
    }

    fn bucket_by_id<'a>(
        &'a self,
        policy: &'a str,
        id: &'a str,
    ) -> BoxFuture<'a, Result<BucketView, BucketError>> {
        async move {
            let known = policy_id(self, policy)?;
            Ok(bucket_view(self, policy, known, checked_bucket_id(id)?).await)
        }
        .boxed()
    }

    fn pauses(&self) -> PauseList {
        super::status::sharing::pauses(self)
    }

    fn denials(&self, query: DenialQuery) -> BoxFuture<'_, Result<DenialReport, BucketError>> {
        super::status::bucket_denials::everywhere(self, query).boxed()
    }

    fn feed(&self) -> Arc<Feed> {
        Arc::clone(&self.overview.feed)
    }

    fn save(&self, window: OwnedSemaphorePermit) -> BoxStream<'static, std::io::Result<Bytes>> {
        self.raft().save(window)
    }

    fn reset_bucket(&self, request: ResetRequest) -> BoxFuture<'_, Result<BucketReset, ResetError>> {
        commit_reset(self, request).boxed()
    }

    fn withheld(&self) -> BoxFuture<'_, Vec<WithholdingState>> {
        recovery::withheld(self).boxed()
    }

    fn give_back(&self, request: GiveBackRequest) -> BoxFuture<'_, Result<GivenBack, ApplyError>> {
        recovery::give_back(self, request).boxed()
    }

    fn set_back(&self, request: SetBackRequest) -> BoxFuture<'_, Result<TimeSetBack, ApplyError>> {
        set_back::set_back(self, request).boxed()
    }

    fn end_gaps(&self, request: EndGapsRequest) -> BoxFuture<'_, Result<GapsEnded, ApplyError>> {
        usage::end_gaps(self, request).boxed()
    }

    fn finish_upgrade(&self, by: String) -> BoxFuture<'_, Result<UpgradeStep, ApplyError>> {
        recovery::finish_upgrade(self, by).boxed()
    }
}
