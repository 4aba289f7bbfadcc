//! Escapes CSV cells, so that a spreadsheet does not run a caller's text as a formula.

use std::borrow::Cow;

/// The CSV cell for `text`. Text that looks like a formula gets a leading apostrophe, even if it has some
/// already, so that different texts stay different.
#[must_use]
pub fn to_cell(text: &str) -> Cow<'_, str> {
    if looks_like_formula(text) { format!("'{text}").into() } else { text.into() }
}

/// Undoes [`to_cell`].
#[must_use]
pub fn from_cell(cell: &str) -> &str {
    cell.strip_prefix('\'').filter(|text| looks_like_formula(text)).unwrap_or(cell)
}

fn looks_like_formula(text: &str) -> bool {
    let text = text.trim_start_matches('\'');
    text.trim_start().starts_with(['=', '+', '-', '@']) || text.starts_with(['\t', '\r', '\n'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_comes_back_from_its_cell() {
        for formula in ["=1+1", "'=1+1", " @a", "' -1", "\ta", "'\ta"] {
            let cell = to_cell(formula);
            assert_eq!((&*cell, from_cell(&cell)), (&*format!("'{formula}"), formula));
        }
        for plain in ["", "a=1", "'", "'tis"] {
            assert_eq!((&*to_cell(plain), from_cell(plain)), (plain, plain));
        }
    }
}
