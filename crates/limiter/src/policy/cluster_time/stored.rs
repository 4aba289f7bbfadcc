//! The stored format of anchors, in a member's folder and in what it publishes to replicas. Released versions
//! read and write this layout.

use super::{Anchor, Anchors, FormerAnchor};
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};

/// A sentinel for `ahead`. A last former anchor with this value is no anchor: its `reached` holds the count
/// of set-backs.
const SET_BACKS_MARKER: Micros = Micros(i64::MIN);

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
