//! What the operator and the back office do in a history.

use super::history::{Checked, History};
use super::shape::{CUSTOMER, GRAIN, NAME, Sharing, random_size};
use crate::customers::operator::set_surely;
use crate::faults::inject::propose_in_background;
use crate::machine::sleep;
use crate::policies::base::unsigned;
use quorate_checks::judge::AGREE_WITHIN;
use quorate_pool::{ChangeNote, Op, OpenWindow, ResetBucket, Restart, SetBucket, SetPolicies, TopUp};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::calendar::Window;
use quorate_quota::customers::{CustomerId, Terms};
use quorate_quota::limit::Amount;
use quorate_quota::policy::Mode;

/// The id of the only policy.
const POLICY: u32 = 0;

impl History<'_> {
    /// Sends a top-up twice, or takes a part of the window's top-ups back.
    pub async fn top_up(&mut self) {
        let (before, added) = (self.counter.limit(), self.counter.top_ups());
        let is_chargeback = added > 0 && self.rng.percent(60);
        let amount = if is_chargeback { -added.min(random_size(&self.rng)) } else { random_size(&self.rng) };
        self.note(format!("a top-up of {amount}"));
        let top_up = Box::new(TopUp {
            policy: POLICY,
            name: self.name(),
            customer: CUSTOMER.into(),
            amount: amount.unsigned_abs(),
            id: self.new_id(),
            note: ChangeNote::default(),
        });
        let op = if is_chargeback { Op::TakeBack(top_up) } else { Op::TopUp(top_up) };
        self.commit([op.clone(), op]).await;
        self.counter.top_up(amount);
        self.follow_size(before).await;
    }

    /// Sends a restart twice.
    pub async fn restart(&mut self) {
        self.note("the customer restarts".into());
        let restart = Restart { customer: CUSTOMER.into(), id: self.new_id(), note: ChangeNote::default() };
        for _ in 0..2 {
            self.commit([Op::Restart(Box::new(restart.clone()))]).await;
        }
        self.anchor =
            self.world.bound.with_pool(|pool| pool.customers().get(CustomerId::of(CUSTOMER))?.anchor());
        self.begin(self.anchor.map(|start| Window { start, end: start + Micros::seconds(86_400) }));
    }

    pub async fn change_customer(&mut self) {
        self.own_size = self.rng.percent(80).then(|| random_size(&self.rng));
        self.note(format!("the customer's own quota is {:?}", self.own_size));
        let limits = self.own_size.iter().map(|size| (NAME.into(), Amount::Quota(unsigned(*size)))).collect();
        set_surely(self.world, CUSTOMER, Terms { limits, anchor: self.anchor, ..Terms::default() }).await;
        sleep(AGREE_WITHIN).await;
        self.follow_size(self.counter.limit()).await;
    }

    pub async fn resize_policy(&mut self) {
        self.shape.size = random_size(&self.rng);
        self.largest_size = self.largest_size.max(self.shape.size);
        self.note(format!("the policy's quota is {}", self.shape.size));
        self.apply_policy().await;
        self.follow_size(self.counter.limit()).await;
    }

    /// The counter takes no notice until its window turns.
    pub async fn change_sharing(&mut self) {
        self.shape.sharing = Sharing::random(&self.rng, self.shape.kind, self.shape.regions());
        self.note(format!("the policy has {:?}", self.shape.sharing));
        self.has_overshoot |= matches!(self.shape.sharing.mode, Mode::Approximate { .. });
        self.apply_policy().await;
    }

    /// Does what `quorate bucket set` does. The estimates count as settled by that.
    pub async fn correct(&mut self) -> Checked {
        let (left, bucket) = (GRAIN * self.rng.int(0, self.counter.limit() / GRAIN), self.bucket());
        self.estimates.clear();
        sleep(Micros::seconds(1)).await;
        self.note(format!("the bucket is set to {left}"));
        let mut spent = Vec::new();
        if let Some(window) = self.window.filter(|_| !self.counter.is_split()) {
            let epochs: Vec<_> = self
                .world
                .bound
                .with_pool(|pool| pool.members().map(|m| (m.id, pool.epoch(m.id).0)).collect());
            for (region, (id, epoch)) in self.world.regions.iter().zip(epochs) {
                let tokens = region.spent_of(POLICY, bucket, window).await;
                spent.push((id, epoch, tokens.ok_or("N1: a region does not say what it has spent")?));
            }
        }
        let (start, name) = (self.window.map(|window| window.start), self.name());
        let open = start.map(|start| Op::OpenWindow(OpenWindow { policy: POLICY, name, start, ask: None }));
        let reset = ResetBucket { policy: POLICY, bucket, by: "operator".into(), reason: "test".into() };
        let set = SetBucket { reset, start, left: Some(self.shape.policy().scale.tokens(left)), spent };
        self.commit(open.into_iter().chain([Op::SetBucket(set)])).await;
        self.set_left(left);
        Ok(())
    }

    async fn follow_size(&mut self, before: i64) {
        self.counter.resize(self.size());
        if self.counter.limit() < before && self.may_overlook_spending() {
            for region in &self.world.regions {
                region.check(NAME, CUSTOMER, Tokens::ZERO).await;
            }
            sleep(AGREE_WITHIN).await;
        }
    }

    async fn apply_policy(&self) {
        self.commit([Op::SetPolicies(SetPolicies { expected: None, policies: vec![self.shape.policy()] })])
            .await;
    }

    async fn commit(&self, ops: impl IntoIterator<Item = Op>) {
        propose_in_background(self.world, 0, ops);
        sleep(AGREE_WITHIN).await;
    }
}
