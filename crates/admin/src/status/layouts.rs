//! Describes for operators the pending *layout changes*: changes of a quota's mode, reserve or weights, which
//! take effect only in a later window.

use crate::Admin;
use quorate_pool::LayoutChange;
use quorate_server::state::LayoutChangeState;

/// The most pending layout changes that `/v1/state` lists.
const SHOWN: usize = 20;

pub fn layout_changes(admin: &Admin) -> Vec<LayoutChangeState> {
    let Some(now) = admin.core().time().now() else { return Vec::new() };
    let all = admin.raft().pool().read().layout_changes(now);
    all.into_iter().take(SHOWN).map(describe).collect()
}

pub fn describe(change: LayoutChange) -> LayoutChangeState {
    LayoutChangeState {
        policy: change.policy.to_string(),
        mode: change.mode.name().into(),
        from_ms: u64::try_from(change.from.ceil_millis()).unwrap_or(0),
        waits_for: change.awaited.iter().map(ToString::to_string).collect(),
    }
}
