//! Options that were added after the request types were released.
//!
//! An `…Order` type is the body of a request, usually one that creates something. Callers build it with a struct
//! literal, so a new field would break them. New options are fields of a non-exhaustive type instead, which
//! [`WithOptions`] flattens into the same JSON object as the request.

use std::fmt;
use std::marker::PhantomData;

use holdfast_proto::fields::Fields;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

use super::lease::LeaseOrder;
use super::pricing::ComparisonOrder;
use super::token::TenantOrder;

/// Declares a type of options.
///
/// `name: Type => field;` is copied to that field of [`Fields`], the extension fields of the Raft command.
/// `name: Type;` is not copied: the API handler interprets it.
macro_rules! options {
    ($(#[$doc:meta])* $visibility:vis struct $options:ident {
        $($(#[$meta:meta])* $name:ident: $kind:ty $(=> $field:ident)?;)*
    }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, ToSchema)]
        #[non_exhaustive]
        $visibility struct $options {
            $($(#[$meta])* #[serde(skip_serializing_if = "Option::is_none")] $visibility $name: Option<$kind>,)*
        }

        #[allow(unused_mut, unused_variables, reason = "the type may have no fields")]
        impl Options for $options {
            fn fields(&self) -> Fields {
                let mut fields = Fields::default();
                $($(fields.$field.clone_from(&self.$name);)?)*
                fields
            }

            fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
                $(if name == stringify!($name) {
                    if self.$name.is_some() {
                        return Err(serde::de::Error::duplicate_field(stringify!($name)));
                    }
                    self.$name = map.next_value()?;
                    return Ok(true);
                })*
                Ok(false)
            }
        }
    };
}

options! {
    /// The options of a lease that [`LeaseOrder`] lacks. Start from the default, which sets none, and assign fields.
    pub struct LeaseOptions {
        /// Runs this program in place of the image's `ENTRYPOINT`, with `command` as its arguments; if it is empty,
        /// runs `command`. Either runs as the image's `USER` in its `WORKDIR`.
        entrypoint: String => entrypoint;
        /// Passes `command` to the image's `ENTRYPOINT`, in place of its `CMD`.
        image_args: bool => image_args;
        /// Lists the paths in the job's `outputs` that are relative to `/workspace` instead of the image's `WORKDIR`.
        workspace_outputs: Vec<String> => workspace_outputs;
        /// Restarts a job that has had no output, no checkpoint and flat, low GPU power for this long, or ends it as
        /// failed if it has no retries left.
        stall_ms: u64 => stall_ms;
        /// How long the lease waits, with its workload paused, for an unreachable node before it fails over. The
        /// default is 14,000 ms for a multi-node lease, 2 minutes for a workspace, and otherwise 0. The maximum is 5
        /// minutes, but 14,000 ms for spot, and 0 for a service or with isolation `stop`.
        failover_after_ms: u64 => failover_after_ms;
        /// Only for a workspace: whether it restarts, which is the default, or stops when its node is lost, reboots or
        /// evicts it.
        on_node_loss: holdfast_proto::failover::OnNodeLoss => on_node_loss;
        /// Charges nothing for its GPU time. Only an operator may set this, and the lease cannot be spot or be renewed.
        unbilled: bool => unbilled;
        /// Runs in a private copy of this workspace's current files, in its image.
        from_workspace: holdfast_proto::id::Name;
        /// HTTP ports of rank 0 that each get a private link: a URL that requires sign-in.
        ports: Vec<u16>;
        /// HTTP ports of rank 0 that each get a public link: a URL that requires no sign-in.
        public_ports: Vec<u16>;
        /// Predefined programs, such as Jupyter or TensorBoard, to run beside the command, each with a link. If unset,
        /// a workspace gets the defaults of its catalog image.
        templates: Vec<holdfast_proto::id::Name>;
        /// Sends its owner an email when it ends.
        notify: bool => notify;
        /// Makes it an array, with Slurm's notation: `0-99`, `1,3,7`, `0-20:5`, `0-99%8`. With `matrix`, only the limit: `%8`.
        array: String;
        /// Makes it an array with a task for each combination of these variables.
        matrix: Vec<holdfast_proto::array::MatrixAxis>;
        /// Waits until these leases or arrays have succeeded, and then until enough quota is free.
        after: Vec<holdfast_proto::id::LeaseId> => after;
        /// Waits until these leases or arrays have ended, and then until enough quota is free.
        after_any: Vec<holdfast_proto::id::LeaseId> => after_any;
        /// Outputs of other leases or arrays to copy into the working directory before the start. Each source must
        /// succeed, unless it is in `after_any`.
        lease_inputs: Vec<holdfast_proto::gate::LeaseInput> => lease_inputs;
        /// Waits while the quota is in use, instead of being rejected.
        wait_for_quota: bool => wait_for_quota;
        /// Requires all its nodes to be in one domain of this network level; see `/v1/topology`.
        within: holdfast_proto::id::Name => within;
        /// Waits for room in its tenant's guarantee, instead of borrowing GPUs that may be reclaimed.
        no_borrow: bool => no_borrow;
        /// Stays out of the queue, unbilled, until this time in Unix milliseconds, and then waits for quota.
        begin_ms: u64;
        /// Waits until these leases or arrays have ended without success, and then until enough quota is free.
        after_failure: Vec<holdfast_proto::id::LeaseId> => after_failure;
        /// Sends each rank's main process a signal some time before the lease expires.
        expiry_signal: holdfast_proto::restart::ExpirySignal => expiry_signal;
        /// Only for a job: whether an interruption ends it, or gives it its whole duration again. By default it restarts
        /// with the time that it has left.
        restart: holdfast_proto::restart::Restart => restart;
        /// Variables that are stored encrypted, as secrets are. At most 120 KiB as JSON.
        secret_environment: std::collections::BTreeMap<String, String>;
        /// Gives the workload a token with which it can submit and release its owner's leases, until it ends or is shared.
        allow_submit: bool;
        /// The project that it belongs to, if the token is bound to none.
        project: holdfast_proto::id::Name;
        /// Set by `holdfast slurm`, whose agent then runs in place of the command.
        slurm: Box<holdfast_proto::slurm::SlurmJob> => slurm;
    }
}

options! {
    /// The options of a tenant that [`TenantOrder`] lacks. What is left out stays as it is.
    pub struct TenantOptions {
        /// Its storage quota in bytes; 9007199254740991 means unlimited. The default is 4 TiB for a sandboxed tenant,
        /// and unlimited for a trusted one.
        storage_bytes_max: u64 => storage_bytes_max;
        /// It may lease fractional GPUs, which is the default.
        fractions: bool => fractions;
        /// Guaranteed GPUs by model; 0 removes a guarantee. Once a model has any, all leases on it beyond their tenant's
        /// guarantee borrow, and may be preempted.
        guarantees: std::collections::BTreeMap<String, u32>;
        /// How long a lease within its guarantee waits for a borrower's next checkpoint. The default is 5 minutes.
        reclaim_wait_ms: u64 => reclaim_wait_ms;
    }
}

options! {
    /// The options of a price comparison across GPU models and plans that [`ComparisonOrder`] lacks.
    pub struct ComparisonOptions {
        /// CPU for each GPU, in thousandths of a core.
        cpu_milli_per_device: u32;
        /// Host memory for each GPU, in MiB.
        memory_mib_per_device: u32;
    }
}

options! {
    /// The options of a transaction that [`super::account::TransactionOrder`] lacks.
    pub struct TransactionOptions {
        /// Refunds only the month's charges at this tax rate, in millionths.
        tax_ppm: u32 => tax_ppm;
    }
}

options! {
    /// The options of a top-up that [`super::payment::TopUpOrder`] lacks.
    pub struct TopUpOptions {
        /// Saves the card, and charges the same amount again whenever the available funds fall below this, which is at
        /// most the amount. The payment page states these terms, and paying accepts them.
        auto_below_micros: u64;
    }
}

options! {
    /// The options of a service that its create and update requests lack. What is left out stays as it is.
    pub struct ServiceRequestOptions {
        /// The origins whose pages may call it, such as `https://app.example.com`. By default `*`, which stands for any.
        origins: Vec<String>;
        /// The autoscaling signal. By default, and after a change of `target_concurrency`, it is `concurrency`.
        scale_on: holdfast_proto::service::ScalingSignal;
        /// The time to the first byte that scaling on latency aims for.
        latency_goal_ms: u64;
        /// A new revision that keeps failing is rolled back until it has served requests for this long without a
        /// failure. The default is 10 minutes; 0 turns this probation off.
        probation_ms: u64;
        /// Who may call it; by default `private`.
        access: holdfast_proto::service::Access;
        /// Gives each instance a network of its own, so that several on one node can listen on the same `PORT`.
        own_network: bool;
        /// Whether on-demand instances use a commitment of the tenant that has room. By default they do, unless the
        /// instance's `plan` is given; an update that repeats the plan changes nothing.
        use_commitments: bool;
        /// In an update, the mount paths whose volumes move to their newest snapshot; other mounts keep their pinned
        /// snapshot. `/` selects the saved image that is the root filesystem.
        refresh: Vec<String>;
    }
}

options! {
    /// The options of a rerun that [`super::task::Rerun`] lacks.
    pub struct RerunOptions {
        /// Repeats only these tasks of an array, such as `3,10-19`, as far as they have not succeeded.
        tasks: String;
        /// Repeats only the tasks that failed, and none that was cancelled.
        failed: bool;
    }
}

/// The body of `PUT /v1/tenants/{tenant}`.
pub type TenantRequest = WithOptions<TenantOrder, TenantOptions>;

/// The body of `POST /v1/quotes/compare`.
pub type ComparisonRequest = WithOptions<ComparisonOrder, ComparisonOptions>;

/// The body of `POST /v1/leases`, `/v1/quotes` (its price) and `/v1/previews` (a dry run of its placement).
pub type LeaseRequest = WithOptions<LeaseOrder, LeaseOptions>;

/// The interface that the API requires of an options type.
#[doc(hidden)]
pub trait Options: Default {
    /// Returns the options that are copied to the Raft command's extension fields.
    fn fields(&self) -> Fields;

    /// Reads the map's next value if `name` is an option, and returns whether it is.
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error>;
}

/// A request and its options, as one JSON object.
///
/// Unset options are omitted. A node that does not know an option therefore rejects only the requests that set it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct WithOptions<R, O> {
    /// The request.
    #[serde(flatten)]
    pub order: R,
    /// Its options.
    #[serde(flatten)]
    pub options: O,
}

impl<R, O> WithOptions<R, O> {
    /// Combines a request and its options.
    pub fn new(order: R, options: O) -> Self {
        Self { order, options }
    }
}

// By hand, because `flatten` would accept unknown JSON keys and lose the position of an error.
impl<'de, R: Deserialize<'de>, O: Options> Deserialize<'de> for WithOptions<R, O> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(RequestVisitor(PhantomData))
    }
}

struct RequestVisitor<R, O>(PhantomData<(R, O)>);

impl<'de, R: Deserialize<'de>, O: Options> Visitor<'de> for RequestVisitor<R, O> {
    type Value = WithOptions<R, O>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        let mut options = O::default();
        let order = R::deserialize(MapAccessDeserializer::new(WithoutOptions(map, &mut options)))?;
        Ok(WithOptions { order, options })
    }
}

/// A map that diverts the options, and yields the other JSON keys.
struct WithoutOptions<'a, A, O>(A, &'a mut O);

impl<'de, A: MapAccess<'de>, O: Options> MapAccess<'de> for WithoutOptions<'_, A, O> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        let Self(map, options) = self;
        while let Some(name) = map.next_key::<String>()? {
            if !options.read(&name, map)? {
                return seed.deserialize(name.into_deserializer()).map(Some);
            }
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.0.next_value_seed(seed)
    }
}

#[cfg(test)]
mod tests;
