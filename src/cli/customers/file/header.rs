//! Finds the header of a CSV file: the row that names its columns. A heading, or a line that names the
//! delimiter, may come above it.

use super::cells;
use super::columns::Column;
use std::cmp::Reverse;

/// The most lines above the header.
const LINES_ABOVE_MAX: usize = 20;
/// The most characters of one line that are examined. A line takes far more memory once it is split into
/// cells.
const LINE_CHARS_MAX: usize = 64 << 10;

/// The text from its header on, and its delimiter. The lines above the header become empty, so that line
/// numbers stay the same. `column_of` says what a title means.
pub(super) fn skip_to_header(text: &str, column_of: impl Fn(&str) -> Option<Column>) -> (String, u8) {
    let is_blank = |line: &str| line.chars().all(|c| c.is_whitespace() || ",;".contains(c));
    let beginnings = text
        .lines()
        .map(|line| line.char_indices().nth(LINE_CHARS_MAX).map_or(line, |(end, _)| &line[..end]));
    let mut lines = (0..).zip(beginnings).filter(|(_, line)| !is_blank(line)).peekable();
    let declared =
        lines.next_if(|(_, line)| declaration(line).is_some()).and_then(|(_, line)| declaration(line));
    let lines: Vec<(usize, &str)> = lines.take(LINES_ABOVE_MAX).collect();
    let delimiter_of = |line: &str| declared.unwrap_or_else(|| most_used_delimiter(line));
    let known_titles = |at: usize| {
        let delimiter = delimiter_of(lines[at].1);
        let titles = filled_cells(lines[at].1, delimiter);
        let columns = Vec::from_iter(titles.iter().filter_map(|title| column_of(title)));
        // A line above with as many filled cells as this one is a customer's row, not a title.
        let is_title = |(_, line): &(usize, &str)| filled_cells(line, delimiter).len() < titles.len().max(2);
        (columns.contains(&Column::Name) && lines[..at].iter().all(is_title)).then_some(columns.len())
    };
    let best = (0..lines.len()).filter_map(|at| Some((known_titles(at)?, Reverse(at)))).max();
    let (number, header) = lines.get(best.map_or(0, |(_, Reverse(at))| at)).copied().unwrap_or_default();
    let rest = text.splitn(number + 1, '\n').last().unwrap_or_default();
    ("\n".repeat(number) + rest, delimiter_of(header))
}

/// The delimiter in a line such as `sep=;`.
fn declaration(line: &str) -> Option<u8> {
    line.trim_matches('"').strip_prefix("sep=")?.bytes().next()
}

fn most_used_delimiter(line: &str) -> u8 {
    let count = |mark: &u8| line.bytes().filter(|byte| byte == mark).count();
    [b'\t', b';', b','].into_iter().max_by_key(count).unwrap_or(b',')
}

fn filled_cells(line: &str, delimiter: u8) -> Vec<String> {
    let mut reader =
        csv::ReaderBuilder::new().has_headers(false).delimiter(delimiter).from_reader(line.as_bytes());
    let record = reader.records().next().and_then(Result::ok).unwrap_or_default();
    let unwrapped = record.iter().map(|cell| cells::unwrapped(cell).trim_matches('"'));
    unwrapped.filter(|cell| !cell.is_empty()).map(str::to_owned).collect()
}
