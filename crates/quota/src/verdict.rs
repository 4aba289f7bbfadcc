//! The answer to a request: a verdict per limit, an overall verdict, and the header fields that report it.

mod explanation;
mod headers;
mod per_limit;
mod reported;

pub use explanation::Explanation;
pub use headers::{Header, HeaderChoice, HeaderFamilies, HeaderFields, ResetFormat};
pub use per_limit::{LimitVerdict, Payment, RETRY_HINT, Reason};
pub use reported::{ReportedLimit, ReportedQuota};

use std::sync::Arc;

/// The answer to a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// True if the request may proceed. A denied request pays only the costs that are charged regardless, as
    /// with `charge: always`.
    pub allowed: bool,
    /// One for each limit that matched.
    pub limits: Vec<LimitVerdict>,
    /// One for each descriptor of the request, in order (attributes count as one).
    pub descriptors: Vec<DescriptorVerdict>,
    /// True if the region has no policies yet, so it cannot even tell whether one matches.
    pub undecided: bool,
    /// True if the store gave no answer, but may have charged the request.
    pub is_uncertain: bool,
    /// True if the store has failed, and the daemon will charge the request when the store is back.
    pub is_deferred: bool,
    /// Set if a policy with `explain` has denied the request.
    pub explanation: Option<Box<Explanation>>,
}

/// The verdict for one descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DescriptorVerdict {
    /// True if all of the descriptor's limits allow the request.
    pub allowed: bool,
    /// The index of the most restrictive limit in [`Verdict::limits`], or `None` if no policy matched.
    pub limit: Option<usize>,
}

/// The overall outcome of a request, which maps to an HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Status {
    Allowed,
    OverLimit,
    /// Every denial is due to an unavailable store or missing policies. Callers must not mistake an outage
    /// for an exhausted quota.
    Unavailable,
}

impl Status {
    /// The HTTP status code.
    #[must_use]
    pub const fn code(self) -> u16 {
        match self {
            Self::Allowed => 200,
            Self::OverLimit => 429,
            Self::Unavailable => 503,
        }
    }
}

impl Verdict {
    /// Combines the verdicts of all limits for a request with `descriptors` descriptors (attributes count as
    /// one).
    ///
    /// `allow_unmatched` decides descriptors that no limit matched. A limit with an out-of-range descriptor
    /// index still counts for the whole request. An exempting limit decides every descriptor.
    #[must_use]
    pub fn new(limits: Vec<LimitVerdict>, descriptors: usize, allow_unmatched: bool) -> Self {
        let exempt = limits.iter().position(|limit| limit.exempt);
        let allow_unmatched = allow_unmatched || exempt.is_some();
        let mut per_descriptor =
            vec![DescriptorVerdict { allowed: allow_unmatched, limit: exempt }; descriptors];
        let mut allowed = true;
        for (index, limit) in limits.iter().enumerate() {
            allowed &= limit.allowed;
            let Some(descriptor) = per_descriptor.get_mut(limit.descriptor) else { continue };
            let binding = descriptor.limit.and_then(|i| limits.get(i));
            descriptor.allowed = binding.is_none_or(|_| descriptor.allowed) && limit.allowed;
            if binding.is_none_or(|binding| limit.binds_more_than(binding)) {
                descriptor.limit = Some(index);
            }
        }
        allowed &= per_descriptor.iter().all(|d| d.allowed);
        Self {
            allowed,
            limits,
            descriptors: per_descriptor,
            undecided: false,
            is_uncertain: false,
            is_deferred: false,
            explanation: None,
        }
    }

    /// The verdict of a region with no policies yet, because it just started or its cluster is not founded.
    /// Allowing these requests would lift every limit on each restart.
    #[must_use]
    pub fn undecided(descriptors: usize) -> Self {
        let descriptors = vec![DescriptorVerdict { allowed: false, limit: None }; descriptors];
        Self {
            allowed: false,
            limits: Vec::new(),
            descriptors,
            undecided: true,
            is_uncertain: false,
            is_deferred: false,
            explanation: None,
        }
    }

    #[must_use]
    pub fn status(&self) -> Status {
        if self.allowed {
            return Status::Allowed;
        }
        if self.undecided {
            return Status::Unavailable;
        }
        let mut denials = self.limits.iter().filter(|l| !l.allowed).peekable();
        let unmatched = self.descriptors.iter().any(|d| d.limit.is_none() && !d.allowed);
        if denials.peek().is_some() && denials.all(LimitVerdict::is_undecided) && !unmatched {
            Status::Unavailable
        } else {
            Status::OverLimit
        }
    }

    /// The name of the fault in the rate limiter itself that caused this denial. `None` if the request is
    /// allowed, or if anything other than a fault also denies it.
    #[must_use]
    pub fn fault(&self) -> Option<&'static str> {
        if self.allowed || self.undecided {
            return self.undecided.then_some("no_policies");
        }
        let is_unmatched = self.descriptors.iter().any(|of| of.limit.is_none() && !of.allowed);
        let is_ours =
            !is_unmatched && self.limits.iter().all(|limit| limit.allowed || limit.reason.is_fault());
        self.binding().filter(|_| is_ours).map(|limit| limit.reason.name())
    }

    /// The names of the shadow (dry-run) policies that would have denied the request, each once.
    #[must_use]
    pub fn would_deny(&self) -> Vec<&str> {
        let mut policies = Vec::new();
        for limit in self.limits.iter().filter(|limit| limit.reason == Reason::Shadow) {
            if !policies.contains(&&*limit.policy) {
                policies.push(&*limit.policy);
            }
        }
        policies
    }

    /// The most restrictive limit: the denial with the longest retry time, or else the limit with the fewest
    /// tokens remaining.
    #[must_use]
    pub fn binding(&self) -> Option<&LimitVerdict> {
        // With `quota_mode` a request may pass although one of its limits is exhausted.
        let mut limits = self.limits.iter().filter(|limit| limit.allowed || !self.allowed);
        let first = limits.next()?;
        Some(limits.fold(first, |most, next| if next.binds_more_than(most) { next } else { most }))
    }

    /// The header fields for the response, or `None` if no policy with a limit matched.
    #[must_use]
    pub fn header_fields(&self) -> Option<HeaderFields> {
        self.binding().filter(|l| !l.unlimited).map(HeaderFields::new)
    }

    /// The most restrictive limit of one `policy`, which several descriptors may match.
    fn tightest_of(&self, policy: &Arc<str>) -> Option<&LimitVerdict> {
        let named = self.limits.iter().enumerate().filter(|(_, limit)| limit.policy == *policy);
        let limits =
            named.filter_map(|(at, _)| self.limit_to_report_for(at)).filter(|limit| !limit.unlimited);
        limits.reduce(|most, next| if next.binds_more_than(most) { next } else { most })
    }

    /// The limit to report in place of the one at the index `at`. A used-up quota whose prepaid credit is
    /// paying is replaced by that credit. A credit that is not paying is replaced by its tightest quota.
    fn limit_to_report_for(&self, at: usize) -> Option<&LimitVerdict> {
        let (before, rest) = self.limits.split_at_checked(at)?;
        let is_credit = |limit: &LimitVerdict| limit.payment.map(|payment| payment.is_credit);
        match rest.first()?.payment {
            Some(Payment { is_in_use: false, is_credit: true, .. }) => {
                let quotas = before.iter().rev().take_while(|limit| is_credit(limit) == Some(false));
                quotas.reduce(|most, next| if next.binds_more_than(most) { next } else { most })
            }
            Some(Payment { is_in_use: false, .. }) => {
                rest.iter().find(|limit| is_credit(limit) == Some(true))
            }
            _ => rest.first(),
        }
    }
}
