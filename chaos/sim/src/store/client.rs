//! The daemon's store traits, implemented on the simulated store.

use super::change::{Change, Write};
use super::numbering::{self, Fate, Numbering, Script};
use super::route::Route;
use super::spent::{Fill, Spent};
use super::state::{FOLLOWS, StoreState};
use crate::lock::lock;
use crate::machine::sleep;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{BucketId, DatasetOrigin, Liveness, Slowdowns};
use quorate_store::accounts::{self, AccountedStore, Accounts};
use quorate_store::resend::{Answers, PrepareAgain, takes_for_resending};
use quorate_store::{
    Charge, Consent, CountStatus, Install, KeyCursor, Listing, Prepare, Prepared, RegionStore, Session,
    SessionState, Store, StoreError, StoredCount, Take, Taken, Unreported,
};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// The connection of one incarnation of a daemon.
#[derive(Clone, Debug)]
pub struct SimStore {
    pub route: Arc<Route>,
    /// Only a member has accounts.
    pub accounts: Option<Arc<Accounts>>,
    /// The last session, which calls use even while the daemon is detached.
    session: Arc<Mutex<Option<Session>>>,
    /// That of the last session's dataset. The real client still knows it when Redis has lost the data.
    origin: Arc<Mutex<DatasetOrigin>>,
    pub(super) reported: Arc<watch::Sender<SessionState>>,
    /// A copy of `reported` for the host of replicas, because one channel wakes its readers in random order.
    pub reported_to_host: Arc<watch::Sender<SessionState>>,
    pub(super) expects_replicas: Arc<AtomicBool>,
    pub(super) consent: Arc<Consent>,
    /// See [`RegionStore::read_note`].
    pub(super) must_read_note: Arc<AtomicBool>,
    /// Only with `--failovers` or `--accidents`.
    pub(super) numbering: Option<Arc<Mutex<Numbering>>>,
}

impl SimStore {
    /// Creates a detached connection. [`Self::supervise`] attaches it.
    #[must_use]
    pub fn new(route: Arc<Route>, accounts: Option<Arc<Accounts>>) -> Self {
        let [reported, reported_to_host] =
            [(); 2].map(|()| Arc::new(watch::Sender::new(SessionState::Detached { why: "not yet".into() })));
        let (session, origin, expects_replicas, consent, must_read_note) = Default::default();
        // Only a member has accounts, and a disk.
        let inherited = accounts.as_ref().and_then(|_| route.primary().disk.swap_calls(None));
        let new = route.primary().calls_remembered.get().map(|calls_max| Numbering::new(*calls_max));
        let numbering = inherited.or(new).map(|numbering| Arc::new(Mutex::new(numbering)));
        Self {
            route,
            accounts,
            session,
            origin,
            reported,
            reported_to_host,
            expects_replicas,
            consent,
            must_read_note,
            numbering,
        }
    }

    /// Attaches a region's only daemon, and reattaches whenever the store loses the session.
    pub async fn supervise(self) {
        let server = self.route.server();
        loop {
            let mine = self.attached();
            let current = server.state().session;
            if mine.is_none() || mine != current {
                sleep(server.rng.time(Micros::ZERO, Micros::millis(300))).await;
                match server.attach(false) {
                    Some(session) => {
                        self.set_attached(session);
                        self.reported.send_replace(SessionState::Attached(session));
                    }
                    None => sleep(Micros::millis(50)).await,
                }
                continue;
            }
            server.changed.notified().await;
        }
    }

    /// The store's time minus the machine's monotonic time.
    pub(super) fn clock_offset(&self) -> Micros {
        self.route.server().now() - quorate_clock::now()
    }

    pub(super) fn attached(&self) -> Option<Session> {
        *lock(&self.session)
    }

    pub(super) fn set_attached(&self, session: Session) {
        *lock(&self.session) = Some(session);
        let origin = self.dataset_origin();
        *lock(&self.origin) = origin;
    }

    /// A call that nobody sends again.
    pub(super) async fn call<T: Send + 'static>(
        &self,
        session: Option<Session>,
        work: impl FnOnce(&mut StoreState, Session, Micros) -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        self.change(session, |state: &mut StoreState, session, now, _| (work(state, session, now), None))
            .await
    }

    /// A call that the daemon remembers, if it numbers its calls.
    async fn change<T: Send + 'static>(
        &self,
        session: Option<Session>,
        script: impl Script<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let session = session.filter(|_| !self.route.is_cut());
        let Some(numbering) = &self.numbering else {
            let work = |state: &mut StoreState, session, now| script(state, session, now, Fate::Stays).0;
            return self.route.server().call(session, work).await;
        };
        numbering::call(numbering, &self.route, session.ok_or(StoreError::Unavailable)?, script).await
    }

    /// Returns the store's time.
    pub(super) async fn write(&self, session: Option<Session>, write: Write) -> Result<Micros, StoreError> {
        let script = move |state: &mut StoreState, _, now, _| match state.write(&write, now) {
            Ok(()) => (Ok(now), Some(Change::Plain(write))),
            Err(error) => (Err(error), None),
        };
        self.change(session, script).await?
    }
}

impl AccountedStore for SimStore {
    fn dataset(&self) -> Option<accounts::Dataset> {
        let (id, dataset_origin) = (self.attached()?.dataset_id, self.dataset_origin());
        Some(accounts::Dataset { id, origin: dataset_origin, clock_offset: self.clock_offset() })
    }

    async fn take_direct(&self, mut take: Take) -> Result<Taken, StoreError> {
        let clock_offset = self.clock_offset();
        for charge in &mut take.charges {
            let Charge::Bucket(charge) = charge else { continue };
            charge.initial = charge.initial.on_store_clock(clock_offset);
        }
        for (_, history) in &mut take.histories {
            *history = history.on_store_clock(clock_offset);
        }
        let (server, on_spent) = (self.route.server(), Arc::clone(&self.route.server().on_spent));
        let attached = self.attached().filter(|_| !self.must_read_note.load(Ordering::Relaxed));
        let is_replica = attached.is_some_and(|session| session.nonce == FOLLOWS);
        let (route, id) = (Arc::clone(&self.route), self.numbering.as_ref().map(|own| lock(own).id));
        let (usage, dataset_id) = (take.usage.clone(), attached.map(|session| session.dataset_id));
        let script = move |state: &mut StoreState, session, now, fate| {
            if is_replica
                && !(state.admits(take.edition, now) && id.is_none_or(|id| state.data.membership.admits(id)))
            {
                return (Err(StoreError::Unavailable), None);
            }
            let taken = state.take(&take, session, now);
            let mut spent = Spent::of(&take.charges, &taken, session.dataset_id);
            // Such a charge admits nobody, and its tokens come back. A refund's may be spent meanwhile.
            spent.retain(|spent| fate != Fate::Undone || !spent.cost.is_positive());
            spent.iter().for_each(|spent| on_spent(server.time.now(), spent));
            spent.extend(Spent::of_lost_receipt(&take, &taken, session.dataset_id));
            route.report_take(&take, &spent);
            state.replica_spends += u64::from(is_replica && taken.allowed);
            let is_kept =
                fate == Fate::Remembered && !takes_for_resending([(&take, &taken)], Micros::ZERO).is_empty();
            let change = is_kept.then(|| Change::Take(Box::new((take, taken.clone()))));
            (Ok(taken), change)
        };
        let taken = self.change(attached, script).await;
        if let (Err(StoreError::Unknown), Some(own)) = (&taken, &self.numbering)
            && Some(lock(own).dataset_id) == dataset_id
        {
            let now = self.now();
            lock(own).journal.own_calls.note_unanswered(now, &usage);
        }
        taken?
    }
}

impl Store for SimStore {
    async fn take(&self, take: Take) -> Result<Taken, StoreError> {
        let fill = Fill::of(&take, self.attached().map_or(0, |session| session.dataset_id));
        self.route.report(fill);
        let taken = match self.accounts.as_ref().filter(|_| !take.accounts.windows.is_empty()) {
            Some(accounts) => {
                self.route.server().disk.sync(self.route.server().time.now());
                Box::pin(accounts::take(self, accounts, take)).await
            }
            None => self.take_direct(take).await,
        };
        if matches!(taken, Err(StoreError::Unavailable)) {
            self.route.report(fill.map(|fill| Fill { is_refused: true, ..fill }));
        }
        taken
    }

    fn last_usage_totals(&self, dataset_id: u64, span: Micros) -> Option<Answers> {
        lock(self.numbering.as_ref()?).answers(dataset_id, span)
    }

    async fn contains(&self, buckets: Vec<BucketId>) -> Result<(u64, Vec<bool>), StoreError> {
        let work = move |state: &mut StoreState, _: Session, _: Micros| {
            let held = &state.data.buckets;
            (held.len() as u64, buckets.iter().map(|id| held.contains_key(id)).collect())
        };
        self.call(self.attached(), work).await
    }

    async fn prepare(&self, mut requests: Vec<Prepare>) -> Result<(Micros, Vec<Prepared>), StoreError> {
        let clock_offset = self.clock_offset();
        for request in &mut requests {
            request.initial = request.initial.on_store_clock(clock_offset);
        }
        let numbers: Vec<_> = requests.iter().map(|request| (request.bucket, request.seq)).collect();
        let script = move |state: &mut StoreState, session, now, _| {
            let prepared =
                Vec::from_iter(requests.iter().map(|request| state.prepare(request, session, now)));
            let again =
                requests.iter().zip(&prepared).map(|(request, answer)| PrepareAgain::new(*request, answer));
            let change = Change::Prepare(again.collect());
            ((now, prepared), Some(change))
        };
        let prepared = self.change(self.attached(), script).await;
        if let Ok((now, _)) = &prepared {
            self.route
                .server()
                .state()
                .prepared
                .extend(numbers.into_iter().map(|(id, seq)| (id, (seq, *now))));
        }
        prepared
    }

    async fn install(&self, mut records: Vec<Install>) -> Result<Vec<Tokens>, StoreError> {
        let clock_offset = self.clock_offset();
        for record in &mut records {
            record.initial = record.initial.on_store_clock(clock_offset);
        }
        let script = move |state: &mut StoreState, session, now, _| {
            let levels = records.iter().map(|record| state.install(record, session, now)).collect();
            (levels, Some(Change::Install(records)))
        };
        self.change(self.attached(), script).await
    }
}

impl RegionStore for SimStore {
    fn session(&self) -> watch::Receiver<SessionState> {
        self.reported.subscribe()
    }

    fn only_in(&self, session: Session) -> Self {
        Self { session: Arc::new(Mutex::new(Some(session))), ..self.clone() }
    }

    fn dataset_origin(&self) -> DatasetOrigin {
        let server = self.route.server();
        let is_readable = self.numbering.is_none() || !server.is_in_doubt();
        let known = self.attached().filter(|_| is_readable).and_then(|_| server.state().data.dataset_origin);
        known.unwrap_or_else(|| *lock(&self.origin))
    }

    async fn mark_full(&self, session: Session) -> Result<(), StoreError> {
        match session.kept {
            true => self.call(Some(session), |_, _, _| ()).await?,
            false => drop(self.write(Some(session), Write::MarkFull).await?),
        }
        self.accounts.iter().for_each(|accounts| accounts.mark_nothing_spent());
        Ok(())
    }

    async fn renew(&self, session: Session, liveness: Option<Liveness>) -> Result<Micros, StoreError> {
        match liveness {
            Some(liveness) => self.write(Some(session), Write::Renew(liveness)).await,
            None => self.call(Some(session), |_, _, now| now).await,
        }
    }

    fn consent(&self) -> Option<&Consent> {
        Some(&self.consent)
    }

    fn accounts_coverage(&self) -> Option<(Micros, bool)> {
        self.accounts.as_ref().map(|accounts| accounts.coverage())
    }

    fn can_fail_over(&self) -> bool {
        self.route.server().can_fail_over()
    }

    fn generation(&self) -> u64 {
        self.route.server().recoveries_and_resent().0
    }

    fn hides_failovers(&self) -> bool {
        false
    }

    async fn write_note(&self, note: Vec<u8>) -> Result<(), StoreError> {
        self.write(self.attached(), Write::Note(note)).await.map(drop)
    }

    async fn read_note(&self) -> Result<Vec<u8>, StoreError> {
        self.must_read_note.store(false, Ordering::Relaxed);
        self.call(self.attached(), |state: &mut StoreState, _: Session, _| state.data.note.clone()).await
    }

    async fn unreported(&self, max: usize, listing: Listing) -> Result<Unreported, StoreError> {
        self.call(self.attached(), move |state: &mut StoreState, _: Session, now| {
            state.data.usage.unreported(max, listing, now)
        })
        .await
    }

    async fn prolong(&self, slowdowns: &Slowdowns, _: KeyCursor) -> Result<Option<KeyCursor>, StoreError> {
        let slowdowns = slowdowns.clone();
        let work = move |state: &mut StoreState, _: Session, now| {
            state.data.buckets.values_mut().for_each(|bucket| bucket.prolong(&slowdowns, now));
            None
        };
        self.call(self.attached(), work).await
    }

    async fn mark_counts(&self, counts: Vec<StoredCount>, mark: CountStatus) -> Result<(), StoreError> {
        let sent_at = self.now();
        let work = move |state: &mut StoreState, _: Session, now: Micros| {
            drop(state.data.usage.mark(&counts, mark.after((now - sent_at).or_zero()), now));
        };
        self.call(self.attached(), work).await
    }

    fn now(&self) -> Micros {
        // A daemon that was never attached has not read the store's clock.
        if self.attached().is_none() { Micros::ZERO } else { self.route.server().now() }
    }
}
