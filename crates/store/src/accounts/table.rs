//! The table of a region's quota accounts: how many tokens to open for each charge, and the upkeep of the
//! journal file.
//!
//! An *account* records on disk how many tokens of one quota bucket the region has released (*opened*) to the
//! store. After a loss of data, all opened tokens count as spent (*lost*). A *dataset* is the store's data
//! since it was last empty. A *replica* is a further daemon of the region, without a disk.

mod for_replicas;
mod set_back;
mod supplement;

use super::account::{
    Account, Dataset, OPEN_AHEAD_PERCENT, OpenRequest, advance, is_overdue, tokens_needed_for_retry,
};
use super::journal::{self, AccountJournal, JournalRecord, RecoveredAccounts};
use crate::maps::BucketMap;
use crate::{ChargeWindow, TakeCharge, TakenCharge};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// The most accounts, at about 100 bytes each. Further buckets get none and depend on the store alone.
const ACCOUNTS_MAX: usize = 1 << 20;
const SHARDS: usize = 64;
/// How far regions may disagree on cluster time, and how far it may step back when a daemon starts.
const CLOCK_SLACK: Micros = Micros::seconds(60);
/// The value of `complete_since` until the first request supplies the cluster time.
const UNKNOWN_TIME: i64 = i64::MAX;
/// The journal's name in the region's data folder.
const FILE: &str = "accounts";
/// How often the journal is synced. A machine crash may lose this much of it.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How many extra intervals to wait after a failed compaction.
const RETRY_INTERVALS: u32 = 10;
/// Compaction starts at this many records, or at twice the number of accounts if that is more.
const COMPACT_RECORDS_MIN: usize = 20_000;

#[derive(Default)]
struct AccountShard {
    accounts: BucketMap<Account>,
    /// The number of accounts at which the expired ones are next removed.
    sweep_at: usize,
}

/// A region's accounts, one for each bucket of a `split` quota that is in use.
pub struct Accounts {
    shards: Vec<Mutex<AccountShard>>,
    /// Every bucket that was charged has an account, in quota windows that began after this cluster time.
    complete_since: AtomicI64,
    /// The latest cluster time seen in a request.
    now: AtomicI64,
    /// The region has or had replicas, which may spend a small part of each bucket (its [`advance`]) without
    /// an account.
    has_advances: AtomicBool,
    journal: AccountJournal,
    /// The buckets to which an operator's correction has added tokens that replicas have yet to learn of.
    /// Each new element notifies `supplemented`.
    unpublished: Mutex<Vec<OpenRequest>>,
    supplemented: Notify,
}

/// The capacity that the store is given for a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpenedCapacity {
    /// The tokens that the bucket's account has opened, and [`Account::is_overdue`].
    Open(Tokens, bool),
    /// No capacity: the bucket has no account yet, and the store's answer starts one.
    Probe,
    /// The whole share: there is no space for another account.
    Untracked,
    /// No capacity: the amount spent is unknown.
    Closed,
}

impl Accounts {
    /// Opens the accounts in a region's data folder. After an I/O error, which is logged, they work without a
    /// journal.
    #[must_use]
    pub fn open(dir: &Path) -> Arc<Self> {
        let accounts = Self::recover(dir);
        let weak = Arc::downgrade(&accounts);
        let spawned = std::thread::Builder::new()
            .name("accounts".to_owned())
            .spawn(move || maintain_until_closed(&weak));
        if let Err(error) = spawned {
            quorate_logging::warn!(%error, "cannot start compacting the accounts of quotas, so their file will keep growing");
        }
        accounts
    }

    /// Like [`Self::open`], without the thread that maintains the journal.
    fn recover(dir: &Path) -> Arc<Self> {
        let path = dir.join(FILE);
        let read = journal::read(&path);
        let journal = AccountJournal::new(path);
        let accounts = match read {
            Ok(recovered) => {
                let accounts = Self::new(recovered, journal);
                if let Err(error) = accounts.compact() {
                    accounts.journal.fail(&error);
                }
                accounts
            }
            Err(error) => {
                journal.fail(&error);
                Self::new(RecoveredAccounts::default(), journal)
            }
        };
        Arc::new(accounts)
    }

    fn new(recovered: RecoveredAccounts, journal: AccountJournal) -> Self {
        let accounts = Self {
            shards: (0..SHARDS).map(|_| Default::default()).collect(),
            complete_since: AtomicI64::new(recovered.complete_since.map_or(UNKNOWN_TIME, |time| time.0)),
            now: AtomicI64::new(0),
            has_advances: AtomicBool::new(false),
            journal,
            unpublished: Mutex::default(),
            supplemented: Notify::new(),
        };
        for (bucket, account) in recovered.accounts.into_iter().take(ACCOUNTS_MAX) {
            accounts.shard(&bucket).accounts.insert(bucket, account);
        }
        accounts
    }

    /// Opens enough of the quota for this charge and the other charges in flight, if the region's share
    /// allows it.
    pub(super) fn open_for(&self, charge: &TakeCharge, window: &ChargeWindow, dataset: &Dataset) {
        let now = self.now.fetch_max(window.now.0, Ordering::Relaxed).max(window.now.0);
        if self.complete_since.load(Ordering::Relaxed) == UNKNOWN_TIME {
            self.set_complete_since(window.now + CLOCK_SLACK);
        }
        let mut shard = self.shard(&charge.bucket);
        shard.apply_loss(charge, dataset);
        let cost = charge.cost.or_zero();
        if !shard.accounts.contains_key(&charge.bucket) {
            let may_fit = cost.is_positive() && cost <= charge.shape.cap;
            if !may_fit || !self.is_complete(window) || !shard.has_space(Micros(now)) {
                return;
            }
            shard.accounts.insert(charge.bucket, Account::new(charge, window, dataset));
        }
        let Some(account) = shard.accounts.get_mut(&charge.bucket) else { return };
        if !dataset.covers(charge.initial) {
            let presumed = (self.lost_advance(charge, window) - account.lost).or_zero();
            (account.lost, account.lost_unspent_tokens) =
                (account.lost + presumed, account.lost_unspent_tokens + presumed);
            account.opened = account.opened.max(account.lost);
        } else {
            let unspent = self.advance(charge, window).max(account.lost_unspent_tokens);
            account.supplement = account.supplement.max(window.given_back(account.lost, unspent));
        }
        account.in_flight += cost;
        self.open_tokens_up_to((charge, window), account, account.spent + account.in_flight);
    }

    /// Opens enough tokens for the current dataset to spend `spent`, plus [`OPEN_AHEAD_PERCENT`] of the
    /// region's share. Opens nothing if the share cannot cover `spent`.
    fn open_tokens_up_to(
        &self,
        (charge, window): (&TakeCharge, &ChargeWindow),
        account: &mut Account,
        spent: Tokens,
    ) {
        let (share, wanted) = (charge.shape.cap + account.supplement, account.lost + spent);
        if wanted > account.opened && wanted <= share {
            let ahead = window.scale.down(share.percent(OPEN_AHEAD_PERCENT));
            let ahead = ahead.max(self.advance(charge, window));
            self.set_opened_tokens(&charge.bucket, account, (wanted + ahead).min(share));
        }
    }

    /// Lets replicas spend a small part of each bucket (its advance) without an account. Call this before the
    /// region admits its first replica, and at every later start.
    pub fn grant_advances(&self) {
        self.has_advances.store(true, Ordering::SeqCst);
    }

    fn has_advances(&self) -> bool {
        self.has_advances.load(Ordering::SeqCst)
    }

    fn advance(&self, charge: &TakeCharge, window: &ChargeWindow) -> Tokens {
        if self.has_advances() { advance(charge.shape.cap, window) } else { Tokens::ZERO }
    }

    /// The tokens that replicas may have spent without an account, before the store lost its data.
    fn lost_advance(&self, charge: &TakeCharge, window: &ChargeWindow) -> Tokens {
        let share = charge.shape.cap.max(window.past.largest_share);
        if self.has_advances() { advance(share, window) } else { Tokens::ZERO }
    }

    /// Returns the cluster time after which a quota window must begin for its accounts to be complete. Also
    /// returns whether replicas may spend without an account: see [`Self::grant_advances`].
    #[must_use]
    pub fn coverage(&self) -> (Micros, bool) {
        (Micros(self.complete_since.load(Ordering::Relaxed)), self.has_advances())
    }

    /// A new account, whose spending is taken from the store's answer. It is marked unverified if an earlier
    /// account may be missing, because replicas may still spend the tokens that it opened.
    fn probed_account(&self, charge: &TakeCharge, window: &ChargeWindow, dataset: &Dataset) -> Account {
        let may_be_missing = window.window.start.0 <= self.complete_since.load(Ordering::Relaxed);
        Account {
            is_unverified: may_be_missing && self.has_advances(),
            ..Account::new(charge, window, dataset)
        }
    }

    /// Sets the account's opened tokens. It writes the journal first, so that the store never spends
    /// unrecorded tokens.
    fn set_opened_tokens(&self, bucket: &BucketId, account: &mut Account, opened: Tokens) {
        let new = Account { opened, ..*account };
        if self.journal.write(&JournalRecord::Account(*bucket, new)) {
            *account = new;
        }
    }

    /// Whether the accounts record everything ever opened in this window.
    fn is_complete(&self, window: &ChargeWindow) -> bool {
        window.split_since_start && window.window.start.0 > self.complete_since.load(Ordering::Relaxed)
    }

    fn set_complete_since(&self, time: Micros) {
        // Memory first: a concurrent compaction then either reads the new value or receives the record.
        self.complete_since.store(time.0, Ordering::SeqCst);
        self.journal.write(&JournalRecord::CompleteSince(time));
    }

    /// The capacity to give the store for this charge's bucket.
    pub(super) fn opening(
        &self,
        charge: &TakeCharge,
        window: &ChargeWindow,
        dataset: &Dataset,
    ) -> OpenedCapacity {
        let mut shard = self.shard(&charge.bucket);
        if let Some(account) = shard.accounts.get(&charge.bucket) {
            let cap = (account.opened.min(charge.shape.cap + account.supplement) - account.lost).or_zero();
            return OpenedCapacity::Open(cap, account.is_overdue);
        }
        let (is_complete, is_covered) = (self.is_complete(window), dataset.covers(charge.initial));
        if !is_complete && !is_covered {
            return OpenedCapacity::Closed;
        }
        if shard.has_space(Micros(self.now.load(Ordering::Relaxed))) {
            return if is_covered {
                OpenedCapacity::Probe
            } else {
                OpenedCapacity::Open(Tokens::ZERO, false)
            };
        }
        drop(shard);
        if window.window.start.0 > self.complete_since.load(Ordering::Relaxed) {
            // Spending in this window goes unrecorded from here on.
            self.set_complete_since(window.window.start);
        }
        OpenedCapacity::Untracked
    }

    /// Updates the account from the store's answer. Returns the rest of the region's share, and whether a
    /// retry of the charge would fit.
    pub(super) fn record_answer(
        &self,
        (charge, window): (&TakeCharge, &ChargeWindow),
        opening: OpenedCapacity,
        dataset: &Dataset,
        outcome: &TakenCharge,
    ) -> (Tokens, bool) {
        let (share, cost) = (charge.shape.cap, charge.cost.or_zero());
        let spent = outcome.cap - outcome.level;
        let mut shard = self.shard(&charge.bucket);
        match opening {
            OpenedCapacity::Untracked => return (outcome.level, false),
            OpenedCapacity::Closed => return (Tokens::ZERO, false),
            // What replicas have spent of their advance looks like a debt until the bucket has an account.
            OpenedCapacity::Probe if cost.is_positive() || !outcome.fits => {
                shard.accounts.entry(charge.bucket).or_insert(self.probed_account(charge, window, dataset));
            }
            OpenedCapacity::Probe | OpenedCapacity::Open(..) => {}
        }
        let Some(account) = shard.accounts.get_mut(&charge.bucket) else { return (share - spent, false) };
        if account.dataset_id != dataset.id {
            return (outcome.level, false);
        }
        let share = share + account.supplement;
        // With other requests in flight, this answer may be older than one already recorded.
        account.spent = if account.in_flight > cost { account.spent.max(spent) } else { spent.or_zero() };
        account.is_spent_current = true;
        // The store shows what was spent, but not what replicas may still spend.
        let verifies = account.is_unverified && !self.has_advances();
        if account.lost + spent > account.opened || verifies {
            account.is_unverified &= !verifies;
            self.set_opened_tokens(&charge.bucket, account, account.opened.max(account.lost + spent));
        }
        let left = share - account.lost - spent;
        let cost = tokens_needed_for_retry(charge, left);
        if outcome.fits || cost > left {
            return (left, false);
        }
        if cost.is_positive() {
            account.spent = spent.or_zero();
            self.open_tokens_up_to((charge, window), account, spent + cost);
        }
        // Even a charge without a positive cost can fail, if others opened and spent more after it was sent.
        (left, account.opened.min(share) - account.lost - spent >= cost)
    }

    /// The tokens that the bucket has lost with the store's data, although its tenant probably never spent
    /// them.
    pub(super) fn withheld(&self, charge: &TakeCharge) -> Tokens {
        let shard = self.shard(&charge.bucket);
        shard
            .accounts
            .get(&charge.bucket)
            .map_or(Tokens::ZERO, |of| (of.lost_unspent_tokens - of.supplement).or_zero())
    }

    /// Removes the charge from the amount in flight, whatever its outcome.
    pub(super) fn finish(&self, charge: &TakeCharge) {
        if let Some(account) = self.shard(&charge.bucket).accounts.get_mut(&charge.bucket) {
            account.in_flight = (account.in_flight - charge.cost.or_zero()).or_zero();
        }
    }

    fn shard(&self, bucket: &BucketId) -> MutexGuard<'_, AccountShard> {
        let shard = &self.shards[usize::from(bucket.0[0]) % SHARDS];
        shard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Declares the accounts complete for every quota window. Call this when the region joins its cluster for
    /// the first time, and so has spent nothing.
    pub fn mark_nothing_spent(&self) {
        for shard in &self.shards {
            let mut shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            for (bucket, account) in shard.accounts.iter_mut().filter(|(_, account)| account.is_unverified) {
                account.is_unverified = false;
                self.set_opened_tokens(bucket, account, account.opened);
            }
        }
        self.set_complete_since(Micros(-1));
    }

    /// Records a clean shutdown, so that the next daemon trusts the journal even after a reboot.
    pub(crate) fn close(&self) {
        self.journal.close();
    }

    /// Rewrites the journal without superseded and expired records, while requests continue.
    fn compact(&self) -> io::Result<()> {
        let now = Micros(self.now.load(Ordering::Relaxed));
        let since =
            || Some(self.complete_since.load(Ordering::SeqCst)).filter(|since| *since != UNKNOWN_TIME);
        self.journal.begin_copy(|| since().map(|since| JournalRecord::CompleteSince(Micros(since))))?;
        for shard in &self.shards {
            let records: Vec<JournalRecord> = {
                let mut shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
                shard.sweep(now);
                shard.accounts.iter().map(|(id, account)| JournalRecord::Account(*id, *account)).collect()
            };
            self.journal.copy(records.into_iter());
        }
        self.journal.end_copy()
    }

    fn len(&self) -> usize {
        self.shards
            .iter()
            .map(|shard| shard.lock().unwrap_or_else(PoisonError::into_inner).accounts.len())
            .sum()
    }

    /// Syncs the journal, and compacts it if it is long or missing. Returns `false` if compaction fails.
    fn maintain(&self) -> bool {
        self.journal.sync();
        let records = self.journal.records();
        if records.is_some_and(|records| records < COMPACT_RECORDS_MIN.max(2 * self.len())) {
            return true;
        }
        match self.compact() {
            Ok(()) if records.is_none() => quorate_logging::info!("the accounts of quotas are written again"),
            Ok(()) => {}
            Err(error) => {
                quorate_logging::debug!(%error, "the accounts of quotas cannot be written anew yet");
                return false;
            }
        }
        true
    }
}

impl AccountShard {
    /// Counts all opened tokens of the charge's account as spent, if the store has lost its data or the
    /// bucket may have expired there.
    fn apply_loss(&mut self, charge: &TakeCharge, dataset: &Dataset) {
        let Some(account) = self.accounts.get_mut(&charge.bucket) else { return };
        let is_overdue = account.is_overdue || is_overdue(charge);
        if account.dataset_id == dataset.id && account.is_overdue == is_overdue {
            return;
        }
        if account.is_unverified {
            // The journal may lack records, so the opened amount is unknown.
            self.accounts.remove(&charge.bucket);
            return;
        }
        let (Account { opened, supplement, expires_at, .. }, dataset_id) = (*account, dataset.id);
        let lost = if planted(Bug::OpenedBackAfterLoss) { Tokens::ZERO } else { opened };
        let lost_unspent_tokens = account.lost_unspent_tokens + account.unspent(charge.shape.cap);
        let new =
            Account { dataset_id, expires_at, is_overdue, is_spent_current: true, ..Account::default() };
        *account = Account { opened, lost, lost_unspent_tokens, supplement, ..new };
    }

    fn has_space(&mut self, now: Micros) -> bool {
        if self.accounts.len() >= self.sweep_at {
            self.sweep(now);
        }
        self.accounts.len() < ACCOUNTS_MAX / SHARDS
    }

    /// Drops expired accounts.
    fn sweep(&mut self, now: Micros) {
        self.accounts.retain(|_, account| account.expires_at > now);
        self.sweep_at = self.accounts.len().saturating_mul(2).clamp(64, ACCOUNTS_MAX / SHARDS);
    }
}

#[allow(clippy::disallowed_methods, reason = "it has a thread of its own, which may sleep")]
fn maintain_until_closed(accounts: &Weak<Accounts>) {
    loop {
        std::thread::sleep(MAINTENANCE_INTERVAL);
        let Some(accounts) = accounts.upgrade() else { return };
        if accounts.journal.is_closed() {
            return;
        }
        if !accounts.maintain() {
            drop(accounts);
            std::thread::sleep(MAINTENANCE_INTERVAL * RETRY_INTERVALS);
        }
    }
}

impl std::fmt::Debug for Accounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Accounts").field("whole_since", &self.complete_since).finish_non_exhaustive()
    }
}

/// The journal's content, for the simulation, which has its own disks.
#[derive(Clone, Debug, Default)]
pub struct SavedAccounts {
    accounts: Vec<(BucketId, Account)>,
    complete_since: Option<Micros>,
}

impl Accounts {
    /// A copy of what the journal file would hold.
    #[must_use]
    pub fn saved(&self) -> SavedAccounts {
        let mut accounts = Vec::new();
        for shard in &self.shards {
            let shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            accounts.extend(shard.accounts.iter().map(|(id, account)| (*id, *account)));
        }
        let since = self.complete_since.load(Ordering::Relaxed);
        SavedAccounts { accounts, complete_since: (since != UNKNOWN_TIME).then_some(Micros(since)) }
    }

    /// Recovers accounts as a starting daemon does. `is_complete` is false if the last seconds may be
    /// missing.
    #[must_use]
    pub fn from_saved(saved: &SavedAccounts, is_complete: bool) -> Self {
        let read = |(id, a): &(BucketId, Account)| {
            let is_unverified = a.is_unverified || !is_complete;
            let Account { opened, lost, supplement, dataset_id, expires_at, .. } = *a;
            (
                *id,
                Account {
                    opened,
                    lost,
                    supplement,
                    dataset_id,
                    expires_at,
                    is_unverified,
                    ..Account::default()
                },
            )
        };
        let accounts = saved.accounts.iter().map(read).collect();
        let complete_since = saved.complete_since.filter(|_| is_complete);
        Self::new(
            RecoveredAccounts { accounts, complete_since },
            AccountJournal::new(std::path::PathBuf::new()),
        )
    }
}

#[cfg(test)]
mod tests;
