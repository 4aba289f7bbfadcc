//! Runs many seeds in parallel.

use super::lock::lock;
use super::options::Options;
use super::outcome::{Counts, Outcome};
use super::run::run;
use super::violation::Violation;
use anyhow::Context as _;
use quorate_bugs::Bug;
use quorate_quota::amount::Micros;
use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The combined result of many seeds.
#[derive(Debug, Default)]
pub struct Summary {
    /// The number of seeds that ran.
    pub seeds: u64,
    /// The seeds that failed, ascending.
    pub violations: Vec<(u64, Violation)>,
    pub counts: Counts,
    /// Total simulated time.
    pub simulated: Micros,
}

/// Runs `seeds`, calling `progress` after each. With `first_only` it starts no new seed after a violation.
///
/// # Errors
/// If a simulation panics or cannot be set up.
pub fn campaign(
    seeds: RangeInclusive<u64>,
    options: Options,
    threads: usize,
    first_only: bool,
    progress: impl Fn(u64, &Outcome) + Sync,
) -> anyhow::Result<Summary> {
    let (next, stop) = (AtomicU64::new(*seeds.start()), AtomicBool::new(false));
    let summary = Mutex::new(Summary::default());
    let work = || -> anyhow::Result<()> {
        while !stop.load(Ordering::Relaxed) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if !seeds.contains(&seed) {
                break;
            }
            let outcome = run(seed, options).with_context(|| format!("seed {seed}"))?;
            progress(seed, &outcome);
            let mut all = lock(&summary);
            all.seeds += 1;
            all.counts.add(&outcome.counts);
            all.simulated += outcome.end;
            if let Some(violation) = outcome.violation {
                all.violations.push((seed, violation));
                stop.store(first_only, Ordering::Relaxed);
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads.max(1)).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| match worker.join() {
            Ok(done) => done,
            Err(_) => Err(anyhow::anyhow!("a simulation panicked: see above")),
        })
    })?;
    let mut summary = summary.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    summary.violations.sort_by_key(|(seed, _)| *seed);
    Ok(summary)
}

/// The first of `seeds` that fails because of `bug`. Without `regions`, each seed chooses their number.
///
/// Skips seeds that fail without the bug too, or only by a side effect of it: see [`Violation::exposes`].
///
/// # Errors
/// If a simulation panics or cannot be set up.
pub fn first_catching_seed(
    bug: Bug,
    regions: Option<usize>,
    seeds: RangeInclusive<u64>,
    threads: usize,
) -> anyhow::Result<Option<(u64, Violation)>> {
    let (options, end) = (Options { regions, ..Options::to_catch(bug) }, *seeds.end());
    let mut from = *seeds.start();
    while from <= end {
        let summary = campaign(from..=end, options, threads, true, |_, _| ())?;
        let Some((last, _)) = summary.violations.last() else { return Ok(None) };
        from = last + 1;
        for (seed, violation) in summary.violations {
            if violation.exposes(bug) && run(seed, Options { bug: None, ..options })?.violation.is_none() {
                return Ok(Some((seed, violation)));
            }
        }
    }
    Ok(None)
}
