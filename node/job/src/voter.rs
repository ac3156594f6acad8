//! Requests to other nodes. Those that need the key for secrets are handled locally if possible, and otherwise by a
//! voter. Those about a node's own files go to every node.

pub(crate) mod logs;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use holdfast_base::share::Party;
use holdfast_checkpoint::snapshot::fill;
use holdfast_client::job_backend::JobError;
use holdfast_client::wire::storage::NodeFiles;
use holdfast_client::wire::workspace::FillView;
use holdfast_net::{Class, Refusal, Service};
use holdfast_proto::customer::member::split_secret;
use holdfast_proto::frame;
use holdfast_proto::id::{LeaseId, NodeId, TenantId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::slurm::KEY_VARIABLE;
use holdfast_proto::volume::shared::SharedRoot;
use holdfast_storage::machine::State;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::admission::Work;
use crate::context::{JobContext, printable};
use crate::download_cache::{self, Key};
use crate::next_start::Target;
use crate::registry::{self, Registry};
use crate::scratch::storage;
use crate::secret::{self, Keys, Owner, REGISTRY_AUTH, Values};

/// The frame kind of these requests, in the control class.
pub const KIND: u16 = frame::kind::NODE + 0xa0;
/// Timeout of one call, which may include a registry lookup.
const CALL_TIMEOUT: Duration = Duration::from_secs(14);
/// How long a voter waits to reach the caller's applied index.
const CATCH_UP_MS: u64 = 1_000;
/// Maximum number of concurrent calls in a broadcast.
const CALLS_MAX: usize = 128;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Returns a `Sealed`.
    Seal {
        tenant: TenantId,
        name: String,
        value: String,
    },
    /// Returns the `Values` that a lease needs, to a node that it is placed on. A standby node gets only the registry login.
    Reveal(LeaseId),
    /// Returns the registry login of a service or a workspace, to a node that prefetches its image.
    RevealLogin(Target),
    /// Returns a tenant's `Values` for buckets, to a node that may vote or that holds one of its mirrored volumes.
    RevealBucket(TenantId),
    /// The same for one of its users.
    RevealUserBucket(TenantId, String),
    /// Returns a `PinnedImage`. Without `in_full` (earlier releases), returns only its reference and architectures.
    Resolve {
        tenant: TenantId,
        reference: String,
        from_catalog: bool,
        #[serde(default)]
        in_full: bool,
        /// The user whose login is used.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        user: Option<String>,
    },
    /// Returns whether the node has this pinned image for the tenant.
    HasImage(TenantId, String),
    /// Returns the node's `Status` of a download.
    Download(Key),
    /// Returns the version that the node has of a download's source, if any.
    DownloadVersion(Key),
    /// Returns the node elected to download from the origin, excluding the listed nodes, which have failed.
    Elect(Key, Vec<NodeId>),
    /// Returns the `NodeStorage` of a tenant.
    Storage(TenantId),
    /// Deletes a tenant's files on the node. Returns whether all of them are gone.
    Delete(TenantId, NodeFiles, Option<LeaseId>),
    /// Has a draining node copy its logs. Returns whether that is still in progress.
    HandOverLogs,
    /// Stores or finds copies of logs.
    Logs(logs::Message),
    /// Returns a description of the tenant that fills the node's disk, if one does.
    DiskFiller,
    /// Returns the `FillView` of a volume whose files the node is fetching.
    Fill(LeaseId),
    /// Creates the directory of a new shared root, which with `true` may be on a local disk.
    CreateRoot(SharedRoot, bool),
}

impl Request {
    /// Other requests are steps of work that another node has admitted.
    pub(crate) fn work(&self) -> Work {
        match self {
            Self::Resolve { tenant, user, .. } => Work::Request(Party::of(tenant, user.as_deref())),
            Self::Seal { tenant, .. }
            | Self::HasImage(tenant, _)
            | Self::Storage(tenant)
            | Self::Delete(tenant, ..) => Work::Request(Party::Tenant(tenant.clone())),
            _ => Work::Own,
        }
    }
}

/// A voter's response. Earlier releases read the first two as a `Result`.
#[derive(Serialize, Deserialize)]
enum Response {
    Ok(Value),
    Err(String),
    Busy(String),
}

/// Serves other nodes' requests, once the node has started.
#[derive(Default)]
pub struct Server(pub(crate) OnceLock<Arc<JobContext>>);

impl Service for Server {
    fn call(self: Arc<Self>, from: NodeId, message: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(async move {
            let context = self.0.get().ok_or_else(|| Refusal("the node is starting".to_owned()))?;
            let parsed = frame::open(&message)
                .ok()
                .and_then(|(_, payload)| serde_json::from_slice(payload).ok());
            let (index, request) = parsed.ok_or_else(|| Refusal("malformed request".to_owned()))?;
            let is_handover = matches!(request, Request::HandOverLogs);
            let result = match context
                .blocking(request.work(), move |context| handle(context, from, index, request))
                .await
            {
                Err(JobError::Unavailable(why)) => return Err(Refusal(why)),
                Err(JobError::Busy(why)) => Response::Busy(why),
                Err(error) => Response::Err(error.to_string()),
                Ok(_) if is_handover => Response::Ok(json!(logs::hand_over(context, context.node))),
                Ok(value) => Response::Ok(value),
            };
            Ok(json!(result).to_string().into())
        })
    }
}

fn handle(context: &JobContext, from: NodeId, index: u64, request: Request) -> Result<Value, JobError> {
    let deadline_ms = context.clock.boot_ms() + CATCH_UP_MS;
    while (context.state)().applied.index < index {
        if context.clock.boot_ms() > deadline_ms {
            return Err(JobError::Unavailable("this node is behind".to_owned()));
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    let state = (context.state)();
    match request {
        Request::Seal { tenant, name, value } => {
            if split_secret(&name).0 == REGISTRY_AUTH {
                registry::check_secret(&value)?;
            }
            let mut nonce = [0; _];
            context.entropy.fill(&mut nonce);
            Ok(json!(Keys::load(&context.data)?.seal(&tenant, &name, value, nonce)))
        }
        Request::Reveal(lease) => Ok(json!(open_for_lease(context, &state, from, lease)?)),
        Request::RevealLogin(target) => open_for_prefetch(context, &state, from, &target),
        Request::Resolve {
            tenant,
            reference,
            from_catalog,
            in_full,
            user,
        } => {
            let owner = Owner::new(&state, &tenant, user.as_deref());
            let names = owner.credentials(&state, &[REGISTRY_AUTH]);
            let restricted = !from_catalog && state.sandbox_uid(&tenant).is_some();
            let registry = Registry::new(
                context,
                &reference,
                &open(context, &state, &tenant, &names)?,
                restricted,
            )?;
            drop(state);
            let pinned = registry.resolve(owner)?;
            Ok(if in_full {
                json!(pinned)
            } else {
                json!((pinned.reference, pinned.architectures))
            })
        }
        Request::RevealBucket(tenant) => open_for_mirror(context, &state, from, &tenant, None),
        Request::RevealUserBucket(tenant, user) => open_for_mirror(context, &state, from, &tenant, Some(&user)),
        Request::HasImage(tenant, pinned) => Ok(json!(context.has_image(&tenant, &pinned))),
        Request::Download(key) => Ok(json!(download_cache::status(context, &key))),
        Request::DownloadVersion(key) => Ok(json!(download_cache::version(context, &key))),
        Request::Elect(key, failed) => Ok(json!(download_cache::elect(key, from, &failed))),
        // The server starts the task, now that the state has caught up.
        Request::HandOverLogs => Ok(Value::Null),
        Request::Logs(message) => {
            logs::respond(context, &state, from, message).map_err(|error| JobError::Invalid(error.to_string()))
        }
        Request::Fill(volume) => Ok(json!(fill_view(volume))),
        Request::DiskFiller => Ok(json!(crate::scratch::filler::describe())),
        Request::Storage(tenant) => Ok(json!(storage::tenant_usage(context, &tenant, true))),
        Request::Delete(tenant, files, lease) if state.may_vote(from) => {
            Ok(json!(storage::delete(context, &tenant, files, lease)))
        }
        Request::CreateRoot(root, may_be_local) if state.may_vote(from) => {
            crate::remote::create_root_here(context, &root, may_be_local).map(|()| Value::Null)
        }
        Request::Delete(..) | Request::CreateRoot(..) => Err(JobError::Invalid(
            "a worker may not change another node's files".to_owned(),
        )),
    }
}

/// How far this node has come with a volume's files, in the copy that has most left.
pub(crate) fn fill_view(volume: LeaseId) -> Option<FillView> {
    let own = fill::all()
        .into_iter()
        .filter(|fill| fill.origin().volume == volume && fill.is_in_use());
    let slowest = own
        .filter_map(|fill| fill.progress())
        .max_by_key(|each| each.total_bytes - each.done_bytes)?;
    Some(FillView::new(
        slowest.done_bytes,
        slowest.total_bytes,
        slowest.error.as_deref().map(printable),
    ))
}

fn open_for_lease(context: &JobContext, state: &State, from: NodeId, lease: LeaseId) -> Result<Values, JobError> {
    let not_placed = || JobError::Invalid(format!("{lease} is not placed on this node"));
    let live = state.leases.get(&lease).filter(|found| !found.status.is_ended());
    let (found, job) = (
        live.ok_or_else(not_placed)?,
        &state.job_of(lease).cloned().unwrap_or_default(),
    );
    let tenant = &found.requested.tenant;
    let owner = Owner::new(state, tenant, state.owner_of(lease.index));
    if found.nodes().all(|node| node != from) {
        let image = job.image.as_ref().filter(|_| state.standby_of(found).contains(&from));
        let login = image.ok_or_else(not_placed)?.pinned.as_ref().map(|_| REGISTRY_AUTH);
        return open(context, state, tenant, &owner.credentials(state, login.as_slice()));
    }
    let mut values = open(context, state, tenant, &owner.needed(state, job)?)?;
    if job.mpi || state.lease_fields(lease).slurm.is_some() {
        values.insert(KEY_VARIABLE.to_owned(), Keys::load(&context.data)?.of_gang(lease));
    }
    let holder = state.holder_of_secrets(lease);
    let own = [
        (
            secret::ENVIRONMENT_VARIABLE,
            state.lease_fields(holder).sealed_environment.as_deref(),
        ),
        (
            secret::TOKEN_VARIABLE,
            state.valid_token_of(holder).map(|token| &token.sealed),
        ),
    ];
    for (name, sealed) in own.into_iter().filter_map(|(name, sealed)| Some((name, sealed?))) {
        values.insert(name.to_owned(), Keys::load(&context.data)?.open(tenant, name, sealed)?);
    }
    Ok(values)
}

fn open_for_prefetch(context: &JobContext, state: &State, from: NodeId, target: &Target) -> Result<Value, JobError> {
    if !target.nodes(state).contains(&from) {
        return Err(JobError::Invalid("this node is not to prefetch that image".to_owned()));
    }
    // A worker could make itself a spare node by what it reports. It prefetches from peers and public registries.
    if !state.may_vote(from) {
        return Ok(json!(Values::new()));
    }
    let (tenant, entity) = (target.tenant(), target.entity());
    let owner = Owner::new(state, tenant, state.ownership(&entity).owner);
    Ok(json!(open(
        context,
        state,
        tenant,
        &owner.credentials(state, &[REGISTRY_AUTH])
    )?))
}

fn open_for_mirror(
    context: &JobContext,
    state: &State,
    from: NodeId,
    tenant: &TenantId,
    user: Option<&str>,
) -> Result<Value, JobError> {
    let mut heads = state
        .volumes()
        .filter(|volume| volume.name.tenant == *tenant && volume.record.mirror.is_some())
        .filter(|volume| Owner::of_volume(state, volume.name).user == user)
        .filter_map(|volume| volume.head());
    if !state.may_vote(from) && !heads.any(|head| head.holders.contains(&from)) {
        return Err(JobError::Invalid(
            "this node holds no mirrored volume of the tenant".to_owned(),
        ));
    }
    let names = Owner { tenant, user }.credentials(state, &secret::BUCKET_VARIABLES);
    Ok(json!(open(context, state, tenant, &names)?))
}

/// Decrypts the secrets stored under `names`, and returns their values by variable name.
fn open(context: &JobContext, state: &State, tenant: &TenantId, names: &[String]) -> Result<Values, JobError> {
    if names.is_empty() {
        return Ok(Values::new());
    }
    let keys = Keys::load(&context.data)?;
    let sealed = names
        .iter()
        .filter_map(|name| Some((name, state.secret(tenant, name)?)));
    sealed
        .map(|(name, sealed)| Ok((split_secret(name).0.to_owned(), keys.open(tenant, name, sealed)?)))
        .collect()
}

/// Handles a request locally, falling back to each ready voter if this node cannot. Blocks.
pub(crate) fn call_any<T: DeserializeOwned>(context: &JobContext, request: &Request) -> Result<T, JobError> {
    let state = (context.state)();
    let (index, mut voters) = (state.applied.index, state.cluster.voters.clone());
    voters.retain(|voter| *voter != context.node && state.status_of(*voter) == NodeStatus::Ready);
    drop(state);
    let mut result = handle(context, context.node, index, request.clone());
    for voter in voters {
        let lacks_key = result.as_ref().is_err_and(secret::is_unknown_key);
        if !lacks_key && !matches!(result, Err(JobError::Unavailable(_))) {
            break;
        }
        let next = context.runtime.block_on(call(context, voter, index, request));
        // Prefer the missing-key error to `Unavailable`, because it explains the fix.
        if !lacks_key || !matches!(next, Err(JobError::Unavailable(_))) {
            result = next;
        }
    }
    serde_json::from_value(result?).map_err(|_| JobError::Unavailable("malformed response from a voter".to_owned()))
}

pub(crate) async fn call(context: &JobContext, node: NodeId, index: u64, request: &Request) -> Result<Value, JobError> {
    let message = frame::encode_payload(KIND, json!((index, request)).to_string().as_bytes());
    match tokio::time::timeout(CALL_TIMEOUT, context.transport.call(node, Class::Control, message)).await {
        Ok(Ok(response)) => match serde_json::from_slice(&response) {
            Ok(Response::Ok(value)) => Ok(value),
            Ok(Response::Err(why)) => Err(JobError::Invalid(why)),
            Ok(Response::Busy(why)) => Err(JobError::Busy(why)),
            Err(error) => Err(JobError::Unavailable(error.to_string())),
        },
        Ok(Err(error)) => Err(JobError::Unavailable(error.to_string())),
        Err(_) => Err(JobError::Unavailable(format!("node {node} did not respond"))),
    }
}

/// Returns every node's response, or `None` for a node that fails or is not ready.
pub(crate) async fn call_all<T: DeserializeOwned>(
    context: Arc<JobContext>,
    request: Request,
) -> Vec<(NodeId, Option<T>)> {
    let state = (context.state)();
    let (context, request, index) = (&context, &request, state.applied.index);
    let nodes: Vec<_> = state
        .present_nodes()
        .map(|node| (node.spec.node, node.status))
        .collect();
    drop(state);
    let responses = stream::iter(nodes).map(|(node, status)| async move {
        let response = if node == context.node {
            let request = request.clone();
            context
                .blocking(request.work(), move |context| handle(context, node, index, request))
                .await
                .ok()
        } else if status == NodeStatus::Ready {
            call(context, node, index, request).await.ok()
        } else {
            None
        };
        (node, response)
    });
    let responses: Vec<_> = responses.buffered(CALLS_MAX).collect().await;
    let parse = |(node, response): (NodeId, Option<Value>)| {
        (node, response.and_then(|value| serde_json::from_value(value).ok()))
    };
    responses.into_iter().map(parse).collect()
}

/// Fetches the decrypted secrets that a lease on this node needs. Blocks.
pub(crate) fn fetch_secrets(context: &JobContext, lease: LeaseId) -> Result<Values, JobError> {
    call_any(context, &Request::Reveal(lease))
}
