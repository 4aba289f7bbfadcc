//! Runs the steps of one test of `quorate test`, until one fails.

use super::judge;
use super::region::Region;
use quorate_config::Position;
use quorate_config::policy_tests::{Action, Ask, Request, Step, Test, TestFile};
use quorate_limiter::Decide as _;
use quorate_limiter::calls::Operation;
use quorate_server::http::offline::OfflineRequest;
use serde::Serialize;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// The failed step that has ended a test.
#[derive(Debug, Default, Serialize)]
pub(super) struct Failure {
    pub(super) line: u64,
    pub(super) problem: String,
    /// For each policy of the request's domain, why it applied or did not.
    pub(super) policies: Vec<String>,
}

impl From<String> for Failure {
    fn from(problem: String) -> Self {
        Self { problem, ..Self::default() }
    }
}

struct Run<'a> {
    file: &'a TestFile,
    region: Region<'a>,
    /// The handles of the permits (concurrency slots) that the test has acquired and not released, the oldest
    /// first.
    permits: VecDeque<String>,
    tested_policies: &'a mut BTreeSet<Arc<str>>,
}

/// Runs one test. Adds each policy that applies to one of its requests to `tested_policies`.
pub(super) async fn run(
    file: &TestFile,
    test: &Test,
    tested_policies: &mut BTreeSet<Arc<str>>,
) -> Result<(), Failure> {
    let mut run =
        Run { file, region: Region::new(file, test.start), permits: VecDeque::new(), tested_policies };
    let setup = test.setup.iter().map(|step| (step, false));
    for (Step { position, action }, has_begun) in setup.chain(test.steps.iter().map(|step| (step, true))) {
        let line = if let Position::At { line, .. } = position { *line } else { 0 };
        run.take(action, has_begun).await.map_err(|failure| Failure { line, ..failure })?;
    }
    Ok(())
}

impl Run<'_> {
    async fn take(&mut self, action: &Action, has_begun: bool) -> Result<(), Failure> {
        match action {
            Action::Ask(ask) => self.ask(ask).await?,
            Action::Wait(time) => self.region.wait(*time).await,
            Action::Customer { name, fields } => self.region.set_customer(name, fields, has_begun)?,
            Action::TopUp { customer, policy, tokens } => self.region.top_up(customer, policy, *tokens)?,
            Action::Release(count) => {
                for _ in 0..*count {
                    let handle = self
                        .permits
                        .pop_front()
                        .ok_or_else(|| "no acquisition is left to release".to_owned())?;
                    self.region.limiter.release(&handle).await.map_err(|error| error.to_string())?;
                }
            }
        }
        Ok(())
    }

    async fn ask(&mut self, Ask { request, times, every, expected }: &Ask) -> Result<(), Failure> {
        let asked = match (request, &self.file.forward_auth) {
            (Request::Check(body), _) => OfflineRequest::Body(Operation::Check, body.as_bytes()),
            (Request::Report(body), _) => OfflineRequest::Body(Operation::Report, body.as_bytes()),
            (Request::Acquire(body), _) => OfflineRequest::Body(Operation::Acquire, body.as_bytes()),
            (Request::Forwarded(headers, client), Some(config)) => {
                OfflineRequest::Forwarded(config, headers, *client)
            }
            (Request::Forwarded(..), None) => return Err("the file has no `forward_auth`".to_owned().into()),
        };
        for number in 1..=*times {
            let answer = asked.decide(&self.region.limiter).await;
            let answer = answer.map_err(|problem| format!("the request is refused: {}", problem.detail()))?;
            let verdict = &answer.verdict;
            self.tested_policies.extend(verdict.limits.iter().map(|limit| Arc::clone(&limit.policy)));
            self.permits.extend(answer.permits.as_ref().map(|handle| handle.token.clone()));
            if let Some(problem) =
                judge::first_mismatch(&self.file.policies, expected, verdict, number == *times)
            {
                let which =
                    if *times > 1 { format!("request {number} of {times}") } else { "the request".into() };
                let reasons = asked.explain(&self.region.limiter).unwrap_or_default();
                let policies = judge::lines(&reasons, verdict);
                return Err(Failure {
                    problem: format!("{which} {problem}"),
                    policies,
                    ..Failure::default()
                });
            }
            if number < *times {
                self.region.wait(*every).await;
            }
        }
        Ok(())
    }
}
