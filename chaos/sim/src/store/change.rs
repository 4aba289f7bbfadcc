//! What a daemon remembers of a call that has changed the store.

use quorate_quota::amount::Micros;
use quorate_quota::bucket::{BucketId, Liveness};
use quorate_store::link::{Bytes, CustomersPart, Publication};
use quorate_store::resend::{Effect, MembershipChange, PrepareAgain, Resendable};
use quorate_store::{Install, Session, Take, Taken};
use std::sync::Arc;

/// Names a daemon's numbers in the store, and a replica in the membership. No two daemons of a region share
/// one.
pub type DaemonId = u64;

#[derive(Debug)]
pub enum Change {
    Take(Box<(Take, Taken)>),
    Prepare(Vec<PrepareAgain>),
    Install(Vec<Install>),
    Plain(Write),
    /// This session goes on with the calls of the one before.
    Succeed(Session),
}

impl Change {
    pub fn effect(&self) -> Effect {
        match self {
            Self::Plain(Write::Membership(change)) => Effect::Admits(change.admit.clone()),
            Self::Succeed(session) => Effect::BeginsSession(session.nonce),
            _ => Effect::Data,
        }
    }
}

/// A call that needs no answer, and is sent again as it was.
#[derive(Clone, Debug)]
pub enum Write {
    MarkFull,
    Renew(Liveness),
    Note(Vec<u8>),
    Publish(Option<Publication>),
    SetCustomersPart(CustomersPart, Bytes),
    Opened { bucket: BucketId, opened: Bytes, ttl: Micros },
    Membership(MembershipChange),
    SignOff(u64, Option<Micros>),
}

/// A change, and its place among those that the store has run.
#[derive(Clone, Debug)]
pub struct Placed {
    pub place: u64,
    pub daemon: DaemonId,
    pub change: Arc<Change>,
}

impl Resendable for Placed {
    fn bytes(&self) -> usize {
        1
    }

    fn tie_breaker(&self) -> u64 {
        self.place
    }

    fn visit_takes(&self, mut visit: impl FnMut(&Take, &Taken)) -> bool {
        if let Change::Take(call) = &*self.change {
            visit(&call.0, &call.1);
        }
        true
    }
}
