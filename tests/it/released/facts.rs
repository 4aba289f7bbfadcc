//! An answer as facts, each a path and a value, and the differences between two answers.

use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// What an answer says, by paths such as `body.limits.0.remaining`.
#[derive(Debug, Default)]
pub struct Facts(BTreeMap<String, Value>);

/// The paths whose values cannot be the same in two runs. `*` stands for any text.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Leeway {
    /// Times, which may differ by as much as the two runs can be apart.
    seconds: Vec<String>,
    millis: Vec<String>,
    /// These must be there, and keep their type.
    varies: Vec<String>,
    /// These are there only in some runs.
    skips: Vec<String>,
}

impl Facts {
    pub fn get(&self, path: &str) -> Option<&Value> {
        self.0.get(path)
    }

    /// Adds a value and everything inside it. A list states its length, so a new item is a difference.
    pub fn add(&mut self, path: &str, value: &Value) {
        let own = match value {
            Value::Object(fields) => {
                fields.iter().for_each(|(name, field)| self.add(&format!("{path}.{name}"), field));
                json!({})
            }
            Value::Array(items) => {
                items.iter().enumerate().for_each(|(i, item)| self.add(&format!("{path}.{i}"), item));
                json!([items.len()])
            }
            Value::String(text) => json!(without_ports(text)),
            other => other.clone(),
        };
        self.0.insert(path.to_owned(), own);
    }

    /// Adds `"name";r=41;t=1` as the header's value and its parameters `r` and `t`.
    pub fn add_header(&mut self, name: &str, value: &str) {
        let typed = |text: &str| text.parse::<i64>().map_or_else(|_| json!(text), Value::from);
        let (path, mut parts) = (format!("headers.{}", name.to_lowercase()), value.split(';'));
        self.add(&path, &typed(parts.next().unwrap_or_default()));
        for (key, value) in parts.map(|part| part.split_once('=').unwrap_or((part, ""))) {
            self.add(&format!("{path}.{}", key.trim()), &typed(value));
        }
    }

    /// Adds that each line is there. A new line is no difference.
    pub fn add_lines(&mut self, path: &str, text: &str, keeps_numbers: bool) {
        for line in without_ports(text).lines() {
            let is_number = |word: &str| !keeps_numbers && word.contains(|c: char| c.is_ascii_digit());
            let words = line.split_whitespace().map(|word| if is_number(word) { "N" } else { word });
            self.add(&format!("{path}: {}", Vec::from_iter(words).join(" ")), &json!(true));
        }
    }

    /// Adds each metric's type and the names of its labels, and the values of the metrics in `series`.
    pub fn add_metrics(&mut self, text: &str, series: &[String]) {
        for line in text.lines() {
            let Some((head, value)) = line.rsplit_once(' ') else { continue };
            if let Some(name) = head.strip_prefix("# TYPE ") {
                self.add(&format!("type.{name}"), &json!(value));
            } else if !line.starts_with('#') {
                let (name, labels) = head.split_once('{').unwrap_or((head, ""));
                for (label, _) in labels.split("\",").filter_map(|label| label.split_once('=')) {
                    self.add(&format!("label.{name}.{label}"), &json!(true));
                }
                if series.iter().any(|pattern| fits(pattern, name)) {
                    self.add(&format!("series.{head}"), &json!(value.parse::<f64>().expect("a number")));
                }
            }
        }
    }

    /// Adds the flags in a command's `--help`, with their defaults, variables and possible values.
    pub fn add_flags(&mut self, command: &str, help: &str) {
        let mut flag = "arguments";
        for line in help.lines() {
            if line.trim_start().starts_with('-') && !line.trim_start().starts_with("- ") {
                let names = line.split_whitespace().take_while(|word| word.starts_with('-'));
                for name in names.map(|name| name.trim_end_matches(',')) {
                    flag = name;
                    self.add(&format!("{command} {flag}"), &json!(true));
                }
            }
            for note in ["default", "env", "possible values"] {
                let rest = line.split_once(&format!("[{note}: ")).map_or("", |(_, rest)| rest);
                let values = rest.split([']', '=']).next().unwrap_or_default().split_terminator(", ");
                values.for_each(|value| self.add(&format!("{command} {flag} {note} {value}"), &json!(true)));
            }
        }
    }

    /// What a comparison needs of these facts. A value that varies becomes a blank of its type.
    pub fn essence(mut self, leeways: [&Leeway; 2]) -> Self {
        self.0.retain(|path, _| !leeways.iter().any(|leeway| lists(&leeway.skips, path)));
        let has_fields = |path: &str| {
            let start = format!("{path}.");
            self.0.range(start.clone()..).next().is_some_and(|(next, _)| next.starts_with(&start))
        };
        let needed = self.0.iter().filter(|(path, value)| !(value.is_object() && has_fields(path)));
        let blanked = needed.map(|(path, value)| {
            let varies = leeways.iter().any(|leeway| lists(&leeway.varies, path));
            let value = match value {
                Value::Bool(_) if varies => json!(true),
                Value::Number(_) if varies => json!(0),
                Value::String(_) if varies => json!(""),
                Value::Array(_) if varies => json!([0]),
                other => other.clone(),
            };
            (path.clone(), value)
        });
        Self(blanked.collect())
    }

    /// Reads what `Display` has written.
    pub fn parse<'a>(lines: impl Iterator<Item = &'a str>) -> Self {
        let fact = |line: &str| {
            let (path, value) = line.split_once('\t').expect(line);
            (path.to_owned(), serde_json::from_str(value).expect(line))
        };
        Self(lines.map(fact).collect())
    }

    /// Whether a limit has denied a request only because its lease came too late.
    pub fn lacks_a_lease(&self) -> bool {
        self.0.iter().any(|(path, value)| fits("body.limits.*.reason", path) && value == "no_lease")
    }

    /// Each of these facts that `other` lacks or contradicts: its path, and both values. The two runs are at
    /// most this far `apart`.
    pub fn differences(&self, other: &Self, leeways: [&Leeway; 2], apart: Duration) -> Vec<(String, String)> {
        let differs = |(path, value): (&String, &Value)| {
            let found = other.get(path);
            let is_same = found == Some(value) || leeways.iter().any(|l| l.allows(path, value, found, apart));
            let found = found.map_or("missing".to_owned(), Value::to_string);
            (!is_same).then(|| (path.clone(), format!("was {value}, is {found}")))
        };
        self.0.iter().filter_map(differs).collect()
    }
}

/// A line for each fact: its path, a tab, and its value in JSON.
impl fmt::Display for Facts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(path, value)| writeln!(f, "{path}\t{value}"))
    }
}

impl Leeway {
    fn allows(&self, path: &str, old: &Value, new: Option<&Value>, apart: Duration) -> bool {
        let lists = |patterns: &[String]| lists(patterns, path);
        let Some(new) = new else { return lists(&self.skips) };
        let within = |max: f64| old.as_f64().zip(new.as_f64()).is_some_and(|(a, b)| (a - b).abs() <= max);
        let keeps_type =
            old.is_null() || new.is_null() || std::mem::discriminant(old) == std::mem::discriminant(new);
        lists(&self.skips)
            || lists(&self.varies) && keeps_type
            || lists(&self.seconds) && within(apart.as_secs_f64())
            || lists(&self.millis) && within(apart.as_secs_f64() * 1_000.0)
    }
}

fn lists(patterns: &[String], path: &str) -> bool {
    patterns.iter().any(|pattern| fits(pattern, path))
}

/// Whether a text fits a pattern in which `*` stands for any text.
pub fn fits(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else { return pattern == text };
    let ends = |text: &str| (0..=text.len()).filter_map(|at| text.get(at..)).any(|end| fits(rest, end));
    text.strip_prefix(start).is_some_and(ends)
}

fn without_ports(text: &str) -> String {
    let mut parts = text.split("127.0.0.1:");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |all, part| all + "ADDRESS" + part.trim_start_matches(|c: char| c.is_ascii_digit()))
}

#[test]
fn only_added_fields_and_the_leeway_are_no_difference() {
    let leeway = json!({ "millis": ["*_ms"], "varies": ["body.id"], "skips": ["body.hot*"] });
    let leeway: Leeway = serde_json::from_value(leeway).unwrap();
    let facts = |body: &Value| {
        let mut facts = Facts::default();
        facts.add("body", body);
        facts
    };
    let old = json!({ "left": 4, "reset_ms": 900_000, "id": 7, "list": [1], "hot": [1], "own": {} });
    let leeways = [&leeway, &Leeway::default()];
    let recorded = Facts::parse(facts(&old).essence(leeways).to_string().lines());
    for (field, value, is_different) in [
        ("new", Some(json!(1)), false),
        ("left", Some(json!(5)), true),
        ("left", None, true),
        ("reset_ms", Some(json!(899_000)), false),
        ("reset_ms", Some(json!(900)), true),
        ("id", Some(json!(8)), false),
        ("id", Some(json!("7")), true),
        ("id", None, true),
        ("list", Some(json!([1, 2])), true),
        ("hot", None, false),
        ("own", None, true),
    ] {
        let mut new = old.as_object().unwrap().clone();
        new.remove(field);
        new.extend(value.map(|value| (field.to_owned(), value)));
        let differences = recorded.differences(&facts(&new.into()), leeways, Duration::from_secs(60));
        assert_eq!(differences.len(), usize::from(is_different), "{field}: {differences:?}");
    }
}
