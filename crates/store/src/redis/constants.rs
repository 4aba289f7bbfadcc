//! Inlines the numeric constants of the Lua scripts, to make them faster.
//!
//! Redis runs a script from its first line on each call. Every local that a function uses is then allocated
//! anew, and slows the look-up of all others.

use std::collections::HashMap;

/// Inlines the constants that unindented lines like `local A, B = 1, 2 * C` define. Line numbers are kept.
pub(super) fn inline(lua: &str) -> String {
    let (mut values, mut inlined) = (HashMap::new(), String::with_capacity(lua.len()));
    for line in lua.lines() {
        match definitions(line, &values) {
            Some(defined) => values.extend(defined),
            None => inlined.push_str(&substitute(line, &values)),
        }
        inlined.push('\n');
    }
    inlined
}

fn definitions<'a>(line: &'a str, known: &HashMap<&str, String>) -> Option<Vec<(&'a str, String)>> {
    let (names, values) = line.strip_prefix("local ")?.split_once(" = ")?;
    let values = substitute(values, known);
    let are_constants = names.chars().all(|c| c.is_ascii_uppercase() || "_, ".contains(c))
        && values.chars().all(|c| c.is_ascii_digit() || "+*^(), ".contains(c));
    are_constants
        .then(|| names.split(", ").zip(values.split(", ").map(|value| format!("({value})"))).collect())
}

/// Replaces each constant's name in `text` with its value, except inside single quotes.
fn substitute(text: &str, values: &HashMap<&str, String>) -> String {
    let ends_word = |c: char| !c.is_alphanumeric() && c != '_';
    let (mut result, mut is_quoted) = (String::new(), false);
    for piece in text.split_inclusive(ends_word) {
        let (word, end) = piece.split_at(piece.find(ends_word).unwrap_or(piece.len()));
        result.push_str(values.get(word).filter(|_| !is_quoted).map_or(word, String::as_str));
        result.push_str(end);
        is_quoted ^= end == "'";
    }
    result
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_whole_names_of_numbers_are_replaced() {
        let lua = "local A, GET = 1, 2 ^ 3\nlocal B = 2 * A\nlocal TIME = f(A)\nlocal n = 0\ng('GET', GET, A_B, -B, TIME)";
        let inlined = "\n\nlocal TIME = f((1))\nlocal n = 0\ng('GET', (2 ^ 3), A_B, -(2 * (1)), TIME)\n";
        assert_eq!(super::inline(lua), inlined);
    }
}
