//! Decides which policies a more specific one *displaces* (switches off), among those that match a
//! descriptor. That depends on the *role* of each: limit, billing limit, meter or shadow.

use crate::policy::Policy;

/// What a policy does for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PolicyRole {
    /// The policy enforces a limit, or lifts one.
    Limit,
    /// The policy enforces a limit that [counts money](Policy::counts_money).
    Billing,
    /// The policy only counts usage.
    Meter,
    /// The policy is a dry run: it counts and reports, but never denies.
    Shadow,
}

impl PolicyRole {
    pub(super) fn of(policy: &Policy) -> Self {
        match policy {
            Policy { shadow: true, .. } => Self::Shadow,
            Policy { meter: Some(_), .. } => Self::Meter,
            _ if policy.counts_money() => Self::Billing,
            _ => Self::Limit,
        }
    }

    pub(super) fn is_enforced(self) -> bool {
        matches!(self, Self::Limit | Self::Billing)
    }

    /// The roles of the less specific policies that a policy with this role switches off. A shadow (dry-run)
    /// policy is switched off wherever an enforced limit would be.
    pub(super) fn displaces(self) -> Roles {
        match self {
            Self::Limit => Roles::NONE.with(Self::Limit).with(Self::Shadow),
            Self::Billing => Self::Limit.displaces().with(Self::Billing),
            Self::Meter => Roles::NONE.with(Self::Meter),
            Self::Shadow => Roles::NONE,
        }
    }
}

/// A set of roles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Roles(u8);

impl Roles {
    pub(super) const NONE: Self = Self(0);

    pub(super) const fn with(self, role: PolicyRole) -> Self {
        let bit = match role {
            PolicyRole::Limit => 1,
            PolicyRole::Billing => 2,
            PolicyRole::Meter => 4,
            PolicyRole::Shadow => 8,
        };
        Self(self.0 | bit)
    }

    pub(super) const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub(super) fn has(self, role: PolicyRole) -> bool {
        self.with(role) == self
    }
}
