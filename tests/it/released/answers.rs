//! One script runs against the last release and against this build. Every answer must keep its meaning,
//! unless `tests/released/excuses.yaml` says why it does not.

use super::facts::fits;
use super::script::{Script, Subject};
use crate::support::daemon::{binary, released_binary};
use crate::support::tools::file;
use serde::Deserialize;
use serde_json::json;
use std::time::{SystemTime, UNIX_EPOCH};

/// The clusters' wall clocks start at 2031-03-12T12:00:00Z, far from the end of any window in the script.
const START_S: i64 = 1_931_083_200;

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
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let start = |binary| Subject::start(&script, binary, START_S - i64::try_from(now).unwrap());
    let (mut release, mut build) = tokio::join!(start(released_binary()), start(binary()));
    let (mut differences, mut complaints) = (Vec::new(), Vec::new());
    for step in &script.steps {
        let (old, new) = tokio::join!(release.answer(step), build.answer(step));
        if std::env::var("SHOW_STEPS").is_ok_and(|pattern| fits(&pattern, &step.name)) {
            println!("{}: {old:#?}", step.name);
        }
        // A step with a mistake would fail alike on both.
        if old.get("status") != Some(&json!(step.status)) {
            complaints.push(format!("{}: the release's status is not {:?}: {old:?}", step.name, step.status));
        }
        let found = old.differences(&new, [&script.leeway, &step.leeway]);
        differences.extend(found.into_iter().map(|(path, how)| (format!("{}: {path}", step.name), how)));
    }
    complaints.extend(judge(&differences, &excuses));
    assert!(complaints.is_empty(), "see tests/released/README.md\n{}", complaints.join("\n"));
}

/// Lists the differences without an excuse, and the excuses without a difference or a reason.
fn judge(differences: &[(String, String)], excuses: &[Excuse]) -> Vec<String> {
    let patterns = || excuses.iter().flat_map(|excuse| &excuse.answers);
    let unexcused = differences.iter().filter(|(answer, _)| !patterns().any(|pattern| fits(pattern, answer)));
    let unused = patterns().filter(|pattern| !differences.iter().any(|(answer, _)| fits(pattern, answer)));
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
