//! The kinds of customer that an application has. Times are percentages of the run.

use quorate_quota::amount::Micros;

#[derive(Clone, Copy, Debug)]
pub(super) struct Habit {
    /// Part of its name.
    pub role: &'static str,
    /// Whether each region has one. Otherwise there is one in all.
    pub is_everywhere: bool,
    /// It sends each request to another region.
    pub roams: bool,
    pub tier: Tier,
    pub begins: i64,
    pub ends: i64,
    /// The time between its requests, unless its limits need another.
    pub gap: Micros,
    pub spending: Spending,
    /// How long the work of a request takes, until it is settled and its permits are released.
    pub work: Micros,
    /// A third of its callers die before they settle, and a third settle only when the run ends.
    pub is_unreliable: bool,
    /// The credit that it buys before the run, as a percentage of all its estimates.
    pub credit: i64,
    /// The credit that it is given before the run, in the same unit. It expires at [`EXPIRES_AT`].
    pub promotion: i64,
    /// What it buys at [`BUYS_AT`].
    pub buys: Option<Buys>,
}

pub(super) const EXPIRES_AT: i64 = 50;
pub(super) const BUYS_AT: i64 = 60;

/// Which of the terms on offer it gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tier {
    Smallest,
    InTurn,
    Largest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Spending {
    /// It stays well within every limit.
    Modest,
    /// It stays within its rates and permits, and has used up its quota at this time.
    UsesUp(i64),
    /// Like that, but its first requests use up what is left of its quota.
    OnCredit,
    /// Two open estimates exceed its quota, although all of its actual costs stay well within it.
    Overestimates,
    /// It exceeds every limit of its own.
    Greedy,
    /// It asks for most of its tightest rate, short quota or permits, and no more. Under `yield` it sends
    /// [`YIELDING`] requests that yield beside each of those.
    Busy,
    /// It asks each region for more than that whole limit.
    Floods,
}

pub(super) const YIELDING: i64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Buys {
    Credit,
    LargerPlan,
}

pub(super) const GAP: Micros = Micros::millis(700);
const SHORT_GAP: Micros = Micros::millis(250);

const USUAL: Habit = Habit {
    role: "",
    is_everywhere: false,
    roams: false,
    tier: Tier::InTurn,
    begins: 0,
    ends: 100,
    gap: GAP,
    spending: Spending::Modest,
    work: Micros::millis(400),
    is_unreliable: false,
    credit: 150,
    promotion: 0,
    buys: None,
};
/// It cannot use up its promotion, so a part of that must expire.
const PROMOTED: Habit = Habit { spending: Spending::OnCredit, promotion: 150, ..USUAL };
/// A stream, which outlasts a short fault.
const LONG: Micros = Micros::seconds(8);

pub(super) const ALL: [Habit; 12] = [
    Habit { role: "spender", is_everywhere: true, spending: Spending::UsesUp(45), ..USUAL },
    Habit { role: "newcomer", is_everywhere: true, begins: 40, ..USUAL },
    Habit {
        role: "streamer",
        is_everywhere: true,
        tier: Tier::Largest,
        spending: Spending::OnCredit,
        work: LONG,
        ..USUAL
    },
    Habit { role: "roamer", roams: true, ..USUAL },
    Habit {
        role: "batch",
        tier: Tier::Largest,
        spending: Spending::Overestimates,
        work: LONG,
        credit: 30,
        ..USUAL
    },
    Habit { role: "buyer", spending: Spending::UsesUp(20), credit: 15, buys: Some(Buys::Credit), ..USUAL },
    Habit { role: "dry", spending: Spending::UsesUp(20), credit: 15, ..USUAL },
    Habit {
        role: "subscriber",
        tier: Tier::Smallest,
        spending: Spending::UsesUp(35),
        credit: 0,
        buys: Some(Buys::LargerPlan),
        ..USUAL
    },
    Habit {
        role: "greedy",
        tier: Tier::Smallest,
        gap: SHORT_GAP,
        spending: Spending::Greedy,
        work: Micros::seconds(3),
        credit: 0,
        ..USUAL
    },
    Habit { role: "trial", credit: 0, ..PROMOTED },
    Habit { role: "gifted", is_everywhere: true, ..PROMOTED },
    Habit { role: "crasher", roams: true, is_unreliable: true, ..USUAL },
];

/// These test one limit from both sides of any partition, with requests that have only that policy's keys.
const TESTER: Habit = Habit { roams: true, tier: Tier::Smallest, gap: SHORT_GAP, ..USUAL };
pub(super) const REGULAR: Habit = Habit { role: "regular", spending: Spending::Busy, ..TESTER };
pub(super) const FLOOD: Habit =
    Habit { role: "flood", spending: Spending::Floods, work: Micros::seconds(2), ..TESTER };
/// It begins just after the fault, with its whole quota, and soon has asked each region for all of it.
pub(super) const TRAVELLER: Habit =
    Habit { role: "traveller", begins: 25, spending: Spending::UsesUp(10), credit: 5, ..TESTER };
/// Whoever uses up a shared limit ends the others' requests too, so these leave them most of the run.
pub(super) const SHARED_FLOOD: Habit = Habit { begins: 20, ends: 45, ..FLOOD };
pub(super) const SHARED_TRAVELLER: Habit = Habit { begins: 55, ..TRAVELLER };

impl Habit {
    /// The time in which it sends requests, in a run of this `length`.
    pub fn time(&self, length: Micros) -> Micros {
        length.percent(self.ends) - length.percent(self.begins)
    }
}
