//! Paginates list requests up to `--limit`.

use clap::Args;
use holdfast_base::moment::{self, Moment};
use holdfast_client::wire::page::Page;
use holdfast_client::{Client, segment};
use holdfast_proto::id::Name;
use serde::de::DeserializeOwned;

use super::error::CliError;
use super::terminal::Console;

/// Filters that `lease list` and `queue` share.
#[derive(Debug, Default, Args)]
pub(super) struct Filters {
    /// Filter by project.
    #[arg(long)]
    project: Option<Name>,
    /// Filter by the name set with `lease create --name`.
    #[arg(long)]
    name: Option<Name>,
    /// Only leases requested since then: a duration such as 2h, or a time such as 18:00 or 2027-01-15.
    #[arg(long, value_name = "WHEN", value_parser = moment::parse)]
    since: Option<Moment>,
    /// Only leases requested before then.
    #[arg(long, value_name = "WHEN", value_parser = moment::parse)]
    until: Option<Moment>,
}

impl Filters {
    pub(super) fn query(&self, console: &Console<'_>) -> String {
        let ms = |moment: &Option<Moment>| Some(moment.as_ref()?.past_ms(console.clock.wall_ms(), &console.zone));
        [
            parameter("project", self.project.as_ref()),
            parameter("name", self.name.as_ref()),
            parameter("since_ms", ms(&self.since)),
            parameter("until_ms", ms(&self.until)),
        ]
        .concat()
    }
}

/// `&name=value`, percent-encoded; empty without a value.
pub(super) fn parameter(name: &str, value: Option<impl ToString>) -> String {
    value.map_or_else(String::new, |value| format!("&{name}={}", segment(&value.to_string())))
}

/// Parses `--limit`.
pub(super) fn limit(text: &str) -> Result<u32, &'static str> {
    match text.eq_ignore_ascii_case("all") {
        true => Ok(u32::MAX),
        false => text.parse().map_err(|_| "expected a number, or `all`"),
    }
}

/// Joins pages of `path` until they hold `limit` items. `query` is a sequence of [`parameter`]s.
pub(super) async fn fetch<T: DeserializeOwned, I>(
    client: &Client,
    (path, query): (&str, &str),
    limit: u32,
    items: fn(&mut T) -> &mut Vec<I>,
) -> Result<Page<T>, CliError> {
    let limit = limit as usize;
    let mut all: Page<T> = client.get(&format!("{path}?limit={limit}{query}")).await?.body;
    while let Some(cursor) = all.next.take().filter(|_| items(&mut all.list).len() < limit) {
        let (left, cursor) = (limit - items(&mut all.list).len(), parameter("cursor", Some(cursor)));
        let mut page: Page<T> = client.get(&format!("{path}?limit={left}{query}{cursor}")).await?.body;
        if page.total.is_none() {
            // The client failed over to a node that ignored the cursor.
            return Err(too_old("continue a list"));
        }
        items(&mut all.list).append(items(&mut page.list));
        all.total_is_partial &= page.next.is_some();
        all.next = page.next;
    }
    all.total = all.total.map(|total| total.max(items(&mut all.list).len() as u64));
    Ok(all)
}

/// Rejects the response of a node that ignored `filters`: a script would act on the wrong leases.
pub(super) fn require_filters<T>(page: &Page<T>, filters: &str) -> Result<(), CliError> {
    match page.total.is_none() && !filters.is_empty() {
        true => Err(too_old("apply these filters")),
        false => Ok(()),
    }
}

fn too_old(to: &str) -> CliError {
    CliError::NotTaken(format!(
        "the node runs a version that cannot {to}; upgrade it, or choose another with --address"
    ))
}

/// Reports on stderr that only `shown` items were listed.
pub(super) fn report_rest<T>(console: &mut Console<'_>, page: &Page<T>, shown: usize, noun: &str) {
    if let Some(total) = page
        .total
        .filter(|total| *total > shown as u64 || page.total_is_partial)
    {
        let bound = if page.total_is_partial { "at least " } else { "" };
        let (shown, total) = (format_thousands(shown as u64), format_thousands(total));
        console.note(&format!(
            "{shown} of {bound}{total} {noun}; `--limit all` lists the rest"
        ));
    }
}

/// A number with thousands separators.
pub(super) fn format_thousands(number: u64) -> String {
    match number {
        ..1_000 => number.to_string(),
        _ => format!("{},{:03}", format_thousands(number / 1_000), number % 1_000),
    }
}
