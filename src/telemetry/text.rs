//! Callers' text where operators read it.

/// Sanitizes callers' text for a terminal by replacing control, invisible and bidirectional characters.
#[must_use]
pub fn printable(text: &str) -> String {
    let unsafe_in_terminals = |c: char| {
        c.is_control()
            || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
    };
    text.chars().map(|c| if unsafe_in_terminals(c) { '\u{fffd}' } else { c }).collect()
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
