//! Tracks a bucket's recent denials, to predict when denied callers will retry.
//!
//! If a bucket is too small to divide, regions take *turns* at holding all of it. A region books a turn only
//! for callers that *insist*: they keep retrying after denials.

use quorate_quota::amount::{Micros, Tokens};

/// Callers count as insisting after this many denials in a row, spread over at least `PERSISTENT_RETRY_TIME`.
const PERSISTENT_RETRY_DENIALS: u8 = 3;
/// How long callers must at first keep retrying after denials to count as insisting.
const PERSISTENT_RETRY_TIME: Micros = Micros::seconds(2);
/// The most that [`PERSISTENT_RETRY_TIME`] grows to. It doubles each time that the region books a turn at the
/// bucket and the callers leave before they use it.
const PERSISTENT_RETRY_TIME_MAX: Micros = Micros::seconds(16);
/// A caller who was denied for lack of a lease retries within this time, given that `Retry-After` has whole
/// seconds.
const RETRIES_WITHIN: Micros = Micros::millis(2_500);

/// One bucket's recent denials in this region, and the retry that they are expected to cause.
#[derive(Clone, Debug)]
pub(super) struct Denials {
    /// When the bucket first denied a request after it last had a token to spare.
    pub(super) since: Option<Micros>,
    /// When the bucket last denied a request.
    pub(super) last_at: Micros,
    /// The request that was denied last. `None` once its caller may have sent it again.
    retry: Option<ExpectedRetry>,
    /// Whether a lease request has asked the pool for more tokens since the last denial.
    pub(super) has_asked: bool,
    /// When requests last resumed after a lull.
    pub(super) resumed_at: Micros,
    streak: DenialStreak,
    /// How long a streak of denials must last before its callers count as insisting.
    streak_required: Micros,
}

/// A denied request whose caller is expected to send it again.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpectedRetry {
    pub(super) cost: Tokens,
    /// Smaller requests may have been denied at the same time. Only the largest cost is known.
    may_include_smaller_costs: bool,
    denied_at: Micros,
}

impl ExpectedRetry {
    /// The time by which the denied callers are expected to retry.
    pub(super) fn until(self) -> Micros {
        self.denied_at + RETRIES_WITHIN
    }

    /// Whether these `tokens` may be enough for one of the denied callers.
    pub(super) fn may_be_served_by(self, tokens: Tokens) -> bool {
        self.cost <= tokens || self.may_include_smaller_costs && tokens.is_positive()
    }
}

/// Consecutive denials that look like retries: each came no later than the previous caller was due to retry.
#[derive(Clone, Copy, Debug, Default)]
struct DenialStreak {
    count: u8,
    first_at: Micros,
    last_at: Micros,
    /// When the last denied caller should have retried. A later denial begins a new streak.
    retry_by: Micros,
    /// The cost of the last denied request.
    cost: Tokens,
    /// For these callers, the region has booked a turn at holding the whole bucket.
    has_booked: bool,
}

impl Default for Denials {
    fn default() -> Self {
        let (since, last_at, retry, resumed_at, streak) = Default::default();
        Self {
            since,
            last_at,
            retry,
            has_asked: false,
            resumed_at,
            streak,
            streak_required: PERSISTENT_RETRY_TIME,
        }
    }
}

impl Denials {
    /// Counts the denial of a request that came `at` this time. One large request among small ones begins a
    /// streak of its own.
    pub(super) fn add(&mut self, at: Micros, cost: Tokens, retry_by: Micros) {
        let before = self.streak;
        if at > before.retry_by && before.has_booked {
            let has_used_turns =
                before.last_at - before.first_at > self.streak_required + PERSISTENT_RETRY_TIME_MAX;
            let doubled = (self.streak_required + self.streak_required).min(PERSISTENT_RETRY_TIME_MAX);
            self.streak_required = if has_used_turns { PERSISTENT_RETRY_TIME } else { doubled };
        }
        if at > before.retry_by || cost > before.cost + before.cost && !before.has_booked {
            self.streak = DenialStreak { first_at: at, ..DenialStreak::default() };
        }
        let count = self.streak.count.saturating_add(u8::from(at != self.streak.last_at));
        self.streak = DenialStreak { count, last_at: at, retry_by, cost, ..self.streak };
    }

    /// Expects a retry from the callers denied `at` this time. `cost` is their largest cost, and `all` the
    /// sum.
    pub(super) fn expect_retry(&mut self, at: Micros, cost: Tokens, all: Tokens) {
        let retry = ExpectedRetry { cost, may_include_smaller_costs: all > cost, denied_at: at };
        (self.retry, self.has_asked) = (Some(retry), false);
    }

    /// Notes that the region has booked a turn at the bucket for the denied callers, who therefore need not
    /// retry before `retry_by`.
    pub(super) fn await_turn(&mut self, retry_by: Micros) {
        (self.streak.has_booked, self.streak.retry_by) = (true, self.streak.retry_by.max(retry_by));
    }

    /// Stops expecting the retry if it may have come. That is so if requests that came no earlier than the
    /// denial (`since`) include one whose cost (`largest`) is at least as high.
    pub(super) fn note_request(&mut self, largest: Tokens, since: Micros) {
        self.retry.take_if(|retry| largest >= retry.cost && since >= retry.denied_at);
    }

    /// The denied request that is still expected to be sent again.
    pub(super) fn retry(&self, now: Micros) -> Option<ExpectedRetry> {
        self.retry.filter(|retry| retry.cost.is_positive() && now < retry.until())
    }

    /// The cost of the last denied request, if its callers keep retrying after denials. Such callers would
    /// use all the refill that the region could get.
    pub(super) fn persistent_retry_cost(&self, now: Micros) -> Option<Tokens> {
        let DenialStreak { count, first_at, last_at, retry_by, cost, .. } = self.streak;
        (count >= PERSISTENT_RETRY_DENIALS && last_at - first_at >= self.streak_required && now <= retry_by)
            .then_some(cost)
    }
}
