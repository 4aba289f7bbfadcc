//! Tests that the JSON Schemas agree with the parsers on valid and invalid files.

use boon::{Compiler, Schemas};
use quorate::cli::schema::File;
use quorate_config::{policies, policy_tests, region};
use serde_json::Value;
use std::path::{Path, PathBuf};

/// Files whose errors no schema can express: duplicates, dependencies between values, and invalid YAML.
const BEYOND_SCHEMA: &[&str] = &[
    "policies-key-twice.yaml",
    "policies-not-yaml.yaml",
    "policies-replaces-in-a-circle.yaml",
    "policies-replaces.yaml",
    "policies-twice.yaml",
    "policies-weights.yaml",
    "region-admin-open.yaml",
    "region-environment.yaml",
    "region-not-a-member.yaml",
    "region-not-yaml.yaml",
    "region-peers-off-loopback.yaml",
    "region-peers-without-tls.yaml",
    "region-redis-placement.yaml",
    "region-same-port.yaml",
    "region-secrets-are-not-shown.yaml",
    "region-two-documents.yaml",
];

fn json(text: &str) -> Option<Value> {
    serde_saphyr::from_str(text).ok()
}

/// The schema's validation error for `file`, if any.
fn schema_error(kind: File, file: &Value) -> Option<String> {
    let mut compiler = Compiler::new();
    let schema: Value = serde_json::from_str(kind.schema()).expect("JSON");
    compiler.add_resource("schema.json", schema).expect("a resource");
    let mut schemas = Schemas::new();
    let compiled = compiler.compile("schema.json", &mut schemas).expect("a schema");
    schemas.validate(file, compiled).err().map(|error| error.to_string())
}

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

fn in_folder(folder: &str, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(repository(folder)).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<PathBuf> =
        entries.filter(|path| path.extension().is_some_and(|e| e == extension)).collect();
    files.sort();
    files
}

#[test]
fn schemas_accept_every_example() {
    let examples = [
        (File::Region, "config/region.yaml"),
        (File::Policies, "config/policies.yaml"),
        (File::Tests, "config/policies.test.yaml"),
    ];
    for (kind, name) in examples {
        let file = json(&read(&repository(name))).unwrap();
        assert_eq!(schema_error(kind, &file), None, "{name}");
    }
    for path in in_folder("tests/config/policy_tests", "yaml") {
        let file = json(&read(&path)).unwrap();
        assert_eq!(schema_error(File::Tests, &file), None, "{}", path.display());
        let policies = serde_json::json!({ "policies": file["policies"] });
        assert_eq!(schema_error(File::Policies, &policies), None, "{}", path.display());
    }
    for path in in_folder("tests/config/envoy_ratelimit", "out") {
        let file = json(&read(&path)).unwrap();
        assert_eq!(schema_error(File::Policies, &file), None, "{}", path.display());
    }
    let all_keys = "region: a\nlisten: { http: '[::]:0', peer: '127.0.0.1:1' }\nstore: { embedded: }\n\
        cluster: { name: c, rtt_max: 1s, regions: { a: 'http://127.0.0.1:1' } }\nadmin_token: 0123456789abcdefg\n\
        redact: [api_key]\ntelemetry: { otlp: 'http://127.0.0.1:4317', log: json }\nforward_auth:\n  domain: web\n  \
        trusted_proxies: 2\n  attributes: { a: 'header: x-a', b: 'cookie:b', c: 'query:c', d: client-ip, e: method, f: host, g: path, h: client-ip/56, i: client-ip/128 }\n";
    region::parse(Path::new("r"), all_keys, &[]).unwrap();
    assert_eq!(schema_error(File::Region, &json(all_keys).unwrap()), None);
}

#[test]
fn schemas_reject_invalid_files() {
    let mut accepted = Vec::new();
    for path in in_folder("tests/config/wrong", "yaml") {
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        let kind = if name.starts_with("region") { File::Region } else { File::Policies };
        let refused = json(&read(&path)).is_none_or(|file| schema_error(kind, &file).is_some());
        if !refused && !BEYOND_SCHEMA.contains(&name.as_str()) {
            accepted.push(name);
        }
    }
    assert!(accepted.is_empty(), "the schema accepts {accepted:?}");
}

/// A new key must also be added to the schema.
#[test]
fn schemas_and_parsers_have_the_same_keys() {
    let keys = |kind: File, pointer: &str| -> Vec<String> {
        let schema: Value = serde_json::from_str(kind.schema()).unwrap();
        let mut keys: Vec<String> =
            schema.pointer(pointer).unwrap().as_object().unwrap().keys().cloned().collect();
        keys.sort();
        keys
    };
    let sorted = |known: &[&str]| {
        let mut known: Vec<String> = known.iter().map(ToString::to_string).collect();
        known.sort();
        known
    };
    assert_eq!(keys(File::Region, "/properties"), sorted(region::KEYS));
    assert_eq!(keys(File::Policies, "/definitions/policy/properties"), sorted(policies::KEYS));
    assert_eq!(keys(File::Tests, "/properties"), sorted(policy_tests::KEYS));
    assert_eq!(keys(File::Tests, "/definitions/step/properties"), sorted(policy_tests::STEP_KEYS));
}
