//! Fault profiles. Nearly half of the seeds mix all faults evenly. The others each make one rare history
//! frequent, because some rules matter only there.

use super::rng::SimRng;
use quorate_bugs::Bug;
use quorate_quota::amount::Micros;
use quorate_quota::limit::Unit;
use quorate_quota::policy::{Fraction, Reserve};

/// The kind of history that a run favours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultProfile {
    /// Faults of every kind.
    Mixed,
    /// Lease requests arrive a second time, up to 70 seconds later.
    Replays,
    /// A region's lease requests wait until its liveness has lapsed and is renewed, and then arrive in order.
    Stalls,
    /// A region sends promptly but receives seconds late, and its store is slow.
    SlowInbound,
    /// Leaders change often, sometimes after seconds without a quorum, and stamp with an earlier term's
    /// clock.
    StaleStamps,
    /// Some regions have no callers for a long time while policies change.
    IdleRegions,
    /// Policies change while decisions are in flight to slow stores.
    RacingChanges,
    /// Stores are so slow that commands overtake each other.
    SlowStores,
    /// With replicas: stores fail over, and their old primaries keep running.
    TwoPrimaries,
    /// With replicas: the member that has a standby is often away, and little else happens.
    Takeovers,
    /// With quotas: the quota stays as it is, so regions keep standing allotments. They are cut off for
    /// longer than their cover, or lose their data, while the others need more.
    StandingAllotments,
    /// With quotas and corrections: the quota stays as it is and has large reserves, which regions lose and
    /// an operator gives back.
    LostReserves,
    /// With failovers: little else happens, so data lasts, and regions go idle, so leases move.
    Failovers,
}

impl FaultProfile {
    pub fn random(rng: &SimRng) -> Self {
        match rng.int(0, 11) {
            0..5 => Self::Mixed,
            5 => Self::Stalls,
            6 => Self::Replays,
            7 => Self::SlowInbound,
            8 => Self::StaleStamps,
            9 => Self::IdleRegions,
            10 => Self::RacingChanges,
            _ => Self::SlowStores,
        }
    }

    pub fn random_with_replicas(rng: &SimRng) -> Self {
        if rng.percent(40) { rng.pick(&[Self::TwoPrimaries, Self::Takeovers]) } else { Self::random(rng) }
    }

    pub fn random_with_corrected_quotas(rng: &SimRng) -> Self {
        if rng.percent(30) { Self::LostReserves } else { Self::random_with_quotas(rng) }
    }

    pub fn random_with_quotas(rng: &SimRng) -> Self {
        if rng.percent(25) { Self::StandingAllotments } else { Self::random(rng) }
    }

    /// The profile that exposes `bug`, if the others rarely do.
    pub fn to_catch(bug: Bug) -> Option<Self> {
        Some(match bug {
            Bug::TombstoneDroppedEarly => Self::Replays,
            Bug::ReturnOutlivesLease => Self::Stalls,
            Bug::ForgetUnanswered
            | Bug::RaiseUnacknowledged
            | Bug::ShrinkUnacknowledged
            | Bug::LivenessFromReply => Self::SlowInbound,
            Bug::StaleStampOpsApplied | Bug::StaleStampAccepted => Self::StaleStamps,
            Bug::FullAfterPolicyChange => Self::IdleRegions,
            Bug::RaiseAtOnce
            | Bug::AckAtOnce
            | Bug::WordForgotten
            | Bug::OldTermsAccepted
            | Bug::AckBeforeFence => Self::RacingChanges,
            Bug::NoFence => Self::SlowStores,
            Bug::EveryReserveGivenBack => Self::LostReserves,
            Bug::StandingBeyondCover | Bug::StandingReducedAtOnce | Bug::StandingAfterLoss => {
                Self::StandingAllotments
            }
            Bug::NoFailoverGrace
            | Bug::LostLeasesEndAtOnce
            | Bug::KeptOrphansEndEarly
            | Bug::LeaseResumedAfterLoss
            | Bug::GateWithoutLiveness
            | Bug::TakeoverOnOldPrimary => Self::TwoPrimaries,
            Bug::TwoSessions | Bug::InheritedLeaseUnreported | Bug::DemandCountedTwice => Self::Takeovers,
            _ if (Bug::NothingResent..=Bug::FormerTermContinued).contains(&bug) => Self::Failovers,
            _ => return None,
        })
    }

    /// A description for the report.
    pub fn about(self) -> &'static str {
        match self {
            Self::Mixed => "faults of every kind",
            Self::Replays => "lease requests that are replayed late",
            Self::Stalls => "lease requests that outlast the liveness",
            Self::SlowInbound => "regions that receive messages late",
            Self::StaleStamps => "leaders that stamp by an older term's clock",
            Self::IdleRegions => "regions that stay idle for long",
            Self::RacingChanges => "decisions in flight while policies change",
            Self::SlowStores => "slow stores",
            Self::TwoPrimaries => "stores with two primaries",
            Self::Takeovers => "a standby that takes over",
            Self::StandingAllotments => "standing allotments in regions that are cut off or lose their data",
            Self::LostReserves => "reserves that are lost and given back",
            Self::Failovers => "failovers to copies that lag",
        }
    }

    /// The longest gap between two general faults.
    pub fn fault_gap_max_millis(self, rng: &SimRng) -> i64 {
        match self {
            Self::Mixed => rng.pick(&[500, 3_000, 8_000]),
            Self::TwoPrimaries
            | Self::Takeovers
            | Self::StandingAllotments
            | Self::LostReserves
            | Self::Failovers => rng.pick(&[20_000, 60_000]),
            _ => rng.pick(&[3_000, 8_000, 30_000]),
        }
    }

    pub fn replay_percent(self) -> i64 {
        if self == Self::Replays { 40 } else { 0 }
    }

    pub fn stale_stamp_percent(self) -> i64 {
        if self == Self::StaleStamps { 30 } else { 0 }
    }

    /// Draws the time at which a region's first callers arrive.
    pub fn idle_until(self, rng: &SimRng) -> Micros {
        match self {
            Self::IdleRegions if rng.percent(60) => rng.time(Micros::seconds(30), Micros::seconds(200)),
            _ => Micros::ZERO,
        }
    }

    /// Draws a limit's burst.
    pub fn burst(self, rng: &SimRng) -> i64 {
        match self {
            Self::IdleRegions | Self::Failovers => rng.pick(&[20, 100, 1_000]),
            Self::TwoPrimaries | Self::Takeovers => rng.pick(&[100, 1_000]),
            _ => rng.pick(&[1, 3, 10, 20, 100, 100, 1_000]),
        }
    }

    /// Draws a limit's rate, as a percentage of its burst per unit of time.
    pub fn refill(self, rng: &SimRng) -> (i64, Unit) {
        match self {
            // A slow rate keeps a spend in the meter until the duplicate arrives.
            Self::Replays => (rng.pick(&[5, 20, 100, 100, 300, 1_000]), Unit::Minute),
            // A slow rate keeps a spend in the meter while a policy change settles.
            Self::IdleRegions => (rng.pick(&[5, 20, 50]), Unit::Minute),
            // A fast rate quickly fills the capacity that a change frees.
            Self::RacingChanges => (rng.pick(&[100, 300, 1_000, 3_000]), Unit::Second),
            // A slow rate keeps a forgotten spend in the meter until the recovery has ended.
            Self::Failovers => (rng.pick(&[60, 300, 300, 1_200, 6_000]), Unit::Minute),
            // These limits are leased as rates.
            Self::TwoPrimaries | Self::Takeovers => (rng.pick(&[20, 100, 100]), Unit::Second),
            _ => {
                let percent = rng.pick(&[5, 20, 100, 100, 300, 1_000, 3_000]);
                (percent, rng.pick(&[Unit::Second, Unit::Second, Unit::Second, Unit::Minute]))
            }
        }
    }

    /// Draws the reserve for a policy change, if this profile has a preference.
    pub fn reserve(self, rng: &SimRng) -> Option<Reserve> {
        let (rates, bursts) = match self {
            Self::IdleRegions => ([0, 10, 20], [5, 80, 100]),
            Self::RacingChanges => ([0, 20, 100], [0, 10, 100]),
            _ => return None,
        };
        let fraction = |of: [u32; 3]| Fraction::percent(rng.pick(&of));
        rng.percent(70).then(|| Reserve { rate: fraction(rates), burst: fraction(bursts) })
    }
}
