//! What a busy tenant gets right after its region's store has lost its data.

use crate::support::*;
use quorate::quota::policy::OnStoreFailure;

#[test]
fn allow_and_count_denies_nobody_for_a_loss_of_data() {
    let denied = |on_store_failure| {
        let mut sim = three(&Policy { on_store_failure, ..approximate(10, Second, 20) });
        let steady = |sim: &mut Script, seconds: i64| {
            let start = sim.now();
            let arrivals = (0..seconds * 8).map(|number| (start + ms(number * 125), 1));
            count(sim.play(arrivals, start + s(seconds)), Call::is_denied)
        };
        steady(&mut sim, 20);
        sim.lose_data(1);
        steady(&mut sim, 90)
    };
    assert!(denied(OnStoreFailure::Allow) > 0, "the lost lease is missed");
    assert_eq!(denied(OnStoreFailure::AllowAndCount), 0);
}
