//! Refuses a file of customers that is too large, before it is parsed. Parsing takes several times the file's
//! size in memory.

use anyhow::ensure;
use quorate_pool::CUSTOMERS_MAX;

/// The most lines that are not customers: a header, and a line that names the delimiter.
const HEADERS_MAX: usize = 2;
/// How many copies of the file's text the parser holds in memory.
const TEXT_COPIES: usize = 4;
/// The memory that parsing needs for each line, beside the text.
const LINE_BYTES: usize = 300;

pub(in crate::cli::customers) fn check_size(bytes: &[u8]) -> anyhow::Result<()> {
    let (mut lines, mut rows, mut is_quoted, mut has_text) = (0, 0, false, false);
    for byte in bytes.iter().chain(b"\n") {
        match byte {
            b'"' => is_quoted = !is_quoted,
            b'\r' | b'\n' if has_text => {
                (lines, rows, has_text) = (lines + 1, rows + usize::from(!is_quoted), false);
                ensure!(
                    rows <= CUSTOMERS_MAX + HEADERS_MAX,
                    "it has more rows than the {CUSTOMERS_MAX} customers that a cluster holds; leave out those \
                     without a plan, who need no registration"
                );
            }
            b'\r' | b'\n' | b',' | b';' | b'\t' | b' ' | 0 => {}
            _ => has_text = true,
        }
    }
    // Try to allocate the memory now, since a failed allocation later on would abort the process.
    let (needed, mut trial) = (bytes.len() * TEXT_COPIES + lines * LINE_BYTES, Vec::<u8>::new());
    let is_granted = trial.try_reserve_exact(needed).is_ok();
    std::hint::black_box(trial);
    ensure!(
        is_granted,
        "reading it needs {} MiB, which this process cannot get; split the file",
        needed >> 20
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rows_count_towards_the_most_customers() {
        let rows = |row: &str, count| check_size(format!("name\n{}", row.repeat(count)).as_bytes());
        assert!(rows("a\r\n", CUSTOMERS_MAX).is_ok());
        assert!(rows(";\n", CUSTOMERS_MAX + 2).is_ok());
        assert!(rows("\"a\nb\"\n", CUSTOMERS_MAX / 2 + 2).is_ok());
        assert!(rows("a\r", CUSTOMERS_MAX + 2).is_err_and(|error| error.to_string().contains("more rows")));
    }
}
