//! Runs the steps of `tests/released/script.yaml` against a cluster of the build under test.

use super::facts::{Facts, Leeway};
use crate::support::client::{Api, Grpc, descriptor, rls_request};
use crate::support::clock::WrongClock;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::binary;
use crate::support::{eventually, hold};
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::RateLimitDescriptor;
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::rate_limit_descriptor::RateLimitOverride;
use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitRequest;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::DescriptorStatus;
use envoy_types::pb::envoy::r#type::v3::RateLimitUnit;
use envoy_types::pb::google::protobuf::{self, UInt64Value, value::Kind};
use quorate_testing::HANG;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tempfile::TempDir;

/// All wall clocks start at 2031-03-12T12:00:00Z, far from the end of any window in the script.
const START_S: i64 = 1_931_083_200;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Script {
    /// Lines for every `region.yaml`.
    settings: String,
    /// What commands find in their folder. The cluster starts with `policies.yaml`.
    files: BTreeMap<String, String>,
    pub leeway: Leeway,
    pub steps: Vec<Step>,
}

/// One call: `http`, `admin`, `grpc` or `run`. The head of the script explains the fields.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Step {
    pub name: String,
    region: usize,
    http: Option<String>,
    admin: Option<String>,
    headers: BTreeMap<String, String>,
    body: Value,
    grpc: Option<GrpcCall>,
    run: Option<String>,
    reads: Reading,
    series: Vec<String>,
    until: BTreeMap<String, Value>,
    pub settles: bool,
    pub status: Option<i64>,
    pub leeway: Leeway,
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(rename_all = "kebab-case")]
enum Reading {
    #[default]
    JsonOrLines,
    Words,
    Yaml,
    Metrics,
    Flags,
    Nothing,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GrpcCall {
    domain: String,
    hits: u32,
    descriptors: Vec<GrpcDescriptor>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GrpcDescriptor {
    entries: Vec<(String, String)>,
    hits: Option<u64>,
    negative: bool,
    limit: Option<(u32, String)>,
}

/// A cluster and the commands of one binary.
pub struct Subject {
    cluster: Cluster,
    binary: PathBuf,
    /// That of the commands.
    clock: WrongClock,
    folder: TempDir,
    started: Instant,
    /// The last permit handle, which `$LEASE` in a body stands for.
    lease: String,
    /// The same for `$RECEIPT`.
    receipt: String,
}

impl Subject {
    pub async fn start(script: &Script) -> Self {
        let started = Instant::now();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let clock = START_S - i64::try_from(now).unwrap();
        let plan = Plan {
            policies: script.files["policies.yaml"].clone(),
            clocks: Some([(clock, clock); 3]),
            env: Plan::patient(),
            ..Plan::default()
        };
        let folder = tempfile::tempdir().unwrap();
        for (name, content) in &script.files {
            std::fs::write(folder.path().join(name), content).unwrap();
        }
        Self {
            cluster: Cluster::start_with(plan, &script.settings).await,
            binary: std::path::absolute(binary()).unwrap(),
            clock: WrongClock::new(folder.path(), clock),
            folder,
            started,
            lease: String::new(),
            receipt: String::new(),
        }
    }

    /// How far the wall clocks have moved.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Makes a step's call, as often as its `until` needs. A request without a lease has charged nothing, so
    /// that is repeated too.
    pub async fn answer(&mut self, step: &Step) -> Facts {
        let facts = eventually(&step.name, HANG, || async {
            let facts = self.call(step).await;
            let is_done = step.until.iter().all(|(path, value)| facts.get(path) == Some(value));
            hold(is_done && !facts.lacks_a_lease(), || facts.to_string()).map(|()| facts)
        })
        .await;
        for (path, last) in [("body.lease", &mut self.lease), ("body.receipt", &mut self.receipt)] {
            if let Some(Value::String(handle)) = facts.get(path) {
                last.clone_from(handle);
            }
        }
        facts
    }

    async fn call(&self, step: &Step) -> Facts {
        let daemon = &self.cluster.daemons[step.region];
        match (&step.http, &step.admin, &step.grpc, &step.run) {
            (Some(request), None, None, None) => self.http(&daemon.api(), request, step).await,
            (None, Some(request), None, None) => self.http(&daemon.admin(), request, step).await,
            (None, None, Some(call), None) => grpc(&daemon.grpc_url(), call).await,
            (None, None, None, Some(command)) if step.reads == Reading::Flags => self.flags(command).await,
            (None, None, None, Some(command)) => self.command(command, step).await,
            _ => panic!("`{}` needs one of http, admin, grpc and run", step.name),
        }
    }

    async fn http(&self, api: &Api, request: &str, step: &Step) -> Facts {
        let (method, path) = request.split_once(' ').expect("a method and a path");
        let body = match &step.body {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            json => json.to_string().replace("$LEASE", &self.lease).replace("$RECEIPT", &self.receipt),
        };
        let kind = step.body.is_object().then_some(("content-type", "application/json"));
        let headers: Vec<_> =
            step.headers.iter().map(|(k, v)| (k.as_str(), v.as_str())).chain(kind).collect();
        let answer = api.request(method.parse().unwrap(), path, &body, &headers).await.expect("an answer");
        let mut facts = step.read("body", &answer.text);
        facts.add("status", &json!(answer.status));
        for (name, value) in &answer.headers {
            facts.add_header(name.as_str(), value.to_str().unwrap());
        }
        facts
    }

    async fn command(&self, command: &str, step: &Step) -> Facts {
        let output = self.run(command, step.region).await;
        let mut facts = step.read("stdout", &String::from_utf8_lossy(&output.stdout));
        facts.add("status", &json!(output.status.code()));
        if output.status.code() == Some(2) {
            facts.add("explains", &json!(!output.stderr.is_empty()));
        }
        facts
    }

    /// The flags of a command and of all commands below it.
    async fn flags(&self, command: &str) -> Facts {
        let (mut facts, mut pending) = (Facts::default(), vec![command.to_owned()]);
        while let Some(command) = pending.pop() {
            let output = self.run(&format!("{command} -h"), 0).await;
            let help = String::from_utf8_lossy(&output.stdout);
            facts.add("status", &json!(output.status.code()));
            facts.add_flags(&command, &help);
            let section = help.lines().skip_while(|line| *line != "Commands:").skip(1);
            let names = section.map_while(|line| line.split_whitespace().next());
            pending.extend(names.filter(|name| *name != "help").map(|name| format!("{command} {name}")));
        }
        facts
    }

    /// Runs `quorate ...` against a region.
    async fn run(&self, command: &str, region: usize) -> Output {
        let daemon = &self.cluster.daemons[region];
        let mut process = tokio::process::Command::new(&self.binary);
        process.args(command.split_whitespace().skip(1)).current_dir(&self.folder).stdin(Stdio::null());
        process.env_clear().env("USER", "operator").kill_on_drop(true);
        self.clock.give_to(process.as_std_mut());
        process.env("QUORATE_ADDR", daemon.api().url()).env("QUORATE_ADMIN", daemon.admin().url());
        tokio::time::timeout(HANG, process.output()).await.expect(command).expect("quorate starts")
    }
}

impl Step {
    fn read(&self, path: &str, text: &str) -> Facts {
        let mut facts = Facts::default();
        match self.reads {
            Reading::JsonOrLines => match serde_json::from_str(text) {
                Ok(json) => facts.add(path, &json),
                Err(_) => facts.add_lines(path, &without_added_columns(text), true),
            },
            Reading::Words => facts.add_lines(path, text, false),
            Reading::Yaml => facts.add(path, &serde_saphyr::from_str(text).unwrap_or_else(|_| json!(text))),
            Reading::Metrics => facts.add_metrics(text, &self.series),
            Reading::Flags | Reading::Nothing => {}
        }
        facts
    }
}

async fn grpc(url: &str, call: &GrpcCall) -> Facts {
    let descriptors = call.descriptors.iter().map(GrpcDescriptor::encode).collect();
    let request = RateLimitRequest { hits_addend: call.hits, ..rls_request(&call.domain, descriptors) };
    let answer = Grpc::connect(url).await.ask(request).await;
    let mut facts = Facts::default();
    facts.add("status", &json!(answer.as_ref().map_or_else(|status| status.code() as i32, |_| 0)));
    let Ok(response) = answer else { return facts };
    let body = json!({
        "overall_code": response.overall_code().as_str_name(),
        "statuses": Vec::from_iter(response.statuses.iter().map(descriptor_status)),
        "request_headers_to_add": response.request_headers_to_add.len(),
        "raw_body": String::from_utf8_lossy(&response.raw_body),
        "has_quota": response.quota.is_some(),
        "dynamic_metadata": response.dynamic_metadata.as_ref().map(metadata),
    });
    facts.add("body", &body);
    for header in &response.response_headers_to_add {
        facts.add_header(&header.key, &(header.value.clone() + &String::from_utf8_lossy(&header.raw_value)));
    }
    facts
}

impl GrpcDescriptor {
    fn encode(&self) -> RateLimitDescriptor {
        let entries: Vec<_> = self.entries.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        let limit = self.limit.as_ref().map(|(requests_per_unit, unit)| RateLimitOverride {
            requests_per_unit: *requests_per_unit,
            unit: RateLimitUnit::from_str_name(unit).expect("a unit").into(),
        });
        let hits_addend = self.hits.map(|value| UInt64Value { value });
        RateLimitDescriptor { limit, hits_addend, is_negative_hits: self.negative, ..descriptor(&entries) }
    }
}

fn descriptor_status(status: &DescriptorStatus) -> Value {
    let limit = status.current_limit.as_ref().map(|limit| {
        json!({ "name": limit.name, "requests_per_unit": limit.requests_per_unit, "unit": limit.unit().as_str_name() })
    });
    json!({
        "code": status.code().as_str_name(),
        "current_limit": limit,
        "limit_remaining": status.limit_remaining,
        "duration_until_reset": status.duration_until_reset.as_ref().map(|duration| duration.seconds),
        "has_quota": status.quota.is_some(),
    })
}

fn metadata(fields: &protobuf::Struct) -> Value {
    let plain = |value: &protobuf::Value| match &value.kind {
        Some(Kind::NumberValue(number)) => json!(number),
        Some(Kind::StringValue(text)) => json!(text),
        Some(Kind::BoolValue(flag)) => json!(flag),
        Some(Kind::StructValue(fields)) => metadata(fields),
        other => json!(format!("{other:?}")),
    };
    fields.fields.iter().map(|(name, value)| (name.clone(), plain(value))).collect()
}

/// Columns at the end of CSV that the last release lacks are no difference, like added fields.
fn without_added_columns(text: &str) -> String {
    let has_them = text.lines().next().is_some_and(|header| header.ends_with(",held,abandoned"));
    let kept = text.lines().filter_map(|line| line.rsplitn(3, ',').last());
    if has_them { Vec::from_iter(kept).join("\n") } else { text.to_owned() }
}
