//! The soak of one region: one accident after another, each judged against the callers' own count.
//!
//! Every round has customers of its own, so that no earlier gap marks their rows.

mod accident;
mod callers;
mod site;

pub use accident::Accident;

use self::callers::{Callers, Count};
use self::site::Site;
use quorate_checks::rng::SimRng;
use quorate_quota::amount::Micros;
use quorate_server::state::UsagePage;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CUSTOMERS: usize = 3;
/// The traffic before an accident lasts between these times, and that after it for the longer one.
const TRAFFIC: (Micros, Micros) = (Micros::millis(2_500), Micros::seconds(4));
/// Usage must be right within this time, and stay so for the next. A silent replica takes longest.
const SETTLED_WITHIN: Duration = Duration::from_secs(45);
const STAYS_FOR: Duration = Duration::from_secs(2);

/// What to run.
pub struct Plan {
    pub binary: PathBuf,
    pub region: String,
    pub has_replica: bool,
    pub accidents: Vec<Accident>,
    pub seed: u64,
    pub duration: Duration,
}

/// What the rounds of one kind of accident have come to.
#[derive(Default)]
struct Figures {
    rounds: u64,
    admitted: i64,
    unanswered: i64,
    short: i64,
    marked_rows: usize,
}

/// What all rounds have come to.
#[derive(Default)]
pub struct Findings {
    by_accident: BTreeMap<Accident, Figures>,
    pub broken: Vec<String>,
}

impl Findings {
    pub fn has_rounds(&self) -> bool {
        !self.by_accident.is_empty()
    }

    pub fn text(&self) -> String {
        let mut text = format!("{:<22}rounds  admitted  unanswered  not billed  marked rows\n", "accident");
        for (accident, Figures { rounds, admitted, unanswered, short, marked_rows }) in &self.by_accident {
            let name = accident.name();
            let _ = writeln!(
                text,
                "{name:<22}{rounds:>6}{admitted:>10}{unanswered:>12}{short:>12}{marked_rows:>13}"
            );
        }
        for breach in &self.broken {
            let _ = writeln!(text, "BROKEN {breach}");
        }
        if self.broken.is_empty() && self.has_rounds() {
            text += "held: no unmarked short row, nothing billed twice, no needless mark, no denial\n";
        }
        text
    }
}

impl Plan {
    /// The accidents in the order in which the seed draws them. Each comes once before any comes again.
    pub fn schedule(&self) -> impl Iterator<Item = Accident> + use<> {
        let (rng, kinds) = (SimRng::new(self.seed), self.accidents.clone());
        let shuffled = move || {
            let mut kinds = kinds.clone();
            rng.shuffle(&mut kinds);
            kinds
        };
        std::iter::repeat_with(shuffled).flatten()
    }

    /// # Errors
    /// A round cannot be played.
    pub async fn run(&self, folder: &Path, findings: &mut Findings) -> anyhow::Result<()> {
        let (rng, end) = (SimRng::new(self.seed).fork(), Instant::now() + self.duration);
        let mut site = Site::start(self, folder).await?;
        let mut is_restored = false;
        for (round, accident) in (1..).zip(self.schedule()).take_while(|_| Instant::now() < end) {
            eprintln!("round {round}, {}", accident.name());
            let names = Vec::from_iter((0..CUSTOMERS).map(|number| format!("r{round}-{number}")));
            site.register(&names).await?;
            let callers = Callers::start(&site.urls(), &names, rng.fork())?;
            sleep(rng.time(TRAFFIC.0, TRAFFIC.1).to_duration()).await;
            let mut breaches = Vec::from_iter(accident.happen(&mut site, &rng).await?);
            site.ready().await?;
            sleep(TRAFFIC.1.to_duration()).await;
            let counts = callers.stop().await;
            let judged = settle(&site, &counts, accident).await?;
            breaches.extend(judged.breaches);
            for breach in breaches {
                eprintln!("BROKEN {breach}");
                findings.broken.push(format!("round {round}, {}: {breach}", accident.name()));
            }
            let figures = findings.by_accident.entry(accident).or_default();
            figures.rounds += 1;
            figures.admitted += counts.values().map(|count| count.admitted).sum::<i64>();
            figures.unanswered += counts.values().map(|count| count.unanswered).sum::<i64>();
            (figures.short, figures.marked_rows) =
                (figures.short + judged.short, figures.marked_rows + judged.marked);
            // A gap that reaches back before a restore marks later customers too.
            is_restored |= accident.restores();
            if is_restored && judged.marked > 0 {
                site.start_anew().await?;
                is_restored = false;
            }
        }
        Ok(())
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Judged {
    breaches: Vec<String>,
    short: i64,
    marked: usize,
}

/// The last verdict, once it has stayed good for a while or the time is up.
async fn settle(site: &Site, counts: &callers::Counts, accident: Accident) -> anyhow::Result<Judged> {
    let (end, mut before) = (Instant::now() + SETTLED_WITHIN, None);
    loop {
        let judged = judge(&site.usage(counts.keys()).await?, counts, accident);
        if judged.breaches.is_empty() && before.as_ref() == Some(&judged) || Instant::now() >= end {
            return Ok(judged);
        }
        before = Some(judged);
        sleep(STAYS_FOR).await;
    }
}

fn judge(page: &UsagePage, counts: &callers::Counts, accident: Accident) -> Judged {
    let mut judged = Judged::default();
    for ((policy, customer), &Count { admitted, in_doubt, denied, .. }) in counts {
        let own = || {
            page.usage
                .iter()
                .filter(|row| row.policy == *policy && row.values.get("customer") == Some(customer))
        };
        let used: i64 = own().map(|row| row.used).sum();
        let has_gap = || page.gaps.iter().any(|gap| gap.policies.iter().any(|name| name == policy));
        let is_marked = own().any(|row| !row.lost.is_empty());
        let is_served = *policy == site::SERVED;
        let problem = match () {
            () if used > admitted + in_doubt => "is billed twice",
            () if used < admitted && !is_marked && (own().next().is_some() || !has_gap()) => {
                "is short and unmarked"
            }
            () if used < admitted && !accident.may_lose(is_served) => "is short, although nothing was lost",
            () if is_marked && !accident.may_lose(is_served) => "is marked, although it can lack nothing",
            () if is_served && denied > 0 => "was denied within its limit",
            () => "",
        };
        if !problem.is_empty() {
            judged.breaches.push(format!(
                "{customer} of `{policy}` {problem}: {used} used, {admitted} admitted, {in_doubt} in doubt, {denied} denied"
            ));
        }
        (judged.short, judged.marked) =
            (judged.short + (admitted - used).max(0), judged.marked + usize::from(is_marked));
    }
    if accident.starts_wrong_folder() && judged.marked > 0 && judged.short == 0 {
        judged.breaches.push("rows are marked, although the wrong daemon has admitted nothing".into());
    }
    judged
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_kind_of_wrong_row_breaks_the_soak() {
        let counts =
            [((site::SERVED, "c".to_owned()), Count { admitted: 10, in_doubt: 1, ..Count::default() })]
                .into();
        let breach = |used: i64, lost: &[&str], accident| {
            let row =
                json!({ "policy": site::SERVED, "values": { "customer": "c" }, "used": used, "lost": lost });
            let page = serde_json::from_value(json!({ "usage": [row] })).unwrap();
            judge(&page, &counts, accident).breaches.concat()
        };
        assert_eq!(breach(11, &[], Accident::Reboot) + &breach(9, &["a"], Accident::AllCrash), "");
        assert!(breach(12, &["a"], Accident::AllCrash).contains("billed twice"));
        assert!(breach(9, &[], Accident::AllCrash).contains("short and unmarked"));
        assert!(breach(10, &["a"], Accident::Reboot).contains("can lack nothing"));
    }
}
