//! Keeps operations out of the log that a member of an earlier release could not read.

use super::compression::expand;
use super::entry::{Op, feature_level_of};

impl Op {
    /// The feature level that every member needs to apply this operation, with all policies in it.
    ///
    /// [`Self::feature_level`] does not look into changes with a note, and released logs replay by that.
    #[must_use]
    pub fn level_to_propose(&self) -> u32 {
        let change = match self {
            Self::ChangePolicies(set, _) => Some(set),
            Self::FollowGateway(follow) => follow.change.as_ref().map(|(set, _)| set),
            Self::Compressed(bytes) => {
                return expand(bytes).map_or(self.feature_level(), |op| op.level_to_propose());
            }
            _ => None,
        };
        let policies = change.into_iter().flat_map(|set| &set.policies);
        policies.map(feature_level_of).fold(self.feature_level(), u32::max)
    }
}
