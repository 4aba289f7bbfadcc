//! A script runs against this build. Every answer must keep the meaning that the last release gave it, unless
//! `tests/released/excuses.yaml` says why it does not.

use super::RELEASE;
use super::facts::{Facts, fits};
use super::script::{Script, Step, Subject};
use crate::support::daemon::quorate;
use crate::support::tools::{file, root};
use quorate_testing::HANG;
use serde::Deserialize;
use serde_json::json;
use std::time::{Duration, Instant};

/// What a time may differ by, beyond the time that a run has taken: cluster time lags, and answers round.
const TIME_SLACK: Duration = Duration::from_secs(5);
/// The pause between two tries of a step that settles.
const POLL: Duration = Duration::from_millis(250);
/// The release's answer has settled once it stays the same for this long.
const SETTLED_AFTER: Duration = Duration::from_millis(1_500);

/// The release's answer to one step.
struct Recorded {
    step: String,
    /// Since the start of the run.
    elapsed: Duration,
    facts: Facts,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Excuse {
    reason: String,
    /// Patterns of `step: path`.
    answers: Vec<String>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_answer_keeps_its_meaning() {
    let script: Script = serde_saphyr::from_str(&file("tests/released/script.yaml")).unwrap();
    let excuses: Vec<Excuse> = serde_saphyr::from_str(&file("tests/released/excuses.yaml")).unwrap();
    let path = format!("tests/released/{RELEASE}/answers.txt");
    let is_release = quorate(&["--version"]).await.stdout == format!("quorate {RELEASE}\n").as_bytes();
    if is_release && std::env::var_os("WRITE_SAMPLES").is_some() {
        return std::fs::write(root().join(path), record(&script).await).unwrap();
    }
    let recording = parse(&file(&path));
    assert!(
        recording.iter().map(|recorded| &recorded.step).eq(script.steps.iter().map(|step| &step.name)),
        "the script has other steps than {path}: see tests/released/README.md"
    );
    let complaints = judge(&compare(&script, &recording, &excuses).await, &excuses);
    assert!(complaints.is_empty(), "see tests/released/README.md\n{}", complaints.join("\n"));
}

/// Returns each `step: path` that differs, and how.
async fn compare(script: &Script, recording: &[Recorded], excuses: &[Excuse]) -> Vec<(String, String)> {
    let (mut build, mut differences) = (Subject::start(script).await, Vec::new());
    let all_excused =
        |found: &[(String, String)]| found.iter().all(|(answer, _)| is_excused(answer, excuses));
    for (step, recorded) in script.steps.iter().zip(recording) {
        // Once the test is sure to fail, it lists the other differences without long waits.
        let deadline = Instant::now() + if all_excused(&differences) { HANG } else { SETTLED_AFTER };
        loop {
            let facts = build.answer(step).await;
            let apart = build.elapsed().max(recorded.elapsed) + TIME_SLACK;
            let found = recorded.facts.differences(&facts, [&script.leeway, &step.leeway], apart);
            let found =
                Vec::from_iter(found.into_iter().map(|(path, how)| (format!("{}: {path}", step.name), how)));
            if !step.settles || all_excused(&found) || Instant::now() > deadline {
                differences.extend(found);
                break;
            }
            tokio::time::sleep(POLL).await;
        }
    }
    differences
}

/// A paragraph for each step: its name and the seconds since the start, and then its facts.
async fn record(script: &Script) -> String {
    let (mut release, mut paragraphs) = (Subject::start(script).await, Vec::new());
    for step in &script.steps {
        let facts = settled_answer(&mut release, script, step).await;
        // A step with a mistake would fail alike on every build.
        assert_eq!(facts.get("status"), Some(&json!(step.status)), "{}:\n{facts}", step.name);
        let facts = facts.essence([&script.leeway, &step.leeway]);
        paragraphs.push(format!("{} {}\n{facts}", step.name, release.elapsed().as_secs()));
    }
    paragraphs.join("\n")
}

async fn settled_answer(release: &mut Subject, script: &Script, step: &Step) -> Facts {
    let (mut facts, deadline) = (release.answer(step).await, Instant::now() + HANG);
    if !step.settles {
        return facts;
    }
    loop {
        tokio::time::sleep(SETTLED_AFTER).await;
        let earlier = std::mem::replace(&mut facts, release.answer(step).await);
        let changes = facts.differences(&earlier, [&script.leeway, &step.leeway], release.elapsed());
        if changes.is_empty() {
            return facts;
        }
        assert!(Instant::now() < deadline, "`{}` does not settle: {changes:#?}", step.name);
    }
}

fn parse(recording: &str) -> Vec<Recorded> {
    let step = |paragraph: &str| {
        let mut lines = paragraph.lines();
        let (step, seconds) = lines.next().and_then(|head| head.split_once(' ')).expect(paragraph);
        let elapsed = Duration::from_secs(seconds.parse().expect(paragraph));
        Recorded { step: step.to_owned(), elapsed, facts: Facts::parse(lines) }
    };
    recording.split("\n\n").map(step).collect()
}

fn is_excused(answer: &str, excuses: &[Excuse]) -> bool {
    excuses.iter().flat_map(|excuse| &excuse.answers).any(|pattern| fits(pattern, answer))
}

/// Lists the differences without an excuse, and the excuses without a difference or a reason.
fn judge(differences: &[(String, String)], excuses: &[Excuse]) -> Vec<String> {
    let patterns = excuses.iter().flat_map(|excuse| &excuse.answers);
    let unexcused = differences.iter().filter(|(answer, _)| !is_excused(answer, excuses));
    let unused = patterns.filter(|pattern| !differences.iter().any(|(answer, _)| fits(pattern, answer)));
    let unexplained = excuses.iter().filter(|excuse| excuse.reason.trim().is_empty());
    (unexcused.map(|(answer, how)| format!("{answer} {how}")))
        .chain(unused.map(|pattern| format!("remove the excuse for `{pattern}`: nothing differs there")))
        .chain(unexplained.map(|excuse| format!("give a reason for {:?}", excuse.answers)))
        .collect()
}

#[test]
fn differences_and_excuses_must_match_both_ways() {
    let differences = [("spend: body.remaining".to_owned(), "was 1, is 2".to_owned())];
    let excuse =
        |reason: &str, answer: &str| [Excuse { reason: reason.into(), answers: vec![answer.into()] }];
    assert_eq!(judge(&differences, &[]), ["spend: body.remaining was 1, is 2"]);
    assert_eq!(judge(&differences, &excuse("It was wrong.", "*: body.remaining")).len(), 0);
    assert_eq!(judge(&differences, &excuse("", "*: body.remaining")).len(), 1);
    assert_eq!(judge(&differences, &excuse("It was wrong.", "spend: status")).len(), 2);
}
