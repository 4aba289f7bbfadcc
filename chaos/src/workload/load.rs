//! The description of a stream of requests.

use quorate::quota::customers::Terms;
use quorate::quota::policy::Policy;
use std::time::Duration;

/// A stream of requests for one bucket.
#[derive(Clone, Debug)]
pub struct Load {
    pub policy: String,
    pub domain: String,
    /// Keys and values, in the order of the policy's `match`.
    pub bucket: Vec<(String, String)>,
    /// The terms of the bucket's customer, if it is registered.
    pub terms: Option<Terms>,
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
