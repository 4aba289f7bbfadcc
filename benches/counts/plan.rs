//! Counts a whole plan in a real daemon and in its Redis: two limits, usage, an id and costs, over HTTP.
//!
//! The pages of receipts are filled first. Customers ask in waves, so that Redis gets batches.

use crate::support::free_address;
use crate::wire::{Http, http_request};
use anyhow::{Context as _, ensure};
use std::ffi::OsStr;
use std::fmt::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const POLICIES: &str = "
x-sold: &sold { domain: sold, match: [{ key: c }], customer_key: c, mode: strict }
policies:
  - { <<: *sold, name: rate, limit: { rate: 100000/s }, plans: { pro: { rate: 200000/s } } }
  - { <<: *sold, name: month, cost: tokens, limit: { quota: 4000000000, per: month }, plans: { pro: { quota: 9000000000 } }, usage: { keep: 40d } }
";
/// Each asks once in a wave, which under callgrind is a few times a second. Every second one has a plan and
/// an anchor.
const CUSTOMERS: u32 = 64;
/// In waves. Together they nearly fill a `receipts.memory_mib` of 1.
const FILLING: u32 = 400;
/// Callgrind translates each piece of code anew when it begins to count.
const TRANSLATING: u32 = 10;
const COUNTED: u32 = 150;
const START_WITHIN: Duration = Duration::from_secs(120);

/// Instructions for each request.
pub struct Counts {
    /// Of the thread that serves callers.
    pub daemon: u64,
    pub redis: u64,
}

/// The counts of two daemons, and whether the requests to each are open estimates.
///
/// A slow run adds heartbeats and reports, and patches fewer keys. So the daemons take turns with each wave,
/// which gives both the same pace.
pub fn count([first, second]: [(&OsStr, bool); 2]) -> anyhow::Result<[Counts; 2]> {
    let regions = [Region::start(first)?, Region::start(second)?];
    let control = |order| regions.iter().try_for_each(|region| region.control(order));
    ask(&regions, 0..FILLING);
    control("--instr=on")?;
    let first_counted = FILLING + TRANSLATING;
    ask(&regions, FILLING..first_counted);
    control("--zero")?;
    ask(&regions, first_counted..first_counted + COUNTED);
    control("--dump")?;
    Ok([regions[0].counts()?, regions[1].counts()?])
}

/// A daemon and its Redis.
struct Region {
    daemon: Counted,
    redis: Counted,
    http: SocketAddr,
    gets_estimates: bool,
    _folder: TempDir,
}

impl Region {
    fn start((program, gets_estimates): (&OsStr, bool)) -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let [store, http, grpc, admin, peer] = [(); 5].map(|()| free_address());
        let region = serde_json::json!({
            "region": "a", "data_dir": "data", "policies": "policies.yaml", "workers": 1,
            "cluster": { "name": "counts", "regions": { "a": format!("http://{peer}") } },
            "listen": { "http": http, "grpc": grpc, "admin": admin, "peer": peer },
            "store": { "redis": { "url": format!("redis://{store}"), "timeout": "5s" } },
            "receipts": { "memory_mib": 1 },
        });
        let mut customers = "name,plan,anchor\n".to_owned();
        for number in (0..CUSTOMERS).step_by(2) {
            writeln!(customers, "c{number},pro,2026-01-{:02}", number % 28 + 1)?;
        }
        for (name, text) in [("region.yaml", &region.to_string()), ("customers.csv", &customers)] {
            std::fs::write(folder.path().join(name), text)?;
        }
        std::fs::write(folder.path().join("policies.yaml"), POLICIES)?;

        let (port, program) = (store.port().to_string(), std::path::absolute(program)?);
        let redis = ["--bind", "127.0.0.1", "--port", &port, "--save", "", "--hz", "1"];
        let redis = Counted::start(folder.path(), Path::new("redis-server"), &redis, store)?;
        let daemon = Counted::start(folder.path(), &program, &["serve", "--config", "region.yaml"], admin)?;
        let mut import = Command::new(&program);
        import.args(["customers", "import", "customers.csv", "--admin", &admin.port().to_string()]);
        until("the import", || import.current_dir(&folder).output().is_ok_and(|told| told.status.success()))?;
        // The region joins, and follows its customers.
        std::thread::sleep(Duration::from_secs(5));
        Ok(Self { daemon, redis, http, gets_estimates, _folder: folder })
    }

    fn counts(&self) -> anyhow::Result<Counts> {
        let requests = u64::from(CUSTOMERS * COUNTED);
        Ok(Counts {
            daemon: self.daemon.busiest_thread()? / requests,
            redis: self.redis.busiest_thread()? / requests,
        })
    }

    fn control(&self, order: &str) -> anyhow::Result<()> {
        [&self.redis, &self.daemon].iter().try_for_each(|process| process.control(order))
    }
}

fn ask(regions: &[Region], waves: std::ops::Range<u32>) {
    let connect = |region: &Region| Vec::from_iter((0..CUSTOMERS).map(|_| Http::connect(region.http)));
    let mut callers_by_region = Vec::from_iter(regions.iter().map(connect));
    for wave in waves {
        for (region, callers) in regions.iter().zip(&mut callers_by_region) {
            let numbers = wave * CUSTOMERS..(wave + 1) * CUSTOMERS;
            let requests = Vec::from_iter(numbers.map(|number| request(number, region.gets_estimates)));
            callers.iter_mut().zip(&requests).for_each(|(caller, request)| caller.send(request));
            callers.iter_mut().for_each(|caller| caller.receive("200"));
        }
    }
}

fn request(number: u32, is_estimate: bool) -> Vec<u8> {
    let mut body = serde_json::json!({
        "domain": "sold", "attributes": { "c": format!("c{}", number % CUSTOMERS) },
        "id": format!("request-{number}"), "costs": { "tokens": 100 },
    });
    if is_estimate {
        body["estimate"] = true.into();
    }
    http_request(&body.to_string())
}

fn until(what: &str, mut is_done: impl FnMut() -> bool) -> anyhow::Result<()> {
    let began = Instant::now();
    while !is_done() {
        ensure!(began.elapsed() < START_WITHIN, "{what} has not succeeded within {START_WITHIN:?}");
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}

/// A process under callgrind, which counts only once it is told to.
struct Counted {
    child: Child,
    dumps: PathBuf,
}

impl Counted {
    fn start(folder: &Path, program: &Path, args: &[&str], listens_on: SocketAddr) -> anyhow::Result<Self> {
        let dumps = folder.join(listens_on.port().to_string());
        std::fs::create_dir(&dumps)?;
        let mut command = Command::new("valgrind");
        command
            .args(["--quiet", "--tool=callgrind", "--instr-atstart=no", "--separate-threads=yes"])
            .arg(format!("--callgrind-out-file={}/out", dumps.display()))
            .arg(program)
            .args(args)
            .current_dir(folder)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let child = command.spawn().context("valgrind does not start; install it (Debian: valgrind)")?;
        let process = Self { child, dumps };
        until(&format!("connecting to {}", program.display()), || TcpStream::connect(listens_on).is_ok())?;
        Ok(process)
    }

    fn control(&self, order: &str) -> anyhow::Result<()> {
        let told = Command::new("callgrind_control").args([order, &self.child.id().to_string()]).output()?;
        ensure!(
            told.status.success(),
            "callgrind_control {order}: {}",
            String::from_utf8_lossy(&told.stderr)
        );
        Ok(())
    }

    /// The instructions from `--zero` to `--dump`.
    fn busiest_thread(&self) -> anyhow::Result<u64> {
        let mut most = None;
        for dump in std::fs::read_dir(&self.dumps)? {
            let text = String::from_utf8_lossy(&std::fs::read(dump?.path())?).into_owned();
            most = most.max(text.lines().find_map(|line| line.strip_prefix("summary: ")?.parse().ok()));
        }
        most.context("callgrind has counted nothing")
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
