//! The limiter that Quorate imitates: one process, and one counter for a bucket.

/// One window of a quota, or a token bucket without its refill.
#[derive(Clone, Debug)]
pub struct Counter {
    /// The quota or burst, without top-ups.
    size: i64,
    top_ups: i64,
    /// What corrections have added.
    corrected: i64,
    /// Charges less refunds, by region.
    spent: Vec<i64>,
    /// The same for the invoice, which no correction changes.
    used: i64,
    /// Under `split` each region has a counter of its own, with this weight.
    split: Option<Vec<i64>>,
}

impl Counter {
    pub fn new(size: i64, regions: usize, split: Option<Vec<i64>>) -> Self {
        Self { size, top_ups: 0, corrected: 0, spent: vec![0; regions], used: 0, split }
    }

    pub fn is_split(&self) -> bool {
        self.split.is_some()
    }

    pub fn limit(&self) -> i64 {
        self.size + self.top_ups
    }

    pub fn used(&self) -> i64 {
        self.used
    }

    pub fn spent_in(&self, region: usize) -> i64 {
        self.spent[region]
    }

    /// What a caller in this region can spend. Negative in debt.
    pub fn left(&self, region: usize) -> i64 {
        match self.split {
            Some(_) => self.part_of(self.limit(), region) - self.spent[region],
            None => self.limit() + self.corrected - self.spent.iter().sum::<i64>(),
        }
    }

    /// A negative cost is a refund.
    pub fn charge(&mut self, region: usize, cost: i64) {
        self.spent[region] += cost;
        self.used += cost;
    }

    pub fn resize(&mut self, size: i64) {
        self.size = size;
    }

    pub fn top_ups(&self) -> i64 {
        self.top_ups
    }

    /// A negative amount takes one back.
    pub fn top_up(&mut self, amount: i64) {
        self.top_ups += amount;
    }

    pub fn set_left(&mut self, left: i64) {
        if self.is_split() {
            let spent = |region| self.part_of(self.limit() - left, region);
            self.spent = (0..self.spent.len()).map(spent).collect();
        } else {
            self.corrected += left - self.left(0);
        }
    }

    /// Starts again from these charges, by region.
    pub fn recount(&mut self, charges: impl Iterator<Item = (usize, i64)>) {
        *self = Self::new(self.size, self.spent.len(), self.split.take());
        charges.for_each(|(region, cost)| self.charge(region, cost));
    }

    fn part_of(&self, amount: i64, region: usize) -> i64 {
        self.split.as_ref().map_or(amount, |weights| amount * weights[region] / weights.iter().sum::<i64>())
    }
}
