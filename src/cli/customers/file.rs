//! Reads customers from CSV, as spreadsheets save it, or from JSON Lines.
//!
//! This module only turns the file's rows into the admin API's JSON. The daemon checks them against its
//! policies.

mod cells;
mod columns;
mod dates;
mod header;
mod size;

pub use columns::ColumnChoice;
pub(super) use size::check_size;

use columns::Column;
use encoding_rs::Encoding;
use quorate_config::error::excerpt;
use quorate_config::{NotText, decode_text};
use serde_json::{Map, Value};
use std::collections::HashMap;

/// The most errors that are collected from one file.
const FAULTS_MAX: usize = 100;
/// A sentinel record that is appended to the text. If it ends up inside a cell, that cell's quote was not
/// closed.
const END_SENTINEL: &str = "\0";
/// The most cells in one CSV row: twice as many as a spreadsheet has columns. Each cell takes memory, even if
/// it is empty.
const CELLS_MAX: usize = 32_768;
/// The longest line of JSON. Once parsed, a line takes up to thirty times as much memory.
const JSON_LINE_BYTES_MAX: usize = 4 << 20;

/// One customer from the file: its line number, and its fields as the admin API's JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub line: u64,
    pub json: Box<str>,
}

/// An error in one line of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    pub line: u64,
    /// The problem and how to fix it.
    pub text: String,
}

type Fields = Map<String, Value>;

/// Decodes the file's text. Its byte order mark decides the encoding, and without one `encoding` does.
pub(super) fn decode(bytes: &[u8], encoding: &'static Encoding) -> Result<String, Fault> {
    decode_text(bytes, encoding).map_err(|NotText { line, .. }| {
        let name = encoding.name();
        let text = format!(
            "this is not {name} text; save the file as \"CSV UTF-8\", or name its encoding, such as --encoding windows-1252"
        );
        Fault { line, text }
    })
}

/// Parses the text into rows and errors. CSV columns may be named after these `policies`.
pub(super) fn parse(text: &str, policies: &[&str], choice: &ColumnChoice) -> (Vec<Row>, Vec<Fault>) {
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
        if !choice.is_empty() {
            add(1, Err("this is JSON, which has no columns; leave out the flags that choose them".into()));
        }
        for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()) {
            let hint = r#"write one object on each line, such as {"name": "acme", "plan": "pro"}"#;
            if line.len() > JSON_LINE_BYTES_MAX {
                add(number, Err(format!("this line has over {} MiB; {hint}", JSON_LINE_BYTES_MAX >> 20)));
                continue;
            }
            add(
                number,
                serde_json::from_str(line)
                    .map(|row| as_whole_customer(row, policies))
                    .map_err(|error| format!("this is no JSON object (column {}); {hint}", error.column())),
            );
        }
    } else {
        read_csv(text, policies, choice, &mut add);
    }
    (rows, faults)
}

fn read_csv(
    text: &str,
    policies: &[&str],
    choice: &ColumnChoice,
    add: &mut impl FnMut(u64, Result<Fields, String>),
) {
    // Old spreadsheets for the Mac end lines with a carriage return alone.
    let is_ended = text.ends_with(['\r', '\n']);
    let text = text.replace("\r\n", "\n").replace('\r', "\n") + "\n" + END_SENTINEL;
    let (text, delimiter) = header::skip_to_header(&text, |title| choice.column_of(title, policies));
    let text = match without_spaces_before_quotes(&text, delimiter) {
        Ok(text) => text,
        Err(Fault { line, text }) => return add(line, Err(text)),
    };
    let mut reader = csv::ReaderBuilder::new();
    let mut reader = reader
        .has_headers(false)
        .flexible(true)
        .delimiter(delimiter)
        .trim(csv::Trim::All)
        .from_reader(&text[..]);
    // The CSV reader reports the line on which the previous record ended, so add the empty lines between
    // them.
    let line = |record: &csv::StringRecord| {
        record.position().map_or(1, |at| {
            let rest = usize::try_from(at.byte()).ok().and_then(|byte| text.get(byte..)).unwrap_or_default();
            at.line() + rest.iter().take_while(|byte| **byte == b'\n').map(|_| 1).sum::<u64>()
        })
    };
    // Text in memory cannot fail to be read.
    let records = reader.records().filter_map(Result::ok);
    // Text that is pasted from a chat ends with a Markdown fence.
    let is_row = |record: &csv::StringRecord| record.iter().any(|cell| !cell.is_empty() && cell != "```");
    let mut records = records.filter(is_row).peekable();
    let is_end = |record: &csv::StringRecord| record.get(0) == Some(END_SENTINEL);
    let Some(head) = records.next().filter(|head| !is_end(head)) else {
        return add(
            1,
            Err("the file is empty; begin it with the names of its columns, such as `name,plan`".into()),
        );
    };
    let (titles, mut faults) = (Vec::from_iter(head.iter().map(cells::unwrapped)), Vec::new());
    let columns = choice.columns(&titles, policies, &mut faults);
    faults.into_iter().for_each(|text| add(line(&head), Err(text)));
    let Some(columns) = columns else { return };
    while let Some(record) = records.next().filter(|record| !is_end(record)) {
        // Spreadsheets may leave out a row's last empty cells, but they end each line. So a short last row
        // without a line ending means a truncated file.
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

/// Drops the spaces in `pro, "acme"`, after which the CSV reader would take the quotes for text.
///
/// # Errors
/// A row has more than [`CELLS_MAX`] cells.
fn without_spaces_before_quotes(text: &str, delimiter: u8) -> Result<Vec<u8>, Fault> {
    enum Place {
        /// A cell begins at this offset of the output, and has only spaces so far.
        Start(usize),
        Bare,
        Quoted,
        AfterQuote,
    }
    let (mut out, mut place) = (Vec::with_capacity(text.len()), Place::Start(0));
    let (mut line, mut cells) = (1, 1);
    for byte in text.bytes() {
        place = match (place, byte) {
            (Place::Quoted, b'"') => Place::AfterQuote,
            (Place::Quoted, _) | (Place::AfterQuote, b'"') => Place::Quoted,
            _ if byte == delimiter || byte == b'\n' => {
                cells = if byte == delimiter { cells + 1 } else { 1 };
                Place::Start(out.len() + 1)
            }
            (start @ Place::Start(_), b' ' | b'\t') => start,
            (Place::Start(at), b'"') => {
                out.truncate(at);
                Place::Quoted
            }
            _ => Place::Bare,
        };
        if cells > CELLS_MAX {
            let text = format!("this row has over {CELLS_MAX} cells; give each customer a line of its own");
            return Err(Fault { line, text });
        }
        line += u64::from(byte == b'\n');
        out.push(byte);
    }
    Ok(out)
}

/// A JSON row that has all fields, as `customers list --json` prints it, describes the whole customer. This
/// makes such a row remove the customer's own limits under the `policies` that it does not name.
fn as_whole_customer(mut row: Fields, policies: &[&str]) -> Fields {
    if ["plan", "anchor", "suspended"].iter().all(|field| row.contains_key(*field))
        && let Some(Value::Object(limits)) = row.get_mut("limits")
    {
        policies.iter().for_each(|policy| _ = limits.entry(*policy).or_insert(Value::Null));
    }
    row
}

/// Converts a CSV record to a customer's JSON fields. An empty cell removes its setting.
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
    let value = |text: String| if text.is_empty() { Value::Null } else { text.into() };
    let mut read = |column: &Column, cell: &str| {
        match column {
            Column::Name => fields.insert("name".into(), cells::name(cell)?.into()),
            Column::Plan => fields.insert("plan".into(), value(cell.into())),
            Column::Anchor => fields.insert("anchor".into(), value(dates::read(cell)?)),
            Column::Suspended => fields.insert("suspended".into(), cells::flag(cell)?.into()),
            Column::Limit(policy) => {
                let amount = cells::number(cell, delimiter)
                    .map_err(|problem| format!("{} {problem}", excerpt(policy)))?;
                limits.insert(policy.clone(), value(amount))
            }
            Column::Unnamed | Column::Skipped => None,
        };
        Ok::<(), String>(())
    };
    let cells = columns.iter().zip(record.iter().map(cells::unwrapped).chain(std::iter::repeat("")));
    let faults: Vec<String> = cells.filter_map(|(column, cell)| read(column, cell).err()).collect();
    fields.insert("limits".into(), limits.into());
    if faults.is_empty() { Ok(fields) } else { Err(faults.join("; also ")) }
}

#[cfg(test)]
mod tests;
