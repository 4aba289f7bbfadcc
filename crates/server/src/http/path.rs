//! Normalizes a request's path in each way that a service behind the proxy might.

use std::fmt::Write as _;

/// The normalized forms of `path`: with canonical percent-escapes, and also with its `.` and `..` segments
/// resolved. The list is empty for nearly all paths. `None` if servers would disagree on which segment a `..`
/// removes.
pub fn spellings(path: &str) -> Option<Vec<String>> {
    let is_plain = path.bytes().all(|byte| byte.is_ascii_graphic() && !b"%;\\".contains(&byte));
    if is_plain && !path.contains("//") && !path.contains("/.") {
        return Some(Vec::new());
    }
    let decoded = with_canonical_escapes(path);
    let goes_up = |path: &str| path.split(['/', '\\', ';']).any(|segment| segment == "..");
    if goes_up(&decoded) {
        let sent = path.to_ascii_uppercase();
        let odd_separator = decoded.contains([';', '\\']) || decoded.contains("//") || sent.contains("%2F");
        if odd_separator || goes_up(path) && sent.contains("%2E") {
            return None;
        }
    }
    // Servlet containers drop `;parameters` before they decode, so an escaped slash in a parameter does not
    // start a segment.
    let bare: Vec<&str> = path.split('/').map(without_parameters).collect();
    let bare = with_canonical_escapes(&bare.join("/"));
    let mut all = vec![resolve_segments(&bare), resolve_segments(&decoded), decoded];
    all.dedup();
    Some(all)
}

fn without_parameters(segment: &str) -> &str {
    segment.split_once(';').map_or(segment, |(name, _)| name)
}

/// Percent-escapes exactly the bytes that a path cannot carry otherwise, in upper-case hex. All other escapes
/// are decoded.
fn with_canonical_escapes(path: &str) -> String {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let (mut rest, mut out) = (path.as_bytes(), String::with_capacity(path.len()));
    while let [first, after @ ..] = rest {
        let escaped = match rest {
            [b'%', high, low, after @ ..] => digit(*high).zip(digit(*low)).map(|(h, l)| (h << 4 | l, after)),
            _ => None,
        };
        let (byte, after) = escaped.unwrap_or((*first, after));
        rest = after;
        if byte.is_ascii_graphic() && !b"%?#".contains(&byte) {
            out.push(char::from(byte));
        } else {
            let _ = write!(out, "%{byte:02X}");
        }
    }
    out
}

/// Merges slashes and removes dot segments (RFC 3986, section 5.2.4). Some servers also take a backslash for
/// a slash, and servlet containers drop `;parameters`.
fn resolve_segments(path: &str) -> String {
    let (mut segments, mut ends_in_slash) = (Vec::new(), false);
    for segment in path.split(['/', '\\']) {
        let name = without_parameters(segment);
        ends_in_slash = matches!(name, "" | "." | "..");
        if name == ".." {
            segments.pop();
        } else if !ends_in_slash {
            segments.push(name);
        }
    }
    segments.extend(ends_in_slash.then_some(""));
    format!("/{}", segments.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_resolve_as_services_route_them() {
        for (path, resolved) in [
            ("/%6cogin", "/login"),
            ("//a///b/", "/a/b/"),
            ("/a%2fb\\c", "/a/b/c"),
            ("/x/%2E%2e/./login", "/login"),
            ("/login;v=a%2Fb", "/login"),
            ("/x/../..", "/"),
            ("/caf%c3%a9/é", "/caf%C3%A9/%C3%A9"),
            ("/%2561%20%", "/%2561%20%25"),
            ("/.well-known/a", "/.well-known/a"),
        ] {
            assert_eq!(spellings(path).unwrap()[0], resolved, "{path}");
        }
        assert_eq!(spellings("/%61pi/../health").unwrap(), ["/health", "/api/../health"]);
        assert!(spellings("/users/7.json").unwrap().is_empty());
    }
}
