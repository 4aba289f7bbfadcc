//! Turns a module's path into its log target, at compile time.

/// The prefix of every crate's name, and the whole name of the top crate.
const PRODUCT: &str = "quorate";

/// The log target of the calling module, as a constant string.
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

/// Whether the module is in a library crate such as `quorate_raft`, and not in the top crate `quorate`.
const fn is_in_library_crate(module: &str) -> bool {
    module.len() > PRODUCT.len() && module.as_bytes()[PRODUCT.len()] == b'_'
}

/// The length of the module's log target, in bytes.
#[must_use]
pub const fn length(module: &str) -> usize {
    module.len() + is_in_library_crate(module) as usize
}

/// The module's log target as bytes: its path, with `quorate_` replaced by `quorate::`.
#[must_use]
pub const fn bytes<const LENGTH: usize>(module: &str) -> [u8; LENGTH] {
    let mut target = [b':'; LENGTH];
    if is_in_library_crate(module) {
        let (product, rest) = module.as_bytes().split_at(PRODUCT.len());
        let (start, end) = target.split_at_mut(PRODUCT.len());
        start.copy_from_slice(product);
        end.split_at_mut("::".len()).1.copy_from_slice(rest.split_at("_".len()).1);
    } else {
        target.copy_from_slice(module.as_bytes());
    }
    target
}

#[must_use]
pub const fn text(bytes: &[u8]) -> &str {
    match str::from_utf8(bytes) {
        Ok(text) => text,
        Err(_) => PRODUCT,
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
    fn the_top_crate_keeps_its_paths() {
        assert_eq!(
            text(&bytes::<{ length("quorate::fail_open") }>("quorate::fail_open")),
            "quorate::fail_open"
        );
        assert_eq!(text(&bytes::<{ length("quorate") }>("quorate")), "quorate");
    }
}
