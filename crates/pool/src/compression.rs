//! Compresses a large change of policies, so that it fits one log entry and stays atomic.
//!
//! The policies imported from a gateway repeat long route names in each limit. Allowing larger log entries
//! would not do: an entry that cannot reach a majority within an append's timeout blocks the log.

use super::entry::Op;
use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec_with_limit;

/// Operations up to this size are not compressed.
const PLAIN_BYTES_MAX: usize = 64 * 1_024;
/// The most bytes of an operation before compression. All Raft nodes must agree on this, so changing it needs
/// a new feature level.
const EXPANDED_BYTES_MAX: usize = 16 * 1_024 * 1_024;
const DEFLATE_LEVEL: u8 = 6;

/// Makes an [`Op::ChangePolicies`] or [`Op::FollowGateway`] fit into `bytes_max`. This can take a while.
///
/// # Errors
/// The policies are too large. The text gives their size, the limit and the fix.
pub fn compress(op: Op, bytes_max: usize) -> Result<Op, String> {
    let check = |bytes: usize, max: usize, form: &str| {
        let fix = "shorten keys, values and metadata, or combine values with `*`";
        (bytes <= max).then_some(()).ok_or_else(|| {
            format!("all policies together take {bytes} bytes {form}, and a cluster holds {max}; {fix}")
        })
    };
    let plain = postcard::to_stdvec(&op).map_err(|error| error.to_string())?;
    if plain.len() <= PLAIN_BYTES_MAX.min(bytes_max) {
        return Ok(op);
    }
    check(plain.len(), EXPANDED_BYTES_MAX, "uncompressed")?;
    let compressed = compress_to_vec(&plain, DEFLATE_LEVEL);
    check(compressed.len(), bytes_max, "compressed")?;
    Ok(Op::Compressed(compressed))
}

/// The content of an [`Op::Compressed`]. `None` if it is invalid, too large, or no change of policies.
pub(super) fn expand(compressed: &[u8]) -> Option<Op> {
    let plain = decompress_to_vec_with_limit(compressed, EXPANDED_BYTES_MAX).ok()?;
    postcard::from_bytes(&plain).ok().filter(|op| matches!(op, Op::ChangePolicies(..) | Op::FollowGateway(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::FollowGateway;

    fn change(bytes: usize) -> Op {
        let region = "r".repeat(bytes).into();
        Op::FollowGateway(Box::new(FollowGateway { region, configs: Vec::new(), change: None }))
    }

    #[test]
    fn only_changes_within_the_limits_are_compressed_and_expanded() {
        assert_eq!(compress(change(100), 1_000), Ok(change(100)));
        let Ok(Op::Compressed(bytes)) = compress(change(100_000), 1_000) else { panic!("not compressed") };
        assert_eq!(expand(&bytes), Some(change(100_000)));
        assert_eq!(expand(&bytes[..bytes.len() / 2]), None);
        assert!(compress(change(100_000), 50).unwrap_err().contains("a cluster holds 50;"));
        assert!(compress(change(EXPANDED_BYTES_MAX), usize::MAX).unwrap_err().contains("uncompressed"));
        for op in [Op::Compressed(bytes), change(EXPANDED_BYTES_MAX)] {
            assert!(expand(&compress_to_vec(&postcard::to_stdvec(&op).unwrap(), 0)).is_none());
        }
    }
}
