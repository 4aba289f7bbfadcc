//! Draws a run's initial conditions: regions, delays, clocks, policies and Raft timing.

use super::consensus::LogKind;
use super::machine::{Clock, Clocks};
use super::options::Options;
use super::phase::FAULTS_END;
use super::policies::base::Target;
use super::policies::{accidents, buckets, customers, everyday, local, permits, quotas, sliding, steady};
use super::profile::FaultProfile;
use super::raft::config::SmallRaftConfig;
use super::rng::SimRng;
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Limit, Period};
use quorate_quota::policy::{Mode, OnStoreFailure, Policy, RegionName};

/// 2027-01-31T00:00:00Z.
const MIDNIGHT_S: i64 = 1_801_353_600;

pub struct Setup {
    pub names: Vec<RegionName>,
    /// This many regions found the cluster. The others may join later.
    pub founders: usize,
    pub profile: FaultProfile,
    /// The largest drift of any clock.
    pub drift_ppm: i64,
    /// Wall time at the start, if wall clocks are accurate.
    pub wall_start: Option<Micros>,
    pub policies: Vec<Policy>,
    pub targets: Vec<Target>,
    /// The largest one-way base delay between regions.
    pub delay: Micros,
    pub log: LogKind,
    pub raft: SmallRaftConfig,
}

impl Setup {
    pub fn of(rng: &SimRng, options: &Options, log: LogKind) -> Self {
        if options.steady {
            Self::steady(rng, options, log)
        } else if options.accidents {
            // With replicas the first region has a standby, so the accident needs another.
            let regions = Some(if options.replicas { 2 } else { rng.pick(&[1, 1, 3]) });
            let wall_start = Some(Micros::seconds(MIDNIGHT_S - rng.int(10, 45)));
            let everyday = Self::everyday(rng, &Options { regions, ..*options }, log);
            Self { policies: accidents::policies(), targets: Vec::new(), wall_start, ..everyday }
        } else if options.maintenance {
            let regions = options.regions.or_else(|| Some(rng.pick(&[1, 2, 3])));
            let everyday = Self::everyday(rng, &Options { regions, ..*options }, log);
            let mut policies = vec![buckets::random(rng, everyday.profile, "p0", &everyday.names)];
            let targets = Target::of(rng, &policies);
            policies.push(permits::random(rng, &everyday.names));
            policies.extend(accidents::policies());
            Self { policies, targets, ..everyday }
        } else if options.local {
            let policies = vec![local::policy(rng)];
            Self { policies, targets: Vec::new(), ..Self::steady(rng, options, log) }
        } else if options.sliding && options.everyday {
            let policies = vec![sliding::everyday(rng)];
            Self { policies, targets: Vec::new(), ..Self::everyday(rng, options, log) }
        } else if options.sliding {
            let setup = Self::adversarial(rng, options, log);
            Self { policies: vec![sliding::random(rng, &setup.names)], targets: Vec::new(), ..setup }
        } else if options.everyday {
            Self::everyday(rng, options, log)
        } else {
            Self::adversarial(rng, options, log)
        }
    }

    /// Any conditions under which the guarantees must hold.
    fn adversarial(rng: &SimRng, options: &Options, log: LogKind) -> Self {
        let founders = options.regions.unwrap_or_else(|| match rng.int(0, 9) {
            0 => 2,
            1..6 => 3,
            // Each region has three daemons.
            _ if options.replicas => rng.index(3) + 2,
            6..8 => 5,
            _ => rng.index(8) + 2,
        });
        let profile = options.profile.unwrap_or_else(|| match options {
            Options { failovers: true, .. } if rng.percent(70) => FaultProfile::Failovers,
            Options { keep: true, .. } if (options.quotas || options.customers) && rng.percent(50) => {
                FaultProfile::StandingAllotments
            }
            Options { replicas: true, .. } => FaultProfile::random_with_replicas(rng),
            Options { quotas: true, corrections: true, .. } => {
                FaultProfile::random_with_corrected_quotas(rng)
            }
            Options { quotas: true, .. } => FaultProfile::random_with_quotas(rng),
            _ => FaultProfile::random(rng),
        });
        let drift_ppm = rng.pick(&[0, 10_000, 10_000, 10_000]);
        // Sometimes add a region that can join later.
        let has_spare = founders < 9 && rng.percent(30) && log == LogKind::Small;
        let names = names(founders + usize::from(has_spare));
        let mut policies: Vec<Policy> =
            (0..rng.int(1, 2)).map(|i| buckets::random(rng, profile, &format!("p{i}"), &names)).collect();
        if options.quotas {
            policies.push(match profile {
                FaultProfile::StandingAllotments => quotas::with_standing_allotments(rng),
                FaultProfile::LostReserves => quotas::with_large_reserves(rng, &names),
                _ => quotas::random(rng, &names),
            });
        }
        if options.replicas {
            policies.iter_mut().for_each(|policy| vary_for_replicas(rng, policy));
        }
        let targets = Target::of(rng, &policies);
        if options.permits {
            // This policy has no targets, because only permit holders use it.
            policies.push(permits::random(rng, &names));
        }
        if options.customers {
            policies.extend(customers::policies(rng, &names, options.keep));
        }
        if options.keep {
            buckets::vary_keeping(rng, &mut policies);
        }
        if options.sharing {
            buckets::vary_sharing(rng, &mut policies);
        }
        // A day or only an hour ends during the faults.
        let wall_start =
            options.customers.then(|| Micros::seconds(MIDNIGHT_S + rng.pick(&[0, 7_200]) - rng.int(30, 100)));
        let delay = Micros::millis(rng.pick(&[1, 20, 40, 40, 100, 150]));
        let config = SmallRaftConfig {
            batch_wait_max: Micros::millis(rng.pick(&[1, 30, 600, 3_000])),
            late_append_percent: rng.pick(&[0, 0, 2, 10]),
            sync_max: Micros::millis(rng.pick(&[0, 5, 200])),
            announce_commits: rng.percent(50),
            in_order: false,
            log_max: rng.pick(&[20_usize, 100, 1_000]),
            replay_percent: profile.replay_percent(),
            stale_stamp_percent: profile.stale_stamp_percent(),
            // The default of `on_partition` changes then.
            upgraded_at: (options.upgrade && log == LogKind::Small)
                .then(|| rng.time(FAULTS_END.percent(2), FAULTS_END.percent(30))),
        };
        Self { names, founders, profile, drift_ppm, wall_start, policies, targets, delay, log, raft: config }
    }

    /// A well-run cluster.
    fn everyday(rng: &SimRng, options: &Options, log: LogKind) -> Self {
        let founders = options.regions.unwrap_or_else(|| rng.pick(&[2, 3, 3, 3, 5]));
        let delay = Micros::millis(rng.pick(&[1, 20, 40]));
        let policies = everyday::policies(rng, delay);
        let config = SmallRaftConfig {
            batch_wait_max: Micros::millis(1),
            late_append_percent: 0,
            sync_max: Micros::millis(rng.pick(&[0, 5])),
            announce_commits: true,
            in_order: true,
            log_max: 1_000,
            replay_percent: 0,
            stale_stamp_percent: 0,
            upgraded_at: None,
        };
        Self {
            names: names(founders),
            founders,
            profile: FaultProfile::Mixed,
            drift_ppm: rng.pick(&[0, 100]),
            // Between 2023 and 2030.
            wall_start: Some(rng.time(Micros::seconds(1_700_000_000), Micros::seconds(1_900_000_000))),
            targets: everyday::targets(&policies),
            policies,
            delay,
            log,
            raft: config,
        }
    }

    /// A well-run cluster with one limit, and round trips of 40 to 80 ms.
    fn steady(rng: &SimRng, options: &Options, log: LogKind) -> Self {
        let policies = vec![steady::policy(rng)];
        let (targets, delay) = (Target::of(rng, &policies), Micros::millis(40));
        Self { targets, policies, delay, ..Self::everyday(rng, options, log) }
    }

    /// Three well-run regions with round trips of 80 ms. No bucket is watched, because a trace has thousands.
    pub fn replay(rng: &SimRng, policy: Policy) -> Self {
        let everyday =
            Self::everyday(rng, &Options { regions: Some(3), ..Options::default() }, LogKind::Small);
        Self {
            policies: vec![policy],
            targets: Vec::new(),
            delay: Micros::millis(40),
            drift_ppm: 0,
            raft: SmallRaftConfig { sync_max: Micros::ZERO, ..everyday.raft },
            ..everyday
        }
    }

    /// Draws the clocks of one machine.
    pub fn clocks(&self, rng: &SimRng) -> Clocks {
        let monotonic = Clock::random(rng, self.drift_ppm);
        let wall = match self.wall_start {
            Some(wall_start) => {
                Clock::reading(wall_start + rng.time(Micros::millis(-100), Micros::millis(100)))
            }
            None => Clock::random(rng, self.drift_ppm),
        };
        Clocks { monotonic, wall }
    }
}

/// Makes frequent what replicas handle differently: the local fallback, and `split` quotas.
fn vary_for_replicas(rng: &SimRng, policy: &mut Policy) {
    if !rng.percent(if policy.period().is_some() { 50 } else { 20 }) {
        return;
    }
    policy.mode = Mode::Split;
    match &mut policy.limit {
        Limit::Quota(quota) => quota.per = Period::Length { seconds: rng.pick(&[15, 15, 70]) },
        _ => policy.on_store_failure = OnStoreFailure::Local,
    }
}

fn names(count: usize) -> Vec<RegionName> {
    (0..count).map(|i| RegionName::from(format!("r{i}"))).collect()
}
