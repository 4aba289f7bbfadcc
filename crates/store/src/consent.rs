//! Keeps a region's main daemon (its *member*) from starting over with empty data while its standby may go on
//! with the old data.
//!
//! A *standby* is a daemon that takes the region over if the member fails. After a failover of Redis, the
//! member may have reached the new primary, and the standby only the replaced one. So the member first
//! withdraws, through the Raft log, the standby's permission to take over (its *offer*). The lease loop then
//! *consents* to the new data.

use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

/// The member's permission to start over with empty data. The store's control task waits for it, and the
/// lease loop gives it.
#[derive(Debug, Default)]
pub struct Consent {
    state: Mutex<ConsentState>,
    given: Notify,
}

#[derive(Debug, Default)]
struct ConsentState {
    is_required: bool,
    is_awaited: bool,
    is_given: bool,
    /// How many times the daemon has attached to the store. A [`ConsentTicket`] is valid only while this
    /// stays the same.
    attachments: u64,
}

/// Identifies one wait for consent. The ticket is void once the daemon next attaches to the store, since it
/// may then allow its standby to take over again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConsentTicket(u64);

impl Consent {
    /// Sets whether the store needs consent to start with empty data.
    pub fn require(&self, is_required: bool) {
        self.state().is_required = is_required;
    }

    #[must_use]
    pub fn is_required(&self) -> bool {
        self.state().is_required
    }

    #[must_use]
    pub fn allows_new_data(&self) -> bool {
        let state = self.state();
        !state.is_required || state.is_given
    }

    /// Notes that the store has no valid data, and waits for consent to start with empty data.
    pub fn wait(&self) {
        self.state().is_awaited = true;
    }

    /// Resets the consent and voids earlier tickets. Call this before a new session is announced.
    pub fn attached(&self) {
        let mut state = self.state();
        *state = ConsentState {
            is_required: state.is_required,
            attachments: state.attachments + 1,
            ..ConsentState::default()
        };
    }

    /// A ticket for [`Self::give`], if the store is waiting for consent.
    #[must_use]
    pub fn awaited(&self) -> Option<ConsentTicket> {
        let state = self.state();
        (state.is_awaited && !state.is_given).then_some(ConsentTicket(state.attachments))
    }

    /// Gives consent, unless the `ticket` has become void.
    pub fn give(&self, ticket: ConsentTicket) {
        let mut state = self.state();
        if ticket == ConsentTicket(state.attachments) {
            state.is_given = true;
            self.given.notify_one();
        }
    }

    /// Returns once for each consent that is given.
    pub async fn given(&self) {
        self.given.notified().await;
    }

    fn state(&self) -> MutexGuard<'_, ConsentState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn consent_covers_one_wait() {
        let consent = Consent::default();
        assert!(consent.allows_new_data());
        consent.require(true);
        consent.wait();
        let first = consent.awaited().unwrap();
        assert!(!consent.allows_new_data());
        assert_eq!(consent.given().now_or_never(), None);
        consent.give(first);
        assert_eq!(consent.given().now_or_never(), Some(()));
        assert!(consent.allows_new_data() && consent.awaited().is_none());
        consent.attached();
        consent.wait();
        consent.give(first);
        assert!(!consent.allows_new_data(), "an offer may have followed the session in between");
    }
}
