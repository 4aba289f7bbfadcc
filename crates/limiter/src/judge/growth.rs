//! Predicts when a bucket will have enough tokens for a cost, which gives retry times.
//!
//! A *slot* is the place that one admitted token occupies in a sliding window. A request's *floor* is the
//! tokens that it must leave in the bucket for other priority classes and tenants.

use quorate_bugs::{Bug, planted};
use quorate_pool::Turn;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::Forecast;
use quorate_quota::policy::Floor;

/// Regions may take turns at a small bucket's refill. A retry that is due this shortly before the region's
/// turn ends would arrive too late.
const TURN_MARGIN: Micros = Micros::millis(20);
/// The precision of the search for a retry time. Callers get retry times in whole milliseconds at best.
const RETRY_STEP: Micros = Micros::millis(1);

/// A forecast of when a cost will fit.
#[derive(Clone, Debug, Default)]
pub enum Growth {
    #[default]
    Never,
    /// The cost fits after this time: the end of a window, or the wait that the store has reported.
    After(Micros),
    /// The cost fits once the bucket has refilled, plus this delay.
    Rate(IdleBucket, Micros),
    /// The cost fits at the later of the two forecasts' times.
    Both(Box<[Growth; 2]>),
    /// The cost fits once the region has had enough of a refill that goes to one region at a time.
    Turns(Box<Turns>),
    /// The cost fits once enough slots of a sliding limit have freed.
    Forecast(Box<FreeingSlots>),
    /// The cost fits once the bucket holds it above the request's floor.
    AboveFloor(Box<AboveFloor>),
}

/// The forecast for a request that must leave a floor of tokens to other classes or tenants.
#[derive(Clone, Debug)]
pub struct AboveFloor {
    pub growth: Growth,
    pub floor: Floor,
    /// The burst from which the floor is computed.
    pub size: Tokens,
    /// The tokens outside the bucket that `growth` forecasts, which count towards the floor.
    pub outside: Tokens,
}

/// A token bucket that only refills, for forecasts that assume no further requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct IdleBucket {
    pub level: Tokens,
    pub rate: Rate,
    pub cap: Tokens,
}

/// The forecast for a small token bucket whose refill goes to one region at a time, in turns.
#[derive(Clone, Debug)]
pub struct Turns {
    pub turn: Turn,
    /// The region's bucket, if the region already holds the lease for its turn.
    pub leased: Option<IdleBucket>,
    /// The tokens that the region keeps between turns.
    pub kept: Tokens,
    /// The time from the start of a turn until its lease is in the store.
    pub handover: Micros,
    /// The refill once the turns have ended: the region's own, and that of a new lease.
    pub after: [Growth; 2],
}

/// The forecast for a sliding limit: how many slots are free, and when more become free.
#[derive(Clone, Debug)]
pub struct FreeingSlots {
    /// The slots that are free now.
    pub level: Tokens,
    /// When the slots that other regions occupy become available to this region. `everywhere` adds the
    /// region's own slots. Both forecasts are `age` old.
    pub elsewhere: Forecast,
    pub everywhere: Forecast,
    pub age: Micros,
    /// The region's own slots that have freed ahead of their forecast, and must not count twice.
    pub freed_early: Tokens,
    /// The shortest wait: the usual time to get a lease.
    pub wait_min: Micros,
    /// Added to the wait while another region is in debt: how long this region may take to see that the
    /// debt's slots have freed.
    pub debt_delay: Micros,
    /// The wait to report if the forecasts never free enough slots. `None` if no slot is occupied.
    pub default_wait: Option<Micros>,
}

impl IdleBucket {
    pub fn time_for(self, cost: Tokens) -> Option<Micros> {
        self.rate.time_for(cost - self.level).filter(|_| cost <= self.cap)
    }

    /// The time until the next whole token, or zero if none comes.
    pub fn until_next_token(self) -> Micros {
        self.time_for(Tokens::whole(self.level.or_zero().floor().saturating_add(1))).unwrap_or_default()
    }
}

impl Growth {
    /// Combines this forecast with `other`, if there is one, so that the cost must fit by both.
    #[must_use]
    pub fn and(self, other: Option<Self>) -> Self {
        match other {
            Some(other) => Self::Both(Box::new([self, other])),
            None => self,
        }
    }

    /// The time until a `cost` fits, or `None` if it never does by this forecast.
    pub fn time_for(&self, cost: Tokens) -> Option<Micros> {
        match self {
            Self::Never => None,
            Self::After(time) => Some(*time),
            Self::Rate(refill, delay) => Some(*delay + refill.time_for(cost)?),
            Self::Both(both) => Some(both[0].time_for(cost)?.max(both[1].time_for(cost)?)),
            Self::Turns(turns) => {
                turns.time_for(cost).or_else(|| turns.after.iter().filter_map(|by| by.time_for(cost)).min())
            }
            Self::Forecast(freeing) => Some(
                freeing.time_for(cost).or(freeing.default_wait)?.max(freeing.wait_min) + freeing.debt_delay,
            ),
            Self::AboveFloor(above) if planted(Bug::MarkIgnoredInRetry) => above.growth.time_for(cost),
            Self::AboveFloor(above) => above.time_for(cost),
        }
    }

    /// Whether the forecast is for a refill that goes to one region at a time.
    pub fn is_by_turns(&self) -> bool {
        matches!(self, Self::Turns(_))
            || matches!(self, Self::AboveFloor(above) if above.growth.is_by_turns())
    }
}

impl AboveFloor {
    /// The time until `cost` fits above the floor. The floor falls while the bucket fills, so this searches
    /// for the time at which they meet.
    fn time_for(&self, cost: Tokens) -> Option<Micros> {
        let with_floor_after = |time: Micros| {
            self.growth
                .time_for(cost + (self.floor.after(time).tokens(self.size, cost) - self.outside).or_zero())
        };
        let (mut early, mut late) = (Micros::ZERO, with_floor_after(Micros::ZERO)?);
        while self.floor.decays() && late - early > RETRY_STEP.max(late.percent(1)) {
            let middle = (early + late).percent(50);
            *if with_floor_after(middle).is_some_and(|time| time <= middle) {
                &mut late
            } else {
                &mut early
            } = middle;
        }
        Some(late)
    }
}

impl From<Option<Micros>> for Growth {
    fn from(time: Option<Micros>) -> Self {
        time.map_or(Self::Never, Self::After)
    }
}

impl Turns {
    /// The time until `cost` fits, in the region's current turn or else in its next. `None` if the turns end
    /// first.
    fn time_for(&self, cost: Tokens) -> Option<Micros> {
        let Self { turn, leased, kept, handover, .. } = self;
        let by_new_lease = *handover + turn.rate.time_for(cost - *kept)?;
        let in_this = leased.and_then(|own| own.time_for(cost)).unwrap_or(turn.begins + by_new_lease);
        if in_this + TURN_MARGIN <= turn.ends {
            return Some(in_this);
        }
        (turn.next_begins > turn.ends.or_zero()).then(|| turn.next_begins + by_new_lease)
    }
}

impl FreeingSlots {
    /// The time until `cost` slots are free. `None` if the forecasts have too few slots.
    pub fn time_for(&self, cost: Tokens) -> Option<Micros> {
        let lacking = cost - self.level;
        if !lacking.is_positive() {
            return Some(Micros::ZERO);
        }
        let with_own = self.everywhere.when_freed(lacking + self.freed_early, self.age);
        Some(with_own.into_iter().chain(self.elsewhere.when_freed(lacking, self.age)).min()? - self.age)
    }
}
