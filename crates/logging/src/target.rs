//! Turns a module's path into its log target, at compile time.

/// The start of a module's path, and what replaces it in the target. The first row that matches applies. All
/// but the last keep the targets that operators filter by for code that has since moved.
const PREFIXES: &[(&str, &str)] = &[
    ("quorate_admin::api", "quorate::node::admin"),
    ("quorate_admin", "quorate::node"),
    ("quorate::node::saved_clock", "quorate::node::clocks::file"),
    ("quorate::node::installation::folder_record", "quorate::node::installation::memo"),
    ("quorate::node::saved_time", "quorate::node::horizon"),
    ("quorate_", "quorate::"),
];

/// The target of the calling module.
#[doc(hidden)]
#[macro_export]
macro_rules! target {
    () => {
        const {
            const BYTES: [u8; $crate::target::length(module_path!())] = $crate::target::bytes(module_path!());
            $crate::target::text(&BYTES)
        }
    };
}

const fn starts_with(text: &[u8], prefix: &[u8]) -> bool {
    let mut at = 0;
    while at < prefix.len() && at < text.len() && text[at] == prefix[at] {
        at += 1;
    }
    at == prefix.len()
}

/// The target in two parts: the replacement of the module's prefix, and the rest of its path.
const fn parts(module: &str) -> (&'static [u8], &[u8]) {
    let (module, mut rows) = (module.as_bytes(), PREFIXES);
    while let [(prefix, replacement), later @ ..] = rows {
        if starts_with(module, prefix.as_bytes()) {
            return (replacement.as_bytes(), module.split_at(prefix.len()).1);
        }
        rows = later;
    }
    (&[], module)
}

#[must_use]
pub const fn length(module: &str) -> usize {
    let (head, tail) = parts(module);
    head.len() + tail.len()
}

/// The module's target. `LENGTH` must be its [`length`].
#[must_use]
pub const fn bytes<const LENGTH: usize>(module: &str) -> [u8; LENGTH] {
    let (mut target, (head, tail)) = ([0; LENGTH], parts(module));
    let (start, end) = target.split_at_mut(head.len());
    start.copy_from_slice(head);
    end.copy_from_slice(tail);
    target
}

#[must_use]
pub const fn text(bytes: &[u8]) -> &str {
    match str::from_utf8(bytes) {
        Ok(text) => text,
        Err(_) => "quorate",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crate_looks_like_a_module_of_the_daemon() {
        assert_eq!(crate::target!(), "quorate::logging::target::tests");
        assert_eq!(text(&bytes::<{ length("quorate_raft") }>("quorate_raft")), "quorate::raft");
    }

    #[test]
    fn the_admin_crate_logs_under_node() {
        const API: &str = "quorate_admin::api::policies";
        const STATUS: &str = "quorate_admin::status::refresh";
        const _: () = assert!(starts_with(&bytes::<{ length(API) }>(API), b"quorate::node::admin::policies"));
        assert_eq!(text(&bytes::<{ length(API) }>(API)), "quorate::node::admin::policies");
        assert_eq!(text(&bytes::<{ length(STATUS) }>(STATUS)), "quorate::node::status::refresh");
    }

    #[test]
    fn the_top_crate_keeps_its_paths() {
        assert_eq!(
            text(&bytes::<{ length("quorate::fail_open") }>("quorate::fail_open")),
            "quorate::fail_open"
        );
        assert_eq!(text(&bytes::<{ length("quorate") }>("quorate")), "quorate");
    }
}
