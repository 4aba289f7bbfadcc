//! Compares every peer message with its frozen encoding in `tests/formats/peer-1`.
//!
//! Old and new daemons must read each other's messages, so that a cluster works during a rolling upgrade.
//!
//! Give each new message or variant its own sample. `WRITE_SAMPLES=1 cargo test` writes the missing files.
//! Never change an existing one.

use super::wire::{
    self, Hello, HelloReply, MemberChange, MemberReply, MembershipReply, MembershipRequest, PeerQuery,
    PeerQueryReply, Propose, ProposeReply, SnapshotHead,
};
use crate::error::{MemberError, ProposeError};
use crate::types::{
    AppendReply, AppendRequest, Command, LeaderId, LogId, PeerNode, SnapshotMeta, TypeConfig, Vote,
};
use openraft::entry::RaftEntry as _;
use openraft::raft::{SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse};
use openraft::{EntryPayload, Membership};
use quorate_fixtures::customers;
use quorate_pool::{
    Ack, AckKept, AddRegion, Applied, ChangeNote, ClockReport, DescribeDataset, Entry, FollowGateway, Gaps,
    GatewayConfig, GiveBack, GiveBackScope, Join, LeaseRequest, LeaseRetention, LegacyOp, LendReserve,
    NameDataset, OfferDataset, Op, OpenWindow, PolicyOutcome, RateRequest, Recounted, RegionId, RemoveRegion,
    RenewLiveness, ResetBucket, ResetNote, ResetRefusal, SetBucket, SetPolicies, SlotRequest, Stamp,
    StandingAllotmentRequest, TakeOver, TakeReset, TurnBooking, WindowLeaseRequest,
};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{BucketId, Forecast, RateAndBurst};
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::policy::{
    Fraction, GatewayLevel, GatewayRule, KeyMatch, Mode, OnStoreFailure, Policy, Pooling, ValueMatch,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[test]
fn raft_messages_match_their_samples() {
    let samples = Samples::new();
    let vote = Vote { leader_id: LeaderId { term: 5, node_id: 2 }, committed: true };
    let candidate = Vote { committed: false, ..vote };
    samples.check("hello", &Hello { voters_digest: 0xdead_beef });
    let leader = Some("us-east".into());
    samples.check("hello-reply", &HelloReply { voters_digest: 7, initialized: true, leader });
    samples.check("who", &MembershipRequest { region: "eu-west".into() });
    let members = vec![(3, "us-east".into(), "https://quorate.us-east.example:8082".to_owned())];
    let membership =
        MembershipReply { initialized: true, node_id: Some(300), applied: 17, index: 9, members };
    samples.check("who-reply", &membership);

    samples.check("question", &PeerQuery { body: br#""report""#.to_vec() });
    samples.check("question-reply", &PeerQueryReply { body: br#"{"region":{},"policies":{}}"#.to_vec() });

    let vote_request = |leadership_transfer| super::wire::VoteCall {
        vote: candidate,
        last_log_id: log_id(8),
        leadership_transfer,
    };
    samples.check("vote", &vote_request(false));
    samples.check("vote-transferred", &vote_request(true));
    let reply = super::wire::VoteReply { vote, vote_granted: true, last_log_id: None };
    samples.check("vote-reply", &reply);

    samples.check("append", &append(vote));
    samples.check("heartbeat", &AppendRequest { entries: vec![], ..append(vote) });
    samples.check("heartbeat-reply", &super::wire::HeartbeatReply::Success);
    samples.check("heartbeat-reply-partial", &super::wire::HeartbeatReply::PartialSuccess(log_id(4)));
    samples.check("heartbeat-reply-conflict", &super::wire::HeartbeatReply::Conflict);
    samples.check("heartbeat-reply-vote", &super::wire::HeartbeatReply::HigherVote(vote));
    samples.check::<AppendReply>("append-reply", &Ok(log_id(12)));
    let conflict = openraft::raft::StreamAppendError::Conflict;
    samples.check::<AppendReply>("append-reply-conflict", &Err(conflict(log_id(12).unwrap())));
    let higher = openraft::raft::StreamAppendError::HigherVote;
    samples.check::<AppendReply>("append-reply-vote", &Err(higher(vote)));

    let meta = SnapshotMeta { last_log_id: log_id(12), ..SnapshotMeta::default() };
    samples.check("snapshot-head", &SnapshotHead { vote, meta, bytes: 694 });
    samples.check("snapshot-reply", &SnapshotResponse::<TypeConfig> { vote });
    let transfer = TransferLeaderRequest::<TypeConfig>::new(vote, 3, log_id(12));
    samples.check("transfer-leader", &transfer);
    samples.check::<TransferLeaderResponse<TypeConfig>>("transfer-leader-reply", &Ok(()));
}

#[test]
fn proposals_match_their_samples() {
    let samples = Samples::new();
    let propose = |ops| Propose { ops, wait_ms: 3_000, hops: 2 };
    samples.check("propose", &propose(ops()));
    samples.check("propose-resets", &propose(resets()));
    samples.check("propose-windows", &propose(windows()));
    samples.check("propose-limits", &propose(limits()));
    samples.check("propose-sold", &propose(sold()));
    samples.check("propose-metering", &propose(metering()));
    samples.check("propose-scopes", &propose(scopes()));
    samples.check("propose-customers", &propose(customers::ops()));
    samples.check("propose-witnesses", &propose(witnesses()));
    samples.check("propose-loans", &propose(loans()));
    samples.check("propose-allotments", &propose(allotments()));
    samples.check("propose-exemptions", &propose(exemptions()));
    samples.check("propose-corrections", &propose(corrections()));
    let recounted = Op::Recounted(Recounted { region: RegionId(1), is_whole: true });
    samples.check("propose-recounted", &propose(vec![recounted]));
    samples.check("propose-staying-leases", &propose(staying_leases()));
    let ack = Op::Ack {
        ack: Ack { region: RegionId(1), version: 5 },
        reached: Some(Micros::seconds(1_790_000_000)),
    };
    samples.check("propose-ack-at", &propose(vec![ack]));
    samples.check("propose-recovery", &propose(recovery()));
    samples.check("propose-kept-lease", &propose(kept_lease()));
    samples.check("propose-slots", &propose(slots()));
    samples.check("propose-turns", &propose(turns()));
    samples.check("propose-tokens", &propose(tokens()));
    let order = ResetNote::of_order("fail-open of `p` was ended".into(), ChangeNote::default());
    samples.check("propose-order", &propose(vec![Op::NoteOrder(Box::new(order))]));
    let ack = AckKept { region: RegionId(1), epoch: 2, reductions: 3, reached: Micros::seconds(4) };
    samples.check("propose-kept-ack", &propose(vec![Op::AckKept(ack)]));
    samples.check("propose-subscriptions", &propose(quorate_fixtures::customers::subscription_ops()));
    samples.check("propose-gaps", &propose(quorate_fixtures::customers::gap_ops()));
    samples.check("propose-set-back", &propose(quorate_fixtures::set_backs::ops()));
    let name = NameDataset { region: RegionId(1), nonce: 2, dataset_id: 3 };
    samples
        .check("propose-dataset-after-stop", &propose(vec![Op::NameDataset { name, stopped_in: Some(4) }]));
    samples.check("propose-gap-reports", &propose(quorate_fixtures::gaps::ops()));
    samples.check("propose-books", &propose(quorate_fixtures::books::ops()));
    samples.check("propose-estimates", &propose(quorate_fixtures::estimates::ops()));
    samples.check("propose-scheduled", &propose(quorate_fixtures::scheduled::ops()));
    samples.check("propose-sharing", &propose(quorate_fixtures::sharing::ops()));
    samples.check("propose-wording", &propose(quorate_fixtures::sharing::worded_ops()));
    samples.check("propose-gateways", &propose(gateways()));
    let applied = Applied {
        refused: false,
        records: vec![(RegionId(1), BucketId([7; 16]))],
        joined: vec![RegionId(2)],
        policies: Some(PolicyOutcome::Set(4)),
        acknowledged: true,
        breached: vec![BucketId([9; 16])],
    };
    let outcome = |outcome| Ok(Arc::new(Applied { policies: Some(outcome), ..Applied::default() }));
    samples.check::<ProposeReply>("propose-reply", &Ok(Arc::new(applied)));
    samples.check::<ProposeReply>("propose-reply-conflict", &outcome(PolicyOutcome::Conflict(3)));
    samples.check::<ProposeReply>("propose-reply-refused", &outcome(PolicyOutcome::Refused));
    samples.check::<ProposeReply>("propose-reply-reset", &outcome(PolicyOutcome::Reset(7)));
    for (name, why) in [
        ("propose-reply-no-limit", ResetRefusal::NoLimit),
        ("propose-reply-frozen", ResetRefusal::Frozen),
        ("propose-reply-too-many", ResetRefusal::TooMany),
        ("propose-reply-too-long", ResetRefusal::TooLong),
        ("propose-reply-window-over", ResetRefusal::WindowOver),
    ] {
        samples.check::<ProposeReply>(name, &outcome(PolicyOutcome::NotReset(why)));
    }
    for (name, error) in [
        ("propose-fault-not-sent", ProposeError::NotSent { retry: true }),
        ("propose-fault-unknown", ProposeError::Unknown),
        ("propose-fault-refused", ProposeError::Refused),
        ("propose-fault-too-large", ProposeError::TooLarge),
        ("propose-fault-too-new", ProposeError::TooNew { node: 4 }),
    ] {
        samples.check::<ProposeReply>(name, &Err(error));
    }
}

#[test]
fn membership_changes_match_their_samples() {
    let samples = Samples::new();
    let (region, url) = ("ca-west".into(), "https://quorate.ca-west.example:8082".to_owned());
    samples.check("member-learn", &MemberChange::Learn { node: 4, region, url });
    samples.check("member-promote", &MemberChange::Promote { node: 4 });
    samples.check("member-demote", &MemberChange::Demote { node: 4 });
    samples.check("member-forget", &MemberChange::Forget { node: 4 });
    samples.check("member-lead", &MemberChange::Lead { node: 4 });
    samples.check::<MemberReply>("member-reply", &Ok(()));
    for (name, error) in [
        ("member-fault-refused", MemberError::Refused("no".into())),
        ("member-fault-not-now", MemberError::NotNow("later".into())),
        ("member-fault-unknown", MemberError::Unknown("who knows".into())),
    ] {
        samples.check::<MemberReply>(name, &Err(error));
    }
}

#[test]
fn a_sample_that_differs_is_noticed() {
    let temp = tempfile::tempdir().unwrap();
    std::fs::write(temp.path().join("hello.bin"), wire::encode(&Hello { voters_digest: 7 }).unwrap())
        .unwrap();
    let samples = Samples { folder: temp.path().to_owned() };
    samples.check("hello", &Hello { voters_digest: 7 });
    let wrong = std::panic::catch_unwind(|| samples.check("hello", &Hello { voters_digest: 8 }));
    assert!(wrong.is_err());
}

fn log_id(index: u64) -> Option<LogId> {
    Some(LogId { leader_id: LeaderId { term: 5, node_id: 2 }, index })
}

/// An append request with one entry of each kind.
fn append(vote: Vote) -> AppendRequest {
    let entry = |index, payload| RaftEntry::new(log_id(index).unwrap(), payload);
    let node =
        |region: &str| PeerNode { region: region.into(), url: format!("https://{region}.example:8082") };
    let nodes = BTreeMap::from([(1, node("eu-west")), (2, node("us-east")), (3, node("ap-south"))]);
    let joint = Membership::new(vec![BTreeSet::from([1, 2]), BTreeSet::from([2])], nodes).unwrap();
    let stamp = Stamp { term: 327_682, raft_time: Micros::seconds(86_400) };
    let command = Command::new(Entry { stamp, ops: ops() });
    AppendRequest {
        vote,
        prev_log_id: log_id(8),
        entries: vec![
            entry(9, EntryPayload::Blank),
            entry(10, EntryPayload::Normal(command)),
            entry(11, EntryPayload::Membership(joint)),
        ],
        leader_commit: log_id(9),
    }
}

type RaftEntry = crate::types::LogEntry;

fn lease_request() -> LeaseRequest {
    let stamp = Stamp { term: 327_682, raft_time: Micros::seconds(86_399) };
    let (n, tokens) = (Micros::millis(250), Tokens::whole);
    LeaseRequest {
        region: RegionId(2),
        epoch: 3,
        policy: 5,
        bucket: BucketId([7; 16]),
        seq: 11,
        read_seq: 10,
        read_granted: tokens(40),
        held_burst: tokens(50),
        held_rate: Rate::per_second(20),
        returned: tokens(4),
        level: tokens(-3),
        demand: Rate::per_second(30),
        want: tokens(60),
        shortfall: tokens(1),
        largest_cost: tokens(2),
        seen: stamp,
        age: n,
    }
}

/// The basic operations.
fn ops() -> Vec<Op> {
    vec![
        Op::Found {
            regions: vec!["eu-west".into(), "us-east".into()],
            witnesses: Vec::new(),
            policies: policies(),
        },
        Op::RequestLease(lease_request()),
        Op::Join(Join { region: RegionId(1), previous: 2, nonce: 1 << 50 }),
        Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: Some(4), policies: policies() })),
        Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: None, policies: vec![] })),
        Op::Ack { ack: Ack { region: RegionId(1), version: 5 }, reached: None },
        Op::AddRegion(AddRegion { name: "ca-west".into(), previous: 4 }),
        Op::RemoveRegion(RemoveRegion { region: RegionId(0), node: 1, presume_dead: true }),
    ]
}

/// Operations for resets.
fn resets() -> Vec<Op> {
    let (bucket, by, reason) = (BucketId([7; 16]), "10.0.0.7".to_owned(), "ticket 4711".to_owned());
    vec![
        Op::Legacy(LegacyOp::ResetBucket(ResetBucket { policy: 5, bucket, by, reason })),
        Op::TakeReset(TakeReset { region: RegionId(1), epoch: 3, bucket, number: 9 }),
    ]
}

/// Operations for quota windows.
fn windows() -> Vec<Op> {
    let start = Micros::seconds(1_790_000_000);
    vec![
        Op::Legacy(LegacyOp::RequestWindowLease(WindowLeaseRequest { start, request: lease_request() })),
        Op::ReportClock {
            report: ClockReport { region: RegionId(2), wall_clock: start + Micros(1) },
            set_backs: None,
        },
    ]
}

/// Operations of feature level 2.
fn witnesses() -> Vec<Op> {
    let members = vec!["eu-west".into(), "tie".into(), "us-east".into()];
    let ops = vec![
        Op::RaiseFeatureLevel(2),
        Op::Found { regions: members, witnesses: vec!["tie".into()], policies: policies() },
        Op::AddWitness(AddRegion { name: "tie".into(), previous: 4 }),
    ];
    assert!(ops.iter().all(|op| op.feature_level() == 2));
    ops
}

/// Operations of feature level 4.
fn loans() -> Vec<Op> {
    let (rate, until) = (Rate::per_second(9), Micros::seconds(41));
    let ops = vec![
        Op::RaiseFeatureLevel(4),
        Op::Legacy(LegacyOp::LendReserve(LendReserve {
            request: lease_request(),
            rate,
            until,
            seen_term: 65_537,
        })),
    ];
    assert_eq!(ops.iter().map(Op::feature_level).max(), Some(LendReserve::FEATURE_LEVEL));
    ops
}

/// Operations for quota allotments.
fn allotments() -> Vec<Op> {
    let start = Micros::seconds(1_790_000_000);
    let data = NameDataset { region: RegionId(1), nonce: 77, dataset_id: 1 << 51 };
    let ops = vec![
        Op::NameDataset { name: data, stopped_in: None },
        Op::RequestAllotment(WindowLeaseRequest { start, request: lease_request() }),
    ];
    assert!(ops.iter().all(|op| op.feature_level() == NameDataset::FEATURE_LEVEL));
    ops
}

fn kept_lease() -> Vec<Op> {
    let [own, all] = [2, 5].map(|n| RateAndBurst { rate: Rate::per_second(n), burst: Tokens::whole(n + 1) });
    let request = RateRequest { request: lease_request(), ..RateRequest::default() };
    vec![Op::Legacy(LegacyOp::RequestTokens(request, Some(Box::new((LeaseRetention { own, all }, None)))))]
}

fn slots() -> Vec<Op> {
    let forecast = Forecast::of([(Micros::seconds(3), Tokens(2)), (Micros::seconds(60), Tokens(5))]);
    let (request, waiting) = (lease_request(), Tokens(4));
    vec![Op::RequestSlots(Box::new(SlotRequest {
        request,
        forecast,
        has_reserve: true,
        waiting,
        ..Default::default()
    }))]
}

fn turns() -> Vec<Op> {
    let request = || RateRequest { request: lease_request(), ..RateRequest::default() };
    let op = |booking| {
        Op::Legacy(LegacyOp::RequestTokens(
            request(),
            Some(Box::new((LeaseRetention::default(), Some(booking)))),
        ))
    };
    vec![op(TurnBooking::New(Micros::seconds(4))), op(TurnBooking::Same)]
}

fn tokens() -> Vec<Op> {
    let request = RateRequest { request: lease_request(), ..RateRequest::default() };
    let held_in = Some(quorate_quota::bucket::Incarnation::numbered(7));
    let terms = quorate_pool::TokenLeaseOptions {
        held_in,
        keeping: LeaseRetention::default(),
        booking: Some(TurnBooking::Same),
    };
    vec![Op::RequestTokens { request, terms: Box::new(terms), mix: None }]
}

/// Operations of feature level 6.
fn staying_leases() -> Vec<Op> {
    let (sent, length) = (Micros::seconds(1_790_000_000), Micros::seconds(12));
    let (debt, refund) = (Tokens::whole(3), Tokens::whole(4));
    let ops = vec![
        Op::RenewLiveness(RenewLiveness {
            region: RegionId(1),
            nonce: 77,
            sent,
            length,
            distrusts_leases: true,
        }),
        Op::Legacy(LegacyOp::RequestTokens(RateRequest { request: lease_request(), debt, refund }, None)),
        Op::OpenWindow(OpenWindow {
            policy: 3,
            name: BucketId([8; 16]),
            start: sent,
            ask: Some(StandingAllotmentRequest {
                region: RegionId(1),
                is_awaited: true,
                saves_memory: false,
            }),
        }),
    ];
    assert!(ops.iter().all(|op| op.feature_level() == 6));
    ops
}

/// Policies of feature level 5.
fn exemptions() -> Vec<Op> {
    let preflights = Policy { name: "preflights".into(), limit: Limit::Exempt, ..policies().remove(2) };
    let op = Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: Some(9), policies: vec![preflights] }));
    assert_eq!(op.feature_level(), 5);
    vec![op]
}

/// Operations for corrections.
fn corrections() -> Vec<Op> {
    let (bucket, by, reason) = (BucketId([7; 16]), "10.0.0.7".to_owned(), "ticket 4711".to_owned());
    let reset = ResetBucket { policy: 5, bucket, by, reason };
    let spent = vec![(RegionId(1), 3, Tokens::whole(40))];
    let (start, left) = (Some(Micros::seconds(1_790_000_000)), Some(Tokens::whole(400)));
    let full = SetBucket { reset: reset.clone(), start: None, left: None, spent: Vec::new() };
    let ops = vec![Op::SetBucket(SetBucket { reset, start, left, spent }), Op::SetBucket(full)];
    assert!(ops.iter().all(|op| op.feature_level() == NameDataset::FEATURE_LEVEL));
    ops
}

fn recovery() -> Vec<Op> {
    let (region, nonce, at) = (RegionId(1), 1 << 50, Micros::seconds(1_790_000_000));
    let gaps = Gaps { store: Some(at), accounts: at, has_advances: true };
    let note =
        ChangeNote { by: "10.0.0.7".into(), at, reason: "ticket 4711".into(), ..ChangeNote::default() };
    vec![
        Op::DescribeDataset(DescribeDataset { region, nonce, gaps, starts_in: Some(Micros::seconds(32)) }),
        Op::OfferDataset(OfferDataset { region, nonce }),
        Op::TakeOver(TakeOver { join: Join { region, previous: 2, nonce }, dataset_id: 9 }),
        Op::GiveBack(Box::new(GiveBack { policies: vec![5, 6], version: 4, note }), GiveBackScope::All),
    ]
}

/// Policies with quotas, counted limits and shared matches.
fn limits() -> Vec<Op> {
    let quota = |per, algorithm| Limit::Quota(Quota { quota: 1_000_000, per, algorithm });
    let length = Period::Length { seconds: 900 };
    let named = |name: &str, limit| Policy { name: name.into(), limit, ..policies().remove(2) };
    let shared = KeyMatch { key: "path".into(), value: ValueMatch::Shared("/api/".into()) };
    let policies = vec![
        named("plan", quota(Period::Calendar(Unit::Month), Algorithm::FixedWindow)),
        named("hourly", quota(length, Algorithm::SlidingWindow)),
        named("logins", quota(length, Algorithm::SlidingLog)),
        named("exports", Limit::Concurrent(Concurrent { permits: 3, ttl: Micros::seconds(60) })),
        Policy { matches: vec![shared], ..named("shared", Limit::Unlimited) },
    ];
    vec![Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: Some(9), policies }))]
}

/// A policy with a group and one with a scope, each of which needs feature level 11.
fn scopes() -> Vec<Op> {
    use quorate_quota::policy::{Clause, Condition, Group, Pattern, Price, Scope};
    let when = |pattern| vec![Condition(vec![Clause { key: "path".into(), patterns: vec![pattern] }])];
    let scope = Scope {
        only: when(Pattern::Route("/users/{id}".parse().unwrap())),
        except: when(Pattern::Absent),
        replaces: vec!["other".into()],
        prices: vec![Price { when: when(Pattern::Value(ValueMatch::Prefix("/a".into()))), cost: 5 }],
    };
    let grouped = vec![KeyMatch { key: "ip".into(), value: ValueMatch::Grouped(Group { v4: 24, v6: 56 }) }];
    let plain = policies().remove(0);
    let policies =
        [Policy { matches: grouped, ..plain.clone() }, Policy { scope: Some(scope.into()), ..plain }];
    let ops = policies.map(|policy| {
        Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: None, policies: vec![policy] }))
    });
    assert_eq!(ops.each_ref().map(Op::feature_level), [11; 2]);
    ops.into()
}

/// Policies with a named cost, networks and a quarter, each of which needs feature level 6.
fn metering() -> Vec<Op> {
    let (plain, network) = (policies().remove(0), |text: &str| text.parse().unwrap());
    let matching = |value| Policy { matches: vec![KeyMatch { key: "ip".into(), value }], ..plain.clone() };
    let (per, algorithm) = (Period::Calendar(Unit::Quarter), Algorithm::FixedWindow);
    let policies = [
        Policy { cost: Some("tokens".into()), ..plain.clone() },
        matching(ValueMatch::Network(network("198.51.100.16/28"))),
        matching(ValueMatch::SharedNetwork(network("2001:db8::/32"))),
        Policy { limit: Limit::Quota(Quota { quota: 1_000, per, algorithm }), ..plain.clone() },
    ];
    let ops = policies.map(|policy| {
        Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: None, policies: vec![policy] }))
    });
    assert_eq!(ops.each_ref().map(Op::feature_level), [6; 4]);
    ops.into()
}

/// A quota with credit, a meter, and both states of a token bucket that has gone without its pool.
fn sold() -> Vec<Op> {
    let text = "
x-sold: &sold { domain: llm, match: [{ key: customer }], customer_key: customer, cost: tokens }
policies:
  - { <<: *sold, name: month, limit: { quota: 1000, per: month }, mode: strict, then: credit }
  - { <<: *sold, name: credit, limit: { quota: 0, per: never }, mode: strict }
  - { <<: *sold, name: meter, unlimited: true, usage: { per: day, keep: 40d } }
";
    let mut all = quorate_config::policies::parse("p.yaml".as_ref(), text, None).unwrap();
    let states = [Pooling::Unneeded(Mode::Strict), Pooling::Since(Micros::seconds(7))];
    all.extend(states.map(|pooling| Policy { pooling, ..policies().remove(0) }));
    vec![Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: None, policies: all }))]
}

/// Policies that cover each mode, each basic match and each action on store failure.
fn policies() -> Vec<Policy> {
    let limit = |per| Limit::TokenBucket(TokenBucket { amount: 1_000, per, burst: 2_000 });
    let key = |key: &str, value| KeyMatch { key: key.into(), value };
    let strict = Policy {
        name: "tenant-requests".into(),
        domain: "api".into(),
        matches: vec![key("tenant", ValueMatch::Any)],
        weights: BTreeMap::from([("us-east".into(), 2), ("eu-west".into(), 1)]),
        wait: Micros::millis(250),
        ..Policy::new(limit(Unit::Second), Mode::Strict)
    };
    let max_overshoot = Fraction::percent(10);
    let approximate = Policy {
        name: "search".into(),
        matches: vec![key("op", ValueMatch::Exact("search".into()))],
        limit: limit(Unit::Minute),
        mode: Mode::Approximate { max_overshoot },
        on_store_failure: OnStoreFailure::Allow,
        shadow: true,
        ..strict.clone()
    };
    let split = Policy {
        name: "logins".into(),
        matches: vec![key("account", ValueMatch::Prefix("a".into()))],
        limit: limit(Unit::Day),
        mode: Mode::Split,
        on_store_failure: OnStoreFailure::Local,
        ..strict.clone()
    };
    let unlimited = Policy { name: "health".into(), limit: Limit::Unlimited, ..split.clone() };
    vec![strict, approximate, split, unlimited]
}

struct Samples {
    folder: PathBuf,
}

impl Samples {
    fn new() -> Self {
        Self { folder: Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats/peer-1") }
    }

    fn check<T: Serialize + DeserializeOwned + Debug>(&self, name: &str, value: &T) {
        let file = self.folder.join(format!("{name}.bin"));
        let encoded = wire::encode(value).unwrap();
        if !file.exists() && std::env::var_os("WRITE_SAMPLES").is_some() {
            std::fs::create_dir_all(&self.folder).unwrap();
            std::fs::write(&file, &encoded).unwrap();
        }
        let frozen =
            std::fs::read(&file).unwrap_or_else(|e| panic!("{}: {e}; set WRITE_SAMPLES=1", file.display()));
        let read: T = wire::decode(&frozen).unwrap_or_else(|e| panic!("{name} is not read any more: {e}"));
        assert_eq!(format!("{read:?}"), format!("{value:?}"), "{name} is read as something else");
        assert_eq!(frozen, encoded, "{name} is written in a way that an older version does not read");
    }
}

fn gateways() -> Vec<Op> {
    let rule = GatewayRule {
        path: vec![GatewayLevel { key: "path".into(), value: "/v*/a".into(), rank: 2, value_in_stats: true }],
        name: "gold".into(),
        replaces: vec!["basic".into()],
        unlimited: false,
        quota_mode: true,
        charges_usage: true,
        metadata: Some("{}".into()),
    };
    let policies = vec![Policy { gateway: Some(Arc::new(rule)), ..policies().remove(0) }];
    let (source, origin, digests) = ("folder".into(), "/data".into(), [("api.path".into(), 77)].into());
    let configs = vec![GatewayConfig { region: "eu-west".into(), source, origin, digests }];
    let change = Some((SetPolicies { expected: Some(3), policies }, ChangeNote::default()));
    let follow = FollowGateway { region: "eu-west".into(), configs, change };
    vec![Op::FollowGateway(Box::new(follow)), Op::Compressed(vec![3, 0])]
}
