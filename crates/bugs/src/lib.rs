//! Deliberate bugs, which prove that the checks of the simulator `quorate-chaos` can fail.
//!
//! To *plant* a bug is to switch it on. Its *hook* is a call of [`planted`] where the rule that it breaks is
//! enforced, or in the simulated store or Raft log. `chaos/tests/bugs.md` names a seed that catches each bug.
//!
//! The *store* is a region's Redis. A region's *member* is its Raft node, and its *replicas* are further
//! daemons on the same store. A *reserve* is the part of a limit that a region spends without a lease. An
//! *allotment* is a lease of a quota's tokens, and a *standing* one recurs in every window. A region's
//! *liveness* is the deadline of all its leases, an *incarnation* is one unbroken stretch of it, and a
//! lease's *kept part* outlasts it. A *permit* is a concurrency slot. *Credit* is prepaid, and pays once a
//! quota is used up. An *open estimate* is a charged cost that the caller has yet to settle.
//!
//! In an optimised build [`planted`] is the constant `false`, and the compiler removes the hooks, unless the
//! feature `planting` is on. A debug build has them, so that the daemon and the tests share their crates. The
//! daemon has no code that plants a bug.

use std::cell::Cell;
use std::sync::OnceLock;

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident = $name:literal,)*) => {
        /// A deliberate bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Bug { $($(#[$doc])* $bug,)* }

        impl Bug {
            /// Every bug, in the order of the README's table.
            pub const ALL: &[Self] = &[$(Self::$bug,)*];

            /// The bug's name on the command line.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$bug => $name,)* }
            }
        }
    };
}

bugs! {
    /// Rates, leases and the Raft clock are not discounted for clock drift.
    NoDriftDiscount = "no-drift-discount",
    /// The pool leases capacity that is already leased.
    OutstandingNotCounted = "outstanding-not-counted",
    /// A Raft log entry that was timestamped in an earlier term is applied, and advances the Raft clock.
    StaleStampAccepted = "stale-stamp-accepted",
    /// A Raft log entry that was timestamped in an earlier term is applied without advancing the Raft clock.
    StaleStampOpsApplied = "stale-stamp-ops-applied",
    /// Raft log entries are timestamped with the leader's wall clock.
    LeaderWallClock = "leader-wall-clock",
    /// The Raft leader timestamps a batch of operations when the batch opens, instead of when it closes.
    StampAtBatchOpen = "stamp-at-batch-open",
    /// The pool accepts a lease request with an old sequence number.
    NoSeqCheck = "no-seq-check",
    /// A region keeps its leases after its store loses its data, because the store's epoch number is ignored.
    NoEpoch = "no-epoch",
    /// Buckets are full after their store has lost its data.
    FullAfterLoss = "full-after-loss",
    /// A region uses its standing (per-window) allotment even in windows for which the pool has not counted
    /// it.
    StandingBeyondCover = "standing-beyond-cover",
    /// The pool counts a reduced standing allotment at once, in windows that the region may have entered.
    StandingReducedAtOnce = "standing-reduced-at-once",
    /// A store adds a standing allotment to a window that began before it lost its data.
    StandingAfterLoss = "standing-after-loss",
    /// A region takes a standing allotment that was sized for a customer's former limit.
    StandingAboveLimit = "standing-above-limit",
    /// The pool opens a quota window without counting the allotments that cut-off regions keep.
    KeptStandingUncounted = "kept-standing-uncounted",
    /// The pool lowers the per-window allotment that a region keeps through a partition, before the region
    /// has acknowledged that.
    KeptStandingReducedAtOnce = "kept-standing-reduced-at-once",
    /// When a region acknowledges a lower kept allotment, the pool also frees the difference in windows that
    /// the region has already entered.
    KeptStandingFreedMidWindow = "kept-standing-freed-mid-window",
    /// A region can use its overdraft again after a data loss.
    OverdraftForgottenOnLoss = "overdraft-forgotten-on-loss",
    /// The daemon does not notice that its store rolled back to an older state.
    RollbackUndetected = "rollback-undetected",
    /// A region keeps using the capacity that it returns until the pool answers.
    StopAfterSending = "stop-after-sending",
    /// A region forgets an unanswered lease request, and installs a late update of its previous lease under
    /// that request's number.
    ForgetUnanswered = "forget-unanswered",
    /// The store installs the answer to an older lease request after preparing a newer one.
    NoFence = "no-fence",
    /// The pool presumes the tokens of an expired lease unspent.
    UnspentPresumed = "unspent-presumed",
    /// The pool drops a region's record of a bucket when its lease expires, so a late duplicate request
    /// returns its tokens again.
    TombstoneDroppedEarly = "tombstone-dropped-early",
    /// A region uses a larger reserve before the change settles.
    RaiseAtOnce = "raise-at-once",
    /// A policy change settles before every region acknowledges it.
    RaiseUnacknowledged = "raise-unacknowledged",
    /// The pool counts a smaller reserve before its region acknowledges it.
    ShrinkUnacknowledged = "shrink-unacknowledged",
    /// A region acknowledges policies while decisions under older ones are in flight to its store.
    AckAtOnce = "ack-at-once",
    /// A restarted daemon uses older policies than it acknowledged, until its log catches up.
    WordForgotten = "word-forgotten",
    /// Cluster time follows the clock that is furthest ahead instead of a majority.
    FirstClockCounts = "first-clock-counts",
    /// The pool grants lease requests for a quota window that has ended, as if nothing had been spent in it.
    EndedWindowAccepted = "ended-window-accepted",
    /// A change of reserves or weights moves quota within a window, although it may be spent already.
    QuotaMovedMidWindow = "quota-moved-mid-window",
    /// The pool presumes a region's allotment unspent after its store loses its data.
    AllotmentBackAfterLoss = "allotment-back-after-loss",
    /// A region keeps using quota tokens that it has returned.
    ReturnedAndKept = "returned-and-kept",
    /// Usage beyond the rest of a quota is dropped instead of becoming debt.
    DebtForgotten = "debt-forgotten",
    /// After a quota is lowered, no region looks for the buckets of which it now holds too much.
    LoweringNotSearched = "lowering-not-searched",
    /// After its store loses its data, a region presumes unspent the part of a `split` quota that it had
    /// released to the store.
    OpenedBackAfterLoss = "opened-back-after-loss",
    /// A leased permit lasts its whole `ttl`, even past the end of the region's lease.
    PermitOutlivesLease = "permit-outlives-lease",
    /// A region hands out reserve permits immediately after its store loses its data.
    ReserveAfterLoss = "reserve-after-loss",
    /// A region returns permits to the pool while callers hold them.
    PermitsGivenUpInUse = "permits-given-up-in-use",
    /// Buckets that the store does not hold count as full after a policy change.
    FullAfterPolicyChange = "full-after-policy-change",
    /// A store renews leases that had already lapsed, because it ignores which incarnation they belong to.
    IncarnationIgnored = "incarnation-ignored",
    /// A region times its lease deadline from when it reads the renewal, instead of from before it sent the
    /// request.
    LivenessFromReply = "liveness-from-reply",
    /// The pool renews a region's leases although their deadline has passed, instead of starting a new
    /// incarnation.
    LapseForgotten = "lapse-forgotten",
    /// The pool accepts a return of tokens from a lease that has ended, against burst that the region has
    /// leased since.
    ReturnOutlivesLease = "return-outlives-lease",
    /// The pool ends the leases of lost data at once, although replicas may still use them.
    LostLeasesEndAtOnce = "lost-leases-end-at-once",
    /// A region acknowledges a lower limit while it holds leases of the higher one.
    AckBeforeShrinking = "ack-before-shrinking",
    /// The pool halves a lease whenever it finds it lapsed, instead of clipping it to the part that outlasts
    /// the deadline.
    HalvedAtEachLapse = "halved-at-each-lapse",
    /// After a region's leases have lapsed, its next renewal revives a whole lease in the store, instead of
    /// only the kept part.
    KeptLeaseRevived = "kept-lease-revived",
    /// The pool lowers a lease's kept part, although the region has not first lowered it in its store.
    KeptShrunkInPoolFirst = "kept-shrunk-in-pool-first",
    /// After a data loss, the pool ends the old leases' kept parts at the lease deadline, although a replaced
    /// Redis primary may still serve them.
    KeptOrphansEndEarly = "kept-orphans-end-early",
    /// A region that is cut off gives itself a whole burst, whatever it knows to be used.
    LocalStartsFull = "local-starts-full",
    /// What a region has admitted while it was cut off does not become a debt.
    LocalUseForgotten = "local-use-forgotten",
    /// A region that is cut off gives itself the rest of a quota again after its store loses its data.
    LocalQuotaAfterLoss = "local-quota-after-loss",
    /// A region applies its share of a bucket's reset again whenever it starts a new session on its store.
    ResetTwice = "reset-twice",
    /// A live region is removed as if it were dead, without its acknowledgement.
    RemovedUnacknowledged = "removed-unacknowledged",
    /// A region that rejoins acts as its former incarnation until its log catches up.
    FormerIncarnation = "former-incarnation",
    /// The store accepts calls from replicas whose policies are older than the minimum that the member has
    /// set.
    OldTermsAccepted = "old-terms-accepted",
    /// A member acknowledges new policies before the store refuses calls under the older ones.
    AckBeforeFence = "ack-before-fence",
    /// A member counts its replicas' demand twice.
    DemandCountedTwice = "demand-counted-twice",
    /// Every daemon that loses the store spends the region's share from memory.
    LocalShareOnReplicas = "local-share-on-replicas",
    /// A new Redis primary refills buckets at once, although the region's other daemons may still spend on
    /// the old primary.
    NoFailoverGrace = "no-failover-grace",
    /// The pool continues a lease in a new epoch although the store has other data.
    LeaseResumedAfterLoss = "lease-resumed-after-loss",
    /// A daemon reports only the leases that it installed itself.
    InheritedLeaseUnreported = "inherited-lease-unreported",
    /// Neither the store nor the pool fences a daemon that another has replaced.
    TwoSessions = "two-sessions",
    /// A standby lets replicas go on spending, although Raft no longer renews the region's lease deadline.
    GateWithoutLiveness = "gate-without-liveness",
    /// A member starts on new store data without a Raft commit, while its standby takes over on the replaced
    /// Redis primary.
    TakeoverOnOldPrimary = "takeover-on-old-primary",
    /// Releasing a quota's tokens that were withheld after a data loss also hands out the reserves that no
    /// store has lost.
    EveryReserveGivenBack = "every-reserve-given-back",
    /// A token bucket's refund is dropped if the pool has no room for it, although the regions' leases have
    /// room.
    RefundOnlyToPool = "refund-only-to-pool",
    /// A region does not tell the others that it has spent its allotment.
    SpendingUntold = "spending-untold",
    /// `remaining` lacks the other regions' reserves, although usage shows that they are unspent.
    ReservesNotShown = "reserves-not-shown",
    /// A lowered quota overlooks what a region has spent of its reserve.
    SpentReserveOverlooked = "spent-reserve-overlooked",
    /// A new division of a quota among regions caps their shares in the window that is already in progress.
    WindowCapped = "window-capped",
    /// A refund lowers the usage even if its bucket does not take it.
    DroppedRefundCounted = "dropped-refund-counted",
    /// A customer's limit is divided among regions in a new way while they may still use the former division.
    LayoutAtOnce = "layout-at-once",
    /// A region gives every customer the reserve of the policy's own limit.
    DefaultReserveForAll = "default-reserve-for-all",
    /// A new anchor (billing date) ends a customer's current window at once.
    AnchorAtOnce = "anchor-at-once",
    /// A member applies a change of customers that it may lack after a restart.
    CustomersForgotten = "customers-forgotten",
    /// After a customer's limit is lowered, no region looks for the tokens that it holds above the new limit.
    ReductionNotSearched = "reduction-not-searched",
    /// A top-up is added as often as it is sent.
    TopUpRepeated = "top-up-repeated",
    /// A region's report of usage replaces the other regions' counts.
    UsageOfOneRegion = "usage-of-one-region",
    /// A usage counter is marked as reported although it has changed since it was read.
    ChangedUsageMarked = "changed-usage-marked",
    /// The store counts the usage of a retried request again.
    RetryCountedAgain = "retry-counted-again",
    /// Admissions that share an entry of a sliding limit's log expire with the first of them, instead of the
    /// last.
    SlotsFreeWithTheFirst = "slots-free-with-the-first",
    /// A store uses a sliding limit's reserve right after it has lost its data.
    SlidingReserveAfterLoss = "sliding-reserve-after-loss",
    /// The pool frees a sliding limit's unreturned lease as soon as it ends, instead of one window later.
    SlotsEndWithLease = "slots-end-with-lease",
    /// For a sliding limit, the pool counts a region's lease, but not the admissions in its window beyond
    /// that lease.
    OccupiedSlotsReturned = "occupied-slots-returned",
    /// After a Redis failover, the member resends none of the calls that the new primary lacks.
    NothingResent = "nothing-resent",
    /// The store runs a resent call again, although it has already recorded that call's number.
    ResentTwice = "resent-twice",
    /// After a Redis failover, the call that shrank a lease is not resent, so the returned lease comes back.
    ReturnNotResent = "return-not-resent",
    /// After a Redis failover, a retry that was answered from its stored receipt is not resent, although no
    /// daemon remembers the first attempt.
    RetryNotResent = "retry-not-resent",
    /// After a Redis failover, calls are replayed at the current time, instead of their original store time.
    ResentAtPresentTime = "resent-at-present-time",
    /// After a Redis failover, calls are resent daemon by daemon, not in the order of their store times.
    ResentOutOfOrder = "resent-out-of-order",
    /// A daemon does not notice that a new Redis primary lacks more calls than the daemon remembers.
    ShortMemoryUnnoticed = "short-memory-unnoticed",
    /// A replica charges requests although it is not on the store's list of the region's daemons.
    TakesOffTheRoll = "takes-off-the-roll",
    /// A replica charges requests on a new Redis primary before the member has begun the recovery of lost
    /// calls there.
    TakesBeforeRollCall = "takes-before-roll-call",
    /// The member ends the recovery from a Redis failover without waiting for the replicas' calls.
    ReplicaNotAwaited = "replica-not-awaited",
    /// After a Redis failover, the member does not wait for a replica whose registration the new primary
    /// lacks.
    ForgottenAdmissionIgnored = "forgotten-admission-ignored",
    /// A replica that has taken part in the recovery from a Redis failover goes back to the old primary.
    OldServerNotLeft = "old-server-not-left",
    /// When a replica stops, the member drops the recent calls that the replica has handed over for
    /// resending.
    HandedCallsDropped = "handed-calls-dropped",
    /// A member that was killed goes on with a Redis server whose data is from before the last failover
    /// recovery.
    FormerTermContinued = "former-term-continued",
    /// Prepaid credit pays for a request although the quota has room.
    CreditPaysFirst = "credit-pays-first",
    /// A quota that proves to have had room does not repay credit.
    CreditNotRepaid = "credit-not-repaid",
    /// Concurrent calls that have all counted on a quota's last tokens leave it in debt, although prepaid
    /// credit could pay the excess.
    PlanKeepsDebt = "plan-keeps-debt",
    /// A quota repays prepaid credit with tokens that a region still holds.
    RepaidFromNothing = "repaid-from-nothing",
    /// A quota is charged for a repayment, but the prepaid credit does not receive it.
    RepaymentLost = "repayment-lost",
    /// Of several quotas that share one prepaid credit, only the first is charged for a repayment.
    OneQuotaRepays = "one-quota-repays",
    /// What prepaid credit pays because one quota is used up also counts against the other quotas that share
    /// the credit.
    CreditCountsAgainstPlan = "credit-counts-against-plan",
    /// Prepaid credit with an expiry date stays after that date.
    CreditOutlivesDate = "credit-outlives-date",
    /// When a top-up expires, all of it is deducted, even what was already spent.
    SpentCreditExpires = "spent-credit-expires",
    /// Usage from before a top-up's expiry that is reported after it is charged to bought credit, instead of
    /// to that top-up.
    LateUsageMissesPromotion = "late-usage-misses-promotion",
    /// The credit that expires last is spent first.
    LatestExpirySpentFirst = "latest-expiry-spent-first",
    /// No audit compares a bucket's remaining tokens with its recorded usage.
    BooksNotChecked = "books-not-checked",
    /// Tokens that an audit finds missing from a bucket are given back, although its usage record has a gap.
    DoubtGivenBack = "doubt-given-back",
    /// The pool gets back twice the tokens that a store has charged without counting them as usage.
    DriftGivenTwice = "drift-given-twice",
    /// A quota that is used up denies, although its credit could pay.
    CreditNotAsked = "credit-not-asked",
    /// Every row of usage is marked as possibly incomplete, even without a data loss.
    EveryRowMarked = "every-row-marked",
    /// The pool allots the quota tokens that an unreachable region holds to every region that asks, not just
    /// once.
    AwayTokensAllottedTwice = "away-tokens-allotted-twice",
    /// The pool stops counting a region's lease before its renewal is overdue.
    AwayBeforeDue = "away-before-due",
    /// A request of lower priority (`yield`) is treated as one of the highest priority.
    NobodyYields = "nobody-yields",
    /// A retry time covers only the request's cost, and ignores the tokens that the request must leave for
    /// others.
    MarkIgnoredInRetry = "mark-ignored-in-retry",
    /// Of two pauses the last one wins, even if it ends sooner.
    ShortPauseReplacesLong = "short-pause-replaces-long",
    /// An open estimate never lapses.
    EstimateNeverLapses = "estimate-never-lapses",
    /// An estimate lapses although its store has settled it.
    SettledEstimateLapses = "settled-estimate-lapses",
    /// A caller's interim report neither keeps its estimate open nor confirms a cost.
    SignOfLifeIgnored = "sign-of-life-ignored",
    /// A settlement changes nothing once its estimate has lapsed.
    LateSettlementIgnored = "late-settlement-ignored",
    /// A usage row does not show the tokens that lapsed estimates have given back.
    AbandonedUnrecorded = "abandoned-unrecorded",
    /// A usage row becomes final although it includes an open estimate.
    HeldRowFinal = "held-row-final",
    /// When prepaid credit expires, the tokens that open estimates hold count as spent.
    HeldCreditSpent = "held-credit-spent",
}

impl std::fmt::Display for Bug {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.name())
    }
}

impl std::str::FromStr for Bug {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let known = || Self::ALL.iter().map(|bug| bug.name()).collect::<Vec<_>>().join(", ");
        let bug = Self::ALL.iter().find(|bug| bug.name() == name);
        bug.copied().ok_or_else(|| format!("there is no bug `{name}`; there are {}", known()))
    }
}

/// Whether this build can switch deliberate bugs on.
pub const CAN_PLANT: bool = cfg!(any(debug_assertions, feature = "planting"));

thread_local! {
    static HERE: Cell<Option<Bug>> = const { Cell::new(None) };
}
static EVERYWHERE: OnceLock<Bug> = OnceLock::new();

/// Whether `bug` is planted on this thread or in the whole process.
#[inline]
#[must_use]
pub fn planted(bug: Bug) -> bool {
    CAN_PLANT && (HERE.get() == Some(bug) || EVERYWHERE.get() == Some(&bug))
}

/// Replaces the bug planted on this thread.
///
/// # Errors
/// This build has no hooks.
pub fn plant(bug: Option<Bug>) -> Result<(), String> {
    bug.map(check_hooks).transpose()?;
    HERE.set(bug);
    Ok(())
}

/// Plants a bug on all threads until the process exits.
///
/// # Errors
/// This build has no hooks, or another bug is planted already.
pub fn plant_everywhere(bug: Bug) -> Result<(), String> {
    check_hooks(bug)?;
    let planted = *EVERYWHERE.get_or_init(|| bug);
    if planted == bug { Ok(()) } else { Err(format!("{planted} is planted already")) }
}

/// Checks that this build can switch deliberate bugs on.
///
/// # Errors
/// This build has no hooks, so planting `bug` would change nothing.
pub fn check_hooks(bug: Bug) -> Result<(), String> {
    match CAN_PLANT {
        true => Ok(()),
        false => Err(format!(
            "cannot plant {bug}: this build has no deliberate bugs; \
             make one that has, with `cargo build --release -p quorate-chaos --features planting`"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_parses_to_its_bug() {
        for bug in Bug::ALL {
            assert_eq!(bug.name().parse(), Ok(*bug));
            assert!(!planted(*bug), "no bug is planted by default");
        }
        assert!("no-such".parse::<Bug>().is_err_and(|why| why.contains("no-epoch")));
    }
}
