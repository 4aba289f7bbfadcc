//! A trace of requests, and its CSV format.

mod header;
mod senders;
mod time;

use anyhow::{Context as _, anyhow, ensure};
use csv::ByteRecord;
use header::Header;
use quorate_checks::judge::history::Sender;
use quorate_quota::amount::{Micros, TOKENS_MAX, Tokens};
use quorate_quota::policy::Sharing;
use senders::Senders;
use std::collections::HashMap;
use std::io::Read as _;
use std::path::Path;
use time::Times;

const FILE_MIB_MAX: u64 = 64;
const REQUESTS_MAX: usize = 1_000_000;
/// The longest time between the first request and the last.
const LENGTH_MAX: Micros = Micros::seconds(86_400);

/// One request of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    pub at: Micros,
    /// Tenants are numbered from 0.
    pub tenant: usize,
    /// Its class is the place of its entry in the policy's `yield`, from 1 on.
    pub sender: Sender,
    pub cost: Tokens,
}

/// Requests in the order of their times, which start at zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trace {
    arrivals: Vec<Arrival>,
    names: Vec<String>,
    notes: Vec<String>,
}

impl Trace {
    pub fn new(mut arrivals: Vec<Arrival>) -> Self {
        arrivals.sort_by_key(|arrival| arrival.at);
        let start = arrivals.first().map_or(Micros::ZERO, |first| first.at);
        arrivals.iter_mut().for_each(|arrival| arrival.at -= start);
        let tenants = arrivals.iter().map(|arrival| arrival.tenant + 1).max().unwrap_or(0);
        Self { arrivals, names: vec![String::new(); tenants], notes: Vec::new() }
    }

    /// Reads a CSV file with a time, a `tenant` and optionally a `cost`. Other columns are ignored, and rows
    /// may come in any order.
    ///
    /// # Errors
    /// The file is unreadable, invalid or too large. The message names the line and what to do.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        Self::parse(&Self::bytes(path)?, None).with_context(|| path.display().to_string())
    }

    /// The content of a trace's file.
    pub fn bytes(path: &Path) -> anyhow::Result<Vec<u8>> {
        let (name, bytes_max, mut text) = (path.display(), FILE_MIB_MAX << 20, Vec::new());
        std::fs::File::open(path).and_then(|file| file.take(bytes_max + 1).read_to_end(&mut text)).map_err(
            |error| anyhow!("{name}: cannot read it: {error}; check the path and its permissions"),
        )?;
        ensure!(
            text.len() as u64 <= bytes_max,
            "{name}: it has over {FILE_MIB_MAX} MiB; replay a part of it"
        );
        Ok(text)
    }

    /// A column with the name of `named_cost` takes the place of `cost`.
    pub fn parse(text: &[u8], named_cost: Option<&str>) -> anyhow::Result<Self> {
        Self::parse_shared(text, named_cost, None)
    }

    /// The same with the columns that a policy's `yield` and `fair_by` name.
    pub fn parse_shared(
        text: &[u8],
        named_cost: Option<&str>,
        marks: Option<&Sharing>,
    ) -> anyhow::Result<Self> {
        let text = quorate_config::to_text(text).map_or_else(|_| text.to_vec(), String::into_bytes);
        let (header, records) = header::find(&text, named_cost)?;
        let mut rows = Rows::new(header, marks);
        for record in records {
            let record = record?;
            // Spreadsheets save an empty row as commas.
            if !record.as_slice().is_empty() {
                rows.add(&record).with_context(|| line_of(&record, &text))?;
            }
        }
        ensure!(!rows.arrivals.is_empty(), "it has no requests; add rows such as `0,acme,1`");
        let mut names = vec![String::new(); rows.tenants.len()];
        for (name, tenant) in rows.tenants {
            names[tenant] = String::from_utf8_lossy(&name).into_owned();
        }
        let no_cost =
            rows.header.cost.is_none().then(|| "The trace has no `cost`, so each request costs 1.".into());
        let notes = rows.times.note().into_iter().chain(no_cost).chain(rows.senders.notes).collect();
        Ok(Self { names, notes, ..Self::new(rows.arrivals) })
    }

    /// What was assumed about the file.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// The tenants' names, by their numbers. Those of a generated trace are empty.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    pub fn arrivals(&self) -> &[Arrival] {
        &self.arrivals
    }
}

/// The rows of a file that have been read so far.
struct Rows {
    header: Header,
    times: Times,
    senders: Senders,
    tenants: HashMap<Vec<u8>, usize>,
    arrivals: Vec<Arrival>,
    /// The earliest and the latest time.
    span: Option<(Micros, Micros)>,
}

impl Rows {
    fn new(header: Header, marks: Option<&Sharing>) -> Self {
        let times = Times::new(&header.time.name, header.delimiter);
        let senders = marks.map(|marks| Senders::new(&header, marks)).unwrap_or_default();
        Self { header, times, senders, tenants: HashMap::new(), arrivals: Vec::new(), span: None }
    }

    fn add(&mut self, record: &ByteRecord) -> anyhow::Result<()> {
        ensure!(self.arrivals.len() < REQUESTS_MAX, "there are over {REQUESTS_MAX} requests; cut it here");
        ensure!(
            record.len() == self.header.names.len(),
            "the row has {} fields and the header {}; fill in each, and quote one that holds a comma",
            record.len(),
            self.header.names.len()
        );
        let (Header { time, tenant, cost, .. }, times) = (&self.header, &mut self.times);
        let (at, tenant) = (times.read(&String::from_utf8_lossy(&record[time.at]))?, &record[*tenant]);
        let cost = cost.as_ref().map_or(Ok(1), |cost| whole_number(&cost.name, &record[cost.at], TOKENS_MAX));
        let cost = Tokens::whole(cost?);
        ensure!(!tenant.is_empty(), "`tenant` is empty; write a name or a number");
        let (first, last) = self.span.map_or((at, at), |(first, last)| (first.min(at), last.max(at)));
        ensure!(
            last - first <= LENGTH_MAX,
            "with this row the trace lasts over a day; check the unit of `{}`, or replay a part",
            time.name
        );
        self.span = Some((first, last));
        let next = self.tenants.len();
        let tenant = *self.tenants.entry(tenant.to_vec()).or_insert(next);
        self.arrivals.push(Arrival { at, tenant, sender: self.senders.read(record), cost });
        Ok(())
    }
}

fn whole_number(column: &str, field: &[u8], max: i64) -> anyhow::Result<i64> {
    let text = String::from_utf8_lossy(field);
    // A column with gaps leaves pandas as floats.
    text.strip_suffix(".0")
        .unwrap_or(&text)
        .parse()
        .ok()
        .filter(|number| (0..=max).contains(number))
        .with_context(|| {
            let shown: String = text.chars().take(40).collect();
            format!("`{column}` is {shown:?}; write a whole number from 0 to {max}, without separators")
        })
}

/// The reader's own line numbers point before blank lines, and before the second half of a CRLF.
fn line_of(record: &ByteRecord, text: &[u8]) -> String {
    let offset = record.position().and_then(|position| usize::try_from(position.byte()).ok()).unwrap_or(0);
    let breaks = text.iter().skip(offset).take_while(|byte| b"\r\n".contains(byte)).count();
    let before = String::from_utf8_lossy(text.get(..offset + breaks).unwrap_or(text)).replace("\r\n", "\n");
    format!("line {}", before.matches(['\r', '\n']).count() + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trace_is_read_as_spreadsheets_save_it() {
        let arrival = |ms, tenant, cost| Arrival {
            at: Micros::millis(ms),
            tenant,
            sender: Sender::default(),
            cost: Tokens::whole(cost),
        };
        let expected = [arrival(0, 0, 1), arrival(250, 1, 7), arrival(900, 0, 0)];
        for text in [
            "t_ms,tenant,cost\n0,a,1\n250,b,7\n900,a,0",
            "\u{feff}t_ms,tenant,cost\r\n0,a,1\r\n\r\n250,b,7\r\n900,a,0\r\n,,\r\n",
            "\u{feff}\"t_ms\",\"tenant\",\"cost\"\n\"0\",\"a, \"\"b\"\"\",1\n250,\"a\nb\",7\n900,\"a, \"\"b\"\"\",0\n",
            "Cost, path, Tenant, t_ms\n0, /, a, 1700000000900\n1, /, a, 1700000000000\n7, /, b, 1700000000250\n",
            "sep=;\nt_ms;tenant;cost\n0;a;1\n250;b;7.0\n900;a;0\n",
            "Requests, all regions\n\nt_ms\ttenant\tcost\n0\ta\t1\n250\tb\t7\n900\ta\t0\n",
            "t_ms,tenant,cost\n1700000000,a,1\n1700000000.25,b,7\n1700000000.9,a,0\n",
            "Timestamp;tenant;cost\n1700000000;a;1\n1700000000,25;b;7\n1700000000,9;a;0\n",
            "time,tenant,cost\n1700000000000000000,a,1\n1700000000250000000,b,7\n1700000000900000000,a,0\n",
            "t_s,tenant,cost\n0,a,1\n0.25,b,7\n0.900,a,0\n",
            "t_ms,tenant,cost\n2026-03-01T00:00:00Z,a,1\n2026-03-01T01:00:00.25+01:00,b,7\n2026-03-01 00:00:00.9,a,0\n",
        ] {
            assert_eq!(Trace::parse(text.as_bytes(), None).expect(text).arrivals(), expected, "{text}");
        }
    }

    #[test]
    fn what_is_assumed_is_noted() {
        let text = "\u{feff}t_ms,tenant\n1700000000,a\n1700000002,a\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let trace = Trace::parse(&utf16, None).expect("a trace");
        assert_eq!(
            trace.arrivals()[1],
            Arrival { at: Micros::seconds(2), tenant: 0, sender: Sender::default(), cost: Tokens::whole(1) }
        );
        assert!(
            matches!(trace.notes(), [unit, cost] if unit.contains("seconds") && cost.contains("costs 1"))
        );
    }

    #[test]
    fn a_row_has_the_class_that_leaves_most_and_the_tenant_of_fair_by() {
        let read = |fair_by: &str| {
            let file = format!(
                "policies: [{{ name: p, domain: d, match: [{{ key: k }}], limit: {{ rate: 9/s }}, mode: strict, \
                 yield: [{{ key: idle, leave: 60% }}, {{ key: job, value: 'b*' }}], fair_by: {fair_by} }}]"
            );
            let policy =
                quorate_config::policies::parse(Path::new("p"), &file, None).expect("a policy").remove(0);
            let text = "t_ms,tenant,job,idle,org\n0,a,web,,x\n1,b,batch,,x\n2,a,bulk,yes,\n";
            let trace = Trace::parse_shared(text.as_bytes(), None, policy.floors()).expect("a trace");
            let senders = trace.arrivals().iter().map(|arrival| (arrival.sender.class, arrival.sender.user));
            (Vec::from_iter(senders), trace.notes().iter().any(|note| note.contains("`fair_by`")))
        };
        assert_eq!(read("org"), (vec![(0, 1), (2, 1), (1, 0)], false));
        assert_eq!(read("team"), (vec![(0, 1), (2, 2), (1, 1)], true));
    }

    #[test]
    fn an_error_names_the_line_and_what_to_do() {
        for (text, expected) in [
            ("", "line 1: there is no column `t_ms`; begin with"),
            ("t_ms;user;cost\n0;a;1\n", "line 1: there is no column `tenant`; begin with"),
            ("time,tenant\n250,a\n", "line 2: `time` is \"250\", in an unknown unit; name the column"),
            ("time,tenant\n01/02/2026 10:00,a\n", "line 2: `time` is \"01/02/2026 10:00\"; write"),
            ("time,tenant\n2026-02-01,a\n", "line 2: `time` is \"2026-02-01\"; write"),
            ("t_ms,tenant,cost\n", "it has no requests; add rows"),
            ("t_ms,tenant,cost\n0,a,1\n5,a\n", "line 3: the row has 2 fields and the header 3; fill in"),
            (
                "t_ms,tenant,cost\r\n0,a,1\r\n\r\n1.5,a,1\r\n",
                "line 4: `t_ms` is \"1.5\"; write a whole number",
            ),
            ("t_ms,tenant,cost\r0,a,1\r0,a,-1\r", "line 3: `cost` is \"-1\"; write a whole number"),
            ("\u{feff}t_ms,tenant,cost\n0,\"a\nb\",1\n0,,1\n", "line 4: `tenant` is empty; write"),
            ("t_ms,tenant,cost\n0,a,4294967297\n", "line 2: `cost` is \"4294967297\"; write"),
            ("t_ms,tenant,cost\n86400001,a,1\n0,a,1\n", "line 3: with this row the trace lasts over a day"),
        ] {
            let error = format!("{:#}", Trace::parse(text.as_bytes(), None).expect_err(text));
            assert!(error.starts_with(expected), "{text:?}: {error}");
        }
    }

    #[test]
    fn a_file_over_the_limit_is_refused() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        file.as_file().set_len((FILE_MIB_MAX << 20) + 1).expect("a sparse file");
        assert!(Trace::read(file.path()).is_err_and(|error| error.to_string().contains("over 64 MiB")));
    }
}
