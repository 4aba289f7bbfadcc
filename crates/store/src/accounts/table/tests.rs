use super::Accounts;
use crate::accounts;
use crate::accounts::journal::{self, JournalRecord};
use crate::accounts::request::AccountedStore;
use crate::memory::MemoryStore;
use crate::{AccountedCharges, Charge, ChargeWindow, Store, Take, TakeCharge};
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, BucketId, DebtRule, ReserveShape, StoreWindow, WindowStart};
use quorate_quota::calendar::Window;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tempfile::TempDir;

const DAY: Micros = Micros::seconds(86_400);
const TODAY: Window =
    Window { start: Micros::seconds(20_000 * 86_400), end: Micros::seconds(20_001 * 86_400) };
const NOON: Micros = Micros(TODAY.start.0 + DAY.0 / 2);

/// A region's data folder, accounts and store. Replacing the store simulates data loss.
struct Region {
    dir: TempDir,
    accounts: Arc<Accounts>,
    store: MemoryStore,
}

impl Region {
    /// A region that has never spent anything.
    fn new() -> Self {
        let region = Self::unknown();
        region.mark_full();
        region
    }

    /// A region whose earlier spending is unknown. The clocks of the test's thread stand still from here on.
    fn unknown() -> Self {
        clock::simulate(Some(clock::ClockReading { monotonic: Micros::seconds(77), wall: NOON }));
        let dir = tempfile::tempdir().unwrap();
        let accounts = Accounts::recover(dir.path());
        let mut region = Self { dir, accounts, store: MemoryStore::monotonic(NOON) };
        region.lose_store_data();
        region
    }

    fn mark_full(&self) {
        let session = self.store.session().borrow().session().unwrap();
        self.store.mark_full(session).unwrap();
    }

    fn lose_store_data(&mut self) {
        self.store = MemoryStore::monotonic(NOON);
        self.store.set_accounts(Arc::clone(&self.accounts));
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("accounts")
    }

    /// Restarts the daemon and loses the store's data. `meanwhile` may alter the journal.
    fn restart(&mut self, meanwhile: impl FnOnce(&Self)) {
        meanwhile(self);
        self.accounts = Accounts::recover(self.dir.path());
        self.lose_store_data();
    }

    async fn spend_since(&self, tenant: u8, share: i64, cost: i64, start: WindowStart) -> (bool, i64) {
        let taken = self.store.take(request(tenant, share, cost, start)).await.unwrap();
        (taken.allowed, taken.outcomes[0].as_bucket().unwrap().stored_level().floor())
    }

    /// Spends in a window that began half a day ago.
    async fn spend(&self, tenant: u8, share: i64, cost: i64) -> (bool, i64) {
        self.spend_since(tenant, share, cost, WindowStart::At(clock::now() - DAY.mul_div(1, 2))).await
    }

    /// Applies an operator's correction as the lease loop does, and returns the resulting level.
    async fn correct(&self, tenant: u8, share: i64, level: i64) -> i64 {
        let lacks = level - self.spend(tenant, share, 0).await.1;
        let mut take = request(tenant, share, -lacks, WindowStart::At(clock::now() - DAY.mul_div(1, 2)));
        take.accounts.corrected_to = Some(Tokens::whole(level));
        self.store.take(take).await.unwrap().outcomes[0].as_bucket().unwrap().stored_level().floor()
    }

    /// Spends single tokens until one is denied.
    async fn spend_all(&self, tenant: u8, share: i64) -> i64 {
        let mut spent = 0;
        while self.spend(tenant, share, 1).await.0 {
            spent += 1;
            assert!(spent <= share, "more than the quota");
        }
        spent
    }
}

/// A request on a tenant's daily quota.
fn request(tenant: u8, share: i64, cost: i64, start: WindowStart) -> Take {
    let charge = TakeCharge {
        bucket: BucketId([tenant; 16]),
        shape: ReserveShape::windowed(Tokens::whole(share)),
        initial: AbsentBucket::Window(StoreWindow { start, end: clock::now() + DAY }),
        cost: Tokens::whole(cost),
        enforce: true,
        debt: DebtRule::default(),
    };
    let window = ChargeWindow {
        past: Default::default(),
        charge: 0,
        window: TODAY,
        now: NOON,
        split_since_start: true,
        is_capped: false,
        may_be_pooled: false,
        scale: Default::default(),
    };
    Take {
        if_late: Default::default(),
        charges: vec![Charge::Bucket(charge)],
        accounts: AccountedCharges::new(std::iter::once(window)),
        edition: 0,
        usage: Default::default(),
        histories: Default::default(),
        receipt: None,
    }
}

#[tokio::test]
async fn a_window_that_may_be_pooled_spends_nothing_without_its_account() {
    let noon = || WindowStart::At(clock::now() - DAY.mul_div(1, 2));
    for is_overdue in [false, true] {
        let mut region = Region::new();
        assert_eq!(region.spend(1, 100, 60).await, (true, 40));
        if !is_overdue {
            region.lose_store_data();
        }
        assert!(region.spend(1, 100, 1).await.0, "the store holds the bucket");
        let mut undecided = request(1, 100, 30, if is_overdue { WindowStart::LongAgo } else { noon() });
        undecided.accounts.windows[0].may_be_pooled = true;
        let taken = region.store.take(undecided).await.unwrap();
        let outcome = taken.outcomes[0].as_bucket().unwrap();
        assert_eq!((taken.allowed, outcome.level), (false, Tokens::ZERO));
        assert!(outcome.withheld >= Tokens::whole(39));

        // The window turns out to be `split`.
        let rest = region.spend_all(1, 100).await;
        assert!((38..=39).contains(&rest), "{rest}");
    }
}

#[tokio::test]
async fn data_loss_costs_one_percent_of_used_quotas_only() {
    let mut region = Region::new();
    for (tenant, share) in [(1, 1_000), (2, 5), (3, 33)] {
        assert_eq!(region.spend(tenant, share, 1).await, (true, share - 1));
    }
    assert_eq!(region.spend(1, 1_000, 299).await, (true, 700));
    region.lose_store_data();
    let (allowed, left) = region.spend(1, 1_000, 1).await;
    assert!(allowed && (689..700).contains(&left), "{left}");
    assert_eq!(region.spend(2, 5, 4).await, (true, 0));
    assert_eq!(region.spend(3, 33, 1).await, (true, 31));
    assert_eq!(region.spend(4, 1_000, 1_000).await, (true, 0), "an unused quota loses nothing");
    region.lose_store_data();
    assert_eq!(region.spend(4, 1_000, 1).await, (false, 0));
}

#[tokio::test]
async fn correction_restores_tokens_that_were_lost_with_the_data() {
    let mut region = Region::new();
    assert!(region.spend(1, 100, 80).await.0);
    region.lose_store_data();
    assert_eq!(region.spend(1, 100, 9).await, (true, 10));
    assert_eq!(region.correct(1, 100, 60).await, 60);
    assert_eq!(region.spend(1, 100, -50).await.1, 60, "nothing is spent that a caller could refund");
    assert_eq!(region.spend(1, 100, 30).await, (true, 30));
    region.restart(|_| {});
    assert!(
        (28..=30).contains(&region.spend_all(1, 100).await),
        "the supplement survives, and is not repeated"
    );
}

#[tokio::test]
async fn correction_opens_a_closed_or_capped_bucket_only() {
    let region = Region::unknown();
    assert_eq!(region.correct(1, 100, 70).await, 70);
    assert_eq!((region.spend_all(1, 100).await, region.spend_all(2, 100).await), (70, 0));

    let region = Region::new();
    assert_eq!(region.correct(1, 0, 25).await, 25);
    assert_eq!(region.spend(1, 0, 25).await, (true, 0));
    assert_eq!((region.spend_all(1, 0).await, region.spend_all(2, 0).await), (0, 0));
}

#[tokio::test]
async fn repeated_data_loss_never_exceeds_the_quota() {
    let mut region = Region::new();
    let mut spent = 0;
    for round in 0..12 {
        for _ in 0..50 {
            spent += i64::from(region.spend(1, 500, 1).await.0);
        }
        if round % 2 == 0 { region.lose_store_data() } else { region.restart(|_| {}) }
    }
    spent += region.spend_all(1, 500).await;
    assert!((440..=500).contains(&spent), "{spent}");
}

#[tokio::test]
async fn a_request_that_can_never_fit_opens_nothing() {
    let mut region = Region::new();
    assert_eq!(region.spend(1, 1_000, 10).await, (true, 990));
    for _ in 0..10 {
        assert_eq!(region.spend(1, 1_000, 991).await, (false, 990));
    }
    let opened = |region: &Region| {
        let bucket = BucketId([1; 16]);
        let account = region.accounts.shard(&bucket).accounts[&bucket];
        (account.opened, account.lost)
    };
    let first_step = Tokens::whole(20);
    assert_eq!(opened(&region), (first_step, Tokens::ZERO));
    region.lose_store_data();
    assert_eq!(region.spend(1, 1_000, 0).await.1, 980);
    assert_eq!(opened(&region), (first_step, first_step));
}

#[tokio::test]
async fn changed_quota_moves_the_level_by_the_difference() {
    let mut region = Region::new();
    assert_eq!(region.spend(1, 100, 60).await, (true, 40));
    region.lose_store_data();
    assert_eq!(region.spend(1, 50, 1).await, (false, -11), "61 lost tokens exceed the quota of 50");
    assert_eq!(region.spend(1, 200, 100).await, (true, 39));
    assert_eq!(region.spend_all(1, 200).await, 39);
}

#[tokio::test]
async fn account_started_mid_window_reads_earlier_spending_from_the_store() {
    let mut region = Region::unknown();
    region.mark_full();
    region.accounts.set_complete_since(NOON);
    // Spend without an account, so that only the store records it.
    let unaccounted = |cost| {
        let take = request(1, 100, cost, WindowStart::At(clock::now() - DAY));
        region.store.take(Take { accounts: AccountedCharges::default(), ..take })
    };
    assert!(unaccounted(70).await.unwrap().allowed);
    assert_eq!(region.spend(1, 100, 10).await, (true, 20), "earlier spending counts");
    region.lose_store_data();
    assert_eq!(region.spend(1, 100, 20).await, (false, 19));
    assert_eq!(region.spend(1, 100, 19).await, (true, 0));
    assert_eq!(region.spend(2, 100, 1).await, (false, 0), "unknown spending closes the window");
    let (began, tomorrow) = (clock::now() + Micros::seconds(1), 3);
    assert!(
        region.spend_since(tomorrow, 100, 1, WindowStart::At(began)).await.0,
        "the store covers a window that began after its data"
    );
}

#[tokio::test]
async fn machine_crash_leaves_accounts_valid_only_for_their_dataset() {
    let mut region = Region::new();
    assert!(region.spend(1, 100, 10).await.0);
    let reboot = |region: &Region| {
        let mut bytes = std::fs::read(region.file()).unwrap();
        bytes.splice(0..64, JournalRecord::Began(7).encode());
        std::fs::write(region.file(), bytes).unwrap();
    };
    reboot(&region);
    let dataset_id = region.store.dataset().unwrap().id;
    let recovered = journal::read(&region.file()).unwrap();
    assert_eq!(recovered.complete_since, None);
    assert!(
        recovered
            .accounts
            .iter()
            .all(|(_, account)| account.is_unverified && account.dataset_id == dataset_id)
    );
    // The store has kept its data.
    region.accounts = Accounts::recover(region.dir.path());

    let taken = accounts::take(
        &region.store,
        &region.accounts,
        request(1, 100, 30, WindowStart::At(clock::now() - DAY)),
    )
    .await
    .unwrap();
    assert!(taken.allowed && taken.outcomes[0].level() == Tokens::whole(60));
    // The store has lost its data too.
    region.restart(reboot);
    assert_eq!(region.spend(1, 100, 1).await, (false, 0));
    // After a clean shutdown the journal is trusted.
    let mut region = Region::new();
    assert!(region.spend(1, 100, 10).await.0);
    region.accounts.close();
    region.restart(reboot);
    assert!(region.spend(1, 100, 89).await.0 && region.spend(2, 100, 100).await.0);
}

#[tokio::test]
async fn damaged_journal_is_not_trusted() {
    let mut region = Region::new();
    assert!(region.spend(1, 100, 10).await.0 && region.spend(2, 100, 10).await.0);
    region.restart(|region| {
        let mut bytes = std::fs::read(region.file()).unwrap();
        let last = bytes.len() - 40;
        bytes[last] ^= 1;
        std::fs::write(region.file(), bytes).unwrap();
    });
    for tenant in 1..4 {
        assert_eq!(region.spend(tenant, 100, 1).await, (false, 0), "as if there were no accounts");
    }
    // A torn last record is harmless.
    let mut region = Region::new();
    assert!(region.spend(1, 100, 10).await.0);
    region.restart(|region| {
        let mut bytes = std::fs::read(region.file()).unwrap();
        bytes.extend([7; 63]);
        std::fs::write(region.file(), bytes).unwrap();
    });
    assert!(region.spend(1, 100, 89).await.0);
}

#[tokio::test]
async fn unwritable_journal_keeps_accounts_in_memory() {
    let mut region = Region::unknown();
    region.accounts = Accounts::recover(&region.dir.path().join("missing"));
    region.lose_store_data();
    region.mark_full();
    assert!(region.spend(1, 100, 10).await.0);
    region.lose_store_data();
    assert_eq!(region.spend(1, 100, 89).await, (true, 0));
    region.accounts = Accounts::recover(&region.dir.path().join("missing"));
    region.lose_store_data();
    assert_eq!(region.spend(1, 100, 1).await, (false, 0), "the next daemon has no accounts");
    // The journal comes back once its folder exists.
    std::fs::create_dir(region.dir.path().join("missing")).unwrap();
    assert!(region.accounts.maintain());
    assert!(region.dir.path().join("missing/accounts").exists());
}

#[tokio::test]
async fn compaction_drops_superseded_and_expired_records() {
    let region = Region::new();
    for tenant in 0..200 {
        assert!(region.spend(tenant, 100, 1).await.0);
    }
    for _ in 0..50 {
        assert!(region.spend(1, 100, 1).await.0);
    }
    let length = || std::fs::metadata(region.file()).unwrap().len() / 64;
    assert!(length() > 220, "{}", length());
    region.accounts.compact().unwrap();
    assert_eq!(length(), 202, "two header records and one for each account");
    region.accounts.now.store((TODAY.end + DAY).0, Ordering::Relaxed);
    region.accounts.compact().unwrap();
    assert_eq!((length(), region.accounts.len()), (2, 0));
}

#[tokio::test]
async fn overdue_window_counts_opened_tokens_as_lost() {
    let region = Region::new();
    assert!(region.spend(1, 100, 30).await.0);
    let late = WindowStart::LongAgo;
    assert_eq!(
        region.spend_since(1, 100, 1, late).await,
        (true, 38),
        "31 opened tokens are lost, and the store still counts the 30 spent"
    );
    assert_eq!(region.spend_since(2, 100, 100, late).await, (true, 0), "an unused quota loses nothing");
}

#[tokio::test]
async fn a_check_without_a_cost_passes_after_a_replica_has_spent_of_its_advance() {
    let region = Region::new();
    let began = WindowStart::At(clock::now() - DAY.mul_div(1, 2));
    let by_replica = Take { accounts: AccountedCharges::default(), ..request(1, 1_000, 2, began) };
    assert!(region.store.take(by_replica).await.unwrap().allowed);
    assert_eq!(region.spend(1, 1_000, 0).await, (true, 998));
}

/// Whether a request is admitted, and what its answer calls withheld.
async fn answer(region: &Region, take: Take) -> (bool, i64) {
    let taken = region.store.take(take).await.unwrap();
    (taken.allowed, taken.outcomes[0].as_bucket().unwrap().withheld.floor())
}

#[tokio::test]
async fn giving_back_returns_what_lost_data_was_opened_and_had_not_spent() {
    let mut region = Region::new();
    assert!(region.spend(1, 1_000, 100).await.0);
    region.lose_store_data();
    let before = WindowStart::At(clock::now() - DAY.mul_div(1, 2));
    assert_eq!(answer(&region, request(1, 1_000, 900, before)).await, (false, 10));
    for (cost, is_admitted) in [(900, true), (1, false)] {
        let mut take = request(1, 1_000, cost, WindowStart::At(clock::now() + Micros::seconds(3)));
        take.accounts.windows[0].past.given_back_at = Some(NOON);
        assert_eq!(answer(&region, take).await, (is_admitted, 0), "{cost}");
    }
}

#[tokio::test]
async fn giving_back_returns_the_advance_of_each_loss() {
    let mut region = Region::new();
    region.accounts.grant_advances();
    region.lose_store_data();
    assert_eq!(region.spend(1, 1_000, 1).await, (true, 899));
    region.lose_store_data();
    let mut take = request(1, 1_000, 999, WindowStart::At(clock::now() + Micros::seconds(3)));
    take.accounts.windows[0].past.given_back_at = Some(NOON);
    assert_eq!(answer(&region, take).await, (true, 0));
}

#[tokio::test]
async fn a_shadow_in_a_denied_request_fits_if_its_share_has_the_cost() {
    let region = Region::new();
    let began = WindowStart::At(clock::now() - DAY.mul_div(1, 2));
    assert!(region.spend(1, 1_000, 1).await.0);
    let by_replica = Take { accounts: AccountedCharges::default(), ..request(1, 1_000, 100, began) };
    assert!(region.store.take(by_replica).await.unwrap().allowed);
    for (cost, fits) in [(50, true), (900, false)] {
        let mut take = request(1, 1_000, cost, began);
        let shadow = TakeCharge { enforce: false, ..*take.charges[0].as_bucket().unwrap() };
        take.charges = vec![Charge::Bucket(shadow), request(2, 0, 1, began).charges[0]];
        let taken = region.store.take(take).await.unwrap();
        assert_eq!((taken.allowed, taken.outcomes[0].as_bucket().unwrap().fits), (false, fits), "{cost}");
    }
}

#[tokio::test]
async fn after_a_restart_only_the_last_step_of_an_account_counts_as_unspent() {
    let mut region = Region::new();
    assert!(region.spend(1, 1_000, 100).await.0 && region.spend(2, 1_000, 1_000).await.0);
    region.restart(|_| {});
    let before = WindowStart::At(clock::now() - DAY.mul_div(1, 2));
    for (tenant, withheld) in [(1, 10), (2, 0)] {
        assert_eq!(answer(&region, request(tenant, 1_000, 900, before)).await, (false, withheld));
    }
}
