//! How time brings tokens.

use quorate_bugs::{Bug, planted};
use quorate_pool::Turn;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::Forecast;
use quorate_quota::policy::Floor;

/// A retry that is due this shortly before a turn ends would arrive after it.
const TURN_MARGIN: Micros = Micros::millis(20);
/// Callers learn retry times no more exactly.
const RETRY_STEP: Micros = Micros::millis(1);

#[derive(Clone, Debug, Default)]
pub enum Growth {
    #[default]
    Never,
    /// After this time: the end of a window, or what the store has said about this cost.
    After(Micros),
    /// By refill, which is usable after a delay.
    Rate(IdleBucket, Micros),
    /// Once both have brought the cost.
    Both(Box<[Growth; 2]>),
    /// By the refill of a bucket that regions take turns with.
    Turns(Box<Turns>),
    /// As slots free.
    Forecast(Box<FreeingSlots>),
    /// Once a bucket has the cost above a request's floor.
    Above(Box<AboveFloor>),
}

#[derive(Clone, Debug)]
pub struct AboveFloor {
    pub growth: Growth,
    pub floor: Floor,
    /// The burst that the floor is a part of, and the tokens of it that `growth` does not count.
    pub size: Tokens,
    pub outside: Tokens,
}

/// A token bucket that nobody takes from.
#[derive(Clone, Copy, Debug, Default)]
pub struct IdleBucket {
    pub level: Tokens,
    pub rate: Rate,
    pub cap: Tokens,
}

#[derive(Clone, Debug)]
pub struct Turns {
    pub turn: Turn,
    /// The region's bucket, if it has the turn's lease already.
    pub leased: Option<IdleBucket>,
    /// The tokens that the region keeps between turns.
    pub kept: Tokens,
    pub handover: Micros,
    /// The refill once the turns have ended: the region's own, and that of a new lease.
    pub after: [Growth; 2],
}

#[derive(Clone, Debug)]
pub struct FreeingSlots {
    /// The slots that are free now.
    pub level: Tokens,
    /// When those of other regions come into reach, and the same with the region's own. Both are `age` old.
    pub elsewhere: Forecast,
    pub everywhere: Forecast,
    pub age: Micros,
    /// The region's own slots that have freed ahead of their forecast, and must not count twice.
    pub early: Tokens,
    /// The time of a lease.
    pub soonest: Micros,
    /// The longest that the region goes on deducting a debt whose slots have freed.
    pub delay: Micros,
    /// The time if the forecasts have too few slots. `None` if nothing is occupied.
    pub otherwise: Option<Micros>,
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
    /// Once the `other`, if there is one, has brought the cost too.
    #[must_use]
    pub fn and(self, other: Option<Self>) -> Self {
        match other {
            Some(other) => Self::Both(Box::new([self, other])),
            None => self,
        }
    }

    /// The time until a `cost` fits, or `None` if it never does this way.
    pub fn time_for(&self, cost: Tokens) -> Option<Micros> {
        match self {
            Self::Never => None,
            Self::After(time) => Some(*time),
            Self::Rate(refill, delay) => Some(*delay + refill.time_for(cost)?),
            Self::Both(both) => Some(both[0].time_for(cost)?.max(both[1].time_for(cost)?)),
            Self::Turns(turns) => {
                turns.time_for(cost).or_else(|| turns.after.iter().filter_map(|by| by.time_for(cost)).min())
            }
            Self::Forecast(freeing) => {
                Some(freeing.time_for(cost).or(freeing.otherwise)?.max(freeing.soonest) + freeing.delay)
            }
            Self::Above(above) if planted(Bug::MarkIgnoredInRetry) => above.growth.time_for(cost),
            Self::Above(above) => above.time_for(cost),
        }
    }

    pub fn is_by_turns(&self) -> bool {
        matches!(self, Self::Turns(_)) || matches!(self, Self::Above(above) if above.growth.is_by_turns())
    }
}

impl AboveFloor {
    /// The floor sinks while the bucket fills, so this searches for the time at which they meet.
    fn time_for(&self, cost: Tokens) -> Option<Micros> {
        let with_floor_after = |time: Micros| {
            self.growth
                .time_for(cost + (self.floor.after(time).tokens(self.size, cost) - self.outside).or_zero())
        };
        let (mut early, mut late) = (Micros::ZERO, with_floor_after(Micros::ZERO)?);
        while self.floor.sinks() && late - early > RETRY_STEP.max(late.percent(1)) {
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
    /// In this turn, or else in the region's next. `None` if the turns end first.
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
    /// `None` if the forecasts have too few slots.
    pub fn time_for(&self, cost: Tokens) -> Option<Micros> {
        let lacking = cost - self.level;
        if !lacking.is_positive() {
            return Some(Micros::ZERO);
        }
        let with_own = self.everywhere.when_freed(lacking + self.early, self.age);
        Some(with_own.into_iter().chain(self.elsewhere.when_freed(lacking, self.age)).min()? - self.age)
    }
}
