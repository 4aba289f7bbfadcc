//! Reads one CSV cell of a customer import as its author meant it, or refuses a cell that could mean two
//! things.

use quorate_config::error::excerpt;
use quorate_config::spreadsheet::from_cell;

/// Spreadsheets show numbers from this power of ten upwards in scientific notation, which drops digits.
const ROUNDED_FROM_POWER: u8 = 11;

/// Drops invisible characters at a cell's ends, and the `="…"` with which exports protect leading zeros.
pub(super) fn unwrapped(cell: &str) -> &str {
    let is_padding = |c: char| c.is_whitespace() || is_invisible(c) || matches!(c, '\u{200c}' | '\u{200d}');
    let cell = cell.trim_matches(is_padding);
    let protected = cell.strip_prefix("=\"").and_then(|rest| rest.strip_suffix('"'));
    protected.filter(|text| !text.contains('"')).map_or(cell, |text| text.trim_matches(is_padding))
}

/// Whether `c` is an invisible formatting character. Joiners do not count, because some scripts need them
/// within a word.
fn is_invisible(c: char) -> bool {
    matches!(c, '\u{ad}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

/// Reads a customer's name. Refuses one that a spreadsheet or word processor has probably altered.
pub(super) fn name(cell: &str) -> Result<&str, String> {
    let is_rounded = cell.split_once("E+").is_some_and(|(digits, power)| {
        digits.replace(',', ".").parse::<f64>().is_ok() && power.parse::<u8>().is_ok()
    });
    if is_rounded {
        return Err(format!(
            "`name` is a number that the spreadsheet has rounded: {}; format the column as text",
            excerpt(cell)
        ));
    }
    if cell.contains(is_invisible)
        || cell.contains(['\u{a0}', '\u{202f}'])
        || cell.starts_with(['“', '„']) && cell.ends_with(['”', '“'])
    {
        return Err(format!(
            "`name` has curly quotes, a no-break space or an invisible character: {}; type it anew, or use `customers set` for it",
            excerpt(cell)
        ));
    }
    if ["total", "grand total", "sum"].iter().any(|word| cell.eq_ignore_ascii_case(word)) {
        return Err(format!(
            "{} looks like a sum; remove the row, or use `customers set` for it",
            excerpt(cell)
        ));
    }
    // Undo the apostrophe that an export of usage puts before a name that looks like a formula.
    Ok(from_cell(cell))
}

pub(super) fn flag(cell: &str) -> Result<bool, String> {
    match cell.to_lowercase().as_str() {
        "true" | "yes" | "1" | "wahr" | "vrai" | "verdadero" => Ok(true),
        "false" | "no" | "0" | "" | "falsch" | "faux" | "falso" => Ok(false),
        _ => Err(format!("`suspended` is {}; write true or false", excerpt(cell))),
    }
}

/// Removes a whole number's formatting. Anything else, such as a rate, stays as it is.
pub(super) fn number(cell: &str, delimiter: u8) -> Result<String, String> {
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
        // A spreadsheet writes `E+`, and only the digits that it shows. So only a round number is trusted.
        let is_rounded = match cell.contains('+') {
            true => part.len() > 1 || power >= ROUNDED_FROM_POWER && digits != whole,
            false => part.len() > 2,
        };
        return match usize::from(power).checked_sub(part.len()).filter(|zeros| *zeros == 0 || !is_rounded) {
            Some(zeros) => Ok(format!("{whole}{part}{}", "0".repeat(zeros))),
            None => Err(format!(
                "may have lost digits: {}; format the column as a number without decimals",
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
