//! What the books of a million customers cost the pool: `cargo bench --bench books_scale`, a few minutes.
//! Append `-- 100000` for another number.
//!
//! Each customer has a row and a ledger of a quota and of credit, and a tenth have an advance. One of two
//! regions then loses its data. No other entry is applied during one of the times that this reports.

use quorate_fixtures::books::{CREDIT, QUOTA};
use quorate_fixtures::cluster::{A, B, ack, request};
use quorate_fixtures::gaps::{self, bucket, hour, new_data, policies, tell};
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::customers::{CustomerId, Terms};
use quorate_quota::matching::bucket_id;
use quorate_quota::policy::Policy;
use quorate_quota::usage::{AdvanceLabel, PaidFor, Payer, Values};
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// The daemon's allocator.
#[global_allocator]
static ALLOC: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Customers per log entry.
const BATCH: usize = 1_000;

fn main() {
    // The test runner and others list targets this way; there is nothing to list.
    if std::env::args().any(|arg| arg == "--list") {
        return;
    }
    let many = std::env::args().find_map(|arg| arg.parse().ok()).unwrap_or(1_000_000);
    let (mut pool, names) = (shop(), Vec::from_iter((0..many).map(|number: usize| format!("c{number}"))));
    timed("all customers, in many entries", || names.chunks(BATCH).for_each(|some| sell(&mut pool, some)));
    timed("statements of all rows", || {
        println!("{} rows, {} unbalanced", pool.usage().size(), unbalanced(&pool))
    });

    let (lost, mut ops) = (pool.cluster().dataset_id(A).expect("a dataset"), new_data(&pool));
    let gaps = Gaps { store: Some(hour(12) + Micros::seconds(90)), ..Gaps::default() };
    ops.push(Op::DescribeDataset(DescribeDataset { region: A, nonce: 6, gaps, starts_in: None }));
    ops.push(Op::Recounted(Recounted { region: A, is_whole: true }));
    timed("the entry that names the new data", || apply(&mut pool, 1_000, ops));
    let clocks = [A, B].map(|region| Op::ReportClock(ClockReport { region, wall_clock: hour(13) }));
    let told = tell(&pool, &[], Some((lost, Vec::new())));
    apply(&mut pool, 1, [&clocks[..], &[told]].concat());
    println!("{} unbalanced after the loss", unbalanced(&pool));

    let give = Box::new(GiveBack {
        policies: vec![QUOTA, CREDIT],
        version: pool.version(),
        note: ChangeNote::default(),
    });
    for (name, op) in
        [("the leader's", Op::GiveBackCounted(give.clone())), ("an operator's", Op::GiveBack(give))]
    {
        let mut pool = pool.clone();
        timed(&format!("{name} give-back"), || apply(&mut pool, 1, vec![op]));
        println!("{} unbalanced after it", unbalanced(&pool));
    }
}

fn timed(what: &str, work: impl FnOnce()) {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("it is positive");
    let began = cpu_time();
    work();
    println!("{what}: {:.2?} of CPU", cpu_time() - began);
}

fn apply(pool: &mut Pool, millis: i64, ops: Vec<Op>) {
    let stamp = Stamp { term: 1, raft_time: pool.raft_time() + Micros::millis(millis) };
    pool.apply(1, &Entry { stamp, ops });
}

fn unbalanced(pool: &Pool) -> usize {
    let statements = pool.statements();
    let all = pool.usage().rows(None, None).filter_map(|row| statements.of(&row));
    all.filter(|found| found.difference != Tokens::ZERO).count()
}

fn shop() -> Pool {
    let mut pool = gaps::shop(FEATURE_LEVEL);
    let described =
        DescribeDataset { region: B, nonce: pool.epoch(B).1, gaps: Gaps::default(), starts_in: None };
    let ops = vec![ack(A, pool.version()), ack(B, pool.version()), Op::DescribeDataset(described)];
    gaps::at(&mut pool, 12, ops);
    apply(&mut pool, 70_000, vec![]);
    pool
}

/// Registers these customers with credit. Region `A` leases for each of them, and reports its usage.
fn sell(pool: &mut Pool, names: &[String]) {
    let (all, note) = (policies(), ChangeNote::default);
    let [quota, credit] = [QUOTA, CREDIT].map(|id| &all[id as usize]);
    let window = |policy: &Policy| policy.window_at(hour(12)).expect("a quota");
    let change = |name: &String| CustomerChange {
        name: name.as_str().into(),
        expected: None,
        terms: Some(Terms::default()),
    };
    let mut ops = vec![Op::SetCustomers(Box::new(SetCustomers {
        changes: names.iter().map(change).collect(),
        note: note(),
    }))];
    let (mut report, mut advances) = (gaps::report(pool, 12, "acme"), Vec::new());
    for (at, customer) in names.iter().enumerate() {
        let name = CustomerId::of(customer).mark(bucket_id(&credit.name, [("c", &**customer)]));
        let top_up = TopUp {
            policy: CREDIT,
            name,
            customer: customer.as_str().into(),
            amount: 5_000,
            id: customer.clone(),
            note: note(),
        };
        ops.push(Op::TopUp(Box::new(top_up)));
        let values = Values::of([("c", customer)].into_iter());
        for (id, policy, total) in [(QUOTA, quota, 100), (CREDIT, credit, 10)] {
            let (bucket, seen) =
                (bucket(policy, customer, 12), Stamp { term: 1, raft_time: pool.raft_time() });
            let request = LeaseRequest {
                policy: id,
                bucket,
                seen,
                want: Tokens(200),
                largest_cost: Tokens(50),
                ..request(A, 1)
            };
            ops.push(Op::RequestAllotment(WindowLeaseRequest { start: window(policy).start, request }));
            report.periods[id as usize].1.push(UsageCount { bucket, values: values.clone(), total });
        }
        if at % 10 == 0 {
            let payer = |of: &Policy| Payer { policy: of.name.clone(), bucket: bucket(of, customer, 12) };
            let quotas = vec![PaidFor { payer: payer(quota), window: window(quota), size: 1_000 }];
            advances.push((AdvanceLabel { quotas, credit: payer(credit), values }, 10));
        }
    }
    let (epoch, seq, data) = (report.epoch, report.seq, pool.cluster().dataset_id(A).expect("a dataset"));
    ops.push(Op::ReportAdvances(Box::new(AdvanceReport { region: A, epoch, seq, data, counts: advances })));
    ops.push(Op::ReportUsage(report));
    apply(pool, 1, ops);
}
