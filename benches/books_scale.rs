//! What the books of a million customers cost the pool: `cargo bench --bench books_scale`, a few minutes.
//! Append `-- 100000` for another number.
//!
//! Each customer has a row and a ledger of a quota and of credit, and a tenth have an advance. One of two
//! regions then loses its data. Noting that and giving back take many entries, of which the longest matters.

use quorate_fixtures::cluster::A;
use quorate_fixtures::crowd::{enter, give_back, loss, recovery, sell, shop};
use quorate_pool::*;
use quorate_quota::amount::Tokens;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// The daemon's allocator.
#[global_allocator]
static ALLOC: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Customers per log entry.
const BATCH: usize = 1_000;
/// The milliseconds between two steps in a busy log.
const TICK: i64 = 100;

fn main() {
    // The test runner and others list targets this way; there is nothing to list.
    if std::env::args().any(|arg| arg == "--list") {
        return;
    }
    let many = std::env::args().find_map(|arg| arg.parse().ok()).unwrap_or(1_000_000);
    let names = Vec::from_iter((0..many).map(|number: usize| format!("c{number}")));
    let mut pool = shop(FEATURE_LEVEL);
    let time = cpu_time(|| names.chunks(BATCH).for_each(|some| sell(&mut pool, some)));
    println!("all customers, in many entries: {time:.2?} of CPU");
    let time = cpu_time(|| println!("{} rows, {} unbalanced", pool.usage().size(), unbalanced(&pool)));
    println!("statements of all rows: {time:.2?} of CPU");

    let (lost, ops) = (pool.cluster().dataset_id(A).expect("a dataset"), loss(&pool));
    walk("noting the loss", &mut pool, ops);
    let ops = recovery(&pool, 13, lost, Vec::new());
    enter(&mut pool, 1, ops);
    println!("{} unbalanced after the loss", unbalanced(&pool));

    let ops = [
        Op::GiveBack(give_back(&pool), GiveBackScope::Counted),
        Op::GiveBack(give_back(&pool), GiveBackScope::All),
    ];
    for (name, op) in ["the leader's give-back", "an operator's give-back"].into_iter().zip(ops) {
        let mut pool = pool.clone();
        walk(name, &mut pool, vec![op]);
        println!("{} unbalanced after it", unbalanced(&pool));
    }
}

/// Applies the `ops`, and then empty entries until their work is done.
fn walk(what: &str, pool: &mut Pool, mut ops: Vec<Op>) {
    let (began, mut times) = (pool.raft_time(), Vec::new());
    while times.is_empty() || pool.has_steps_left() {
        times.push(cpu_time(|| drop(enter(pool, TICK, std::mem::take(&mut ops)))));
    }
    let (all, longest) = (times.iter().sum::<Duration>(), times.iter().max().expect("an entry"));
    let (entries, seconds) = (times.len(), (pool.raft_time() - began).ceil_millis() / 1_000);
    println!("{what}: {entries} entries in {seconds} s, {all:.2?} of CPU, the longest {longest:.2?}");
}

fn cpu_time(work: impl FnOnce()) -> Duration {
    let so_far = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("it is positive");
    let began = so_far();
    work();
    so_far() - began
}

fn unbalanced(pool: &Pool) -> usize {
    let statements = pool.statements();
    let all = pool.usage().rows(None, None).filter_map(|row| statements.of(&row));
    all.filter(|found| found.difference != Tokens::ZERO).count()
}
