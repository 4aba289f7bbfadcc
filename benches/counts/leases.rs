//! Puts leases into the store as the lease loop would. A running loop would add its own instructions.

use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_limiter::cluster_time::Anchor;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{AbsentBucket, BucketId, Incarnation, Lease, LeaseEnd, Liveness};
use quorate_quota::matching::{Request, Subject, window_bucket};
use quorate_store::{AnyStore, Install, KeptLease, Prepare, RegionStore as _, Store as _};

/// Each tenant's tokens. No run spends half of them, so no bucket runs low.
const GRANTED: Tokens = Tokens::whole(1_000);
/// The region stays live for longer than a run takes under valgrind.
const LIVE_FOR: Micros = Micros::seconds(3_600);

/// Gives each tenant a lease or an allotment of the one policy in `domain`.
pub async fn grant(core: &Core, store: &AnyStore, domain: &str, tenants: &[String]) {
    let wall = store.now();
    core.time().set_anchor(Some(Anchor { wall, unpaused: wall, mono: clock::now() }));
    let session = store.session().borrow().session().expect("the store is attached");
    let liveness = Liveness::new(Incarnation::numbered(1), store.now() + LIVE_FOR);
    store.renew(session, Some(liveness)).await.expect("the store is there");
    for tenant in tenants {
        let install = plan(core, domain, tenant, liveness);
        if install.lease.end == LeaseEnd::WithWindow {
            let Install { bucket, shape, initial, lease, .. } = install;
            let keep = KeptLease::Allotment { tokens: Tokens::MAX, counted: Tokens::ZERO };
            let prepare = Prepare { bucket, shape, initial, seq: lease.seq, keep };
            store.prepare(vec![prepare]).await.expect("the store is there");
        }
        let levels = store.install(vec![install]).await.expect("the store is there");
        assert_eq!(levels, [GRANTED]);
    }
}

fn plan(core: &Core, domain: &str, tenant: &str, liveness: Liveness) -> Install {
    let (id, bucket) = matched(core, domain, tenant);
    let active = core.active();
    let policy = active.policy(id).expect("an active policy");
    let lease = Lease { seq: 1, granted: GRANTED, burst: GRANTED, ..Lease::default() };
    let Some(period) = policy.period else {
        let lease = Lease { rate: Rate::per_second(1), end: LeaseEnd::WithLiveness(liveness), ..lease };
        return Install { bucket, shape: policy.shape, initial: AbsentBucket::Full, lease, permits: None };
    };
    let window = period.window_at(core.time().now().expect("the time is known"));
    Install {
        bucket: window_bucket(bucket, period, window.start),
        shape: policy.shape_in(window),
        initial: AbsentBucket::Window(core.time().for_store(window).expect("the time is known")),
        lease: Lease { end: LeaseEnd::WithWindow, ..lease },
        permits: None,
    }
}

/// The policy and the bucket of a tenant.
fn matched(core: &Core, domain: &str, tenant: &str) -> (u32, BucketId) {
    let attributes = [("tenant", tenant)];
    let request = Request { domain, subject: Subject::Attributes(&attributes), cost: 1 };
    let charge = core.active().matcher.charges(&request).expect("a good request").charges[0];
    (charge.policy().expect("a policy"), charge.bucket)
}
