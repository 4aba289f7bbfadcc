//! The guide *Sell plans*, command by command.

use crate::support::guide;
use serde_json::Value;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_commands_of_the_guide_lead_to_its_invoice() {
    let page = include_str!("../../../docs/plans.md");
    // A mailer may read its input, and must not find other customers' rows there.
    let reading = page.replace(r#"echo "notice: $1";"#, r#"echo "notice: $1$(cat)";"#);
    assert_ne!(reading, page);
    // An estimate that is open during one run, and is then lowered, is no reason for a notice.
    let next = "$ spend 8000 hooli 8500000";
    let check =
        r#"{"domain":"llm","attributes":{"customer":"acme"},"costs":{"tokens":40000000},"estimate":true}"#;
    let open =
        format!("curl -s localhost:8000/v1/check -d '{check}' | jq -c '{{receipt, costs: {{tokens: 0}}}}'");
    let settle = "curl -s localhost:8000/v1/settle -d \"$settlement\" >/dev/null";
    let estimate = format!("$ settlement=$({open}); sleep 3; notify; {settle}\n{next}");
    assert!(reading.contains(next));
    let printed = guide::follow(&reading.replace(next, &estimate)).await;
    let answers = printed.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let allowed: Vec<_> = answers.filter_map(|answer| answer["allowed"].as_bool()).collect();
    assert_eq!(allowed[..6], [true, true, true, false, true, false], "{printed}");
    assert_eq!(allowed[6..], [true, true, true, true, false], "the recipes: {printed}");
    let paid = |text: &str| -> Vec<String> {
        text.lines().filter(|line| line.starts_with(r#"{"policy":"#)).map(Into::into).collect()
    };
    assert_eq!((paid(&printed), paid(page).len()), (paid(page), 2), "{printed}");
    // The page shows the last balances and denials. Their times depend on the day.
    let activity = |text: &str| -> Vec<String> {
        let shown = text.rsplit("BALANCE OF").next().unwrap().split("```").next().unwrap();
        let lines = shown.lines().filter(|line| !line.starts_with("requests"));
        let mut words: Vec<_> = lines
            .flat_map(str::split_whitespace)
            .filter(|word| !word.trim_end_matches(',').ends_with('Z'))
            .map(Into::into)
            .collect();
        words.sort();
        words
    };
    assert_eq!(activity(&printed), activity(page), "{printed}");
    // The windows depend on the day.
    let invoice = |text: &str| -> Vec<String> {
        let rows =
            text.lines().filter(|line| line.starts_with("policy,") || line.starts_with("tokens-month,"));
        rows.map(|row| row.split(',').filter(|cell| !cell.ends_with('Z')).collect::<Vec<_>>().join(","))
            .collect()
    };
    assert_eq!((invoice(&printed), invoice(page).len()), (invoice(page), 3), "{printed}");
    let notices: Vec<_> = printed.lines().filter(|line| line.starts_with("notice: ")).collect();
    let shown: Vec<_> = page.lines().filter(|line| line.starts_with("notice: ")).collect();
    let without_start = |lines: &[&str]| -> Vec<String> {
        lines.iter().map(|line| line.split(',').filter(|part| !part.contains("start")).collect()).collect()
    };
    assert_eq!((without_start(&notices), shown.len()), (without_start(&shown), 2), "{printed}");
    assert!(printed.contains("-17T00:00:00Z,5000000"), "{printed}");
}
