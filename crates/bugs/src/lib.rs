//! Deliberate bugs, which prove that the checks of `quorate-chaos` can fail.
//!
//! Each hook sits where the rule that it breaks is enforced, or in the simulated store or log.
//! `chaos/tests/bugs.md` names a seed that catches each bug.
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
    /// An entry stamped in an earlier term is applied and advances the Raft clock.
    StaleStampAccepted = "stale-stamp-accepted",
    /// An entry stamped in an earlier term is applied without advancing the Raft clock.
    StaleStampOpsApplied = "stale-stamp-ops-applied",
    /// Entries are stamped with the leader's wall clock.
    LeaderWallClock = "leader-wall-clock",
    /// The leader stamps a batch when it opens instead of when it closes.
    StampAtBatchOpen = "stamp-at-batch-open",
    /// The pool accepts a lease request with an old sequence number.
    NoSeqCheck = "no-seq-check",
    /// Epochs are ignored: a region keeps its leases after its store loses its data.
    NoEpoch = "no-epoch",
    /// Buckets are full after their store has lost its data.
    FullAfterLoss = "full-after-loss",
    /// A region uses its standing allotment in windows beyond its cover.
    StandingBeyondCover = "standing-beyond-cover",
    /// The pool counts a reduced standing allotment at once, in windows that the region may have entered.
    StandingReducedAtOnce = "standing-reduced-at-once",
    /// A store adds a standing allotment to a window that began before it lost its data.
    StandingAfterLoss = "standing-after-loss",
    /// A region takes a standing allotment that was sized for a customer's former limit.
    StandingAboveLimit = "standing-above-limit",
    /// The pool opens a window without the kept parts of the regions that are not live.
    KeptStandingUncounted = "kept-standing-uncounted",
    /// The pool counts the reduced kept part of a standing allotment before its region has acknowledged that.
    KeptStandingReducedAtOnce = "kept-standing-reduced-at-once",
    /// That acknowledgement also frees the windows that the region has entered.
    KeptStandingFreedMidWindow = "kept-standing-freed-mid-window",
    /// A region can use its overdraft again after a data loss.
    OverdraftForgottenOnLoss = "overdraft-forgotten-on-loss",
    /// The daemon does not notice that its store rolled back to an older state.
    RollbackUndetected = "rollback-undetected",
    /// A region keeps using the capacity that it returns until the pool answers.
    StopAfterSending = "stop-after-sending",
    /// A region forgets an unanswered lease request, and installs a late push of the previous record under
    /// that request's number.
    ForgetUnanswered = "forget-unanswered",
    /// The store installs the answer to an older lease request after preparing a newer one.
    NoFence = "no-fence",
    /// The pool presumes the tokens of an expired lease unspent.
    UnspentPresumed = "unspent-presumed",
    /// The pool drops a record when its lease expires, so a late duplicate request returns its tokens again.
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
    /// The pool grants lease requests for an ended window from a fresh ledger.
    EndedWindowAccepted = "ended-window-accepted",
    /// A change of reserves or weights moves quota within a window, although it may be spent already.
    QuotaMovedMidWindow = "quota-moved-mid-window",
    /// The pool presumes a region's allotment unspent after its store loses its data.
    AllotmentBackAfterLoss = "allotment-back-after-loss",
    /// A region keeps using quota tokens that it has returned.
    ReturnedAndKept = "returned-and-kept",
    /// Usage beyond the rest of a quota is dropped instead of becoming debt.
    DebtForgotten = "debt-forgotten",
    /// After a quota is lowered, no region looks for the ledgers that it has overdrawn.
    LoweringNotSearched = "lowering-not-searched",
    /// A region presumes the opened part of a `split` quota unspent after its store loses its data.
    OpenedBackAfterLoss = "opened-back-after-loss",
    /// A leased permit lasts its whole `ttl`, even past the end of the region's lease.
    PermitOutlivesLease = "permit-outlives-lease",
    /// A region hands out reserve permits immediately after its store loses its data.
    ReserveAfterLoss = "reserve-after-loss",
    /// A region returns permits to the pool while callers hold them.
    PermitsGivenUpInUse = "permits-given-up-in-use",
    /// Absent buckets are full after a policy change.
    FullAfterPolicyChange = "full-after-policy-change",
    /// A store extends the leases of any incarnation to its region's deadline.
    IncarnationIgnored = "incarnation-ignored",
    /// A region counts its liveness from reading the renewal, instead of from before sending it.
    LivenessFromReply = "liveness-from-reply",
    /// The pool goes on with an incarnation whose liveness has lapsed.
    LapseForgotten = "lapse-forgotten",
    /// The pool takes back the tokens of an ended lease, with burst that the region has got since.
    ReturnOutlivesLease = "return-outlives-lease",
    /// The pool ends the leases of lost data at once, although replicas may still use them.
    LostLeasesEndAtOnce = "lost-leases-end-at-once",
    /// A region acknowledges a lower limit while it holds leases of the higher one.
    AckBeforeShrinking = "ack-before-shrinking",
    /// The pool halves a lease whenever it finds it lapsed, instead of clipping it to its kept part.
    HalvedAtEachLapse = "halved-at-each-lapse",
    /// A later incarnation renews a whole lease in the store, instead of its kept part.
    KeptLeaseRevived = "kept-lease-revived",
    /// The pool lowers a kept part that the prepare step has left as it was.
    KeptShrunkInPoolFirst = "kept-shrunk-in-pool-first",
    /// After data loss, kept parts end with the liveness, although a replaced primary may serve them.
    KeptOrphansEndEarly = "kept-orphans-end-early",
    /// A region that is cut off gives itself a whole burst, whatever it knows to be used.
    LocalStartsFull = "local-starts-full",
    /// What a region has admitted alone does not become a debt.
    LocalUseForgotten = "local-use-forgotten",
    /// A region that is cut off gives itself the rest of a quota again after its store loses its data.
    LocalQuotaAfterLoss = "local-quota-after-loss",
    /// A region applies its share of a reset again in each new session.
    ResetTwice = "reset-twice",
    /// A live region is removed as if it were dead, without its acknowledgement.
    RemovedUnacknowledged = "removed-unacknowledged",
    /// A region that rejoins acts as its former incarnation until its log catches up.
    FormerIncarnation = "former-incarnation",
    /// The store admits replicas whose edition is older than its gate.
    OldTermsAccepted = "old-terms-accepted",
    /// A member acknowledges policies before the store has shut the older edition out.
    AckBeforeFence = "ack-before-fence",
    /// A member counts its replicas' demand twice.
    DemandCountedTwice = "demand-counted-twice",
    /// Every daemon that loses the store spends the region's share from memory.
    LocalShareOnReplicas = "local-share-on-replicas",
    /// A new primary refills at once, although replicas may still spend on the old one.
    NoFailoverGrace = "no-failover-grace",
    /// The pool continues a lease in a new epoch although the store has other data.
    LeaseResumedAfterLoss = "lease-resumed-after-loss",
    /// A daemon reports only the leases that it installed itself.
    InheritedLeaseUnreported = "inherited-lease-unreported",
    /// Neither the store nor the pool fences a daemon that another has replaced.
    TwoSessions = "two-sessions",
    /// A standby keeps replicas spending although the log no longer renews its liveness.
    GateWithoutLiveness = "gate-without-liveness",
    /// A member starts new data without a commit, while its standby takes over on the replaced primary.
    TakeoverOnOldPrimary = "takeover-on-old-primary",
    /// Giving back what a quota withholds also hands out the reserves that no store has lost.
    EveryReserveGivenBack = "every-reserve-given-back",
    /// A token bucket's refund is dropped if the pool has no room for it, although leases have.
    RefundOnlyToPool = "refund-only-to-pool",
    /// A region does not tell the others that it has spent its allotment.
    SpendingUntold = "spending-untold",
    /// `remaining` lacks the other regions' reserves, although usage shows that they are unspent.
    ReservesNotShown = "reserves-not-shown",
    /// A lowered quota overlooks what a region has spent of its reserve.
    SpentReserveOverlooked = "spent-reserve-overlooked",
    /// A quota's new layout caps the shares of its running window.
    WindowCapped = "window-capped",
    /// A refund lowers the usage even if its bucket does not take it.
    DroppedRefundCounted = "dropped-refund-counted",
    /// A customer's limit is divided by a new layout while regions may still use the former one.
    LayoutAtOnce = "layout-at-once",
    /// A region gives every customer the reserve of the policy's own limit.
    DefaultReserveForAll = "default-reserve-for-all",
    /// A new anchor ends a customer's running window at once.
    AnchorAtOnce = "anchor-at-once",
    /// A member applies a change of customers that it may lack after a restart.
    CustomersForgotten = "customers-forgotten",
    /// After a customer's limit is lowered, no region looks for what it holds above that.
    ReductionNotSearched = "reduction-not-searched",
    /// A top-up is added as often as it is sent.
    TopUpRepeated = "top-up-repeated",
    /// A region's report of usage replaces the other regions' counts.
    UsageOfOneRegion = "usage-of-one-region",
    /// A count is marked as reported although it has changed since it was read.
    ChangedUsageMarked = "changed-usage-marked",
    /// The store counts the usage of a retried request again.
    RetryCountedAgain = "retry-counted-again",
    /// The admissions that share an entry of a sliding limit's log free with the first of them.
    SlotsFreeWithTheFirst = "slots-free-with-the-first",
    /// A store uses a sliding limit's reserve right after it has lost its data.
    SlidingReserveAfterLoss = "sliding-reserve-after-loss",
    /// The pool frees the slots of an unreturned lease when that ends, not a window later.
    SlotsEndWithLease = "slots-end-with-lease",
    /// The pool counts a region's lease, but not the slots that it has occupied beyond that.
    OccupiedSlotsReturned = "occupied-slots-returned",
    /// After a failover, the member sends again none of the calls that the new server lacks.
    NothingResent = "nothing-resent",
    /// The store runs a resent call although it has its number.
    ResentTwice = "resent-twice",
    /// A prepare step is not sent again, so a returned lease comes back.
    ReturnNotResent = "return-not-resent",
    /// A retry that had found its receipt is not sent again, although nobody remembers its first attempt.
    RetryNotResent = "retry-not-resent",
    /// Calls are resent at the present store time.
    ResentAtPresentTime = "resent-at-present-time",
    /// Calls are resent daemon by daemon, not in the order of their store times.
    ResentOutOfOrder = "resent-out-of-order",
    /// A daemon does not notice that a server lacks more calls than it remembers.
    ShortMemoryUnnoticed = "short-memory-unnoticed",
    /// A replica takes although it is not in the membership.
    TakesOffTheRoll = "takes-off-the-roll",
    /// A replica takes on a new server before the member has opened a recovery there.
    TakesBeforeRollCall = "takes-before-roll-call",
    /// The member ends a recovery without waiting for the replicas.
    ReplicaNotAwaited = "replica-not-awaited",
    /// The member does not wait for a replica whose admission the new server lacks.
    ForgottenAdmissionIgnored = "forgotten-admission-ignored",
    /// A replica that has answered a recovery goes back to the old server.
    OldServerNotLeft = "old-server-not-left",
    /// The member takes a replica that stops out of the membership, and drops the calls that it has handed
    /// over.
    HandedCallsDropped = "handed-calls-dropped",
    /// A member that was killed goes on with a server whose data is from before its last recovery.
    FormerTermContinued = "former-term-continued",
    /// Credit pays for a check although the quota has room.
    CreditPaysFirst = "credit-pays-first",
    /// A quota that proves to have had room does not repay credit.
    CreditNotRepaid = "credit-not-repaid",
    /// A quota keeps the debt of calls that have all counted on its last tokens, although credit could pay.
    PlanKeepsDebt = "plan-keeps-debt",
    /// A quota repays with tokens that a region still holds.
    RepaidFromNothing = "repaid-from-nothing",
    /// A quota is charged what it repays, and the credit does not get it.
    RepaymentLost = "repayment-lost",
    /// Of the quotas of one credit, only the first is charged what they repay.
    OneQuotaRepays = "one-quota-repays",
    /// What credit pays past one quota counts against its other quotas.
    CreditCountsAgainstPlan = "credit-counts-against-plan",
    /// Dated credit stays after its date.
    CreditOutlivesDate = "credit-outlives-date",
    /// An expiry takes all of a top-up, even what was spent.
    SpentCreditExpires = "spent-credit-expires",
    /// Bought credit pays for what a region has spent before an expiry, and reports after it.
    LateUsageMissesPromotion = "late-usage-misses-promotion",
    /// The credit that expires last is spent first.
    LatestExpirySpentFirst = "latest-expiry-spent-first",
    /// Nobody compares what a bucket has left with its usage.
    BooksNotChecked = "books-not-checked",
    /// A difference goes back although the usage has a gap.
    DoubtGivenBack = "doubt-given-back",
    /// The pool gets twice what a store has taken without counting it.
    DriftGivenTwice = "drift-given-twice",
    /// A quota that is used up denies, although its credit could pay.
    CreditNotAsked = "credit-not-asked",
    /// Every row of usage is marked.
    EveryRowMarked = "every-row-marked",
    /// The pool allots what an away region holds of a quota to each region that asks.
    AwayTokensAllottedTwice = "away-tokens-allotted-twice",
    /// The pool stops counting a region's lease before its renewal is overdue.
    AwayBeforeDue = "away-before-due",
    /// A request of a class that yields counts as live.
    NobodyYields = "nobody-yields",
    /// A retry time is that of the cost alone, without what the request must leave.
    MarkIgnoredInRetry = "mark-ignored-in-retry",
    /// Of two pauses the last one wins, even if it ends sooner.
    ShortPauseReplacesLong = "short-pause-replaces-long",
    /// An open estimate never lapses.
    EstimateNeverLapses = "estimate-never-lapses",
    /// An estimate lapses although its store has settled it.
    SettledEstimateLapses = "settled-estimate-lapses",
    /// A sign of life neither keeps an estimate open nor confirms a cost.
    SignOfLifeIgnored = "sign-of-life-ignored",
    /// A settlement changes nothing once its estimate has lapsed.
    LateSettlementIgnored = "late-settlement-ignored",
    /// A row does not show what lapsed estimates have given back.
    AbandonedUnrecorded = "abandoned-unrecorded",
    /// A row becomes final although it holds an open estimate.
    HeldRowFinal = "held-row-final",
    /// Credit that expires takes what open estimates hold for spent.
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

/// Whether this build has the hooks.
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
