//! Resolves a lease argument: an ID, a name set with `--name`, or a task of an array.
//!
//! A name shared by several live leases is rejected as ambiguous.

pub(super) mod caller;
pub(super) mod task_flag;

use std::fmt;

use holdfast_client::Client;
use holdfast_client::wire::array::TaskView;
use holdfast_client::wire::lease::{LeaseList, LeaseView};
use holdfast_client::wire::page::Page;
use holdfast_client::wire::workspace::VolumeView;
use holdfast_proto::array::ArraySpec;
use holdfast_proto::id::{LeaseId, Name};

use self::caller::Caller;
use super::array;
use super::error::CliError;
use super::page::parameter;

/// The largest page that a node returns.
const PAGE_MAX: usize = 1_000;
/// IDs that the error for an ambiguous name lists.
const IDS_SHOWN: usize = 10;

/// An unresolved reference to a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseRef {
    /// A lease ID.
    Id(LeaseId),
    /// The name of a lease, a workspace or a task.
    Label(Name),
}

/// The lease or task that a [`LeaseRef`] resolves to.
pub(super) enum LeaseTarget {
    /// A lease or a whole array.
    Lease(LeaseId),
    /// An array and one of its tasks, which may have no lease.
    Task(LeaseId, Box<TaskView>),
}

impl LeaseTarget {
    pub(super) fn lease(&self) -> Result<LeaseId, CliError> {
        match self {
            Self::Lease(lease) => Ok(*lease),
            Self::Task(array, task) => array::last_lease(task).ok_or_else(|| {
                CliError::LeaseUnknown(format!(
                    "task {} of {array} has not started; see `holdfast show {array}`",
                    task.index
                ))
            }),
        }
    }

    async fn task(array: LeaseId, index: u32, client: &Client) -> Result<Self, CliError> {
        Ok(Self::Task(array, Box::new(array::task(array, index, client).await?)))
    }
}

impl fmt::Display for LeaseTarget {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lease(lease) => lease.fmt(out),
            Self::Task(array, task) => write!(out, "{array}_{}", task.index),
        }
    }
}

impl fmt::Display for LeaseRef {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            _ if let Some((array, index)) = self.as_task() => write!(out, "{array}_{index}"),
            Self::Id(id) => id.fmt(out),
            Self::Label(label) => label.fmt(out),
        }
    }
}

/// Parses an ID, a name or a task. A bare number is an ID, and `lease-12x` is a mistyped one.
///
/// # Errors
/// If the text is none of these.
pub fn parse(text: &str) -> Result<LeaseRef, String> {
    // `lr_3` stays a name, because a lease may have it.
    parse_lease(text).or_else(|error| {
        let (array, index) = split_task(text).ok_or(error)?;
        array.task(index)
    })
}

/// A lease, or some tasks of an array.
#[derive(Debug, Clone)]
pub(super) struct Selection {
    pub(super) lease: LeaseRef,
    pub(super) tasks: Option<ArraySpec>,
}

impl Selection {
    /// Also accepts `lr[3-9,12]` and `lr_[3-9,12]`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (lease, tasks) = match (
            parse(text),
            text.strip_suffix(']').and_then(|rest| rest.split_once('[')),
        ) {
            (_, Some((array, tasks))) if array.ends_with('_') || tasks.parse::<u32>().is_err() => (
                parse(array.strip_suffix('_').unwrap_or(array)),
                Some(Self::indexes(tasks)?),
            ),
            (lease, _) => (lease, None),
        };
        Ok(Self { lease: lease?, tasks })
    }

    pub(super) fn indexes(text: &str) -> Result<ArraySpec, String> {
        ArraySpec::parse(text, Vec::new()).map_err(|error| error.to_string())
    }
}

/// Splits `lr[3]` or `lr_3`.
fn split_task(text: &str) -> Option<(LeaseRef, u32)> {
    let (array, index) = text
        .strip_suffix(']')
        .map_or(text.rsplit_once('_'), |rest| rest.split_once('['))?;
    parse_lease(array).ok().zip(index.parse().ok())
}

fn parse_lease(text: &str) -> Result<LeaseRef, String> {
    let is_id_of = |prefix| {
        let rest = text.strip_prefix(prefix);
        rest.is_some_and(|rest: &str| rest.chars().next().is_none_or(|first| first.is_ascii_digit()))
    };
    if is_id_of("reservation-") {
        return Err(
            "expected a lease, not a reservation; use `holdfast reservation show` or `holdfast reservation delete`; \
             `holdfast invoice show` lists its charges, and `holdfast sla` its availability"
                .to_owned(),
        );
    }
    let like_an_id = is_id_of("lease-") || text.bytes().all(|byte| byte.is_ascii_digit());
    match (text.parse::<LeaseId>(), text.parse::<Name>()) {
        // A name such as `0.25` also parses as an id: lease 25 of cell 0.
        (_, Ok(label)) if !like_an_id => Ok(LeaseRef::Label(label)),
        (id, _) => id.map(LeaseRef::Id).map_err(|error| error.to_string()),
    }
}

impl LeaseRef {
    /// Refers to a task of this array. The enum is public API and cannot gain a variant, so the task is encoded as the
    /// name `lease-INDEX.ARRAY`. Users cannot enter such a name: `parse_lease` treats it as an ID.
    pub(super) fn task(&self, index: u32) -> Result<Self, String> {
        let label = format!("lease-{index}.{self}").parse().map(Self::Label);
        label.map_err(|_| format!("the name is too long for a task; use the array's ID, as in lease-7_{index}"))
    }

    pub(super) fn as_task(&self) -> Option<(Self, u32)> {
        let Self::Label(label) = self else { return None };
        let (index, array) = label.as_str().strip_prefix("lease-")?.split_once('.')?;
        parse_lease(array).ok().zip(index.parse().ok())
    }

    /// Resolves the lease ID. A name means the only live lease that has it, or else the one that ended last.
    ///
    /// # Errors
    /// If a request fails, or the name is unknown or ambiguous.
    pub async fn find(&self, client: &Client) -> Result<LeaseId, CliError> {
        self.locate(client).await?.lease()
    }

    /// Like `find`, but a workspace hides other leases with its name, as it does for the SSH server.
    pub(super) async fn find_workspace_first(&self, client: &Client) -> Result<LeaseId, CliError> {
        if let Self::Label(label) = self
            && self.as_task().is_none()
            && let Some(found_workspace) = workspace(label, None, client).await?
        {
            let caller = Caller::of(client).await?;
            let is_own_live = |lease: &LeaseView| caller.owns(&lease.owner) && lease.status != "ended";
            if caller.owns(&found_workspace.owner)
                || !caller.leases(label, None, true, client).await?.iter().any(is_own_live)
            {
                return last_workspace_lease(&found_workspace, &caller);
            }
        }
        self.find(client).await
    }

    pub(super) async fn locate(&self, client: &Client) -> Result<LeaseTarget, CliError> {
        self.locate_in(None, client).await
    }

    /// Looks a name up in one tenant, or in all that the caller sees.
    pub(super) async fn locate_in(&self, tenant: Option<&Name>, client: &Client) -> Result<LeaseTarget, CliError> {
        let label = match self {
            Self::Id(id) => return Ok(LeaseTarget::Lease(*id)),
            _ if let Some((array, index)) = self.as_task() => {
                let array = Box::pin(array.locate_in(tenant, client)).await?.lease()?;
                return LeaseTarget::task(array, index, client).await;
            }
            Self::Label(label) => label,
        };
        let caller = Caller::of(client).await?;
        let choose = |lease: LeaseView| {
            caller.chose(label, lease.id, &lease.owner);
            LeaseTarget::Lease(lease.id)
        };
        if let Some(found_workspace) = workspace(label, tenant, client).await? {
            // A workspace's leases carry its name, so they compete with the other leases of its tenant.
            let found = one_of(
                label,
                caller
                    .leases(
                        label,
                        Some(&found_workspace.tenant),
                        caller.owns(&found_workspace.owner),
                        client,
                    )
                    .await?,
            )?;
            // An older lease may belong to a deleted workspace.
            return match found.filter(|lease| lease.status != "ended" || lease.since_ms > found_workspace.created_ms) {
                Some(lease) => Ok(choose(lease)),
                None => last_workspace_lease(&found_workspace, &caller).map(LeaseTarget::Lease),
            };
        }
        let named_lease = one_of(label, caller.leases(label, tenant, false, client).await?)?;
        if named_lease
            .as_ref()
            .is_none_or(|lease| lease.status == "ended" || lease.task.is_some())
            && let Some((array, index)) = split_task(label.as_str())
        {
            // A task hides an ended lease of the same name only if its array is newer.
            match (
                array
                    .task_since(index, named_lease.as_ref().map(|lease| lease.id), tenant, client)
                    .await,
                &named_lease,
            ) {
                (Ok(Some(task)), _) => return Ok(task),
                (Err(error), named_lease) if named_lease.is_none() || array::is_outage(&error) => return Err(error),
                _ => {}
            }
        }
        named_lease.map(choose).ok_or_else(|| {
            let scope = tenant.map(|tenant| format!(" in tenant {tenant}")).unwrap_or_default();
            CliError::LeaseUnknown(format!(
                "no lease named {label}{scope}; see `holdfast lease list`, `holdfast workspace list` or `holdfast volume list`"
            ))
        })
    }

    /// Returns a task, if this names an array that was requested after `since`.
    async fn task_since(
        &self,
        index: u32,
        since: Option<LeaseId>,
        tenant: Option<&Name>,
        client: &Client,
    ) -> Result<Option<LeaseTarget>, CliError> {
        let view = match self {
            Self::Id(id) => array::lookup(*id, client).await?,
            Self::Label(label) => {
                let caller = Caller::of(client).await?;
                let found = one_of(label, caller.leases(label, tenant, false, client).await?)?;
                found.inspect(|lease| caller.chose(label, lease.id, &lease.owner))
            }
        };
        match view.filter(|view| view.array.is_some() && Some(view.id) > since) {
            Some(view) => LeaseTarget::task(view.id, index, client).await.map(Some),
            None => Ok(None),
        }
    }
}

async fn workspace(name: &Name, tenant: Option<&Name>, client: &Client) -> Result<Option<VolumeView>, CliError> {
    let query = tenant.map(|tenant| format!("?tenant={tenant}")).unwrap_or_default();
    match client.get::<VolumeView>(&format!("/v1/workspaces/{name}{query}")).await {
        Err(error) if error.problem().is_some_and(|problem| problem.status == 404) => Ok(None),
        view => Ok(Some(view?.body)),
    }
}

fn last_workspace_lease(workspace: &VolumeView, caller: &Caller) -> Result<LeaseId, CliError> {
    let name = &workspace.name;
    caller.chose(name, "a workspace", &workspace.owner);
    let advice = format!("workspace {name} is stopped; start it with `holdfast workspace start {name}`");
    workspace.last_lease.ok_or(CliError::LeaseUnknown(advice))
}

/// Returns the only one of the live leases that have a name, or the last to end of the ended ones.
fn one_of(label: &Name, leases: Vec<LeaseView>) -> Result<Option<LeaseView>, CliError> {
    if leases.iter().filter(|lease| lease.status != "ended").count() < 2 {
        return Ok(leases.into_iter().max_by_key(|lease| lease.since_ms));
    }
    let ids = Vec::from_iter(leases.iter().take(IDS_SHOWN).map(|lease| lease.id.to_string()));
    let more = if leases.len() > IDS_SHOWN { " and more" } else { "" };
    Err(CliError::LeaseUnknown(format!(
        "several active leases are named {label}: {}{more}; specify one by ID",
        ids.join(", ")
    )))
}

/// The first page of leases with this name that is not empty.
pub(super) async fn labelled(
    label: &Name,
    tenant: Option<&Name>,
    ended: bool,
    client: &Client,
) -> Result<Vec<LeaseView>, CliError> {
    let (name, mut cursor) = (parameter("name", Some(label)) + &parameter("tenant", tenant), None);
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
    // An older node may have truncated the list, hiding another live lease with this name.
    if page.total.is_none() && leases.len() >= PAGE_MAX && !ended {
        return Err(CliError::LeaseUnknown(format!(
            "the node runs a version that cannot look up {label} among {PAGE_MAX} or more leases; specify the lease by ID"
        )));
    }
    leases.retain(|lease| lease.label.as_ref() == Some(label));
    Ok((leases, page.next))
}

released_names!(cli::lease_ref);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_page_from_a_node_without_filters_may_hide_a_name() {
        let world = holdfast_api::testing::World::start().await;
        let request = holdfast_client::wire::lease::LeaseOrder::new(1, 3_600_000, vec!["true".to_owned()]);
        world.operate(holdfast_api::lease::command(request, "default".parse().unwrap()));
        let list: LeaseList = world
            .client(Some(&world.operator))
            .get("/v1/leases")
            .await
            .unwrap()
            .body;
        let unfiltered = |count| Page {
            list: LeaseList {
                leases: vec![list.leases[0].clone(); count],
            },
            total: None,
            total_is_partial: false,
            next: None,
        };
        let name = "7b-first".parse().unwrap();
        assert!(matches(unfiltered(999), &name, false).unwrap().0.is_empty());
        assert!(matches(unfiltered(1_000), &name, false).is_err());
        assert!(crate::command::page::require_filters(&unfiltered(1), "&status=pending").is_err());
    }
}
