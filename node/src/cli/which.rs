//! Which lease is meant: by its id, or by the label that it was given with `lease --name`.
//!
//! Used by every command about one lease. The one rule: a label that several live leases bear names none of them.

use std::fmt;

use holdfast_client::Client;
use holdfast_client::wire::lease::{LeaseList, LeaseView};
use holdfast_client::wire::page::Page;
use holdfast_client::wire::workspace::VolumeView;
use holdfast_proto::id::{LeaseId, Name};

use super::error::CliError;
use super::page::parameter;

/// The largest page that a node returns.
const PAGE_MAX: usize = 1_000;
/// IDs that the error for an ambiguous name lists.
const IDS_SHOWN: usize = 10;

/// A lease as a person names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Which {
    /// By its id.
    Id(LeaseId),
    /// By its label.
    Label(Name),
}

impl fmt::Display for Which {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(out),
            Self::Label(label) => label.fmt(out),
        }
    }
}

/// Parses an ID or a name. A bare number is an ID, and `lease-12x` is a mistyped one.
///
/// # Errors
/// When it is neither.
pub fn parse(text: &str) -> Result<Which, String> {
    let is_id_of = |prefix| {
        let rest = text.strip_prefix(prefix);
        rest.is_some_and(|rest: &str| rest.chars().next().is_none_or(|first| first.is_ascii_digit()))
    };
    if is_id_of("reservation-") {
        return Err(
            "expected a lease, not a reservation; for reservation charges, see `holdfast events --type reservation-charged`"
                .to_owned(),
        );
    }
    let like_an_id = is_id_of("lease-") || text.bytes().all(|byte| byte.is_ascii_digit());
    match (text.parse::<LeaseId>(), text.parse::<Name>()) {
        // A name such as `0.25` also parses as an id: lease 25 of cell 0.
        (_, Ok(label)) if !like_an_id => Ok(Which::Label(label)),
        (id, _) => id.map(Which::Id).map_err(|error| error.to_string()),
    }
}

impl Which {
    /// The lease's id. A name is looked for among the caller's workspaces, then live leases, then ended ones, the newest first.
    ///
    /// # Errors
    /// When the cluster cannot be asked, or the label names no lease, or several.
    pub async fn find(&self, client: &Client) -> Result<LeaseId, CliError> {
        let label = match self {
            Self::Id(id) => return Ok(*id),
            Self::Label(label) => label,
        };
        match client.get::<VolumeView>(&format!("/v1/workspaces/{label}")).await {
            Ok(own) => {
                let advice = format!("workspace {label} is stopped; start it with `holdfast workspace start {label}`");
                return own.body.last_lease.ok_or(CliError::LeaseUnknown(advice));
            }
            Err(error) if error.problem().is_some_and(|problem| problem.status == 404) => {}
            Err(error) => return Err(error.into()),
        }
        let live = labelled(label, false, client).await?;
        match live.as_slice() {
            [one] => return Ok(one.id),
            [] => {}
            several => {
                let ids: Vec<String> = several
                    .iter()
                    .take(IDS_SHOWN)
                    .map(|lease| lease.id.to_string())
                    .collect();
                let more = if several.len() > IDS_SHOWN { " and more" } else { "" };
                let told = format!(
                    "several active leases are named {label}: {}{more}; specify one by ID",
                    ids.join(", ")
                );
                return Err(CliError::LeaseUnknown(told));
            }
        }
        let ended = labelled(label, true, client).await?;
        let newest = ended.iter().max_by_key(|lease| lease.since_ms).map(|lease| lease.id);
        newest.ok_or_else(|| {
            CliError::LeaseUnknown(format!(
                "no lease named {label}; see `holdfast leases`, `holdfast workspace list` or `holdfast volume list`"
            ))
        })
    }
}

/// The first page of leases with this name that is not empty.
pub(super) async fn labelled(label: &Name, ended: bool, client: &Client) -> Result<Vec<LeaseView>, CliError> {
    let (name, mut cursor) = (parameter("name", Some(label)), None);
    loop {
        let path = format!(
            "/v1/leases?ended={ended}&limit={PAGE_MAX}{name}{}",
            parameter("cursor", cursor)
        );
        let page = client.get(&path).await?.body;
        match matches(page, label, ended)? {
            (leases, Some(next)) if leases.is_empty() => cursor = Some(next),
            (leases, _) => return Ok(leases),
        }
    }
}

/// The leases of a page that have this name, and the next cursor. An older node ignores the filter and returns its newest leases.
pub(super) fn matches(
    page: Page<LeaseList>,
    label: &Name,
    ended: bool,
) -> Result<(Vec<LeaseView>, Option<String>), CliError> {
    let mut leases = page.list.leases;
    // A live lease beyond such a page may have the name too, so no answer is safe.
    if page.total.is_none() && leases.len() >= PAGE_MAX && !ended {
        return Err(CliError::LeaseUnknown(format!(
            "the node runs a version that cannot look up {label} among {PAGE_MAX} or more leases; specify the lease by ID"
        )));
    }
    leases.retain(|lease| lease.label.as_ref() == Some(label));
    Ok((leases, page.next))
}
