//! Callers' text where operators read it.

/// Sanitizes callers' text for a terminal, by replacing what [`misleads`].
#[must_use]
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if misleads(c) { '\u{fffd}' } else { c }).collect()
}

/// Whether it is a control, invisible or bidirectional character.
#[must_use]
pub fn misleads(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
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
