//! The feature level that a proposal needs.

use quorate_fixtures::support::policy;
use quorate_pool::{
    ChangeNote, FollowGateway, LEVEL_DEFAULT_OVERSHOOT, LEVEL_ON_PARTITION, Op, SetPolicies, compress,
};
use quorate_quota::limit::Unit;
use quorate_quota::policy::{Fraction, Mode, OnPartition, Policy, Reserve};

#[test]
fn a_credit_for_several_quotas_needs_the_newest_level() {
    let mut policies = quorate_fixtures::gaps::policies();
    let levels = [0, 1].map(|at| {
        policies[at].then = Some("credit".into());
        quorate_fixtures::cluster::set(policies.clone())[0].level_to_propose()
    });
    assert_eq!(levels.map(|level| level == quorate_pool::LEVEL_USAGE_RECONCILIATION), [false, true]);
}

#[test]
fn a_change_needs_the_level_of_its_policies_in_every_form() {
    let reserve = Reserve { rate: Fraction::percent(10), burst: Fraction::percent(10) };
    let plain = policy("p", 10, Unit::Second, 20, Mode::Strict, reserve);
    let keeping = Policy { on_partition: Some(OnPartition::Keep), ..plain.clone() };
    let approximate = Policy { mode: Mode::APPROXIMATE, ..plain.clone() };
    for (last, level) in [
        (plain.clone(), ChangeNote::FEATURE_LEVEL),
        (keeping, LEVEL_ON_PARTITION),
        (approximate, LEVEL_DEFAULT_OVERSHOOT),
    ] {
        let mut set = SetPolicies { expected: None, policies: vec![plain.clone(); 100] };
        set.policies.push(last);
        let change = Some((set.clone(), ChangeNote::default()));
        let follow = FollowGateway { region: "a".into(), configs: Vec::new(), change };
        for op in [Op::ChangePolicies(set, Box::default()), Op::FollowGateway(Box::new(follow))] {
            let compressed = compress(op.clone(), 500).unwrap();
            assert!(matches!(compressed, Op::Compressed(_)));
            assert_eq!([op.level_to_propose(), compressed.level_to_propose()], [level; 2]);
        }
    }
}
