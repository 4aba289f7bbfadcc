//! The simulated store as several daemons share it: their sessions, the gate and the mailboxes.

use super::change::Write;
use super::client::SimStore;
use super::recovery::{self, Data, Progress};
use super::server::StoreServer;
use super::state::FOLLOWS;
use crate::lock::lock;
use crate::machine::sleep;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_store::link::{
    ABSENT_REPLICAS_MAX, Bytes, CustomersPart, LastPublication, Mailbox, OtherDaemons, Publication,
    REPLICA_STOPPED_CLEANLY, ReplicaLink, SharedClock,
};
use quorate_store::{Session, SessionState, StoreError};
use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The longest time between two checks of a daemon's session.
const HEARTBEAT_GAP_MAX: Micros = Micros::millis(400);
/// The same while it recovers the data, or waits for that.
const POLL_GAP_MAX: Micros = Micros::millis(150);
/// How long each step of a replica's stop waits. It is shorter than a daemon's, so that more stops give up.
pub const STOP_STEP_WITHIN: Micros = Micros::seconds(8);
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(3);
const MAILBOX_MAX: usize = 512;

/// Which session a daemon opens when it has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    Member,
    /// Only its first.
    Standby,
    /// None: it follows the data.
    Replica,
}

impl SimStore {
    /// Keeps the daemon attached as the Redis store's control task does, and sends its heartbeats.
    pub async fn supervise_as(&self, claim: Claim) -> Infallible {
        let mut progress = Progress::default();
        loop {
            let state = self
                .heartbeat(claim, &mut progress)
                .map_or(SessionState::Detached { why: String::new() }, SessionState::Attached);
            for channel in [&self.reported, &self.reported_to_host] {
                channel.send_if_modified(|reported| std::mem::replace(reported, state.clone()) != state);
            }
            let is_waiting = self.numbering.is_some() && state.session().is_none();
            let gap_max = if is_waiting { POLL_GAP_MAX } else { HEARTBEAT_GAP_MAX };
            sleep(self.route.server().rng.time(Micros::millis(10), gap_max)).await;
        }
    }

    fn heartbeat(&self, claim: Claim, progress: &mut Progress) -> Option<Session> {
        let (server, before) = (self.route.reach()?, self.attached());
        if !self.has_whole_data(&server, claim, progress) {
            return None;
        }
        let session = match before.filter(|session| server.state().serving(*session).is_some()) {
            Some(session) => session,
            None if claim == Claim::Replica => {
                Session { nonce: FOLLOWS, kept: true, ..server.state().session? }
            }
            None if claim == Claim::Standby && before.is_some() => return None,
            None if server.would_replace_primary()
                && !self.consent.allows_new_data()
                && !planted(Bug::TakeoverOnOldPrimary) =>
            {
                self.consent.wait();
                return None;
            }
            None => {
                let has_replicas = self.expects_replicas.load(Ordering::Relaxed);
                let former = server.state().session;
                let session = server.attach(has_replicas && !planted(Bug::NoFailoverGrace))?;
                self.numbering
                    .iter()
                    .for_each(|own| recovery::begin_session(&mut lock(own), &server, session, former));
                self.consent.attached();
                self.must_read_note
                    .store(has_replicas && session.kept && before.is_some(), Ordering::Relaxed);
                session
            }
        };
        if claim != Claim::Replica {
            let now = server.now();
            server.state().data.heartbeat = now;
        }
        self.set_attached(session);
        Some(session)
    }

    /// Takes the next step with the membership, if the daemon numbers its calls. A member erases lost data.
    fn has_whole_data(&self, server: &StoreServer, claim: Claim, progress: &mut Progress) -> bool {
        let Some(mut own) = self.numbering.as_deref().map(lock) else { return true };
        if claim == Claim::Replica {
            return recovery::follow(&mut own, progress, server);
        }
        let data = recovery::lead(&mut own, progress, server, self.attached().is_some());
        if data == Data::Lost {
            server.lose_data();
        }
        data != Data::InDoubt
    }

    /// Leaves the calls of a member that stops in order on its disk.
    pub fn leave_calls(&self) {
        self.route.primary().disk.swap_calls(self.numbering.as_ref().map(|own| lock(own).hand_over()));
    }

    /// Waits until the member has taken the calls of a replica that stops in order, but not for long.
    pub async fn leave_membership(&self) {
        let Some(own) = &self.numbering else { return };
        lock(own).journal.own_calls.stop();
        let (mut progress, mut has_left, until) =
            (Progress::default(), None, quorate_clock::now() + STOP_STEP_WITHIN);
        let mut is_taken = || {
            self.route
                .reach()
                .is_some_and(|server| recovery::leave(&mut lock(own), &mut progress, &server, &mut has_left))
        };
        while !is_taken() && quorate_clock::now() < until {
            sleep(POLL_GAP_MAX).await;
        }
    }

    /// Whether the store would run a take under this edition, if it arrived now.
    pub fn may_take(&self, edition: u64) -> bool {
        let server = self.route.server();
        let (now, state) = (server.now(), server.state());
        let is_admitted = |session: Session| {
            state.serving(session).is_some()
                && (session.nonce != FOLLOWS || state.admits(edition, now))
                && self.numbering.as_ref().is_none_or(|own| lock(own).may_take(&state, session))
        };
        self.attached().is_some_and(is_admitted) && !self.must_read_note.load(Ordering::Relaxed)
    }
}

impl ReplicaLink for SimStore {
    fn shared_clock(&self) -> Option<SharedClock> {
        let offset = self.attached().map(|_| self.clock_offset())?;
        Some(SharedClock { ahead_of_daemon: (offset, offset), ..SharedClock::default() })
    }

    fn expect_daemons(&self, other_daemons: OtherDaemons) {
        self.expects_replicas.store(other_daemons != OtherDaemons::None, Ordering::Relaxed);
        self.consent.require(other_daemons == OtherDaemons::Standby);
    }

    async fn read_publication(&self) -> Result<LastPublication, StoreError> {
        self.call(self.attached(), |state, _, _| LastPublication {
            gate: state.data.gate,
            has_mail: state.data.mail.contains_key(&Mailbox::Member),
            bulletin: state.data.bulletin.clone(),
        })
        .await
    }

    async fn read_edition(&self) -> Result<Bytes, StoreError> {
        self.call(self.attached(), |state, _, _| state.data.edition.clone()).await
    }

    async fn publish(&self, session: Session, publication: Option<Publication>) -> Result<bool, StoreError> {
        self.write(Some(session), Write::Publish(publication)).await.map(|_| true)
    }

    async fn write_customers_part(
        &self,
        session: Session,
        part: CustomersPart,
        content: Bytes,
    ) -> Result<(), StoreError> {
        self.write(Some(session), Write::SetCustomersPart(part, content)).await.map(drop)
    }

    async fn read_customers_part(&self, part: CustomersPart) -> Result<Bytes, StoreError> {
        self.call(self.attached(), move |state, _, _| {
            state.data.customer_map.get(&part).cloned().unwrap_or_default()
        })
        .await
    }

    async fn write_opened_account(
        &self,
        bucket: BucketId,
        opened: Bytes,
        ttl: Micros,
    ) -> Result<(), StoreError> {
        self.write(self.attached(), Write::Opened { bucket, opened, ttl }).await.map(drop)
    }

    async fn read_opened_account(&self, bucket: BucketId) -> Result<Bytes, StoreError> {
        self.call(self.attached(), move |state, _, now| {
            let live = state.data.opened.get(&bucket).filter(|(_, until)| now < *until);
            live.map(|(opened, _)| opened.clone()).unwrap_or_default()
        })
        .await
    }

    async fn send(&self, to: Mailbox, message: Bytes) -> Result<(), StoreError> {
        let server = self.route.server();
        self.call(self.attached(), move |state, _, _| {
            let mailbox = state.data.mail.entry(to).or_default();
            if mailbox.len() == MAILBOX_MAX {
                mailbox.pop_front();
            }
            mailbox.push_back(message);
            server.doorbell(to).notify_waiters();
        })
        .await
    }

    async fn update_unbilled_list(&self, replica: u64, at: Option<Micros>) -> Result<(), StoreError> {
        let Some(at) = at.filter(|at| *at != REPLICA_STOPPED_CLEANLY) else {
            return self.write(self.attached(), Write::SignOff(replica, at)).await.map(drop);
        };
        self.call(self.attached(), move |state, _, _| state.data.signatures.insert(replica, at))
            .await
            .map(drop)
    }

    async fn absent_since(&self, time: Micros) -> Result<Vec<(u64, Micros)>, StoreError> {
        self.call(self.attached(), move |state, _, _| {
            state
                .data
                .signatures
                .clone()
                .into_iter()
                .filter(|(_, at)| *at <= time)
                .take(ABSENT_REPLICAS_MAX)
                .collect()
        })
        .await
    }

    async fn receive(&self, mailbox: Mailbox) -> Result<Vec<Bytes>, StoreError> {
        let server = self.attached().and(self.route.reach()).ok_or(StoreError::Unavailable)?;
        if !server.state().data.mail.contains_key(&mailbox) {
            let _ = tokio::time::timeout(RECEIVE_TIMEOUT, server.doorbell(mailbox).notified()).await;
        }
        self.call(self.attached(), move |state, _, _| {
            state.data.mail.remove(&mailbox).unwrap_or_default().into()
        })
        .await
    }
}
