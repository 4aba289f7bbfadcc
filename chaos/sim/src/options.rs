//! The options of a run.

use super::consensus::LogKind;
use super::profile::FaultProfile;
use quorate_bugs::Bug;

/// Seeds that are multiples of this run on openraft.
const OPENRAFT_EVERY: u64 = 10;
/// Seeds that precede a multiple of this begin before an upgrade.
const UPGRADE_EVERY: u64 = 5;

/// Together with the seed, these determine a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The number of founding regions; `None` lets the seed choose.
    pub regions: Option<usize>,
    /// The deliberate bug to plant.
    pub bug: Option<Bug>,
    /// The Raft implementation; `None` lets the seed choose.
    pub log: Option<LogKind>,
    /// Keep a history for the report.
    pub record: bool,
    /// Add a quota with short windows.
    pub quotas: bool,
    /// Add a concurrency limit whose permits regions lease.
    pub permits: bool,
    /// Add limits with customers, whose terms change during the faults.
    pub customers: bool,
    /// Let most token buckets and short quotas keep their leases in a partition.
    pub keep: bool,
    /// Give token buckets `yield` and `fair_by`. Histories for the judge also get pauses.
    pub sharing: bool,
    /// Reset token buckets during the faults.
    pub resets: bool,
    /// Set what is left of token buckets and quotas during the faults.
    pub corrections: bool,
    /// Add and remove regions often, and partition them meanwhile.
    pub members: bool,
    /// Give every region replicas, and the first a standby.
    pub replicas: bool,
    /// Let daemons number their calls, and stores fail over to copies that lag. No region has a standby.
    pub failovers: bool,
    /// Run only failovers and orderly stops instead, and check that they cost nothing.
    pub maintenance: bool,
    /// Begin one feature level below the newest, and raise it during the faults. Some seeds always do.
    pub upgrade: bool,
    /// The fault profile; `None` lets the seed choose.
    pub profile: Option<FaultProfile>,
    /// Run the everyday scenario instead, which checks for false denials.
    pub everyday: bool,
    /// Run steady demand below the limit instead, and count the denials.
    pub steady: bool,
    /// Run one fault under `on_partition: local` instead.
    pub local: bool,
    /// Run one accident of one region instead, and check the marks of usage.
    pub accidents: bool,
    /// Let customers spend a quota and then credit instead.
    pub credit: bool,
    /// That credit pays past two quotas, and some of it expires.
    pub plans: bool,
    /// Its calls are open estimates, whose callers die or return late.
    pub estimates: bool,
    /// Compare a history without faults with one plain counter instead.
    pub books: bool,
    /// Play a history for the judge of answers instead.
    pub answers: bool,
    /// Play it in one region without a fault, for the judge to compare with a plain counter.
    pub one_region: bool,
    /// Use one pooled sliding limit instead of the other policies.
    pub sliding: bool,
}

impl Options {
    /// The bugs that seeds must catch. Scripts in `tests/callers/short_windows.rs` catch some others, and an
    /// application in `tests/sim/application.rs` and the judge of answers the rest.
    #[must_use]
    pub fn seeded_bugs() -> Vec<Bug> {
        let scripted = Bug::StandingAboveLimit..=Bug::KeptStandingFreedMidWindow;
        let is_seeded = |bug: &Bug| *bug < Bug::CreditNotAsked || Self::to_catch(*bug).estimates;
        Bug::ALL.iter().copied().filter(|bug| !scripted.contains(bug) && is_seeded(bug)).collect()
    }

    /// The options under which `bug` is caught.
    #[must_use]
    pub fn to_catch(bug: Bug) -> Self {
        let quotas = matches!(
            bug,
            Bug::FirstClockCounts
                | Bug::EndedWindowAccepted
                | Bug::QuotaMovedMidWindow
                | Bug::AllotmentBackAfterLoss
                | Bug::StandingBeyondCover
                | Bug::StandingReducedAtOnce
                | Bug::StandingAfterLoss
                | Bug::ReturnedAndKept
                | Bug::DebtForgotten
                | Bug::OpenedBackAfterLoss
                | Bug::EveryReserveGivenBack
        );
        let permits =
            matches!(bug, Bug::PermitOutlivesLease | Bug::ReserveAfterLoss | Bug::PermitsGivenUpInUse);
        let profile = FaultProfile::to_catch(bug);
        let of_failovers = (Bug::NothingResent..=Bug::FormerTermContinued).contains(&bug);
        let maintenance = matches!(
            bug,
            Bug::ResentTwice | Bug::ResentAtPresentTime | Bug::ResentOutOfOrder | Bug::HandedCallsDropped
        );
        let estimates = (Bug::EstimateNeverLapses..=Bug::HeldCreditSpent).contains(&bug);
        Self {
            bug: Some(bug),
            // Some bugs are planted in the small Raft.
            log: Some(LogKind::Small),
            quotas,
            permits,
            customers: (Bug::LayoutAtOnce..=Bug::RetryCountedAgain).contains(&bug)
                || bug == Bug::RetryNotResent,
            sliding: (Bug::SlotsFreeWithTheFirst..=Bug::OccupiedSlotsReturned).contains(&bug),
            keep: (Bug::HalvedAtEachLapse..=Bug::KeptOrphansEndEarly).contains(&bug),
            credit: (Bug::CreditPaysFirst..=Bug::DriftGivenTwice).contains(&bug) || estimates,
            plans: (Bug::OneQuotaRepays..=Bug::LatestExpirySpentFirst).contains(&bug)
                || matches!(bug, Bug::HeldRowFinal | Bug::HeldCreditSpent),
            estimates,
            profile,
            local: (Bug::LocalStartsFull..=Bug::LocalQuotaAfterLoss).contains(&bug),
            books: matches!(
                bug,
                Bug::RefundOnlyToPool
                    | Bug::DroppedRefundCounted
                    | Bug::SpendingUntold
                    | Bug::ReservesNotShown
                    | Bug::SpentReserveOverlooked
                    | Bug::WindowCapped
            ),
            resets: bug == Bug::ResetTwice,
            corrections: bug == Bug::EveryReserveGivenBack,
            members: matches!(bug, Bug::RemovedUnacknowledged | Bug::FormerIncarnation),
            replicas: (Bug::OldTermsAccepted..=Bug::TakeoverOnOldPrimary).contains(&bug)
                || of_failovers
                || matches!(
                    bug,
                    Bug::LostLeasesEndAtOnce | Bug::KeptOrphansEndEarly | Bug::CustomersForgotten
                ),
            failovers: of_failovers && !maintenance,
            maintenance,
            everyday: matches!(bug, Bug::LoweringNotSearched | Bug::AckBeforeShrinking),
            ..Self::default()
        }
    }

    /// The Raft implementation for `seed`. This draws no random number, so naming the same one repeats the
    /// run. Only the small Raft changes members, upgrades, and tells the everyday callers who leads.
    #[must_use]
    pub fn log_for(&self, seed: u64) -> LogKind {
        let is_openraft =
            seed.is_multiple_of(OPENRAFT_EVERY) && !(self.members || self.upgrade || self.everyday);
        self.log.unwrap_or(if is_openraft { LogKind::Openraft } else { LogKind::Small })
    }

    /// Whether `seed` begins before an upgrade, if it injects faults on the small Raft.
    #[must_use]
    pub fn upgrades(&self, seed: u64) -> bool {
        self.upgrade
            || seed % UPGRADE_EVERY == UPGRADE_EVERY - 1
                && !self.customers
                && !self.keep
                && !self.sharing
                && !self.sliding
                && !self.accidents
                && !self.maintenance
    }

    /// With a sliding limit, a fifth of the seeds have replicas. Maintenance consists of failovers.
    pub(super) fn for_seed(self, seed: u64) -> Self {
        let replicas = self.replicas || self.sliding && seed % 5 == 3;
        Self { replicas, failovers: self.failovers || self.maintenance, ..self }
    }

    /// The command that repeats this run.
    #[must_use]
    pub fn replay_command(&self, seed: u64) -> String {
        let regions = self.regions.map(|n| format!(" --regions {n}")).unwrap_or_default();
        let bug = self.bug.map(|bug| format!(" --bug {bug}")).unwrap_or_default();
        let log = match self.log {
            Some(LogKind::Small) => " --log small",
            Some(LogKind::Openraft) => " --log openraft",
            None => "",
        };
        let flags: String = self.flags().flat_map(|flag| [" ", flag]).collect();
        format!("quorate-chaos sim --seed {seed}{log}{regions}{flags}{bug}")
    }

    /// The command line flags of the switches that are on.
    pub(super) fn flags(&self) -> impl Iterator<Item = &'static str> + use<> {
        let switches = [
            (self.quotas, "--quotas"),
            (self.permits, "--permits"),
            (self.customers, "--customers"),
            (self.keep, "--keep"),
            (self.sharing, "--sharing"),
            (self.resets, "--resets"),
            (self.corrections, "--corrections"),
            (self.members, "--members"),
            (self.replicas, "--replicas"),
            (self.failovers, "--failovers"),
            (self.maintenance, "--maintenance"),
            (self.upgrade, "--upgrade"),
            (self.everyday, "--everyday"),
            (self.steady, "--steady"),
            (self.local, "--local"),
            (self.accidents, "--accidents"),
            (self.credit, "--credit"),
            (self.plans, "--plans"),
            (self.estimates, "--estimates"),
            (self.books, "--books"),
            (self.answers, "--answers"),
            (self.one_region, "--one-region"),
            (self.sliding, "--sliding"),
        ];
        switches.into_iter().filter_map(|(on, flag)| on.then_some(flag))
    }
}
