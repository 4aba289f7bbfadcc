//! Handles a request as the HTTP listener would, but without a connection. `quorate test` calls this.

use super::forward_auth;
use super::request::{DecisionBody, parse};
use crate::problem::Problem;
use http::HeaderMap;
use quorate_config::ForwardAuth;
use quorate_limiter::Decide;
use quorate_limiter::calls::{Answer, Call, Operation};
use quorate_quota::matching::{Audience, PolicyReason};
use std::net::IpAddr;

/// A request in the form in which the HTTP listener would receive it.
#[derive(Clone, Copy, Debug)]
pub enum OfflineRequest<'a> {
    /// The JSON body of a check, a usage report or an acquisition of concurrency permits.
    Body(Operation, &'a [u8]),
    /// A forward-auth request: the endpoint's configuration, the proxy's headers, and the proxy's address.
    Forwarded(&'a ForwardAuth, &'a HeaderMap, IpAddr),
}

impl OfflineRequest<'_> {
    /// Decides the request.
    ///
    /// # Errors
    /// The request is invalid, so the listener would answer with this error.
    pub async fn decide(self, decide: &impl Decide) -> Result<Answer, Problem> {
        match self {
            Self::Body(operation, body) => {
                parse::<DecisionBody<'_>>(body)?.decide(decide, operation, Call::CHECK.receipt).await
            }
            Self::Forwarded(config, headers, peer) => {
                let attributes = forward_auth::attributes(config, headers, peer)?;
                let entries = forward_auth::entries(&attributes);
                decide
                    .call(&forward_auth::request(config, &entries), Call::CHECK)
                    .await
                    .map_err(forward_auth::refused)
            }
        }
    }

    /// Why each policy applies to the request, or why not.
    ///
    /// # Errors
    /// The request is invalid, so the listener would answer with this error.
    pub fn explain(self, decide: &impl Decide) -> Result<Vec<PolicyReason>, Problem> {
        match self {
            Self::Body(_, body) => parse::<DecisionBody<'_>>(body)?.explain(decide, Audience::Operator),
            Self::Forwarded(config, headers, peer) => {
                let attributes = forward_auth::attributes(config, headers, peer)?;
                let entries = forward_auth::entries(&attributes);
                decide
                    .explain(&forward_auth::request(config, &entries), Audience::Operator)
                    .map_err(forward_auth::refused)
            }
        }
    }
}
