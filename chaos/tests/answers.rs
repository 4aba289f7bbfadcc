//! The daemon gives no untrue answers in fixed histories, beyond the classes that are open.

use quorate_chaos::judge::Kind::{self, Bucket, Permits, Prepaid, Quota};
use quorate_chaos::judge::Rule;
use quorate_chaos::sim::{Options, Survey};
use std::collections::BTreeSet;

/// One with faults and one without. Each takes up to ten seconds in an unoptimised build.
const SEEDS: [u64; 2] = [203, 338];

/// The untrue answers that the daemon still gives in these histories. Remove a class once it is mended.
const OPEN: &[(Rule, &[Kind])] = &[
    (Rule::FalseOverLimit, &[Bucket, Quota]),
    (Rule::RetryDenied, &[Prepaid]),
    (Rule::RemainingHigh, &[Quota]),
    (Rule::RemainingLow, &[Quota, Permits]),
    (Rule::DenialUnlikeRead, &[Bucket]),
];

fn survey(seed: u64) -> Survey {
    let mut survey = Survey::default();
    survey.run(seed..=seed, Options::default(), 1).expect("the simulation starts");
    println!("{survey}");
    assert!(survey.violations.is_empty() && survey.answers > 200, "seed {seed}");
    survey
}

#[test]
fn only_the_open_classes_of_answers_are_untrue() {
    let threads = SEEDS.map(|seed| std::thread::spawn(move || survey(seed).classes()));
    let found = BTreeSet::from_iter(threads.into_iter().flat_map(|thread| thread.join().expect("a survey")));
    let open =
        BTreeSet::from_iter(OPEN.iter().flat_map(|(rule, kinds)| kinds.iter().map(|kind| (*rule, *kind))));
    let [new, mended] = [&found - &open, &open - &found];
    assert!(new.is_empty() && mended.is_empty(), "not listed: {new:?}; no longer found: {mended:?}");
}
