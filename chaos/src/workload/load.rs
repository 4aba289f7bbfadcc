//! The description of a stream of requests.

use quorate_quota::customers::CustomerTerms;
use quorate_quota::policy::Policy;
use std::time::Duration;

/// A stream of requests for one bucket.
#[derive(Clone, Debug)]
pub struct Load {
    pub policy: String,
    pub domain: String,
    /// Keys and values, in the order of the policy's `match`.
    pub bucket: Vec<(String, String)>,
    /// The registered customers among the bucket's values.
    pub customers: Vec<(String, CustomerTerms)>,
    /// By policy, the tokens that its quotas had spent before the run.
    pub spent: Vec<(String, i64)>,
    /// By region.
    pub pace: Vec<Pace>,
    /// Tokens per request.
    pub cost: u32,
    /// When the load begins, relative to the start of the run.
    pub from: Duration,
    pub to: Duration,
    pub transport: Transport,
}

impl Load {
    /// The customer that the bucket names under this policy.
    #[must_use]
    pub fn customer(&self, policy: &Policy) -> Option<&str> {
        self.bucket
            .iter()
            .find(|(key, _)| Some(key.as_str()) == policy.customer_key())
            .map(|(_, name)| name.as_str())
    }

    /// The terms of that customer, if it is registered.
    #[must_use]
    pub fn terms_under(&self, policy: &Policy) -> Option<&CustomerTerms> {
        let customer = self.customer(policy)?;
        self.customers.iter().find(|(name, _)| name == customer).map(|(_, terms)| terms)
    }

    /// A load of one such request, in this region and at this time.
    #[must_use]
    pub fn only_once(&self, region: usize, at: Duration) -> Self {
        let pace = (0..self.pace.len()).map(|other| if other == region { Pace::Once } else { Pace::Open(0) });
        Self { pace: pace.collect(), from: at, to: at, ..self.clone() }
    }

    /// Whether it is the only request of a tenant.
    #[must_use]
    pub fn is_newcomer(&self) -> bool {
        self.pace.contains(&Pace::Once)
    }

    /// The bucket's name in reports: `tenant-requests tenant=42`.
    #[must_use]
    pub fn limit_name(&self) -> String {
        let keys: Vec<String> = self.bucket.iter().map(|(k, v)| format!("{k}={v}")).collect();
        format!("{} {}", self.policy, keys.join(","))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Open loop: this many requests per second, answered or not.
    Open(u32),
    /// Closed loop: this many callers, each with one request at a time.
    Closed(u32),
    /// Open loop, with this mean time between two requests.
    Every(Duration),
    /// One request, when the load begins.
    Once,
}

impl Pace {
    #[must_use]
    pub fn is_zero(self) -> bool {
        matches!(self, Self::Open(0) | Self::Closed(0))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// `POST /v1/check`
    Http,
    /// Envoy's `ShouldRateLimit`
    Grpc,
    /// Either, chosen at random for each request.
    Both,
}
