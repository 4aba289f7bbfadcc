//! The fuzzing entry points, one for each parser of untrusted input. See `docs/design/testing.md`.
//!
//! The targets in `fuzz/` call them, and so do the tests that replay the corpus. The daemon does not include
//! this module.
#![allow(clippy::panic, reason = "a fuzz target reports a finding by panicking")]

use quorate_config as config;
use quorate_limiter::Decide;
use quorate_limiter::Funds;
use quorate_limiter::calls::{Answer, Call, CallError};
use quorate_quota::amount::{Rate, Tokens};
use quorate_quota::customers::{Catalogue, CustomerTerms};
use quorate_quota::matching::{Matcher, Request};
use quorate_quota::policy::{Policy, RegionName};
use quorate_quota::verdict::Verdict;
use quorate_server::{grpc, http};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::{Arc, LazyLock};

pub use quorate_raft::fuzz::{log, peer, snapshot};

const POLICIES: &str = include_str!("../config/policies.yaml");

/// Parses a policy file. Accepted policies must survive printing and parsing unchanged.
pub fn policies(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let read = |text: &str| config::policies::parse(Path::new("policies.yaml"), text, Some(&regions()));
    let Ok(policies) = read(text) else { return };
    let written = config::print::policies(&policies);
    match read(&written) {
        Ok(reparsed) => assert_eq!(reparsed, policies, "written as:\n{written}"),
        Err(errors) => panic!("{errors}\nwritten as:\n{written}"),
    }
}

/// Fuzzes the index of URL routes, taking each line of the input both as a route and as a path. The index
/// must find exactly the routes that accept a path, either as written or in its `loose_path` form.
pub fn routes(data: &[u8]) {
    use quorate_quota::matching::Subject;
    use quorate_quota::policy::{Clause, Condition, Pattern, Route, Scope, loose_path};
    let text = String::from_utf8_lossy(data);
    let lines = Vec::from_iter(text.lines().take(20));
    let routes = Vec::from_iter(lines.iter().filter_map(|line| line.parse::<Route>().ok()));
    let only = |route: &Route| {
        let only = vec![Condition(vec![Clause {
            key: "path".into(),
            patterns: vec![Pattern::Route(route.clone())],
        }])];
        let scope = Some(Arc::new(Scope { only, ..Scope::default() }));
        Some(Policy { scope, ..Policy::clone(EXAMPLES.0.first()?) })
    };
    let policies = Vec::from_iter(routes.iter().filter_map(only));
    let matcher = Matcher::new((0..).zip(&policies));
    assert!(routes.iter().all(|route| route.accepts(&route.example())));
    for path in lines.iter().map(|line| (*line).to_owned()).chain(routes.iter().map(Route::example)) {
        let subject = Subject::Attributes(&[("tenant", "7"), ("path", &path)]);
        let matched = matcher.charges(&Request { domain: "api", subject, cost: 1 }).unwrap_or_default();
        let mut found = Vec::from_iter(matched.charges.iter().filter_map(|charge| charge.policy()));
        found.sort_unstable();
        let accepts = |route: &Route| {
            route.accepts(&path) || loose_path(&path).is_some_and(|loose| route.loosened().accepts(&loose))
        };
        let expected = (0..).zip(&routes).filter(|(_, route)| accepts(route)).map(|(id, _)| id);
        assert_eq!(found, Vec::<u32>::from_iter(expected), "{path}");
    }
}

/// Parses a region file.
pub fn region(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let _ = config::region::parse(Path::new("region.yaml"), text, &[]);
}

/// Handles a body of `POST /v1/check`.
pub fn http(data: &[u8]) {
    let status = futures::executor::block_on(http::fuzz(data, &StubLimiter)).status().as_u16();
    assert!([200, 400, 429].contains(&status), "{status}");
}

/// Feeds the data to each parser for envoyproxy/ratelimit's inputs: a configuration file, an xDS resource,
/// environment variables and a body of `/json`. Also parses it as a defaults file.
pub fn ratelimit(data: &[u8]) {
    use config::envoy_ratelimit::{Defaults, from_files, from_resources};
    use envoy_types::pb::google::protobuf::Any;
    let type_url = "type.googleapis.com/ratelimit.config.ratelimit.v3.RateLimitConfig".to_owned();
    let text = String::from_utf8_lossy(data);
    let inputs = [
        from_files(&[("f".into(), text.to_string())]),
        from_resources(&[Any { type_url, value: data.to_vec() }]),
    ];
    for followed in inputs.into_iter().flatten() {
        assert!(followed.policies.is_sorted_by(|a, b| a.name < b.name), "names are unique");
        let _ = Matcher::new((0..).zip(&followed.policies));
    }
    let _ = Defaults::parse(Path::new("defaults.yaml"), &text, None);
    let variables =
        text.lines().filter_map(|line| line.split_once('=')).map(|(name, value)| (name.into(), value.into()));
    let loaded = config::ratelimit_env::load(None, &variables.collect::<Vec<_>>());
    let Some(options) = loaded.ok().and_then(|(config, _)| config.ratelimit) else { return };
    let ready = tokio::sync::watch::channel(true).1;
    let dialect = quorate_server::ratelimit::Dialect::new(options, ready, Arc::default(), Arc::default());
    let _ =
        futures::executor::block_on(quorate_server::ratelimit::json::decide(&dialect, &StubLimiter, data));
}

/// Reads a file of customers. Accepted limits must survive printing and parsing unchanged.
pub fn customers(data: &[u8]) {
    use config::customers::{patched, to_json};
    let catalogue = Catalogue::of(EXAMPLES.0.iter().map(|policy| &**policy));
    let read = |row: &Value| patched(("name", None), CustomerTerms::default(), row, &catalogue);
    for row in crate::cli::customers::parse_rows_for_fuzzing(data) {
        let Ok(terms) = read(&serde_json::from_str(&row).unwrap_or_default()) else { continue };
        let limits: Value = terms.limits.iter().map(|(policy, own)| (&**policy, to_json(*own))).collect();
        assert_eq!(read(&json!({ "limits": limits })).map(|again| again.limits), Ok(terms.limits));
    }
}

/// Handles a length-prefixed `ShouldRateLimit` message.
pub fn grpc(data: &[u8]) {
    let _ = futures::executor::block_on(grpc::fuzz(data, &StubLimiter));
}

/// Masks `:authority` in HTTP/2 frames. The result must not depend on how the bytes arrive.
pub fn authority(data: &[u8]) {
    use quorate_server::authority::read_all;
    let whole = read_all(data, data.len() + 100);
    assert!([1, 10, 37].into_iter().all(|step| read_all(data, step) == whole));
}

fn regions() -> Vec<RegionName> {
    ["ap-south", "eu-west", "us-east"].map(Into::into).to_vec()
}

/// Parses an example policy file.
fn examples(text: &str) -> Vec<Policy> {
    config::policies::parse(Path::new("policies.yaml"), text, Some(&regions())).unwrap_or_default()
}

/// Matches requests against the example policies, and admits or denies by the bucket id alone.
#[derive(Clone)]
struct StubLimiter;

static EXAMPLES: LazyLock<(Vec<Arc<Policy>>, Matcher)> = LazyLock::new(|| {
    let policies: Vec<_> = examples(POLICIES).into_iter().map(Arc::new).collect();
    let matcher = Matcher::new((0..).zip(policies.iter().map(|policy| &**policy)));
    (policies, matcher)
});

impl Decide for StubLimiter {
    async fn call(&self, request: &Request<'_>, _: Call<'_>) -> Result<Answer, CallError> {
        let (policies, matcher) = &*EXAMPLES;
        let matched = matcher.charges(request)?;
        let judge = |charge: &quorate_quota::matching::MatchedCharge| {
            let policy = policies.get(usize::try_from(charge.policy()?).ok()?)?;
            let fits = charge.bucket.0[0] < 200;
            let funds = Funds::of_bucket(Tokens::whole(41), Rate::per_second(1), Tokens::whole(50));
            Some(funds.verdict((&**policy).into(), charge.descriptor, charge.cost, fits))
        };
        let limits = matched.charges.iter().filter_map(judge).collect();
        let descriptors = request.descriptors();
        Ok(Verdict::new(limits, descriptors, true).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    /// A fuzz target's name and entry point.
    type Target = (&'static str, fn(&[u8]));

    const TARGETS: [Target; 11] = [
        ("policies", policies),
        ("routes", routes),
        ("region", region),
        ("http", http),
        ("ratelimit", ratelimit),
        ("customers", customers),
        ("grpc", grpc),
        ("authority", authority),
        ("peer", peer),
        ("log", log),
        ("snapshot", snapshot),
    ];

    /// Replays the seeds and the fuzzer's findings. After a panic, the last line of output names the file.
    #[test]
    fn the_corpus_causes_no_panic() {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
        for (name, target) in TARGETS {
            let files =
                std::fs::read_dir(corpus.join(name)).unwrap_or_else(|e| panic!("corpus of {name}: {e}"));
            let mut count = 0;
            for file in files {
                let path = file.unwrap().path();
                println!("{}", path.display());
                target(&std::fs::read(&path).unwrap());
                count += 1;
            }
            assert!(count >= 5, "{name}: {count} files");
        }
    }

    /// A substitute for a fuzzer: runs seeded mutations of the corpus. Each target gets 300 inputs, or
    /// `FUZZ_INPUTS` if that is set.
    #[test]
    fn mutations_of_the_corpus_cause_no_panic() {
        let inputs: u64 = std::env::var("FUZZ_INPUTS").map_or(300, |inputs| inputs.parse().unwrap());
        for (name, target) in TARGETS {
            let mut rng = StdRng::seed_from_u64(7);
            let corpus = corpus(name);
            for _ in 0..inputs {
                let data = mutated(&corpus, &mut rng);
                if let Err(panic) = std::panic::catch_unwind(|| target(&data)) {
                    eprintln!(
                        "{name}: {}",
                        data.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
                    );
                    std::panic::resume_unwind(panic);
                }
            }
        }
    }

    fn corpus(name: &str) -> Vec<Vec<u8>> {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(name);
        let mut paths: Vec<_> = std::fs::read_dir(folder).unwrap().map(|file| file.unwrap().path()).collect();
        paths.sort();
        paths.iter().map(|path| std::fs::read(path).unwrap()).collect()
    }

    fn mutated(corpus: &[Vec<u8>], rng: &mut StdRng) -> Vec<u8> {
        let mut data = corpus[rng.random_range(0..corpus.len())].clone();
        for _ in 0..rng.random_range(1..6) {
            let at = rng.random_range(0..=data.len());
            let until = (at + rng.random_range(0..9)).min(data.len());
            match rng.random_range(0..6) {
                0 if at < data.len() => data[at] = rng.random(),
                1 if at < data.len() => data[at] ^= 1 << rng.random_range(0..8),
                2 => drop(data.drain(at..until)),
                3 => drop(
                    data.splice(at..at, [[0, 1, 0x7f, 0x80, 0xff, rng.random()][rng.random_range(0..6)]]),
                ),
                4 => {
                    let piece = data[at..until].to_vec();
                    data.splice(at..at, piece);
                }
                _ => {
                    let other = &corpus[rng.random_range(0..corpus.len())];
                    let from = rng.random_range(0..=other.len());
                    data.truncate(at);
                    data.extend_from_slice(&other[from..]);
                }
            }
        }
        data
    }

    #[test]
    fn a_valid_request_reaches_the_example_policies() {
        assert_eq!(EXAMPLES.0.len(), 15);
        let good = br#"{"domain":"api","attributes":{"tenant":"7"}}"#;
        let answer = futures::executor::block_on(http::fuzz(good, &StubLimiter));
        assert!([200, 429].contains(&answer.status().as_u16()));
    }
}
