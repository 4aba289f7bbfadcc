//! Divides the process's file descriptors between callers and everything else.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The file descriptors kept for peers, the admin API, Redis, the Raft log and the listeners. If callers took
/// every descriptor, the region could not reach its peers.
const RESERVED_FILES: u64 = 256;
/// The soft limit on open files to ask for if there is no hard limit: the `OPEN_MAX` of macOS. That system
/// refuses an unlimited soft limit, and starts at 256.
const FILES_WITHOUT_HARD_LIMIT: u64 = 10_240;

/// The most connections per listener that the descriptor limit allows. First raises the soft limit to the
/// hard limit, since the usual 1,024 only protects programs that call `select`.
pub fn connections_max(listeners: u64) -> usize {
    let limit = getrlimit(Resource::Nofile);
    let raised = raised(limit);
    let in_force = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => raised,
        Err(error) => {
            quorate_logging::warn!(%error, "cannot raise the limit of open files");
            limit
        }
    };
    per_listener(in_force.current, listeners)
}

fn raised(limit: Rlimit) -> Rlimit {
    let without_hard_limit = || limit.current.map(|current| current.max(FILES_WITHOUT_HARD_LIMIT));
    Rlimit { current: limit.maximum.or_else(without_hard_limit), ..limit }
}

/// The connections that each listener may have, out of `files` descriptors. `files` is `None` if there is no
/// limit.
fn per_listener(files: Option<u64>, listeners: u64) -> usize {
    let Some(files) = files else { return usize::MAX };
    let callers = files.saturating_sub(RESERVED_FILES).max(files / 2) / listeners.max(1);
    usize::try_from(callers).unwrap_or(usize::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_soft_limit_becomes_one_that_the_system_takes() {
        let soft = |current, maximum| raised(Rlimit { current, maximum }).current;
        assert_eq!(soft(Some(1_024), Some(524_288)), Some(524_288));
        assert_eq!(soft(Some(256), None), Some(10_240));
        assert_eq!(soft(Some(65_536), None), Some(65_536));
        assert_eq!(soft(None, None), None);
    }

    #[test]
    fn callers_cannot_take_every_descriptor() {
        assert_eq!(per_listener(None, 2), usize::MAX);
        assert_eq!(per_listener(Some(1_024), 2), 384);
        assert_eq!(per_listener(Some(20_000), 2), 9_872);
        assert_eq!(per_listener(Some(100), 2), 25, "callers get half of a low limit");
        assert_eq!(per_listener(Some(1), 2), 1);
    }
}
