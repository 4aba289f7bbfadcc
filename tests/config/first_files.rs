//! The short files that a new user writes, and what `validate` warns of in them.

use quorate::cli::validate::{Args, Outcome, check};
use quorate_config::{policies, print, region};
use std::path::Path;

const ALONE: &str = "store: { redis: { url: 'redis://127.0.0.1:6379' } }\ndata_dir: data\npolicies: p.yaml\n";

fn file_of(settings: &[&str]) -> String {
    let policy = |(n, settings)| {
        format!("  - {{ name: p{n}, domain: d, match: [{{ key: k }}, {{ key: j }}], {settings} }}\n")
    };
    format!("policies:\n{}", settings.iter().enumerate().map(policy).collect::<String>())
}

/// What `validate` warns of in these valid files. An empty region file is left out.
fn warnings(region: &str, settings: &[&str]) -> String {
    let folder = tempfile::tempdir().unwrap();
    let mut files = Vec::new();
    for (name, text) in [("r.yaml", region), ("p.yaml", &file_of(settings))] {
        std::fs::write(folder.path().join(name), text).unwrap();
        files.extend((!text.is_empty()).then(|| folder.path().join(name)));
    }
    let (args, mut err) = (Args { files, ..Args::default() }, Vec::new());
    let outcome = check(&args, &mut Vec::new(), &mut err).unwrap();
    let err = String::from_utf8(err).unwrap().replace(&format!("{}/", folder.path().display()), "");
    assert_eq!(outcome, Outcome::Valid, "{err}");
    err
}

#[test]
fn one_region_keeps_its_names_as_it_grows_and_only_a_named_cluster_is_founded_by_several() {
    let parse = |more: &str| region::parse(Path::new("r"), &format!("{ALONE}{more}"), &[]).unwrap();
    let regions = "regions: { main: 'http://127.0.0.1:1', b: 'http://127.0.0.1:2' }";
    let (alone, grown) = (parse(""), parse(&format!("region: main\ncluster: {{ {regions} }}")));
    let replica = parse("role: replica");
    for config in [&alone, &grown, &replica] {
        assert_eq!((&*config.region, &*config.cluster.name), ("main", "default"));
    }
    assert_eq!(alone.cluster.regions[0].url.to_string(), "http://127.0.0.1:8082");
    assert_eq!(parse("region: us-east").cluster.names(), ["us-east".into()]);
    let named = parse(&format!("region: b\ncluster: {{ name: default, {regions} }}"));
    assert_eq!([alone, grown, named].map(|config| config.cluster.may_found), [true, false, true]);
}

#[test]
fn on_fault_is_only_a_spelling_for_every_kind_that_it_suits() {
    let parse = |text: &str| policies::parse(Path::new("p"), text, None).unwrap();
    for limit in [
        "{ rate: 60/m }",
        "{ quota: 5, per: second }",
        "{ quota: 5, per: month }",
        "{ quota: 0, per: never }, customer_key: k",
        "{ quota: 5, per: 15m, algorithm: sliding_log }",
        "{ quota: 5, per: 15m, algorithm: sliding_window }",
    ] {
        let with = |more| parse(&file_of(&[&format!("limit: {limit}, mode: approximate, {more}")]));
        let short = with("on_fault: serve");
        assert_eq!(short, with("on_partition: local, on_store_failure: allow_and_count"));
        assert_eq!(short, with("on_fault: serve, on_partition: local"));
        assert_eq!(short, parse(&print::policies(&short)));
        let nine: Vec<_> = (1..=9).map(|n| format!("r{n}").into()).collect();
        let (shares, one) = (short[0].divide(&nine).unwrap().shares, short[0].scale.one());
        assert!(
            short[0].is_prepaid() || shares.iter().all(|share| share.overdraft >= one),
            "{limit}: {shares:?}"
        );
    }
}

#[test]
fn a_policy_need_not_say_what_a_partition_does() {
    let policies =
        ["limit: { rate: 9/s }, mode: strict", "limit: { quota: 9, per: month }, mode: approximate"];
    assert_eq!(warnings("", &policies), "");
}

#[test]
fn customers_under_two_keys_get_one_warning() {
    let [k, j] = ["k", "j"].map(|key| format!("limit: {{ rate: 9/s }}, mode: split, customer_key: {key}"));
    assert_eq!(warnings("", &[&k, &k]), "");
    let said = warnings("", &[&k, &j, &j]);
    assert!(said.starts_with("p.yaml:3:") && said.contains("is `j` here and `k` on line 2"), "{said}");
    assert_eq!(said.lines().count(), 1, "{said}");
}

#[test]
fn a_missing_certificate_gets_a_warning_at_its_line() {
    let said = warnings(
        &format!(
            "{ALONE}caller_tls:\n  cert: gone.crt\n  key: p.yaml\n  client_ca: .\nlisten: {{ grpc: 0.0.0.0:1 }}\n"
        ),
        &["exempt: true"],
    );
    let [cert, ca] = said.lines().collect::<Vec<_>>()[..] else { panic!("{said}") };
    assert!(cert.starts_with("r.yaml:5:9: warning: `caller_tls.cert` names no file here"), "{said}");
    assert!(ca.starts_with("r.yaml:7:14: ") && ca.contains("it is a folder"), "{said}");
}

#[test]
fn a_file_that_names_no_address_listens_on_loopback() {
    let listen = region::parse(Path::new("r"), ALONE, &[]).unwrap().listen;
    let addresses =
        [listen.http.to_string(), listen.grpc.to_string(), listen.peer.to_string(), listen.admin.to_string()];
    assert_eq!(addresses, [8080, 8081, 8082, 8083].map(|port| format!("127.0.0.1:{port}")));
}

#[test]
fn a_file_that_expects_other_hosts_is_told_to_name_its_address() {
    let policy = ["limit: { rate: 1/s }, mode: split"];
    let said = warnings(&format!("{ALONE}drain_wait: 5s\n"), &policy);
    assert!(said.contains("`listen: { http: 0.0.0.0:8080, grpc: 0.0.0.0:8081 }`"), "{said}");
    assert_eq!(warnings(&format!("{ALONE}drain_wait: 5s\nlisten: {{ grpc: 10.0.0.1:8081 }}\n"), &policy), "");
}

#[test]
fn a_clients_address_needs_the_number_of_proxies() {
    let parse = |more| {
        let file = format!("{ALONE}forward_auth: {{ domain: d, attributes: {{ ip: client-ip }}{more} }}");
        region::parse(Path::new("r"), &file, &[]).map(drop).map_err(|errors| errors.to_string())
    };
    assert!(parse("").unwrap_err().contains("trusted_proxies"));
    assert_eq!(parse(", trusted_proxies: 0"), Ok(()));
}

#[test]
fn a_plan_has_one_spelling_in_all_policies() {
    let sold = |plan| {
        format!("customer_key: k, limit: {{ rate: 1/s }}, plans: {{ {plan}: {{ rate: 9/s }} }}, mode: split")
    };
    let said = policies::parse(Path::new("p"), &file_of(&[&sold("pro"), &sold("Pro")]), None).unwrap_err();
    assert!(["`pro`", "`Pro`"].iter().all(|plan| said.to_string().contains(plan)), "{said}");
}
