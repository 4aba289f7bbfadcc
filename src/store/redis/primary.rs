//! Looks out for a failover under Sentinel while the primary is silent or gone.

use super::connection::Address;
use super::deployment::Deployment;
use super::error::CallError;
use super::sentinel::Named;
use futures::StreamExt as _;
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::watch;

/// How often a member asks each Sentinel. Its whole region waits for it.
const MEMBER_INTERVAL: Duration = Duration::from_millis(100);
/// The same for daemons of which there may be hundreds.
const CROWD_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct PrimaryWatch {
    is_in_doubt: watch::Sender<bool>,
    /// The Sentinels' verdict. `None` unless they are being asked.
    named: watch::Sender<Option<Named>>,
}

impl PrimaryWatch {
    pub(super) fn set_in_doubt(&self, is_in_doubt: bool) {
        self.is_in_doubt.send_if_modified(|was| std::mem::replace(was, is_in_doubt) != is_in_doubt);
    }

    pub(super) async fn run(&self, deployment: &Deployment, is_member: bool) -> Infallible {
        let interval = if is_member { MEMBER_INTERVAL } else { CROWD_INTERVAL };
        loop {
            self.until_doubt_is(true).await;
            let ask = async {
                // Without it, each attempt to attach looks the primary up.
                let mut verdicts = deployment.poll_sentinels(interval).ok()?;
                while let Some(named) = verdicts.next().await {
                    self.named.send_replace(Some(named));
                }
                None::<Infallible>
            };
            tokio::select! {
                Some(never) = ask => match never {},
                () = self.until_doubt_is(false) => {}
            }
            self.named.send_replace(None);
        }
    }

    async fn until_doubt_is(&self, wanted: bool) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.is_in_doubt.subscribe().wait_for(|is_in_doubt| *is_in_doubt == wanted).await;
    }

    /// The primary of each shard. Sentinels that are being asked anyway get no further question.
    pub(super) async fn locate(&self, deployment: &Deployment) -> Result<Vec<Address>, CallError> {
        let known = self.named.borrow().clone();
        match known {
            Some(named) => named.map(|address| vec![address]),
            None => deployment.locate().await,
        }
    }

    /// Waits until the Sentinels name a server that is none of these.
    pub(super) async fn moved_from(&self, addresses: &[Address]) {
        let is_other =
            |named: &Option<Named>| matches!(named, Some(Ok(address)) if !addresses.contains(address));
        // Cannot fail, because `self` owns the sender.
        let _ = self.named.subscribe().wait_for(is_other).await;
    }
}
