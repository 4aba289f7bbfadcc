//! Reads customers from CSV, as spreadsheets save it, or from JSON Lines.
//!
//! This only turns rows into the admin API's JSON. The daemon checks them against its policies.

use crate::config::error::{did_you_mean, excerpt};
use crate::config::spreadsheet::from_cell;
use crate::config::to_text;
use serde_json::{Map, Value};
use std::collections::HashMap;

/// The most faults that are collected.
const FAULTS_MAX: usize = 100;
/// A record that is put after the last. It ends up in a cell whose quote is not closed.
const END: &str = "\0";

/// One customer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub line: u64,
    pub json: Box<str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    pub line: u64,
    /// The problem and its mend.
    pub text: String,
}

type Fields = Map<String, Value>;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Column {
    Name,
    Plan,
    Anchor,
    Suspended,
    /// A customer's own limit under this policy.
    Limit(String),
    /// Spreadsheets save the empty columns that once had a format.
    Unnamed,
}

/// The file's text, and a note if its encoding had to be guessed.
pub(super) fn decode(bytes: Vec<u8>) -> (String, Option<&'static str>) {
    to_text(bytes).map(|text| (text, None)).unwrap_or_else(|error| {
        let (text, ..) = encoding_rs::WINDOWS_1252.decode(error.as_bytes());
        (
            text.into_owned(),
            Some(
                "is not UTF-8, so it is read as Windows-1252; for other alphabets, save it as \"CSV UTF-8\"",
            ),
        )
    })
}

/// The columns of CSV may name these `policies`.
pub(super) fn parse(text: &str, policies: &[&str]) -> (Vec<Row>, Vec<Fault>) {
    let (mut rows, mut faults, mut lines) = (Vec::new(), Vec::new(), HashMap::new());
    let mut add = |line: u64, fields: Result<Fields, String>| {
        let row = fields.and_then(|fields| {
            let name = fields.get("name").and_then(Value::as_str).filter(|name| !name.is_empty());
            let name =
                name.ok_or("`name` is missing or no text; give the value of the policies' `customer_key`")?;
            match lines.insert(name.to_owned(), line) {
                Some(first) => {
                    Err(format!("{} is in line {first} too; give each customer once", excerpt(name)))
                }
                None => Ok(Row { line, json: Value::Object(fields).to_string().into() }),
            }
        });
        match row {
            Ok(row) => rows.push(row),
            Err(text) if faults.len() < FAULTS_MAX => faults.push(Fault { line, text }),
            Err(_) => {}
        }
    };
    if text.starts_with("PK\u{3}\u{4}") || text.contains('\0') {
        add(1, Err("this is no text; save the sheet as \"CSV UTF-8\"".into()));
    } else if text.trim_start().starts_with(['{', '[']) {
        for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()) {
            let hint = r#"write one object on each line, such as {"name": "acme", "plan": "pro"}"#;
            add(
                number,
                serde_json::from_str(line)
                    .map_err(|error| format!("this is no JSON object (column {}); {hint}", error.column())),
            );
        }
    } else {
        read_csv(text, policies, &mut add);
    }
    (rows, faults)
}

fn read_csv(text: &str, policies: &[&str], add: &mut impl FnMut(u64, Result<Fields, String>)) {
    // Old spreadsheets for the Mac end lines with a carriage return alone.
    let is_ended = text.ends_with(['\r', '\n']);
    let text = text.replace("\r\n", "\n").replace('\r', "\n") + "\n" + END;
    let first = text.lines().find(|line| !line.trim().is_empty()).unwrap_or_default();
    let declared = first.trim_matches('"').strip_prefix("sep=").and_then(|rest| rest.bytes().next());
    let most_used =
        [b'\t', b';', b','].into_iter().max_by_key(|mark| first.bytes().filter(|byte| byte == mark).count());
    let delimiter = declared.or(most_used).unwrap_or(b',');
    let mut reader = csv::ReaderBuilder::new();
    let mut reader = reader
        .has_headers(false)
        .flexible(true)
        .delimiter(delimiter)
        .trim(csv::Trim::All)
        .from_reader(text.as_bytes());
    // The reader counts a record's line from the end of the one before, so without the empty lines between.
    let line = |record: &csv::StringRecord| {
        record.position().map_or(1, |at| {
            let rest = usize::try_from(at.byte()).ok().and_then(|byte| text.get(byte..)).unwrap_or_default();
            at.line() + rest.bytes().take_while(|byte| *byte == b'\n').map(|_| 1).sum::<u64>()
        })
    };
    // Text in memory cannot fail to be read.
    let records = reader.records().filter_map(Result::ok).skip(declared.is_some().into());
    let mut records = records.filter(|record| record.iter().any(|cell| !cell.is_empty())).peekable();
    let is_end = |record: &csv::StringRecord| record.get(0) == Some(END);
    let Some(head) = records.next().filter(|head| !is_end(head)) else {
        return add(
            1,
            Err("the file is empty; begin it with the names of its columns, such as `name,plan`".into()),
        );
    };
    let columns = match columns(&head, policies) {
        Ok(columns) => columns,
        Err(text) => return add(line(&head), Err(text)),
    };
    while let Some(record) = records.next().filter(|record| !is_end(record)) {
        // Spreadsheets may leave out a row's last empty cells, but they end each line.
        let is_short = columns.iter().skip(record.len()).any(|column| *column != Column::Unnamed);
        let fields = match records.peek() {
            None => Err("a quote is not closed; close it, or save the file again".into()),
            Some(next) if is_end(next) && is_short && !is_ended => {
                Err("the file ends within this row; add its other cells, or save the file again".into())
            }
            Some(_) => fields(&columns, &record, delimiter),
        };
        add(line(&record), fields);
    }
}

fn columns(head: &csv::StringRecord, policies: &[&str]) -> Result<Vec<Column>, String> {
    if !head.iter().any(|title| ["name", "customer"].iter().any(|name| title.eq_ignore_ascii_case(name))) {
        return Err("there is no column `name`; the first row names the columns: name, plan, anchor, suspended, and policies".into());
    }
    let mut columns = Vec::new();
    for title in head {
        let column = match title.to_lowercase().as_str() {
            "name" | "customer" => Column::Name,
            "plan" => Column::Plan,
            "anchor" => Column::Anchor,
            "suspended" => Column::Suspended,
            "" => Column::Unnamed,
            _ => Column::Limit(policy(title.strip_prefix("limits.").unwrap_or(title), policies)?),
        };
        if column != Column::Unnamed && columns.contains(&column) {
            return Err(format!("the column {} is there twice; remove one", excerpt(title)));
        }
        columns.push(column);
    }
    Ok(columns)
}

/// Skipping an unknown column would lose the limits under a misspelt policy.
fn policy(title: &str, policies: &[&str]) -> Result<String, String> {
    let alike = || policies.iter().filter(|name| name.eq_ignore_ascii_case(title));
    let found =
        alike().find(|name| **name == title).or_else(|| alike().next().filter(|_| alike().count() == 1));
    found.map(ToString::to_string).ok_or_else(|| {
        let known = [&["plan", "anchor", "suspended"], policies].concat();
        let hint = did_you_mean(title, &known);
        format!(
            "the column {} is no field and no policy with a `customer_key`, so remove or rename it; {hint}",
            excerpt(title)
        )
    })
}

/// An empty cell removes its setting.
fn fields(columns: &[Column], record: &csv::StringRecord, delimiter: u8) -> Result<Fields, String> {
    let (mut fields, mut limits) = (Fields::new(), Fields::new());
    let is_named = |at: usize| columns.get(at).is_some_and(|column| *column != Column::Unnamed);
    if let Some((_, stray)) = record.iter().enumerate().find(|(at, cell)| !cell.is_empty() && !is_named(*at))
    {
        return Err(format!(
            "{} is in a column without a name; put a value with `{}` in quotes",
            excerpt(stray),
            char::from(delimiter).escape_default()
        ));
    }
    for (column, cell) in columns.iter().zip(record.iter().chain(std::iter::repeat(""))) {
        let value = |text: String| if text.is_empty() { Value::Null } else { text.into() };
        match column {
            Column::Name => fields.insert("name".into(), name(cell)?.into()),
            Column::Plan => fields.insert("plan".into(), value(cell.into())),
            Column::Anchor => fields.insert("anchor".into(), value(date(cell)?)),
            Column::Suspended => fields.insert("suspended".into(), flag(cell)?.into()),
            Column::Limit(policy) => {
                let amount =
                    number(cell, delimiter).map_err(|problem| format!("{} {problem}", excerpt(policy)))?;
                limits.insert(policy.clone(), value(amount))
            }
            Column::Unnamed => None,
        };
    }
    fields.insert("limits".into(), limits.into());
    Ok(fields)
}

fn name(cell: &str) -> Result<&str, String> {
    let is_rounded = cell.split_once("E+").is_some_and(|(digits, power)| {
        digits.replace(',', ".").parse::<f64>().is_ok() && power.parse::<u8>().is_ok()
    });
    if is_rounded {
        return Err(format!(
            "`name` is a number that the spreadsheet has rounded: {}; format the column as text",
            excerpt(cell)
        ));
    }
    if ["total", "grand total", "sum"].iter().any(|word| cell.eq_ignore_ascii_case(word)) {
        return Err(format!(
            "{} looks like a sum; remove the row, or use `customers set` for it",
            excerpt(cell)
        ));
    }
    // An export of usage protects a name that looks like a formula with an apostrophe.
    Ok(from_cell(cell))
}

fn flag(cell: &str) -> Result<bool, String> {
    match cell.to_lowercase().as_str() {
        "true" | "yes" | "1" | "wahr" | "vrai" | "verdadero" => Ok(true),
        "false" | "no" | "0" | "" | "falsch" | "faux" | "falso" => Ok(false),
        _ => Err(format!("`suspended` is {}; write true or false", excerpt(cell))),
    }
}

/// Turns `17.03.2026`, `2026/03/17` and `3/17/2026`, each with or without a time, into ISO 8601.
fn date(cell: &str) -> Result<String, String> {
    let (day, time) = cell.split_once(' ').map_or((cell, None), |(day, time)| (day, Some(time.trim())));
    let parts: Option<Vec<u32>> = day.split(['.', '/', '-']).map(|part| part.parse().ok()).collect();
    let (year, month, day) = match parts.as_deref() {
        Some(&[year @ 1_000..=9_999, month, day]) => (year, month, day),
        Some(&[first, second, year @ 1_000..=9_999])
            if day.contains('.') || first > 12 || first == second =>
        {
            (year, second, first)
        }
        Some(&[month, day @ 13..=31, year @ 1_000..=9_999]) => (year, month, day),
        Some(&[_, _, _]) => {
            return Err(format!(
                "`anchor` could be more than one day: {}; format the column as 2026-03-17",
                excerpt(cell)
            ));
        }
        _ => return Ok(cell.to_owned()),
    };
    if month > 12 || time.is_some_and(|time| time.ends_with(['M', 'm'])) {
        return Err(format!("`anchor` is no time: {}; format the column as 2026-03-17 21:00", excerpt(cell)));
    }
    let time = time.map(|time| format!("T{}{time}", if time.find(':') == Some(1) { "0" } else { "" }));
    Ok(format!("{year}-{month:02}-{day:02}{}", time.unwrap_or_default()))
}

/// Removes a whole number's formatting. Anything else, such as a rate, stays as it is.
fn number(cell: &str, delimiter: u8) -> Result<String, String> {
    if !cell.starts_with(|first: char| first.is_ascii_digit()) {
        return Ok(cell.to_owned());
    }
    // Where cells end with a semicolon, decimals begin with a comma.
    let decimal = if delimiter == b';' { ',' } else { '.' };
    if let Some((digits, power)) =
        cell.split_once(['E', 'e']).and_then(|(digits, power)| Some((digits, power.parse::<u8>().ok()?)))
    {
        let (whole, part) = digits.split_once(['.', ',']).unwrap_or((digits, ""));
        let part = part.trim_end_matches('0');
        return match usize::from(power).checked_sub(part.len()).filter(|_| part.len() <= 2) {
            Some(zeros) => Ok(format!("{whole}{part}{}", "0".repeat(zeros))),
            None => Err(format!(
                "has lost digits: {}; format the column as a number without decimals",
                excerpt(cell)
            )),
        };
    }
    let is_zero = |part: &str| (1..=2).contains(&part.len()) && part.bytes().all(|byte| byte == b'0');
    let whole =
        cell.rsplit_once(['.', ',']).filter(|(_, part)| is_zero(part)).map_or(cell, |(whole, _)| whole);
    let groups: Vec<&str> = whole.split([',', '.', ' ', '\'', '’', '\u{a0}', '\u{202f}']).collect();
    let is_grouped = groups.iter().all(|group| group.bytes().all(|byte| byte.is_ascii_digit()))
        && groups.iter().skip(1).all(|group| group.len() == 3);
    if is_grouped && groups.len() == 2 && whole == cell && cell.contains(decimal) {
        return Err(format!(
            "could have decimals or thousands: {}; write it without separators",
            excerpt(cell)
        ));
    }
    Ok(if is_grouped { groups.concat() } else { cell.to_owned() })
}

#[cfg(test)]
mod tests;
