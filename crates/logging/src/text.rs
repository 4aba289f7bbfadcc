//! Sanitizes and shortens text before it appears in logs and terminals.

/// Makes a caller's text safe for a terminal: replaces each character that [`is_deceptive_char`] with U+FFFD.
#[must_use]
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if is_deceptive_char(c) { '\u{fffd}' } else { c }).collect()
}

/// Whether `c` is a control, invisible or bidirectional character.
#[must_use]
pub fn is_deceptive_char(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
}

/// Quotes a value for a message, truncated and escaped to one line. Hides a URL that may have a password.
#[must_use]
pub fn excerpt(value: &str) -> String {
    const CHARS_MAX: usize = 40;
    if let Some((scheme, rest)) = value.split_once("://")
        && (rest.contains('@') || rest.contains("Password="))
    {
        return excerpt(&format!("{scheme}://…"));
    }
    let mut short: String = value.chars().take(CHARS_MAX).flat_map(char::escape_debug).collect();
    if value.chars().nth(CHARS_MAX).is_some() {
        short.push('…');
    }
    format!("`{short}`")
}

/// Joins the first four items with commas, and counts the rest. `None` if there are no items.
pub fn short_list(mut items: impl Iterator<Item = impl std::fmt::Display>) -> Option<String> {
    const NAMED_MAX: usize = 4;
    let named: Vec<String> = items.by_ref().take(NAMED_MAX).map(|item| item.to_string()).collect();
    let named = (!named.is_empty()).then(|| named.join(", "))?;
    Some(match items.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_replaced() {
        assert_eq!(
            printable("tenant=\x1b[2J\x07evil\u{202e}txt"),
            "tenant=\u{fffd}[2J\u{fffd}evil\u{fffd}txt"
        );
        assert_eq!(printable("tenant=Zoë 42"), "tenant=Zoë 42");
    }
}
