use super::super::files;
use super::*;
use quorate_limiter::denial_log::Names;
use quorate_quota::customers::Customer;
use std::fs;
use std::path::Path;

const ALWAYS: Range<Minute> = Minute(0)..Minute(i64::MAX);

struct Member {
    history: DenialHistory,
    customer_map: Customers,
    acme: CustomerId,
}

impl Member {
    fn new() -> Self {
        let mut customer_map = Customers::default();
        customer_map.put(Customer::unknown("acme"));
        Self { history: DenialHistory::default(), customer_map, acme: CustomerId::of("acme") }
    }

    fn deny(&mut self, names: impl IntoIterator<Item = CustomerId>, requests: u64, minute: i64) {
        let by_cause = names
            .into_iter()
            .map(|name| ((name, 7, Reason::OverLimit), (requests, Detail::default())))
            .collect();
        let tally = Tally { minute: Minute(minute), by_cause, names: Names::new(), refused: Refused::Nobody };
        self.history.add(vec![tally], &self.customer_map, Minute(minute));
    }

    /// Each of these names is denied by a limit that had 1 left for this `cost`, and by a shared one.
    fn deny_twice(&mut self, names: &[String], cost: u64, minute: i64) {
        let own = Detail { cost: Some(cost).into(), left: Some(1).into(), ..Detail::default() };
        let details = [(7, own), (8, Detail { repeats: 1, is_shared: true, ..own })];
        let names: Names = names.iter().map(|name| (CustomerId::of(name), name.as_str().into())).collect();
        let counts = |id| details.map(|(policy, detail)| ((id, policy, Reason::OverLimit), (1, detail)));
        let by_cause = names.keys().copied().flat_map(counts).collect();
        let tally = Tally { minute: Minute(minute), by_cause, names, refused: Refused::Nobody };
        self.history.add(vec![tally], &self.customer_map, Minute(minute));
    }

    /// The first minute, the length and the requests of each count, and whether some may be missing.
    fn of(&self, name: CustomerId, within: Range<Minute>) -> (Vec<(i64, u32, u64)>, bool) {
        let found = self.history.of(name, self.customer_map.get(name).map(|known| known.revision), &within);
        (found.counts.iter().map(|span| (span.0.0, span.1, span.4)).collect(), found.is_incomplete)
    }

    fn save(&mut self, folder: &Path) {
        assert!(files::save(folder, self.history.take_changes()).is_empty());
    }
}

#[test]
fn a_denial_keeps_its_minute_for_14_days_and_then_its_file_goes() {
    let (mut member, folder) = (Member::new(), tempfile::tempdir().unwrap());
    let acme = member.acme;
    for minute in [59, 59, 61] {
        member.deny([acme], 2, minute);
        member.save(folder.path());
    }
    member.history = files::load(folder.path());
    member.deny([], 0, 59 + DENIALS_KEPT_MINUTES);
    assert_eq!(member.of(acme, ALWAYS), (vec![(61, 1, 2), (59, 1, 4)], false));
    assert_eq!(member.of(acme, Minute(59)..Minute(61)).0, [(59, 1, 4)]);
    assert_eq!(member.of(acme, Minute(60)..Minute(62)).0, [(61, 1, 2)]);
    member.deny([], 0, 60 + DENIALS_KEPT_MINUTES);
    member.save(folder.path());
    assert_eq!(member.of(acme, ALWAYS).0, [(61, 1, 2)]);
    assert!(!folder.path().join("0.v1").exists() && folder.path().join("1.v1").exists());
}

#[test]
fn a_flood_of_strangers_takes_nothing_from_customers_or_from_other_hours() {
    let mut member = Member::new();
    let (acme, early) = (member.acme, CustomerId(u64::MAX));
    member.deny([acme, early], 1, 0);
    for minute in 60..63_i64 {
        member.deny((0..5_000).map(|n| CustomerId(n + minute.unsigned_abs() * 5_000)), 1, minute);
        member.deny([acme], 1, minute);
    }
    let free_users = |member: &Member| member.history.hours[&1].hour.parts[1].size();
    assert_eq!(free_users(&member), 3 * MINUTE_COUNTS_MAX[1]);
    member.history.prune(Minute(600), [4, 100]);
    assert!((50..100).contains(&free_users(&member)));
    assert_eq!(member.of(acme, ALWAYS), (vec![(62, 1, 1), (61, 1, 1), (60, 1, 1), (0, 1, 1)], false));
    assert_eq!(member.of(early, Minute(0)..Minute(60)), (vec![(0, 1, 1)], false));
    assert!(member.of(early, ALWAYS).1);

    member.customer_map.put(Customer::unknown("later"));
    assert!(member.of(CustomerId::of("later"), ALWAYS).1, "it was a stranger then");
}

#[test]
fn a_full_history_gives_up_the_minutes_of_its_oldest_hours_before_any_count() {
    let (mut member, folder) = (Member::new(), tempfile::tempdir().unwrap());
    let acme = member.acme;
    for minute in [3, 9, 40, 70, 71, 590, 591] {
        member.deny([acme], 5, minute);
        member.save(folder.path());
    }
    member.history.prune(Minute(600), [3, 0]);
    member.save(folder.path());
    member.history = files::load(folder.path());
    let counts = vec![(591, 1, 5), (590, 1, 5), (71, 1, 5), (70, 1, 5), (3, 38, 15)];
    assert_eq!(member.of(acme, ALWAYS), (counts, false));
    member.history.prune(Minute(600), [1, 0]);
    assert_eq!(member.of(acme, ALWAYS), (vec![(591, 1, 5), (590, 1, 5), (3, 38, 15)], true));
}

#[test]
fn an_answer_that_is_too_long_keeps_its_sum() {
    let mut member = Member::new();
    (30..2 * DAY).for_each(|minute| member.deny([member.acme], 1, minute));
    for (most, counts, oldest) in [(3_000, 2_850, 1), (900, 48, 30), (40, 2, 1_410)] {
        let found = member.history.of(member.acme, Some(1), &ALWAYS).coarsened(most);
        assert_eq!((found.counts.len(), found.is_incomplete), (counts, false));
        assert_eq!(found.counts.iter().map(|span| span.4).sum::<u64>(), 2_850);
        assert_eq!(
            found.counts.last(),
            Some(&DenialSpan(Minute(30), oldest, 7, Reason::OverLimit, oldest.into(), Detail::default()))
        );
    }
}

#[test]
fn damage_in_any_byte_costs_only_the_rest_of_its_file_and_is_told() {
    let (mut member, folder) = (Member::new(), tempfile::tempdir().unwrap());
    let (acme, path) = (member.acme, folder.path().join("1.v1"));
    for minute in [0, 60, 61] {
        member.deny([acme], 1, minute);
        member.save(folder.path());
    }
    let sound = fs::read(&path).unwrap();
    for at in 0..sound.len() {
        let mut damaged = sound.clone();
        damaged[at] ^= 0x55;
        fs::write(&path, damaged).unwrap();
        member.history = files::load(folder.path());
        let rest = if at < sound.len() / 2 { vec![] } else { vec![(60, 1, 1)] };
        assert_eq!(member.of(acme, Minute(60)..Minute(120)), (rest, true), "{at}");
        assert_eq!(member.of(acme, Minute(0)..Minute(60)), (vec![(0, 1, 1)], false));
    }
    member.deny([acme], 1, 62);
    member.save(folder.path());
    member.history = files::load(folder.path());
    assert_eq!(member.of(acme, ALWAYS), (vec![(62, 1, 1), (60, 1, 1), (0, 1, 1)], true));
}

#[test]
fn a_write_that_failed_is_made_up_for_and_counts_once() {
    let (mut member, data_dir) = (Member::new(), tempfile::tempdir().unwrap());
    let (acme, folder) = (member.acme, data_dir.path().join("denials"));
    member.deny([acme], 1, 0);
    member.save(&folder);
    fs::remove_dir_all(&folder).unwrap();
    member.deny([acme], 1, 0);
    let failures = files::save(&folder, member.history.take_changes());
    assert!(matches!(failures[..], [(0, _)]));
    member.history.mark_for_rewrite(0);
    member.save(&folder);
    member.history = files::load(&folder);
    assert_eq!(member.of(acme, ALWAYS), (vec![(0, 1, 2)], false));
}

#[test]
fn a_file_does_not_grow_with_the_number_of_saves() {
    let (mut member, folder) = (Member::new(), tempfile::tempdir().unwrap());
    let size = || usize::try_from(fs::metadata(folder.path().join("0.v1")).unwrap().len()).unwrap();
    for _ in 0..60 {
        member.deny((0..1_000).map(CustomerId), 1, 0);
        member.save(folder.path());
        assert!(size() < 25_000 + APPEND_BYTES);
    }
    member.deny([], 0, 180);
    member.save(folder.path());
    assert!(size() < 18_000);
    member.history = files::load(folder.path());
    assert_eq!(member.of(CustomerId(5), ALWAYS).0, [(0, 1, 60)]);
}

#[test]
fn the_last_cost_and_the_number_of_requests_outlive_a_restart_and_a_fold() {
    let (mut member, folder, zoe) = (Member::new(), tempfile::tempdir().unwrap(), CustomerId::of("zoe"));
    for (cost, minute) in [(30, 0), (50, 1), (40, 1)] {
        member.deny_twice(&["zoe".into()], cost, minute);
        member.save(folder.path());
    }
    member.history = files::load(folder.path());
    let costs = |spans: DenialSpans| {
        Vec::from_iter(spans.counts.iter().map(|span| (span.4, span.5.cost.get().unwrap())))
    };
    assert_eq!(costs(member.history.of(zoe, None, &ALWAYS)), [(2, 40), (2, 40), (1, 30), (1, 30)]);
    assert_eq!(costs(member.history.of(zoe, None, &ALWAYS).coarsened(2)), [(3, 40); 2]);
    member.history.prune(Minute(600), [0, 2]);
    assert_eq!(costs(member.history.of(zoe, None, &ALWAYS)), [(3, 40); 2]);
    assert_eq!(
        member.history.totals(&ALWAYS)[&zoe.0],
        CustomerDenialTotal { denials: 3, requests: 3, name: Some("zoe".into()) }
    );
}

#[test]
fn a_flood_of_names_is_bounded_and_spares_the_most_denied_for_a_day() {
    let (mut member, folder, zoe) = (Member::new(), tempfile::tempdir().unwrap(), CustomerId::of("zoe"));
    (0..2).for_each(|_| member.deny_twice(&["zoe".into()], 1, 0));
    for minute in 1..6 {
        member.deny_twice(&Vec::from_iter((0..900).map(|n| format!("{minute}-{n}"))), 1, minute);
        member.save(folder.path());
        assert!(member.history.hours[&0].hour.names.len() <= NAMES_MAX);
    }
    for (minute, name) in
        [(6, Some("zoe")), (DENIALS_RANKED_MINUTES + 59, Some("zoe")), (DENIALS_RANKED_MINUTES + 60, None)]
    {
        member.deny([], 0, minute);
        member.save(folder.path());
        member.history = files::load(folder.path());
        assert!(member.history.hours[&0].hour.names.len() <= NAMES_MAX);
        assert_eq!(member.history.totals(&ALWAYS)[&zoe.0].name.as_deref(), name, "{minute}");
    }
}

#[test]
fn a_file_of_0_6_0_opens_and_one_of_today_begins_like_it() {
    let (mut member, folder, id) = (Member::new(), tempfile::tempdir().unwrap(), CustomerId(0x0102));
    let path = folder.path().join("2.v1");
    let frame = |body: &[u8]| {
        [&[body.len().try_into().unwrap(), 0, 0, 0][..], &crc32fast::hash(body).to_le_bytes(), body].concat()
    };
    let released = [0, 0, 1, 2, 1, 0, 0, 0, 0, 0, 0, 7, 1, 5, 5, 172, 2, 0, 1, 1];
    fs::write(&path, frame(&released)).unwrap();
    member.history = files::load(folder.path());
    assert_eq!(member.of(id, ALWAYS), (vec![(125, 1, 300)], false));
    assert_eq!(
        member.history.totals(&ALWAYS)[&id.0],
        CustomerDenialTotal { denials: 300, requests: 300, name: None }
    );

    let detail = Detail { repeats: 2, is_shared: true, cost: Some(8).into(), left: Some(0).into() };
    let (by_cause, names) = ([((id, 7, Reason::OverLimit), (300, detail))].into(), [(id, "z".into())].into());
    member.history = DenialHistory::default();
    let tally = Tally { minute: Minute(125), by_cause, names, refused: Refused::Nobody };
    member.history.add(vec![tally], &member.customer_map, Minute(125));
    member.save(folder.path());
    let rest = [1, 2, 1, 9, 1, 1, 2, 1, 0, 0, 0, 0, 0, 0, 1, b'z'];
    assert_eq!(fs::read(path).unwrap(), frame(&[&released[..], &rest].concat()));
}
