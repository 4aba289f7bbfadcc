//! Reads the user's pass marks, from flags or from a scenario.

use anyhow::{anyhow, ensure};
use quorate_checks::application::is_behind_quota;
use quorate_checks::invariants::{Measure, PassMarks};
use quorate_checks::prices::is_priced;
use quorate_config::error::{did_you_mean, excerpt};
use quorate_config::{ValueError, decode};
use quorate_quota::policy::{Fraction, Policy};

/// Each region of a partition may serve a whole limit, and one without Redis any amount.
const OVERSOLD_MAX: Fraction = Fraction::percent(9_999);

#[derive(Clone, Debug, Default, clap::Args)]
pub struct MarkFlags {
    /// Fail if any tenant gets more than this share above its limit, such as `0`, `5%` or `0,plan=100%`
    #[arg(long, value_name = "[POLICY=]PERCENT,...", value_delimiter = ',', allow_hyphen_values = true)]
    max_oversold: Vec<String>,
    /// Fail if a policy denies more than this share of the requests within its limit, such as `1%` or
    /// `1%,backend=20%`
    #[arg(long, value_name = "[POLICY=]PERCENT,...", value_delimiter = ',', allow_hyphen_values = true)]
    max_denied: Vec<String>,
}

impl MarkFlags {
    pub fn read(&self, policies: &[Policy]) -> anyhow::Result<PassMarks> {
        let mut marks = PassMarks::default();
        for (measure, text) in self.each() {
            let place = format!("--{} {}", measure.name(), excerpt(text));
            let wrong =
                |error: ValueError| anyhow!("{place}: the mark {}; {}", error.problem(), error.hint());
            let (name, most) = text.split_once('=').map_or((None, text), |(name, most)| (Some(name), most));
            let name = name.map(|name| policy(name, policies)).transpose().map_err(wrong)?;
            let most = share(measure, most).map_err(wrong)?;
            ensure!(
                marks.0.insert((measure, name), most).is_none(),
                "{place}: an earlier mark is for the same policies; remove one, or write `POLICY=PERCENT`"
            );
        }
        Ok(marks)
    }

    /// As they are written on a command line, each after a space.
    pub fn flags(&self) -> String {
        self.each().map(|(measure, text)| format!(" --{} {text}", measure.name())).collect()
    }

    fn each(&self) -> impl Iterator<Item = (Measure, &str)> {
        let lists = [(Measure::Oversold, &self.max_oversold), (Measure::Denied, &self.max_denied)];
        lists.into_iter().flat_map(|(measure, texts)| texts.iter().map(move |text| (measure, text.trim())))
    }
}

/// A percentage. Only 0 needs no sign, since `1` could be one request, 1% or all.
pub fn share(measure: Measure, text: &str) -> Result<Fraction, ValueError> {
    match (text, measure) {
        ("0", _) => Ok(Fraction::NONE),
        (_, Measure::Oversold) => decode::percent_up_to(OVERSOLD_MAX, text),
        (_, Measure::Denied) => decode::percent(text),
    }
}

/// Accepts only the name of a policy that has prices.
pub fn policy(name: &str, all: &[Policy]) -> Result<String, ValueError> {
    let has_prices = |policy: &&Policy| is_priced(policy) && !is_behind_quota(all, policy);
    let names = Vec::from_iter(all.iter().filter(has_prices).map(|policy| &*policy.name));
    let (what, hint) = match all.iter().find(|policy| *policy.name == *name) {
        Some(policy) if has_prices(&policy) => return Ok(name.to_owned()),
        Some(policy) if is_priced(policy) => {
            ("pays only once a quota is used up", "name the quota whose `then` names it".into())
        }
        Some(_) => ("has no limit that it enforces", "remove that mark".into()),
        None => ("is no policy here", did_you_mean(name, &names)),
    };
    Err(ValueError::new(format!("is for {}, which {what}", excerpt(name)), hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(oversold: &[&str], denied: &[&str]) -> anyhow::Result<PassMarks> {
        let yaml = "x-a: &a { domain: d, match: [{ key: c }], customer_key: c, mode: strict }
policies:
  - { <<: *a, name: plan, limit: { quota: 9, per: month }, then: credit }
  - { <<: *a, name: credit, limit: { quota: 0, per: never } }
  - { <<: *a, name: trial, limit: { rate: 9/s }, shadow: true }";
        let owned = |texts: &[&str]| texts.iter().map(|&text| text.to_owned()).collect();
        let flags = MarkFlags { max_oversold: owned(oversold), max_denied: owned(denied) };
        flags.read(&quorate_config::policies::parse("p".as_ref(), yaml, None)?)
    }

    #[test]
    fn a_mark_is_for_all_policies_or_for_one() {
        let marks = [
            ((Measure::Oversold, None), Fraction::NONE),
            ((Measure::Oversold, Some("plan".into())), Fraction::percent(210)),
            ((Measure::Denied, None), Fraction(5_000)),
        ];
        assert_eq!(read(&["0", "plan=210%"], &["0.5%"]).unwrap(), PassMarks(marks.into()));
    }

    #[test]
    fn a_bad_mark_s_error_has_its_place_and_the_fix() {
        let cases: [(&[&str], &str); 7] = [
            (&["1"], "`1`: the mark is not a percentage: `1`; write a percentage from 0% to 100%"),
            (&["101%"], "`101%`: the mark is not a percentage: `101%`; write a percentage from 0% to 100%"),
            (&["plan=-1%"], "`plan=-1%`: the mark is not a percentage: `-1%`; write"),
            (&["plam=0"], "`plam=0`: the mark is for `plam`, which is no policy here; did you mean `plan`?"),
            (
                &["credit=0"],
                "`credit=0`: the mark is for `credit`, which pays only once a quota is used up; name",
            ),
            (&["trial=0"], "`trial=0`: the mark is for `trial`, which has no limit that it enforces; remove"),
            (&["1%", "2%"], "`2%`: an earlier mark is for the same policies; remove one"),
        ];
        for (marks, expected) in cases {
            let error = read(&[], marks).unwrap_err().to_string();
            assert!(error.starts_with(&format!("--max-denied {expected}")), "{error}");
        }
    }
}
