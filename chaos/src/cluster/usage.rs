//! Reads the rows of usage once the callers have stopped.

use super::testbed::Testbed;
use anyhow::Context as _;
use quorate_checks::invariants::usage_exact;
use quorate_checks::judge::AGREE_WITHIN;
use quorate_checks::oracle::{Account, History, Usage};
use quorate_server::state::{UsageGap, UsageState};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A row that is still short after this time stays so.
const PATIENCE: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Rows cut longer values near this length.
const VALUE_BYTES_WHOLE: usize = 250;

/// All pages of `GET /v1/usage` together.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Export {
    pub usage: Vec<UsageState>,
    pub gaps: Vec<UsageGap>,
}

/// Gives the history's accounts what their rows have gained since `before`, and returns the rows.
pub async fn audit(testbed: &Testbed, history: &mut History, before: &Export) -> anyhow::Result<Export> {
    let deadline = Instant::now() + PATIENCE;
    sleep(AGREE_WITHIN.to_duration()).await;
    loop {
        let is_last = Instant::now() >= deadline;
        match read(testbed).await {
            Ok(export) => {
                for account in history.accounts.iter_mut().filter(|a| a.policy.keeps_usage.is_some()) {
                    account.usage = Some(export.since(before, account));
                }
                if is_last || usage_exact::compare(history).iter().all(|row| row.difference() >= 0) {
                    return Ok(export);
                }
            }
            Err(error) if is_last => return Err(error.context("usage cannot be read")),
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub async fn read(testbed: &Testbed) -> anyhow::Result<Export> {
    let region = *testbed.serving().first().context("no region serves")?;
    let (mut all, mut query) = (Export::default(), Vec::new());
    loop {
        let page = testbed.admin.usage(region, &query).await?;
        all.usage.extend(page.usage);
        all.gaps.extend(page.gaps);
        let Some(next) = page.next else { return Ok(all) };
        query = vec![("after".to_owned(), next)];
    }
}

impl Export {
    fn since(&self, before: &Self, account: &Account) -> Usage {
        let former = |row: &UsageState| before.rows(account).find(|old| old.start == row.start);
        let used = self.rows(account).map(|row| row.used - former(row).map_or(0, |old| old.used)).sum();
        let lost = self.marks(account);
        let was_marked = !lost.is_empty() && lost.is_subset(&before.marks(account));
        Usage { used, lost: lost.into_iter().cloned().collect(), was_marked }
    }

    fn marks(&self, account: &Account) -> BTreeSet<&String> {
        let mut running = self.rows(account).filter(|row| !row.is_final).peekable();
        match running.peek() {
            Some(_) => running.flat_map(|row| &row.lost).collect(),
            None => self.gaps.iter().map(|gap| &gap.region).collect(),
        }
    }

    fn rows(&self, account: &Account) -> impl Iterator<Item = &UsageState> {
        let is_same = |shown: &String, value: &String| {
            shown == value || shown.len() >= VALUE_BYTES_WHOLE && value.starts_with(shown)
        };
        self.usage.iter().filter(move |row| {
            let has =
                |(key, value): &(String, String)| row.values.get(key).is_some_and(|v| is_same(v, value));
            let pays =
                row.policy == *account.policy.name || Some(&*row.policy) == account.policy.then.as_deref();
            pays && account.values.iter().all(has)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_checks::invariants::synthetic::account;
    use serde_json::{Value, json};

    fn since(now: Value, before: Value) -> (i64, String, bool) {
        let [now, before] = [now, before].map(|json| serde_json::from_value::<Export>(json).unwrap());
        let usage = now.since(&before, &account("limit: { quota: 9, per: hour }, mode: strict"));
        (usage.used, usage.lost.join(","), usage.was_marked)
    }

    fn row(tenant: &str, start: &str, used: i64, lost: &[&str]) -> Value {
        json!({ "policy": "p", "values": { "k": tenant }, "start": start, "used": used, "lost": lost })
    }

    #[test]
    fn only_what_the_bucket_s_rows_have_gained_counts_also_when_one_has_expired() {
        let before = json!({ "usage": [row("x", "1", 70, &[]), row("x", "2", 5, &[])] });
        let now =
            json!({ "usage": [row("x", "2", 8, &[]), row("x", "3", 4, &[]), row("y", "3", 9, &["a"])] });
        assert_eq!(since(now, before), (7, String::new(), false));
    }

    #[test]
    fn a_gap_marks_only_a_bucket_without_a_row() {
        let gaps = json!([{ "region": "b", "from": "1", "to": "2" }]);
        assert_eq!(since(json!({ "gaps": gaps }), json!({})), (0, "b".into(), false));
        let unmarked = json!({ "usage": [row("x", "1", 2, &[])], "gaps": gaps });
        assert_eq!(since(unmarked, json!({})), (2, String::new(), false));
        let marked = json!({ "usage": [row("x", "1", 2, &["a"])] });
        assert_eq!(since(marked.clone(), marked), (0, "a".into(), true));
    }
}
