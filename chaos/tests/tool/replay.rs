//! Long tails of tenants wait for other regions, and cause lease requests, no more than their ceilings allow.

use std::process::{Command, Output};

const WAITED: &str = "waited for another region";
const DENIALS_WAITED: &str = "of the denials";
const WRONGLY_DENIED: &str = "wrongly denied";
const ADMITTED: &str = "tokens admitted, of the ideal";
const LEASE_REQUESTS: &str = "lease requests a tenant";
const IDLE_LEASE_REQUESTS: &str = "lease requests in the pause";

/// A figure's name, and its limit in each pass.
type Limits = &'static [(&'static str, &'static [f64])];

struct Case {
    flags: &'static str,
    ceilings: Limits,
    floors: Limits,
}

/// Tenants do not affect each other, so a few suffice. Their leases are slow to plan in an unoptimised build.
const CASES: &[Case] = &[
    Case {
        flags: "--long-tail web --tenants 6 --rate 10/s --burst 20 --again-after 3m",
        ceilings: &[
            (WAITED, &[8.0, 0.5]),
            (WRONGLY_DENIED, &[0.5, 0.5]),
            (LEASE_REQUESTS, &[1.1, 0.1]),
            (IDLE_LEASE_REQUESTS, &[0.0, 0.0]),
        ],
        floors: &[(ADMITTED, &[99.5, 99.5])],
    },
    Case {
        flags: "--long-tail web --tenants 8 --rate 60/m --roam 0.1 --again-after 3m",
        ceilings: &[
            (WAITED, &[5.5, 0.5]),
            (WRONGLY_DENIED, &[0.5, 0.5]),
            (LEASE_REQUESTS, &[1.4, 0.4]),
            (IDLE_LEASE_REQUESTS, &[0.0, 0.0]),
        ],
        floors: &[(ADMITTED, &[99.5, 99.5])],
    },
    Case {
        flags: "--long-tail web --tenants 60 --quota 10 --per second --roam 0.1 --again-after 3m",
        ceilings: &[
            (WAITED, &[3.0, 0.5]),
            (WRONGLY_DENIED, &[0.5, 0.5]),
            (LEASE_REQUESTS, &[1.4, 0.5]),
            (IDLE_LEASE_REQUESTS, &[0.0, 2.0]),
        ],
        floors: &[(ADMITTED, &[99.5, 99.5])],
    },
    Case {
        flags: "--long-tail chat --tenants 12 --rate 100000/m --again-after 3m",
        ceilings: &[
            (WAITED, &[78.0, 0.5]),
            (WRONGLY_DENIED, &[0.5, 0.5]),
            (LEASE_REQUESTS, &[1.1, 0.2]),
            (IDLE_LEASE_REQUESTS, &[0.0, 2.0]),
        ],
        floors: &[(ADMITTED, &[99.5, 99.5])],
    },
    Case {
        flags: "--long-tail chat --tenants 20 --quota 100000 --per minute --again-after 3m",
        ceilings: &[
            (WAITED, &[87.0, 1.0]),
            (WRONGLY_DENIED, &[0.5, 0.5]),
            (LEASE_REQUESTS, &[1.5, 0.4]),
            (IDLE_LEASE_REQUESTS, &[0.0, 0.0]),
        ],
        floors: &[(ADMITTED, &[99.5, 99.5])],
    },
    Case {
        flags: "--long-tail web --tenants 8 --rate 10/s --burst 20 --max-overshoot 100%",
        ceilings: &[(WAITED, &[0.0]), (LEASE_REQUESTS, &[1.3])],
        floors: &[(ADMITTED, &[99.5])],
    },
    Case {
        flags: "--long-tail busy --tenants 1 --rate 100000/m --roam 0.1",
        ceilings: &[(WAITED, &[9.0]), (DENIALS_WAITED, &[8.0]), (LEASE_REQUESTS, &[78.0])],
        floors: &[(ADMITTED, &[95.5])],
    },
];

fn sim(flags: &[&str]) -> Output {
    let command = Command::new(env!("CARGO_BIN_EXE_quorate-chaos")).arg("sim").args(flags).output();
    command.expect("quorate-chaos starts")
}

/// The table that a replay prints. Panics after a breach of the bound.
fn replay(flags: &[&str]) -> String {
    let Output { status, stdout, stderr } = sim(flags);
    let table = String::from_utf8_lossy(&stdout).into_owned();
    assert!(status.success(), "{flags:?}\n{table}{}", String::from_utf8_lossy(&stderr));
    table
}

/// A figure's value in each pass. A share of nothing counts as 0.
fn figure(table: &str, name: &str) -> Vec<f64> {
    let row = table.lines().find_map(|line| line.trim_start().strip_prefix(name)).expect(name);
    let number = |cell: &str| if cell == "-" { 0.0 } else { cell.trim_end_matches('%').parse().expect(name) };
    row.split_whitespace().map(number).collect()
}

fn words(flags: &str) -> Vec<&str> {
    flags.split_whitespace().collect()
}

#[test]
#[ignore = "long"]
fn long_tails_stay_within_their_ceilings() {
    let mut failures = Vec::new();
    for Case { flags, ceilings, floors } in CASES {
        let table = replay(&words(flags));
        println!("quorate-chaos sim {flags}\n{table}");
        for (rows, sign) in [(ceilings, 1.0), (floors, -1.0)] {
            for (name, limits) in *rows {
                let values = figure(&table, name);
                assert_eq!(values.len(), limits.len(), "{flags}: `{name}` needs a limit for each pass");
                if values.iter().zip(*limits).any(|(value, limit)| sign * value > sign * limit) {
                    failures.push(format!("{flags}: `{name}` is {values:?}, and its limits are {limits:?}"));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// The first request needs more than a reserve, and the second more than is left.
#[test]
fn the_figures_of_a_file_count_its_requests() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, "t_ms,tenant,cost\n0,a,600\n1000,a,600\n2000,b,1\n3000,b,1\n").expect("a trace");
    let path = file.path().to_str().expect("a path");
    let flags = ["--trace", path, "--rate", "1000/h", "--reserve", "6%"];
    let table = replay(&flags);
    assert_eq!(figure(&table, "requests"), [4.0], "{table}");
    assert_eq!(figure(&table, "of tenants' first requests"), [50.0], "{table}");
    assert_eq!(figure(&table, "denied"), [25.0], "{table}");
    assert_eq!(figure(&table, WRONGLY_DENIED), [0.0], "{table}");
    assert_eq!(figure(&table, ADMITTED), [100.0], "{table}");
    assert!(figure(&table, LEASE_REQUESTS)[0] >= 0.5, "{table}");
    assert_eq!(table, replay(&flags), "a replay repeats");

    let split = replay(&["--trace", path, "--rate", "1000/h", "--mode", "split"]);
    assert_eq!(figure(&split, WAITED), [0.0], "{split}");
    assert_eq!(figure(&split, WRONGLY_DENIED), [50.0], "{split}");
    assert_eq!(figure(&split, LEASE_REQUESTS), [0.0], "{split}");
}

#[test]
fn wrong_flags_are_explained() {
    for (flags, expected) in [
        ("--long-tail web", "add `--rate 10/s --burst 20`"),
        ("--long-tail web --rate fast", "rate"),
        ("--long-tail web --quota 10", "`per: month`"),
        ("--long-tail web --rate 1/s --roam 10", "from 0 to 1"),
        ("--long-tail web --rate 1/s --again-after soon", "is not a duration"),
        ("--long-tail web --rate 1/s --replicas", "cannot be used with"),
        ("--long-tail web --rate 1/s --trace a.csv", "cannot be used with"),
        ("--trace no-such.csv --rate 1/s", "no-such.csv: cannot read it"),
        ("--rate 1/s", "--long-tail"),
    ] {
        let output = sim(&words(flags));
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && error.contains(expected), "{flags}: {error}");
    }
}

/// Each tenant leaves a small lease behind. Then 94 requests, which the burst covers, reach two regions at
/// once.
#[test]
fn crowds_within_the_limit_pass_although_regions_must_give_back() {
    let first = (0..6).map(|tenant| format!("0,{tenant},1\n"));
    let crowds = (0..94 * 6).map(|request| format!("{},{},1\n", 3_000 + request / 30, request % 6));
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, format!("t_ms,tenant,cost\n{}", first.chain(crowds).collect::<String>()))
        .expect("a trace");
    let path = file.path().to_str().expect("a path");
    for rate in ["20/m", "10/s"] {
        let table = replay(&["--trace", path, "--rate", rate, "--burst", "100", "--roam", "1"]);
        assert_eq!(figure(&table, "denied"), [0.0], "{table}");
    }
}

#[test]
fn a_replay_that_admits_nothing_proves_nothing() {
    let output = sim(&words("--long-tail chat --tenants 2 --rate 1/s"));
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stdout).contains("proves nothing"));
}
