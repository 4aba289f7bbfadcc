//! The stored format of *anchors*, which pair cluster time with a monotonic clock. The region's Raft node
//! writes them to its data folder, and publishes them to the region's other daemons. Released versions read
//! and write this layout.

use super::{Anchor, Anchors, FormerAnchor};
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};

/// A sentinel for `ahead`, which marks the last list element as not an anchor. That element's `reached` holds
/// how often an operator has set cluster time back.
const SET_BACKS_MARKER: Micros = Micros(i64::MIN);

/// The encoding of `Anchors`: the current anchor, and the former ones.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredAnchors(Anchor, Vec<FormerAnchor>);

impl From<Anchors> for StoredAnchors {
    fn from(Anchors { anchor, mut former, set_backs }: Anchors) -> Self {
        former.extend(
            (set_backs > 0).then_some(FormerAnchor {
                ahead: SET_BACKS_MARKER,
                reached: Micros(set_backs.cast_signed()),
            }),
        );
        Self(anchor, former)
    }
}

impl From<StoredAnchors> for Anchors {
    fn from(StoredAnchors(anchor, mut former): StoredAnchors) -> Self {
        let count = former.pop_if(|last| last.ahead == SET_BACKS_MARKER);
        Self { anchor, former, set_backs: count.map_or(0, |count| count.reached.0.cast_unsigned()) }
    }
}
