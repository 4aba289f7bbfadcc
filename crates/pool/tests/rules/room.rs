//! A full table of usage, with strangers and customers.

use quorate_fixtures::cluster::*;
use quorate_pool::*;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::customers::{CustomerId, CustomerTerms};
use quorate_quota::usage::{UsagePeriod, Values};

const ROWS_MAX: usize = 100;
const POLICIES: &str = "
x-sold: &sold { domain: d, customer_key: c, mode: strict, limit: { quota: 9, per: day }, usage: { keep: 30d } }
policies:
  - { <<: *sold, name: own, match: [{ key: c }] }
  - { <<: *sold, name: users, match: [{ key: c }, { key: user }] }
  - { name: meter, domain: d, match: [{ key: c }], customer_key: c, unlimited: true, usage: { per: day, keep: 30d } }
";

struct Shop {
    pool: Pool,
    day: i64,
    seq: u64,
    buckets: u64,
}

fn midnight(day: i64) -> Micros {
    Micros::seconds((20_000 + day) * 86_400)
}

impl Shop {
    fn with(level: u32, customers: impl IntoIterator<Item = String>) -> Self {
        let mut policies = quorate_config::policies::parse("p.yaml".as_ref(), POLICIES, None).unwrap();
        // A meter would raise the level.
        policies.retain(|policy| policy.meter.is_none() || level >= LEVEL_ROOM_FOR_CUSTOMERS);
        let pool = live_cluster_of(policies, level, midnight(0));
        let mut shop = Self { pool, day: 0, seq: 0, buckets: 0 };
        customers.into_iter().for_each(|name| shop.register(&name));
        shop
    }

    fn register(&mut self, name: &str) {
        let change =
            CustomerChange { name: name.into(), expected: None, terms: Some(CustomerTerms::default()) };
        let set = SetCustomers { changes: vec![change], note: ChangeNote::default() };
        apply(&mut self.pool, 1, vec![Op::SetCustomers { set: Box::new(set), scheduled: [].into() }]);
    }

    fn report(&mut self, region: RegionId, periods: Vec<(UsagePeriod, Vec<UsageCount>)>) {
        self.seq += 1;
        let (epoch, complete_until) = (self.pool.epoch(region).0, midnight(self.day));
        let report = UsageReport { region, epoch, seq: self.seq, periods, complete_until };
        let limit = (self.pool.cluster().feature_level() >= LEVEL_ROOM_FOR_CUSTOMERS)
            .then_some(Op::LimitUsage(ROWS_MAX as u32));
        apply(
            &mut self.pool,
            1,
            limit.into_iter().chain([Op::ReportUsage(Box::new(report), UsageReportOrigin::Store)]).collect(),
        );
    }

    fn count(&mut self, policy: &str, buckets: &[BucketId]) {
        let window = Window { start: midnight(self.day), end: midnight(self.day + 1) };
        let period = UsagePeriod { policy: policy.into(), window, keep: Micros::seconds(30 * 86_400) };
        let count = |&bucket| UsageCount { bucket, values: Values::default(), total: 1 };
        self.report(A, vec![(period, buckets.iter().map(count).collect())]);
    }

    /// Reports a new bucket for each name. Returns them.
    fn call(&mut self, policy: &str, names: impl IntoIterator<Item = String>) -> Vec<BucketId> {
        let new = |name: String| {
            self.buckets += 1;
            CustomerId::of(&name).mark(BucketId(u128::from(self.buckets).to_le_bytes()))
        };
        let buckets: Vec<_> = names.into_iter().map(new).collect();
        self.count(policy, &buckets);
        buckets
    }

    /// Makes today final.
    fn next_day(&mut self) {
        self.day += 1;
        let wall_clock = midnight(self.day) + Micros::seconds(3_600);
        apply(
            &mut self.pool,
            1,
            [A, B]
                .map(|region| Op::ReportClock { report: ClockReport { region, wall_clock }, set_backs: None })
                .into(),
        );
        [A, B].into_iter().for_each(|region| self.report(region, Vec::new()));
        assert_eq!(self.pool.usage().final_until(), midnight(self.day));
    }

    /// How many of the `buckets` have a row, and how many of those are marked as incomplete.
    fn kept(&self, buckets: &[BucketId]) -> (usize, usize) {
        let rows = || buckets.iter().filter_map(|bucket| self.pool.usage().row(*bucket));
        (rows().count(), rows().filter(|row| row.is_incomplete).count())
    }
}

fn names(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}-{number}")).collect()
}

#[test]
fn strangers_push_out_only_the_rows_of_strangers() {
    let mut shop = Shop::with(LEVEL_ROOM_FOR_CUSTOMERS, names("paying", 30));
    let (free, paying) = (shop.call("own", names("free", 150)), shop.call("own", names("paying", 30)));
    assert_eq!((shop.kept(&free), shop.kept(&paying)), ((100, 100), (30, 0)));

    shop.next_day();
    let later = shop.call("own", names("free", 150));
    assert_eq!([&free, &paying, &later].map(|rows| shop.kept(rows).0), [0, 30, 70]);
    assert_eq!(Vec::from_iter(shop.pool.usage().policies()), ["own"]);
}

#[test]
fn a_name_that_is_registered_later_keeps_its_row() {
    let mut shop = Shop::with(LEVEL_ROOM_FOR_CUSTOMERS, []);
    let free = shop.call("own", names("free", 100));
    shop.register("free-0");
    shop.count("own", &free[..1]);
    shop.next_day();
    shop.call("own", names("other", 1));
    assert_eq!((shop.kept(&free[..1]).0, shop.kept(&free).0), (1, 1));
}

#[test]
fn endless_further_keys_leave_room_for_other_customers() {
    let mut shop = Shop::with(LEVEL_ROOM_FOR_CUSTOMERS, ["greedy".into(), "modest".into()]);
    let mut modest = Vec::new();
    for day in 0..6 {
        let greedy = shop.call("users", vec!["greedy".to_owned(); 1_000]);
        assert_eq!(shop.kept(&greedy).0, if day == 0 { 116 } else { 16 }, "day {day}");
        modest.extend(shop.call("users", ["modest".into()]));
        modest.extend(shop.call("own", ["modest".into()]));
        assert_eq!(shop.kept(&modest), (modest.len(), 0), "day {day}");
        shop.next_day();
    }
    assert!(shop.pool.usage().size() <= 150);
}

#[test]
fn customers_lose_their_oldest_windows_at_twice_the_limit() {
    let mut shop = Shop::with(LEVEL_ROOM_FOR_CUSTOMERS, names("paying", 80));
    let mut days = Vec::new();
    for _ in 0..3 {
        days.push(shop.call("own", names("paying", 80)));
        shop.next_day();
    }
    assert_eq!(Vec::from_iter(days.iter().map(|day| shop.kept(day).0)), [0, 80, 80]);
    assert_eq!(shop.pool.usage().dropped(), 80);
}

#[test]
fn meters_lose_rows_before_any_limit_does() {
    let mut shop = Shop::with(LEVEL_ROOM_FOR_CUSTOMERS, names("paying", 20));
    let metered = [shop.call("meter", names("free", 120)), shop.call("meter", names("paying", 20))];
    assert_eq!(metered.each_ref().map(|rows| shop.kept(rows)), [(100, 100), (20, 0)]);
    let billed = shop.call("own", names("free", 100));
    assert_eq!((shop.kept(&billed), shop.kept(&metered.concat())), ((100, 0), (0, 0)));

    // A row that comes back says that others are missing.
    let mut shop = Shop::with(LEVEL_ROOM_FOR_CUSTOMERS, names("paying", 20));
    let metered = shop.call("meter", names("paying", 20));
    shop.call("own", names("free", 81));
    shop.count("meter", &metered[..3]);
    assert_eq!(shop.kept(&metered), (3, 3));
}

#[test]
fn the_log_of_an_earlier_release_keeps_one_period_for_all() {
    let table = |registered: Vec<String>| {
        let mut shop = Shop::with(LEVEL_ROOM_FOR_CUSTOMERS - 1, registered);
        shop.call("own", names("paying", 150));
        assert_eq!(shop.pool.usage().size(), 150);
        postcard::to_stdvec(shop.pool.usage()).unwrap()
    };
    assert_eq!(table(names("paying", 3)), table(Vec::new()));
}

#[test]
fn the_limit_is_encoded_as_it_was_frozen() {
    let frozen = include_bytes!("../../../../tests/formats/limit-usage.bin");
    assert_eq!(postcard::to_stdvec(&Op::LimitUsage(30_000_000)).unwrap(), frozen);
    assert_eq!(Op::LimitUsage(1).level_to_propose(), LEVEL_ROOM_FOR_CUSTOMERS);
}
