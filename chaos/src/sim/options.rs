//! The options of a run.

use super::consensus::LogKind;
use super::profile::FaultProfile;
use quorate::bugs::Bug;

/// Together with the seed, these determine a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The number of founding regions; `None` lets the seed choose.
    pub regions: Option<usize>,
    /// The deliberate bug to plant.
    pub bug: Option<Bug>,
    /// The Raft implementation.
    pub log: LogKind,
    /// Keep a history for the report.
    pub record: bool,
    /// Add a quota with short windows.
    pub quotas: bool,
    /// Add a concurrency limit whose permits regions lease.
    pub permits: bool,
    /// Reset token buckets during the faults.
    pub resets: bool,
    /// Add and remove regions often, and partition them meanwhile.
    pub members: bool,
    /// Give every region replicas, and the first a standby.
    pub replicas: bool,
    /// The fault profile; `None` lets the seed choose.
    pub profile: Option<FaultProfile>,
    /// Run the everyday scenario instead, which checks for false denials.
    pub everyday: bool,
    /// Run steady demand below the limit instead, and count the denials.
    pub steady: bool,
}

impl Options {
    /// The options under which `bug` is caught.
    #[must_use]
    pub fn to_catch(bug: Bug) -> Self {
        let quotas = matches!(
            bug,
            Bug::FirstClockCounts
                | Bug::EndedWindowAccepted
                | Bug::QuotaMovedMidWindow
                | Bug::AllotmentBackAfterLoss
                | Bug::ReturnedAndKept
                | Bug::DebtForgotten
                | Bug::OpenedBackAfterLoss
        );
        let permits =
            matches!(bug, Bug::PermitOutlivesLease | Bug::ReserveAfterLoss | Bug::PermitsGivenUpInUse);
        let profile = FaultProfile::to_catch(bug);
        Self {
            bug: Some(bug),
            quotas,
            permits,
            profile,
            resets: bug == Bug::ResetTwice,
            members: matches!(bug, Bug::RemovedUnacknowledged | Bug::FormerIncarnation),
            replicas: (Bug::OldTermsAccepted..=Bug::TakeoverOnOldPrimary).contains(&bug),
            everyday: bug == Bug::LoweringNotSearched,
            ..Self::default()
        }
    }

    /// The command that repeats this run.
    #[must_use]
    pub fn replay_command(&self, seed: u64) -> String {
        let regions = self.regions.map(|n| format!(" --regions {n}")).unwrap_or_default();
        let bug = self.bug.map(|bug| format!(" --bug {bug}")).unwrap_or_default();
        let log = if self.log == LogKind::Openraft { " --log openraft" } else { "" };
        let flags: String = self.flags().flat_map(|flag| [" ", flag]).collect();
        format!("quorate-chaos sim --seed {seed}{log}{regions}{flags}{bug}")
    }

    /// The command line flags of the switches that are on.
    pub(super) fn flags(&self) -> impl Iterator<Item = &'static str> + use<> {
        let switches = [
            (self.quotas, "--quotas"),
            (self.permits, "--permits"),
            (self.resets, "--resets"),
            (self.members, "--members"),
            (self.replicas, "--replicas"),
            (self.everyday, "--everyday"),
            (self.steady, "--steady"),
        ];
        switches.into_iter().filter_map(|(on, flag)| on.then_some(flag))
    }
}
