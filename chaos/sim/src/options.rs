//! The options of a run.

use super::consensus::LogKind;
use super::profile::FaultProfile;
use clap::builder::RangedU64ValueParser;
use quorate_bugs::Bug;

/// Seeds that are multiples of this run on openraft.
const OPENRAFT_EVERY: u64 = 10;
/// Seeds that precede a multiple of this begin before an upgrade.
const UPGRADE_EVERY: u64 = 5;

/// Together with the seed, these determine a run.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct Options {
    /// The number of regions (2 to 9); by default the seed chooses.
    #[arg(long, value_parser = RangedU64ValueParser::<usize>::new().range(2..=9))]
    pub regions: Option<usize>,
    /// The Raft implementation: `small` (the simulation's) or `openraft` (the daemon's); by default every
    /// tenth seed runs on openraft, except with `--members`, `--upgrade` or `--everyday`.
    #[arg(long)]
    pub log: Option<LogKind>,
    /// Plant this deliberate bug, which must be caught.
    #[arg(long)]
    pub bug: Option<Bug>,
    /// Add a quota with short windows.
    #[arg(long)]
    pub quotas: bool,
    /// Add a concurrency limit whose permits regions lease.
    #[arg(long)]
    pub permits: bool,
    /// Add limits with customers, whose terms change during the faults, and check their usage.
    #[arg(long, conflicts_with_all = ["quotas", "upgrade", "everyday", "steady"])]
    pub customers: bool,
    /// Give most token buckets and short quotas `on_partition: keep`, and check what regions have in a last
    /// partition.
    #[arg(long, conflicts_with_all = ["upgrade", "everyday", "steady"])]
    pub keep: bool,
    /// Give token buckets `yield` and `fair_by`, and requests classes and tenants. With `--answers`, callers
    /// also pause limits.
    #[arg(long, conflicts_with_all = ["upgrade", "everyday", "steady", "local", "accidents", "maintenance"])]
    #[arg(conflicts_with_all = ["customers", "credit", "books", "sliding"])]
    pub sharing: bool,
    /// Reset token buckets during the faults.
    #[arg(long)]
    pub resets: bool,
    /// Set what is left of token buckets, and with `--quotas` of quotas, during the faults.
    #[arg(long)]
    pub corrections: bool,
    /// Add and remove regions often, and partition them meanwhile.
    #[arg(long)]
    pub members: bool,
    /// Give every region two replicas and the first a standby, with faults of their own.
    #[arg(long)]
    pub replicas: bool,
    /// Let stores fail over or restart to copies that lag, while old primaries answer and daemons die. No
    /// region has a standby then.
    #[arg(long, conflicts_with_all = ["everyday", "steady", "local", "accidents", "books", "answers"])]
    pub failovers: bool,
    /// Run only failovers and orderly stops, and check that they cost nothing.
    #[arg(long, conflicts_with_all = ["quotas", "permits", "resets", "corrections", "members", "accidents"])]
    #[arg(conflicts_with_all = ["customers", "everyday", "steady", "local", "keep", "upgrade", "credit"])]
    #[arg(conflicts_with_all = ["books", "answers", "sliding"])]
    pub maintenance: bool,
    /// Begin one feature level below the newest, and upgrade during the faults; by default every fifth seed
    /// does.
    #[arg(long, conflicts_with_all = ["everyday", "steady"])]
    pub upgrade: bool,
    /// Judge the answers to spikes that ask for all that is left, under typical limits and rare faults.
    #[arg(long, conflicts_with_all = ["quotas", "permits", "resets", "corrections", "members", "replicas"])]
    pub everyday: bool,
    /// Send steady demand at 80% of a typical limit, without faults, and count the denials.
    #[arg(long, conflicts_with_all = ["quotas", "permits", "resets", "corrections", "members", "everyday"])]
    pub steady: bool,
    /// Cut regions off under `on_partition: local`, and check its bound and what tenants get.
    #[arg(long, conflicts_with_all = ["quotas", "permits", "resets", "corrections", "members"])]
    #[arg(conflicts_with_all = ["customers", "everyday", "steady"])]
    pub local: bool,
    /// Give one region a reboot, a crash or a lost replica, and check which rows of usage are marked.
    #[arg(long, conflicts_with_all = ["quotas", "permits", "resets", "corrections", "members", "regions"])]
    #[arg(conflicts_with_all = ["customers", "everyday", "steady", "local", "keep", "upgrade"])]
    #[arg(conflicts_with_all = ["books", "answers", "sliding"])]
    pub accidents: bool,
    /// Let customers spend a quota and then prepaid credit, and check who has paid. Odd seeds have faults.
    #[arg(long, conflicts_with_all = ["quotas", "permits", "resets", "corrections", "members", "accidents"])]
    #[arg(conflicts_with_all = ["customers", "everyday", "steady", "local", "keep", "upgrade", "report"])]
    #[arg(conflicts_with_all = ["books", "answers", "sliding"])]
    pub credit: bool,
    /// With `--credit`: it also pays past a quota per hour, which turns, and some of it expires.
    #[arg(long, requires = "credit")]
    pub plans: bool,
    /// With `--credit`: the calls are open estimates, whose callers die, go on for long or return late.
    #[arg(long, requires = "credit")]
    pub estimates: bool,
    /// Judge the answers to one customer who waits until the regions agree, with changes and without faults.
    #[arg(long, conflicts_with_all = ["quotas", "permits", "resets", "corrections", "members", "regions"])]
    #[arg(conflicts_with_all = ["customers", "everyday", "steady", "local", "keep", "upgrade", "report"])]
    pub books: bool,
    /// Judge every answer of 100 tenants' histories for each seed, and print the untrue ones by class. Odd
    /// seeds have faults.
    #[arg(long, conflicts_with_all = ["quotas", "permits", "resets", "corrections", "members"])]
    #[arg(conflicts_with_all = ["customers", "everyday", "steady", "local", "keep", "upgrade", "report"])]
    #[arg(conflicts_with_all = ["books", "sliding", "log"])]
    pub answers: bool,
    /// With `--answers`, use one region without a fault, where every answer must be that of a plain counter.
    #[arg(long, requires = "answers", conflicts_with = "regions")]
    pub one_region: bool,
    /// Use one pooled sliding limit instead of the other policies, also with `--everyday` and `--books`.
    #[arg(long, conflicts_with_all = ["quotas", "permits", "resets", "corrections", "customers"])]
    #[arg(conflicts_with_all = ["steady", "local", "keep", "upgrade"])]
    pub sliding: bool,
    /// Keep a history for the report.
    #[arg(skip)]
    pub record: bool,
    /// The fault profile; `None` lets the seed choose.
    #[arg(skip)]
    pub profile: Option<FaultProfile>,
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
