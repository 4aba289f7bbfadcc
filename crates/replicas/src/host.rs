//! The *host*: the task by which a region's main daemon (the *member*) serves its replicas, the other daemons
//! on the same Redis. Without replicas it only looks for them, once a second.

use super::history::ReplicaHistoryFile;
use super::inbox;
use super::messages::PUBLISH_PERIOD;
use super::publisher::{HostConfig, Publisher};
use super::roster::{Roster, TICKS_PER_PERIOD};
use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_quota::amount::Micros;
use quorate_store::accounts::Accounts;
use quorate_store::link::ReplicaLink;
use std::convert::Infallible;
use std::sync::Arc;

/// A replica that is stopped together with its member reports that within this time.
const STOPPING_WITHIN: Micros = Micros::millis(800);

/// Publishes the member's policies for its replicas, and passes their demand to the lease loop.
pub struct Host<S, H>(Publisher<S, H>);

impl<S: ReplicaLink, H: ReplicaHistoryFile> Host<S, H> {
    /// Call this before the lease loop runs or a request is decided. It tells the store, the limiter and the
    /// accounts of `split` quotas whether the region has had replicas.
    pub fn new(
        store: S,
        core: Arc<Core>,
        accounts: Option<Arc<Accounts>>,
        history: H,
        config: HostConfig,
    ) -> Self {
        Self(Publisher::new(store, core, accounts, history, config))
    }

    /// The list of the region's live replicas.
    pub fn roster(&self) -> Arc<Roster> {
        Arc::clone(&self.0.roster)
    }

    /// Publishes for the replicas and answers them, until the future is dropped. They then go on serving
    /// under the last publication.
    pub async fn run(self) -> Infallible {
        let mut publisher = self.0;
        let (store, core) = (publisher.store.clone(), Arc::clone(&publisher.core));
        let (roster, accounts) = (Arc::clone(&publisher.roster), publisher.accounts.clone());
        let progress = publisher.config.progress.clone();
        let tick = PUBLISH_PERIOD.mul_div(1, TICKS_PER_PERIOD).to_duration();
        loop {
            publisher.wait_for_replicas().await;
            let publish = async {
                let mut asked_at = None;
                while core.replicas().are_expected() {
                    if publisher.config.usage.is_replica_stop_queried() {
                        answer_stop(&mut publisher, *asked_at.get_or_insert_with(clock::now)).await;
                    }
                    if let Err(error) = publisher.step().await {
                        quorate_logging::debug!(%error, "the terms for replicas cannot be published yet");
                    }
                    tokio::time::sleep(tick).await;
                    roster.tick(&core);
                }
            };
            // Biased, so that simulations are reproducible.
            tokio::select! {
                biased;
                () = publish => {}
                never = inbox::run(&store, &core, &roster, accounts.as_deref(), &progress) => match never {},
                never = roster.unbilled.run(&store) => match never {},
            }
        }
    }
}

/// Tells a stopping member's lease loop whether the replicas have stopped too. It does not answer yet while
/// some are about to stop. If all have stopped, this never returns.
async fn answer_stop(publisher: &mut Publisher<impl ReplicaLink, impl ReplicaHistoryFile>, asked_at: Micros) {
    let (store, roster) = (publisher.store.clone(), Arc::clone(&publisher.roster));
    let usage = Arc::clone(&publisher.config.usage);
    let are_gone =
        || async { roster.unbilled.is_empty(&store).await && roster.unbilled.knows_all(&roster.ids()) };
    if are_gone().await {
        // Check again, since a replica may have started meanwhile.
        let are_gone = publisher.withdraw().await && are_gone().await;
        usage.answer_replica_stop_query(are_gone);
        if are_gone {
            std::future::pending::<()>().await;
        }
    } else if clock::now() >= asked_at + STOPPING_WITHIN
        && roster.list().iter().all(|replica| replica.is_ready)
    {
        usage.answer_replica_stop_query(false);
    }
}
