//! Aligned columns for a terminal.

use quorate_logging::text::is_deceptive_char;

/// Formats a table, padding each column to its widest cell. Cells are escaped, so that text from a caller
/// cannot move the cursor or reverse the line.
pub fn table<const N: usize>(head: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows: Vec<[String; N]> =
        [head.map(str::to_owned)].into_iter().chain(rows).map(|row| row.map(|cell| escaped(&cell))).collect();
    let widths: [usize; N] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    let line = |row: &[String; N]| {
        let cells: Vec<String> =
            row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        format!("{}\n", cells.join("  ").trim_end())
    };
    rows.iter().map(line).collect()
}

/// Escapes the characters that a terminal would act on or hide, so that names which differ only in such
/// characters look different.
pub fn escaped(text: &str) -> String {
    text.chars()
        .map(|c| if is_deceptive_char(c) { c.escape_default().to_string() } else { c.to_string() })
        .collect()
}
