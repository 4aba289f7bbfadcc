//! Policies that match addresses by their network.

use quorate_config::{policies, print};
use quorate_quota::bucket::BucketId;
use quorate_quota::matching::{Descriptor, Matcher, Request, Subject};
use quorate_quota::policy::Policy;
use std::path::Path;

const POLICIES: &str = r#"
x-limit: &limit { domain: d, mode: split, limit: { rate: 1/s } }
policies:
  - { <<: *limit, name: any, match: [{ key: ip }] }
  - { <<: *limit, name: text, match: [{ key: ip, value: "198.*" }] }
  - { <<: *limit, name: wide, match: [{ key: ip, network: 198.51.100.0/24 }] }
  - { <<: *limit, name: office, match: [{ key: ip, network: 198.51.100.16/28, shared: true }] }
  - { <<: *limit, name: one, match: [{ key: ip, value: 198.51.100.17 }] }
  - { <<: *limit, name: six, match: [{ key: ip, network: "2001:DB8:0:10::/60" }], cost: tokens }
  - { name: staff, domain: d, match: [{ key: ip, network: 203.0.113.7 }], exempt: true }
"#;

fn parse(text: &str) -> Vec<Policy> {
    policies::parse(Path::new("p.yaml"), text, None).unwrap()
}

/// The policies that match, each with its bucket.
fn charged(subject: Subject<'_>) -> Vec<(String, BucketId)> {
    let all = parse(POLICIES);
    let matched = Matcher::new((0..).zip(&all)).charges(&Request { domain: "d", subject, cost: 1 });
    let name = |id: Option<u32>| all[id.unwrap() as usize].name.to_string();
    matched.unwrap().charges.iter().map(|charge| (name(charge.policy()), charge.bucket)).collect()
}

fn by_descriptor(ip: &str) -> (String, BucketId) {
    charged(Subject::Descriptors(&[Descriptor { entries: &[("ip", ip)], cost: None, limit: None }])).remove(0)
}

#[test]
fn a_descriptor_matches_its_exact_value_then_the_smallest_network_then_a_prefix() {
    for (ip, policy) in [
        ("198.51.100.17", "one"),
        ("198.51.100.16", "office"),
        ("198.51.100.31", "office"),
        ("::ffff:198.51.100.20", "office"),
        ("198.51.100.16/30", "office"),
        ("198.51.100.15", "wide"),
        ("198.51.100.32", "wide"),
        ("198.51.100.0/25", "wide"),
        ("198.51.0.0/16", "text"),
        ("198.51.100.20:80", "text"),
        ("2001:db8:0:1f::1", "six"),
        ("2001:db8:0:10::/64", "six"),
        ("2001:db8:0:10::/56", "any"),
        ("2001:db8:0:20::1", "any"),
        ("203.0.113.7", "staff"),
        ("203.0.113.70", "any"),
        ("", "any"),
    ] {
        assert_eq!(by_descriptor(ip).0, policy, "{ip}");
    }
}

#[test]
fn attributes_match_every_network_that_holds_the_address() {
    let names = |ip| {
        charged(Subject::Attributes(&[("ip", ip)])).into_iter().map(|(name, _)| name).collect::<Vec<_>>()
    };
    assert_eq!(names("198.51.100.20"), ["any", "text", "wide", "office"]);
    assert_eq!(names("2001:db8:0:11::/64"), ["any", "six"]);
    assert_eq!(names("203.0.113.7"), ["staff"]);
}

#[test]
fn only_a_shared_network_has_one_bucket() {
    assert_eq!(by_descriptor("198.51.100.20"), by_descriptor("198.51.100.21"));
    assert_ne!(by_descriptor("198.51.100.40"), by_descriptor("198.51.100.41"));
}

#[test]
fn networks_survive_printing_and_the_log() {
    let all = parse(POLICIES);
    assert_eq!(parse(&print::policies(&all)), all);
    assert_eq!(postcard::from_bytes::<Vec<Policy>>(&postcard::to_stdvec(&all).unwrap()).unwrap(), all);
}
