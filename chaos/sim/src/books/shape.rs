//! The cluster and the policy of a history. Each trait is drawn by itself.

use crate::answers::TURN;
use crate::options::Options;
use crate::policies::base::{base_policy, unsigned};
use crate::rng::SimRng;
use crate::setup::Setup;
use quorate_config::policies::WAIT_DEFAULT;
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::policy::{Fraction, Mode, Plans, Policy, RegionName, Reserve};

/// The name of the policy and of its key.
const NAME: &str = "books";
/// Every size is a multiple of this, so that all weights divide it.
pub const GRAIN: i64 = 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Quota(Unit),
    Prepaid,
    /// It fills in a day.
    Bucket,
    /// With a pool, and a window of so many seconds.
    Sliding(Algorithm, u32),
}

/// How regions share the limit.
#[derive(Clone, Debug)]
pub struct Sharing {
    pub mode: Mode,
    pub reserve: Reserve,
    pub weights: Vec<i64>,
}

#[derive(Clone, Debug)]
pub struct Shape {
    pub kind: Kind,
    pub size: i64,
    pub sharing: Sharing,
    pub has_customers: bool,
    pub keeps_usage: bool,
    pub has_replicas: bool,
}

pub fn random_size(rng: &SimRng) -> i64 {
    GRAIN * rng.pick(&[2, 20, 30, 1_000, 20_000])
}

impl Sharing {
    pub fn random(rng: &SimRng, kind: Kind, regions: usize) -> Self {
        let approximate = Mode::Approximate { max_overshoot: Fraction::percent(10) };
        let mode = rng.pick(&[Mode::Strict, Mode::Strict, approximate, Mode::Split]);
        let large = Reserve { rate: Fraction::percent(30), burst: Fraction::percent(30) };
        let reserve = rng.pick(&[Reserve::default(), Reserve::default(), Reserve::NONE, large]);
        let mut weights = vec![1; regions];
        weights[rng.index(regions)] = rng.pick(&[1, 1, 2]);
        match kind {
            Kind::Prepaid if mode == Mode::Split => {
                Self { mode: Mode::Strict, reserve: Reserve::NONE, weights }
            }
            Kind::Prepaid => Self { mode, reserve: Reserve::NONE, weights },
            Kind::Sliding(..) if mode == Mode::Split => Self { mode: Mode::Strict, reserve, weights },
            Kind::Quota(_) | Kind::Bucket | Kind::Sliding(..) => Self { mode, reserve, weights },
        }
    }
}

impl Shape {
    pub fn random(rng: &SimRng, options: &Options) -> Self {
        let [minute, hour, day] = [Unit::Minute, Unit::Hour, Unit::Day].map(Kind::Quota);
        let kind = match options.sliding {
            true => Kind::Sliding(
                rng.pick(&[Algorithm::SlidingWindow, Algorithm::SlidingLog]),
                rng.pick(&[45, 90, 18_000]),
            ),
            false => rng.pick(&[minute, hour, hour, day, day, Kind::Prepaid, Kind::Bucket, Kind::Bucket]),
        };
        let regions = rng.pick(&[1, 2, 2, 3, 3, 3, 3, 5]);
        Self {
            kind,
            size: random_size(rng),
            sharing: Sharing::random(rng, kind, regions),
            has_customers: rng.percent(60) || kind == Kind::Prepaid,
            keeps_usage: rng.percent(50) && kind != Kind::Bucket && kind != minute && !options.sliding,
            has_replicas: rng.percent(15) || options.replicas,
        }
    }

    pub fn regions(&self) -> usize {
        self.sharing.weights.len()
    }

    pub fn setup(&self, rng: &SimRng) -> Setup {
        Setup {
            names: self.names().collect(),
            founders: self.regions(),
            wall_start: Some(TURN - Micros::seconds(rng.pick(&[45, 1_795]))),
            ..Setup::replay(rng, self.policy())
        }
    }

    pub fn policy(&self) -> Policy {
        let (size, Sharing { mode, reserve, weights }) = (unsigned(self.size), self.sharing.clone());
        let quota = |per| Limit::Quota(Quota { quota: size, per, algorithm: Algorithm::FixedWindow });
        let limit = match self.kind {
            Kind::Quota(unit) => quota(Period::Calendar(unit)),
            Kind::Sliding(algorithm, seconds) => {
                Limit::Quota(Quota { quota: size, per: Period::Length { seconds }, algorithm })
            }
            Kind::Prepaid => quota(Period::Never),
            Kind::Bucket => Limit::TokenBucket(TokenBucket { amount: size, per: Unit::Day, burst: size }),
        };
        let plans = Plans { customer_key: NAME.into(), amounts: Default::default() };
        let policy = Policy {
            reserve,
            weights: self.names().zip(weights.into_iter().map(|weight| weight as u32)).collect(),
            wait: if mode == Mode::Split { Micros::ZERO } else { Micros::from_duration(WAIT_DEFAULT) },
            plans: self.has_customers.then(|| plans.into()),
            keeps_usage: self.keeps_usage.then_some(Micros::seconds(86_400)),
            ..base_policy(NAME, limit, mode)
        };
        policy.as_written()
    }

    fn names(&self) -> impl Iterator<Item = RegionName> {
        (0..self.regions()).map(|number| format!("r{number}").into())
    }
}
