//! Plays the random histories of many tenants side by side on one [`Cluster`], and records them for the
//! [judge](crate::judge).
//!
//! | module | job |
//! | --- | --- |
//! | `cluster` | what a simulated or real cluster must be able to do |
//! | `limits` | draws limits, and changes of them |
//! | `policies` | draws the policies |
//! | `recorder` | calls the cluster, and writes the history |
//! | `tenant` | one tenant's callers and support desk |
//! | `trouble` | faults, and changes of policies |

mod cluster;
mod limits;
mod policies;
mod recorder;
mod tenant;
mod trouble;

pub use cluster::{Cluster, Decision, Place, Question, Response, key_number, tenant_name, tenant_number};
pub use limits::amount;
pub use policies::Policies;
pub use recorder::{Recorder, Reply};

use crate::judge::history::{History, Trouble};
use crate::rng::SimRng;
use futures::future::join_all;
use quorate_quota::amount::Micros;
use tenant::Tenant;

/// Most tenants, the first fault and the first change begin within this time.
const BEGIN_WITHIN: Micros = Micros::seconds(25);
/// No step or fault begins after this time.
const LAST_STEP: Micros = Micros::seconds(85);
/// In milliseconds: when the daemon reports, lets go of tokens, renews, forgets or gives up.
const TIMERS: [i64; 16] =
    [0, 0, 20, 100, 200, 500, 1_000, 1_500, 1_500, 2_000, 3_000, 4_000, 5_000, 6_000, 10_000, 12_000];
const LONG_TIMERS: [i64; 2] = [30_000, 60_000];

/// Whether the history of this seed has faults.
pub fn has_faults(seed: u64) -> bool {
    seed % 2 == 1
}

/// Plays to the end, on a cluster that has these `policies` and knows the tenants as customers. `history`
/// describes that cluster. Faults are drawn from `troubles`.
pub async fn play(
    cluster: &impl Cluster,
    history: History,
    (policies, troubles): (Policies, &[Trouble]),
    rng: &SimRng,
) -> anyhow::Result<History> {
    let (numbers, troubles) = (0..history.tenants, if history.is_plain { &[] } else { troubles });
    let recorder = Recorder::new(cluster, history);
    // Each task has a random stream of its own, so that a change of one answer leaves the others alone.
    let tenants = Vec::from_iter(numbers.map(|number| Tenant::new(&recorder, rng.fork(), number)));
    let (_, faults, ()) = futures::join!(
        join_all(tenants.into_iter().map(Tenant::play)),
        trouble::inject_faults(&recorder, rng.fork(), troubles),
        trouble::change_policies(&recorder, rng.fork(), policies),
    );
    faults?;
    sleep(Micros::seconds(6)).await;
    recorder.read_bills().await?;
    Ok(recorder.into_history())
}

/// A pause near the period of a timer, where races are.
fn gap(rng: &SimRng, round_trip: Micros) -> Micros {
    let timer = Micros::millis(if rng.percent(3) { rng.pick(&LONG_TIMERS) } else { rng.pick(&TIMERS) });
    let spread = timer.min(round_trip + round_trip + Micros::millis(50)).max(timer.percent(20));
    timer + rng.time(-spread, spread)
}

async fn sleep(time: Micros) {
    tokio::time::sleep(time.or_zero().to_duration()).await;
}
