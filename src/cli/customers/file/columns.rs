//! Decides what each column of a CSV file of customers holds: by its title, or as the command line flags say.

use quorate_config::error::{did_you_mean, excerpt};

const FIELDS: [&str; 4] = ["name", "plan", "anchor", "suspended"];

/// The flags that choose columns. Titles are compared without their case.
#[derive(Debug, Default, clap::Args)]
pub struct ColumnChoice {
    /// Read a field or a policy's limit from the CSV column with this title, such as name=id
    #[arg(long, value_name = "FIELD=TITLE", value_parser = field_and_title)]
    pub column: Vec<(String, String)>,
    /// Ignore the CSV columns with these titles, separated by commas
    #[arg(long, value_name = "TITLE", value_delimiter = ',')]
    pub skip: Vec<String>,
    /// Ignore all CSV columns that are neither a field nor a policy
    #[arg(long)]
    pub skip_unknown: bool,
}

fn field_and_title(text: &str) -> Result<(String, String), &'static str> {
    let (field, title) = text.split_once('=').ok_or("write FIELD=TITLE, such as name=id")?;
    Ok((field.trim().into(), title.into()))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Column {
    Name,
    Plan,
    Anchor,
    Suspended,
    /// A customer's own limit under this policy.
    Limit(String),
    Skipped,
    /// A column without a title. Spreadsheets save empty columns if they were once formatted.
    Unnamed,
}

impl Column {
    fn titled(title: &str, policies: &[&str]) -> Option<Self> {
        Some(match title.to_lowercase().as_str() {
            "name" | "customer" => Self::Name,
            "plan" => Self::Plan,
            "anchor" => Self::Anchor,
            "suspended" => Self::Suspended,
            "" => Self::Unnamed,
            _ => {
                let title = title.strip_prefix("limits.").unwrap_or(title);
                let alike = || policies.iter().filter(|name| name.eq_ignore_ascii_case(title));
                let only = || alike().next().filter(|_| alike().count() == 1);
                Self::Limit(alike().find(|name| **name == title).or_else(only)?.to_string())
            }
        })
    }
}

impl ColumnChoice {
    pub(super) fn is_empty(&self) -> bool {
        self.column.is_empty() && self.skip.is_empty() && !self.skip_unknown
    }

    /// What the column with this `title` holds, according to a flag or else to the title.
    pub(super) fn column_of(&self, title: &str, policies: &[&str]) -> Option<Column> {
        let field = self.column.iter().find(|(_, wanted)| is_same(wanted, title)).map(|(field, _)| &**field);
        Column::titled(field.unwrap_or(title), policies)
    }

    /// The columns with these `titles`, or `None` if it is unclear which one has the customers' names. Adds
    /// every error to `faults`.
    pub(super) fn columns(
        &self,
        titles: &[&str],
        policies: &[&str],
        faults: &mut Vec<String>,
    ) -> Option<Vec<Column>> {
        let chosen = self.chosen(titles, policies, faults);
        let is_chosen = |column: &Column| chosen.iter().any(|(field, _)| field == column);
        let (mut columns, mut unknown) = (Vec::new(), Vec::new());
        for title in titles {
            let by_flag = chosen.iter().find(|(_, wanted)| is_same(wanted, title));
            let column = match (by_flag, Column::titled(title, policies)) {
                (Some((field, _)), _) => field.clone(),
                _ if self.skip.iter().any(|skipped| is_same(skipped, title)) => Column::Skipped,
                (None, Some(column)) if is_chosen(&column) => Column::Skipped,
                (None, Some(column)) => column,
                (None, None) => {
                    unknown.push(*title);
                    Column::Skipped
                }
            };
            if !matches!(column, Column::Unnamed | Column::Skipped) && columns.contains(&column) {
                faults.push(format!(
                    "the column {} is there twice; remove one, or choose with --column",
                    excerpt(title)
                ));
            }
            columns.push(column);
        }
        // In a billing system's export, `Name` is a display name and an id column may be the real key, so ask
        // which is meant.
        let id = unknown.iter().position(|title| is_id(title)).filter(|_| !is_chosen(&Column::Name));
        let id = id.map(|at| unknown.remove(at));
        let has_names = columns.contains(&Column::Name);
        if let Some(id) = id {
            faults.push(format!(
                "which column has the value that requests carry? If it is {0}, add {1}; if not, skip it with --skip",
                excerpt(id),
                excerpt(&format!("--column name={}", if id.contains(' ') { format!("'{id}'") } else { id.into() }))
            ));
        } else if !has_names {
            faults.push("there is no column `name`; name the columns in the first row, or choose one with --column name=TITLE".into());
            return None;
        }
        // Skipping unknown columns by default would lose the limits under a misspelt policy name.
        faults.extend(unknown_columns(&unknown, policies).filter(|_| !self.skip_unknown));
        id.is_none().then_some(columns)
    }

    /// The columns that `--column` assigns, each with its title.
    fn chosen(&self, titles: &[&str], policies: &[&str], faults: &mut Vec<String>) -> Vec<(Column, &str)> {
        let named = self.column.iter().map(|(_, title)| title).chain(&self.skip);
        for (at, title) in named.clone().enumerate() {
            if !titles.iter().any(|known| is_same(known, title)) {
                faults.push(format!(
                    "a flag names {}, which is no column; {}",
                    excerpt(title),
                    did_you_mean(title, titles)
                ));
            } else if named.clone().take(at).any(|earlier| is_same(earlier, title)) {
                faults.push(format!("the flags name the column {} twice; give it one use", excerpt(title)));
            }
        }
        let mut chosen = Vec::new();
        for (field, title) in &self.column {
            match Column::titled(field, policies) {
                None | Some(Column::Unnamed) => {
                    let hint = did_you_mean(field, &[&FIELDS, policies].concat());
                    faults.push(format!("--column: {} is no field and no policy; {hint}", excerpt(field)));
                }
                Some(column) => chosen.push((column, title.as_str())),
            }
        }
        chosen
    }
}

fn unknown_columns(titles: &[&str], policies: &[&str]) -> Option<String> {
    const SHOWN_MAX: usize = 100;
    let hint = did_you_mean(titles.first()?, &[&FIELDS, policies].concat());
    let shown: Vec<String> = titles.iter().take(SHOWN_MAX).map(|title| excerpt(title)).collect();
    Some(format!(
        "no field and no policy with a `customer_key` is called {}; read a column with --column FIELD=TITLE, or ignore it with --skip TITLE or --skip-unknown; {hint}",
        shown.join(", ")
    ))
}

fn is_same(title: &str, other: &str) -> bool {
    title.trim().to_lowercase() == other.trim().to_lowercase()
}

fn is_id(title: &str) -> bool {
    let last_word = title.rsplit([' ', '_', '-', '.']).next().unwrap_or_default();
    ["id", "uuid", "key"].iter().any(|word| is_same(word, last_word)) || title.ends_with("Id")
}
