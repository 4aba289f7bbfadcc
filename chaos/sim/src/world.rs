//! Builds the regions, network, log and checkers of a run, and connects them.

use super::checks::bound::BoundChecker;
use super::checks::corrections::CorrectionChecker;
use super::checks::customers::CustomerChecker;
use super::checks::edition::check_edition;
use super::checks::members::check_member;
use super::checks::permits::PermitChecker;
use super::checks::quotas::QuotaChecker;
use super::checks::resets::Accepted;
use super::checks::sliding::SlidingChecker;
use super::consensus::{Consensus, LogKind};
use super::lock::lock;
use super::machine::{Clock, Clocks, Machine, TrueTime, sleep};
use super::network::SimNetwork;
use super::openraft::cluster::{OpenraftCluster, OpenraftConfig};
use super::options::Options;
use super::phase::{FAULTS_END, Phase};
use super::policies::base::Target;
use super::policies::{everyday, permits, quotas, sliding};
use super::profile::FaultProfile;
use super::raft::cluster::SmallRaft;
use super::raft::entry::{LogEntry, Payload};
use super::region::Region;
use super::replica::Replica;
use super::rng::SimRng;
use super::setup::Setup;
use super::standby::Standby;
use super::store::route::Route;
use super::store::server::{OnFill, OnSpent, StoreServer};
use super::violation::Violation;
use quorate_checks::oracle;
use quorate_checks::oracle::FaultSpan;
use quorate_pool::{Entry, FEATURE_LEVEL, MemberPhase, Op, Pool, Stamp};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::policy::{Policy, RegionName};
use quorate_raft::LogLimits;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

const REPLICAS_PER_REGION: u64 = 2;

/// How a fault affects its regions, for the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Callers should notice nothing.
    None,
    /// Requests fail, or the reserve is unavailable.
    Disables,
    /// A quorum may be unreachable.
    Isolates,
}

/// The state that all tasks of a run share.
pub struct World {
    pub time: TrueTime,
    pub rng: SimRng,
    pub drift_ppm: i64,
    pub profile: FaultProfile,
    /// Wall time at the start. Only runs whose wall clocks begin accurate have it.
    pub wall_start: Option<Micros>,
    /// By region: the true time until which its callers send nothing.
    pub idle_until: Vec<AtomicI64>,
    /// Triggers a full check after a large spend.
    pub check_now: Arc<Notify>,
    pub net: Arc<SimNetwork>,
    pub consensus: Consensus,
    pub regions: Vec<Arc<Region>>,
    pub bound: Arc<BoundChecker>,
    pub quotas: Arc<QuotaChecker>,
    pub permits: Arc<PermitChecker>,
    pub sliding: Arc<SlidingChecker>,
    pub corrections: Arc<CorrectionChecker>,
    pub customers: Arc<CustomerChecker>,
    /// The customers whose usage was compared with their callers' count.
    pub bills: AtomicU64,
    /// No fault makes a store lose data, so all usage must be reported.
    pub keeps_data: bool,
    pub targets: Vec<Target>,
    phase: AtomicU8,
    /// True while a region joins or leaves.
    pub members_changing: AtomicBool,
    /// Completed joins and removals of regions.
    pub member_changes: AtomicU64,
    pub delay: Micros,
    /// The number of requests that were within their limit.
    pub must_pass: AtomicU64,
    /// How many of those a steady run saw denied.
    pub denied: AtomicU64,
    pub options: Options,
    history: Mutex<oracle::History>,
}

impl World {
    pub fn new(seed: u64, options: Options) -> anyhow::Result<Arc<Self>> {
        let rng = SimRng::new(seed);
        let setup =
            Setup::of(&rng, &Options { upgrade: options.upgrades(seed), ..options }, options.log_for(seed));
        let world = Self::with_setup(rng, &setup, options)?;
        world.write_title(seed, options, &setup.names);
        Ok(world)
    }

    pub fn with_setup(rng: SimRng, setup: &Setup, options: Options) -> anyhow::Result<Arc<Self>> {
        let time = TrueTime::begin();
        let (names, targets, delay) = (&setup.names, setup.targets.clone(), setup.delay);
        let (founders, regions_max) = (setup.founders, names.len());
        let level = if setup.raft.upgraded_at.is_some() { FEATURE_LEVEL - 1 } else { FEATURE_LEVEL };
        let pool = founded_pool(&names[..founders], setup.policies.clone(), level);
        let others = [quotas::NAME, permits::NAME, everyday::SLIDING, sliding::NAME];
        let token_buckets = || targets.iter().filter(|target| !others.contains(&target.policy.as_str()));
        let bound =
            Arc::new(BoundChecker::new(pool.clone(), token_buckets().map(|t| (t.bucket, t.policy.clone()))));
        let quota_checker = Arc::new(QuotaChecker::default());
        let permit_checker = Arc::new(PermitChecker::default());
        let corrections = Arc::new(CorrectionChecker::default());
        permit_checker.committed(Micros::ZERO, &pool);
        let sliding = Arc::new(SlidingChecker::default());
        sliding.committed(Micros::ZERO, &[], &pool);
        if (options.quotas || options.everyday || options.steady) && !options.sliding {
            quota_checker.enable(&pool, token_buckets().map(|target| target.bucket));
        }
        let idle_until = (0..regions_max).map(|_| AtomicI64::new(setup.profile.idle_until(&rng).0)).collect();
        let check_now = Arc::new(Notify::new());
        let has_standby = options.replicas && !options.failovers && setup.log == LogKind::Small;
        let nodes = regions_max + usize::from(has_standby);
        let net = Arc::new(SimNetwork::new(rng.clone(), nodes, |_, _| rng.time(delay.percent(50), delay)));
        let regions: Vec<Arc<Region>> = (0..regions_max)
            .map(|i| {
                let machine = Machine::new(time, setup.clocks(&rng));
                let (spent, of_quotas, check_now) =
                    (Arc::clone(&bound), Arc::clone(&quota_checker), Arc::clone(&check_now));
let of_sliding = Arc::clone(&sliding);
let on_spent: OnSpent = Arc::new(move |now, taken| {
                    tracing::debug!(region = i, ?now, bucket = %taken.bucket, ?taken.cost, taken.data, "spent");
                    if spent.spent(now, taken.bucket, taken.cost) {
                        check_now.notify_one();
                    }
                    of_quotas.spent(now, taken);of_sliding.spent(now, taken);
                });
                let clock = Clock::random(&rng, setup.drift_ppm);
                let store = StoreServer::new(time, rng.clone(), clock, (i as u64 + 1) << 32, on_spent);
                store.on_fill.get_or_init(|| on_fill(time, &names[i], &corrections, &quota_checker));
                for target in &targets {
                    let reserve = bound.shares(&target.policy).get(i).copied().unwrap_or_default();
                    store.set_overdraft(target.bucket, reserve.overdraft);
                }
                if options.failovers {
                    let has_room = options.maintenance || options.credit || rng.percent(70);
                    let calls = if has_room { usize::MAX } else { rng.pick(&[3, 10, 100]) };
                    store.calls_remembered.get_or_init(|| calls);
                    store.set_can_fail_over(rng.percent(50));
                }
                let mut region = Region::new(i, names[i].clone(), machine, store);
                if options.replicas {
                    add_daemons(&mut region, (time, &rng), setup, has_standby && i == 0);
                }
                if options.accidents {
                    region.store.calls_remembered.get_or_init(|| usize::MAX);
                }
                let member = pool.members().find(|member| member.name == names[i]);
                region.set_node(member.map_or(0, |member| member.node));
                Arc::new(region)
            })
            .collect();
        let config = setup.raft;
        let (bound_checker, of_quotas) = (Arc::clone(&bound), Arc::clone(&quota_checker));
        let (of_permits, of_corrections) = (Arc::clone(&permit_checker), Arc::clone(&corrections));
        let all_machines: Vec<(RegionName, Arc<Machine>)> =
            regions.iter().map(|r| (r.name.clone(), Arc::clone(&r.machine))).collect();
        let customers = Arc::new(CustomerChecker::default());
        let (of_customers, of_sliding) = (Arc::clone(&customers), Arc::clone(&sliding));
        let quota_buckets: Vec<_> =
            targets.iter().filter(|t| t.policy == quotas::NAME).map(|t| t.bucket).collect();
        let on_commit = move |term, entry: &Entry, stamped| {
            tracing::trace!(term, ?entry, "committed");
            for accepted in bound_checker.with_pool(|pool| Accepted::of_entry(pool, term, entry)) {
                let Some(set) = accepted.correction else { continue };
                of_corrections.accepted(time.now(), set, &accepted.after);
                of_quotas.corrected(set, &accepted.after);
            }
            bound_checker.with_pool(|pool| of_quotas.gives_back(pool, (term, entry), &quota_buckets));
            bound_checker.committed(time.now(), term, entry, stamped);
            let clocks = all_machines.iter().map(|(name, m)| (name.clone(), m.clocks().wall.at(time.now())));
            of_quotas.clocks(time.now(), clocks);
            bound_checker.with_pool(|pool| {
                of_quotas.committed(time.now(), pool);
                of_permits.committed(time.now(), pool);
                of_customers.committed(time.now(), entry, pool);
                of_sliding.committed(time.now(), &entry.ops, pool);
            });
        };
        let standbys = regions.iter().flat_map(|r| &r.standby).map(|standby| &standby.machine);
        let machines = regions.iter().map(|r| &r.machine).chain(standbys).cloned().collect();
        let (links, time_and_rng) = (Arc::clone(&net), (time, rng.clone()));
        let consensus = match setup.log {
            LogKind::Small => {
                let on_item = move |_, item: &LogEntry| {
                    if let Payload::Pool(entry, stamped) = &item.payload {
                        on_commit(item.term, entry, *stamped);
                    }
                };
                let founded = (pool, founders);
                Consensus::Small(SmallRaft::new(
                    time,
                    rng.clone(),
                    links,
                    machines,
                    config,
                    founded,
                    Box::new(on_item),
                ))
            }
            LogKind::Openraft => {
                let entries = config.log_max as u64;
                let config = OpenraftConfig {
                    rtt_max: (delay + delay).percent(120),
                    sync_max: config.sync_max,
                    log: LogLimits { snapshot_entries: entries, entries_kept: entries / 4 },
                    propose_every: Micros::seconds(2),
                };
                let policies = pool.policies().map(|view| Policy::clone(view.policy)).collect();
                let on_commit = Box::new(on_commit);
                Consensus::Openraft(OpenraftCluster::new(
                    time_and_rng,
                    links,
                    machines,
                    config,
                    policies,
                    on_commit,
                )?)
            }
        };
        let history = Mutex::new(oracle::History::default());
        let world = Self {
            keeps_data: options.customers && !options.members && rng.percent(50),
            customers,
            bills: AtomicU64::new(0),
            time,
            rng,
            drift_ppm: setup.drift_ppm,
            profile: setup.profile,
            wall_start: setup.wall_start,
            idle_until,
            check_now,
            net,
            consensus,
            regions,
            bound,
            quotas: quota_checker,
            permits: permit_checker,
            sliding,
            corrections,
            targets,
            phase: AtomicU8::new(Phase::Faults as u8),
            members_changing: AtomicBool::new(false),
            delay,
            denied: AtomicU64::new(0),
            must_pass: AtomicU64::new(0),
            member_changes: AtomicU64::new(0),
            options,
            history,
        };
        Ok(Arc::new(world))
    }

    fn write_title(&self, seed: u64, options: Options, names: &[RegionName]) {
        let mut history = self.history();
        history.run.title = format!("simulation, seed {seed}");
        history.run.replay = options.replay_command(seed);
        history.run.about = format!(
            "up to {} regions, {} ms apart, clocks off by up to {} ppm; {}",
            names.len(),
            self.delay.0 / 1_000,
            self.drift_ppm,
            self.profile.about()
        );
        history.regions = names.iter().map(ToString::to_string).collect();
    }

    /// Waits until true time `at` or the first violation.
    pub async fn run_until(&self, at: Micros) -> Option<Violation> {
        while self.time.now() < at {
            sleep(Micros::millis(100).min(at - self.time.now())).await;
            if let Some(violation) = self.violation() {
                return Some(violation);
            }
        }
        None
    }

    /// The first check that has failed.
    pub fn violation(&self) -> Option<Violation> {
        let found =
            self.bound.violation().or_else(|| self.quotas.violation()).or_else(|| self.customers.violation());
        let found = found.or_else(|| self.sliding.violation());
        found.or_else(|| self.permits.violation()).or_else(|| self.corrections.violation()).or_else(|| {
            let message = self.consensus.violation().or_else(|| self.check_members())?;
            Some(Violation { at: self.time.now(), message })
        })
    }

    fn check_members(&self) -> Option<String> {
        let Options { members, replicas, .. } = self.options;
        self.bound.with_pool(|pool| {
            self.regions.iter().find_map(|region| {
                let joined = members.then(|| check_member(pool, region, &self.targets)).flatten();
                joined.or_else(|| replicas.then(|| check_edition(pool, region)).flatten())
            })
        })
    }

    /// Dumps a bucket's state in the pool and in every region, for failure messages.
    pub fn describe(&self, target: &Target) -> String {
        let pool = self.bound.with_pool(|pool| {
            let id = pool.policies().find(|p| *p.policy.name == *target.policy).map_or(0, |p| p.id);
            let policy = pool.policies().find(|p| *p.policy.name == *target.policy).map(|p| p.policy.clone());
            format!(
                "{policy:?}; log {}; pool {:?}",
                self.consensus.describe(),
                pool.bucket(pool.ledger_key(id, target.bucket))
            )
        });
        let regions = self.regions.iter().map(|region| {
            let reserve = region.reserve(&target.policy);
            let level = spendable(region, target);
            let stored = region.store.describe(target.bucket);
            format!(
                "{}: up {}, reserve {reserve:?}, level {level:?}, stored {stored}",
                region.name,
                region.is_up()
            )
        });
        format!("{pool}; {}", regions.collect::<Vec<_>>().join("; "))
    }

    pub fn enter(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Relaxed);
    }

    pub fn phase(&self) -> Phase {
        match self.phase.load(Ordering::Relaxed) {
            0 => Phase::Faults,
            1 => Phase::Quiet,
            2 => Phase::Demand,
            _ => Phase::Over,
        }
    }

    pub fn history(&self) -> std::sync::MutexGuard<'_, oracle::History> {
        lock(&self.history)
    }

    pub fn links_of(&self, region: usize) -> Vec<(usize, usize)> {
        (0..self.regions.len())
            .filter(|other| *other != region)
            .flat_map(|other| [(region, other), (other, region)])
            .collect()
    }

    /// Adds a fault that starts now to the history, if one is kept.
    pub fn record_fault(&self, time: Micros, regions: &[usize], effect: Effect, what: String) {
        if !self.options.record {
            return;
        }
        let from = self.time.now();
        let to = (from + time).min(FAULTS_END);
        self.history().faults.push(FaultSpan {
            from,
            to: Some(to),
            what,
            // A standby has no lane in the report.
            regions: regions.iter().copied().filter(|region| *region < self.regions.len()).collect(),
            disables: effect == Effect::Disables,
            isolates: effect == Effect::Isolates,
            ..FaultSpan::default()
        });
    }

    pub fn committed_policies(&self) -> Vec<Policy> {
        self.bound.with_pool(|pool| pool.policies().map(|p| Policy::clone(p.policy)).collect())
    }

    /// The members that are not leaving.
    pub fn member_names(&self) -> Vec<RegionName> {
        self.bound.with_pool(|pool| {
            let members = pool.members().filter(|member| member.phase == MemberPhase::Active);
            members.map(|member| member.name).collect()
        })
    }
}

/// The tokens that `region` could spend from `target` at this instant.
pub fn spendable(region: &Region, target: &Target) -> Tokens {
    let servers = region.usable_reserves(&target.policy);
    let most = servers.iter().filter_map(|reserves| {
        reserves.iter().map(|r| r.server.spendable(target.bucket, r.shape, r.initial)).max()
    });
    most.sum()
}

fn on_fill(
    time: TrueTime,
    region: &RegionName,
    corrections: &Arc<CorrectionChecker>,
    quotas: &Arc<QuotaChecker>,
) -> OnFill {
    let (region, corrections, quotas) = (region.clone(), Arc::clone(corrections), Arc::clone(quotas));
    Box::new(move |fill| {
        corrections.filled(time.now(), &region, fill);
        quotas.filled(time.now(), fill);
    })
}

fn add_daemons(region: &mut Region, (time, rng): (TrueTime, &SimRng), setup: &Setup, has_standby: bool) {
    region.store.set_can_fail_over(match setup.profile {
        FaultProfile::TwoPrimaries => true,
        FaultProfile::Takeovers => false,
        _ => rng.percent(50),
    });
    for number in 0..REPLICAS_PER_REGION {
        let clocks = setup.clocks(rng);
        let (machine, control_thread) = (Machine::new(time, clocks), Machine::new(time, clocks));
        region.replicas.push(Replica::new(number, machine, control_thread, Route::new(&region.store)));
    }
    if has_standby {
        let clocks = Clocks { wall: region.machine.clocks().wall, ..setup.clocks(rng) };
        let machine = Machine::new(time, clocks);
        region.standby = Some(Standby::new(setup.names.len(), machine, Route::new(&region.store)));
    }
}

fn founded_pool(regions: &[RegionName], policies: Vec<Policy>, feature_level: u32) -> Pool {
    let mut pool = Pool::default();
    let ops = vec![
        Op::RaiseFeatureLevel(feature_level),
        Op::Found { regions: regions.to_vec(), witnesses: Vec::new(), policies },
    ];
    pool.apply(0, &Entry { stamp: Stamp { term: 0, raft_time: Micros::ZERO }, ops });
    pool
}
