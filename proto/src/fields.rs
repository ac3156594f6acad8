//! Optional fields: how commands, events and entities grow without changing a released layout.
//!
//! rkyv layouts are positional, so released structs are frozen. Everything added since is a member of [`Fields`], which is
//! stored by name and takes no bytes while unset. Adding a member therefore changes no existing frame or state hash.
//!
//! A command carries fields as `Command::Extended`. Applying it emits the released events and then a [`FieldsSet`], which the
//! state machine merges into the entity's fields.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::array::{ArrayProgress, ArraySpec, RerunTasks, TaskId};
use crate::billing::account::{Cause, Notice};
use crate::billing::runtime::{RankReport, RunTime};
use crate::billing::terms::Repricing;
use crate::check::CheckResult;
use crate::checkpoint::{CheckpointSet, OutputHistory};
use crate::customer::auto_top_up::AutoTopUp;
use crate::customer::branding::Branding;
use crate::customer::mail::{Contact, Mail, MailId};
use crate::customer::member::Membership;
use crate::customer::payment::OnlinePayment;
use crate::customer::sign_up::{Application, Storefront};
use crate::failover::OnNodeLoss;
use crate::fleet::{HealthPolicy, Maintenance, NodeHealth};
use crate::gate::{GateChange, GateFailure, LeaseInput};
use crate::host::{HostFeature, HostReport};
use crate::id::{Incarnation, LeaseId, Name, NodeId, ReservationId, TenantId, TokenId};
use crate::image::Variant;
use crate::job::Job;
use crate::json_archive::{self, archive_as_json};
use crate::lease_token::LeaseToken;
use crate::link::{Port, Template};
use crate::node_lease::LeaseTiming;
use crate::outage::Outage;
use crate::restart::{ExpirySignal, Restart};
use crate::service_options::{KeyLimits, ServiceOptions};
use crate::setting::Sealed;
use crate::slurm::SlurmJob;
use crate::ssh::SshKey;
use crate::stall::{QuietRanks, Stall};
use crate::subscription::SubscriptionKey;
use crate::time::{Span, Timestamp};
use crate::topology::Topology;
use crate::version;
use crate::volume::shared::SharedRoot;
use crate::volume::{Mount, Volume, VolumeName, VolumeStatus};
use crate::webhook::RetiredSecret;

/// Declares [`Fields`]: each member with the cluster version that introduced it.
macro_rules! fields {
    ($($(#[$doc:meta])* $name:ident: $kind:ty = $version:expr;)*) => {
        /// Optional fields of a command or an entity.
        #[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[non_exhaustive]
        pub struct Fields {
            $($(#[$doc])* #[serde(default, skip_serializing_if = "Option::is_none")] pub $name: Option<$kind>,)*
        }

        impl Fields {
            /// No field is set.
            pub const NONE: &'static Self = &Self { $($name: None,)* };

            /// Overwrites the fields that are set in `newer`.
            pub fn merge(&mut self, newer: &Self) {
                $(if newer.$name.is_some() { self.$name.clone_from(&newer.$name); })*
            }

            /// Unsets the fields whose names are not listed.
            #[doc(hidden)]
            pub fn retain(&mut self, names: &[&str]) {
                $(self.$name.take_if(|_| !names.contains(&stringify!($name)));)*
            }

            /// Returns the name and cluster version of each field that is set.
            pub fn present(&self) -> impl Iterator<Item = (&'static str, u32)> {
                [$(self.$name.is_some().then_some((stringify!($name), $version)),)*].into_iter().flatten()
            }
        }
    };
}

// Append only: names and order are hashed. No floats or hash maps, whose encoding is not canonical.
fields! {
    /// Lease: the exact number of nodes, each with the same number of devices.
    nodes: u32 = version::FIELDS;
    /// Lease: the CPU limit is its GPUs' share of the node rather than the requested amount.
    cpu_share: bool = version::FIELDS;
    /// Lease: the memory limit is its GPUs' share of the node rather than the requested amount.
    memory_share: bool = version::FIELDS;
    /// Lease: the rendezvous port, set when the default one was taken on the node of rank 0.
    master_port: u16 = version::FIELDS;
    /// Node: its driver, GPUs and unenforced limits.
    host: Box<HostReport> = version::FIELDS;
    /// Lease: the path at which the workload writes checkpoints.
    checkpoint_dir: String = version::SHARDS;
    /// Lease: how long its checkpoints outlive it.
    keep_checkpoints: Span = version::SHARDS;
    /// Lease: it starts from the newest checkpoint of this other lease.
    resume_from: LeaseId = version::SHARDS;
    /// Lease: restarts allowed after the workload's own failures.
    retries: u32 = version::SHARDS;
    /// Lease: how many of those it has used.
    retries_used: u32 = version::SHARDS;
    /// Lease: all its nodes are on one RDMA fabric.
    rdma: bool = version::SHARDS;
    /// Lease: a warning about unprotected files in its checkpoint directory; empty if there are none.
    checkpoint_warning: String = version::SHARDS;
    /// Checkpoints: all of them. An empty set with an expiry removes the entity.
    checkpoints: Box<CheckpointSet> = version::SHARDS;
    /// Lease: its code, image, secrets and data.
    job: Box<Job> = version::JOBS;
    /// Lease: the latest report on its image, inputs or outputs.
    progress: String = version::JOBS;
    /// Tenant: its workloads run in a sandbox.
    sandboxed: bool = version::JOBS;
    /// Tenant: the uid of its sandboxes, which no other tenant ever gets.
    uid: u32 = version::JOBS;
    /// Secret: its value.
    secret: Box<Sealed> = version::JOBS;
    /// Image: its variants, best first. An empty list hides a built-in image.
    variants: Vec<Variant> = version::JOBS;
    /// Join token: how many nodes it admits.
    uses: u32 = version::FLEETS;
    /// Join token: how many nodes it has admitted.
    used: u32 = version::FLEETS;
    /// Webhook: how long replaced secrets keep signing, as of its last rotation.
    overlap: Span = version::FLEETS;
    /// Webhook: the replaced secrets, newest first.
    retired_secrets: Vec<RetiredSecret> = version::FLEETS;
    /// Spot lease: the highest price of one GPU and one hour at which it runs, before the tenant's discount.
    spot_ceiling_micros: u64 = version::BILLING;
    /// Lease: the latest warning that it will be stopped.
    notice: Notice = version::BILLING;
    /// Reservation: it is a commitment for this many months of 730 hours.
    months: u32 = version::BILLING;
    /// Node: when it last responded before it was marked unreachable.
    last_heard: Timestamp = version::BILLING;
    /// Access token: the person who signed in for it, or who created it while signed in.
    person: String = version::SIGN_IN;
    /// Access token: the tenant's token that created it.
    parent: TokenId = version::SIGN_IN;
    /// Node: its GPUs' risks and its idle leases.
    health: Box<NodeHealth> = version::FLEET_HEALTH;
    /// Lease: when it was warned that it is idle; 0 once it is busy again.
    idle_warned: Timestamp = version::FLEET_HEALTH;
    /// Cluster: the policy for GPU risks and idle leases.
    health_policy: Box<HealthPolicy> = version::FLEET_HEALTH;
    /// Cluster: the current or the last maintenance run.
    maintenance: Box<Maintenance> = version::FLEET_HEALTH;
    /// Lease: the program that replaces its image's `ENTRYPOINT` and `CMD`; empty if the command names the program.
    entrypoint: String = version::TENANCY;
    /// Lease: its command is the arguments of its image's `ENTRYPOINT`.
    image_args: bool = version::TENANCY;
    /// Lease: the outputs whose paths are relative to `/workspace`, whatever its image's `WORKDIR`.
    workspace_outputs: Vec<String> = version::TENANCY;
    /// Lease: the CUDA version that its image requires of the driver, times ten.
    cuda_min: u16 = version::TENANCY;
    /// Lease: the nodes that had its image while the registry was unreachable. Empty once it is placed or the registry is back.
    image_nodes: Vec<NodeId> = version::TENANCY;
    /// Lease: the maximum charge per GPU, in thousandths of the GPU's price, when its share of a node's CPU or memory
    /// exceeds its share of the GPUs.
    billed_milli_max: u32 = version::TENANCY;
    /// Lease: it has all GPUs of each of its nodes, because it is sandboxed and on their network.
    whole_nodes: bool = version::TENANCY;
    /// Lease: its nodes are joined by a private network.
    private_network: bool = version::TENANCY;
    /// Tenant: its storage quota.
    storage_bytes_max: u64 = version::TENANCY;
    /// Tenant: it may lease fractional GPUs.
    fractions: bool = version::TENANCY;
    /// Tenant: why its new leases wait; empty when they do not.
    holds: Vec<Cause> = version::TENANCY;
    /// Tenant, node, or cluster (for operators): requests up to this time were evicted early from the deduplication
    /// table, and are rejected as too old.
    requests_floor: Timestamp = version::TENANCY;
    /// A report of a rank's start or exit: how long it has run.
    run_time: RunTime = version::ACCOUNTING;
    /// Lease: the latest report of how long one of its ranks has run.
    rank_report: Box<RankReport> = version::ACCOUNTING;
    /// Reservation: an operator cancels it without its fee.
    waive_fee: bool = version::ACCOUNTING;
    /// Refund: only charges at this tax rate are refunded.
    tax_ppm: u32 = version::ACCOUNTING;
    /// Node: an operator removes it although it may hold the last replica of stored data.
    accept_data_loss: bool = version::ACCOUNTING;
    /// Lease: how often it was moved because stored data had filled a node's disk.
    disk_evictions: u32 = version::ACCOUNTING;
    /// Node: the sizes of its cached downloads, by a hash of their tenant and source.
    downloads: BTreeMap<String, u64> = version::ACCOUNTING;
    /// Checkpoints: which attempts saved the outputs.
    output_history: Box<OutputHistory> = version::ACCOUNTING;
    /// Lease: it is restarted or ended after this long without progress, in milliseconds.
    stall_ms: u64 = version::ACCOUNTING;
    /// Lease: its latest stall.
    stall: Box<Stall> = version::ACCOUNTING;
    /// Node: its ranks that show no progress.
    quiet_ranks: Box<QuietRanks> = version::ACCOUNTING;
    /// Node: the latest result of each active check on each of its GPUs.
    checks: Vec<CheckResult> = version::ACCOUNTING;
    /// Lease: an operator created it, and its GPU time is free.
    unbilled: bool = version::ACCOUNTING;
    /// Lease: how often it has moved after a crash or a stall on a suspect GPU.
    gpu_moves: u32 = version::ACCOUNTING;
    /// Node: the log index at which each feature last stopped working.
    lapsed_features: BTreeMap<HostFeature, u64> = version::ACCOUNTING;
    /// Lease: its workspace or saved image, and its named volumes.
    mounts: Vec<Mount> = version::WORKSPACES;
    /// Volume: its definition.
    volume: Box<Volume> = version::WORKSPACES;
    /// Volume: its working copies and its current snapshot.
    volume_status: Box<VolumeStatus> = version::WORKSPACES;
    /// Checkpoints: they are the snapshots of this volume.
    snapshots_of: Box<VolumeName> = version::WORKSPACES;
    /// Lease: its ports that have links, with their templates.
    ports: Vec<Port> = version::WORKSPACES;
    /// Template: its definition.
    template: Box<Template> = version::WORKSPACES;
    /// SSH key: the key, and who added it.
    ssh_key: Box<SshKey> = version::WORKSPACES;
    /// A service's creation or update: the options that it sets.
    service_options: Box<ServiceOptions> = version::UNATTENDED;
    /// Lease: the instance whose place in the queue it inherits.
    replaces: LeaseId = version::UNATTENDED;
    /// Lease: it gets a network namespace even outside a sandbox, so that its fixed port is free on any node.
    own_network: bool = version::UNATTENDED;
    /// Lease, volume, service, reservation, secret, SSH key or token: the user who owns it.
    owner: String = version::SELF_SERVICE;
    /// Lease, volume, service or secret: all members of its tenant may use it.
    shared: bool = version::SELF_SERVICE;
    /// Service: the user who created each of its API keys.
    key_owners: Vec<(TokenId, String)> = version::SELF_SERVICE;
    /// Lease: its owner gets an email when it ends.
    notify: bool = version::SELF_SERVICE;
    /// Cluster: the self-service settings.
    storefront: Box<Storefront> = version::SELF_SERVICE;
    /// Person: their sign-up.
    application: Box<Application> = version::SELF_SERVICE;
    /// Tenant: the person whose sign-up created it.
    founder: String = version::SELF_SERVICE;
    /// Tenant: the trial credit that it got, in the currency of its first invoice.
    trial_micros: u64 = version::SELF_SERVICE;
    /// Tenant: when it was last sent email about low funds.
    warned: Timestamp = version::SELF_SERVICE;
    /// Person or tenant: where email goes.
    contact: Box<Contact> = version::SELF_SERVICE;
    /// Member: their status and limits.
    membership: Box<Membership> = version::SELF_SERVICE;
    /// Payment: what its provider has reported.
    payment: Box<OnlinePayment> = version::SELF_SERVICE;
    /// Mail: the message.
    mail: Box<Mail> = version::SELF_SERVICE;
    /// Mail: the event removes the entity.
    removed: bool = version::SELF_SERVICE;
    /// Lease: it runs nothing itself, and makes a lease for each of these tasks.
    array: Box<ArraySpec> = version::ARRAYS;
    /// Lease: it repeats the tasks of this array that did not succeed.
    rerun: LeaseId = version::ARRAYS;
    /// Lease: the tasks of its rerun ignore their earlier checkpoints.
    fresh: bool = version::ARRAYS;
    /// Lease: the task that it runs.
    task: TaskId = version::ARRAYS;
    /// Lease: it waits until these have succeeded.
    after: Vec<LeaseId> = version::ARRAYS;
    /// Lease: it waits until these have ended.
    after_any: Vec<LeaseId> = version::ARRAYS;
    /// Lease: the outputs of other leases that it reads.
    lease_inputs: Vec<LeaseInput> = version::ARRAYS;
    /// Lease: it waits while its tenant's quota is in use.
    wait_for_quota: bool = version::ARRAYS;
    /// Lease: the latest change of its gate or its array.
    gate: GateChange = version::ARRAYS;
    /// Lease: why it ended while held by its scheduling gate.
    gate_failure: Box<GateFailure> = version::ARRAYS;
    /// Lease: the totals of its array when it ended.
    array_result: Box<ArrayProgress> = version::ARRAYS;
    /// Node: it is configured with `timing = "wan"`.
    wan: bool = version::RESILIENCE;
    /// Cluster: the length of its node leases.
    lease_timing: LeaseTiming = version::RESILIENCE;
    /// Node: the last daemon that announced its stop.
    stopping: Incarnation = version::RESILIENCE;
    /// Node: its daemon has restarted, but its workloads may run without a node lease renewal until this time. 0 once
    /// none relies on the extension.
    extended_until: Timestamp = version::RESILIENCE;
    /// Node: it is being removed, and gets no vote until this time.
    leaving_until: Timestamp = version::RESILIENCE;
    /// Lease: it fails over once one of its nodes has been unreachable for this long, in milliseconds.
    failover_after_ms: u64 = version::RESILIENCE;
    /// Lease: the node planned for each rank in case of failover. Empty once the lease has failed over or resumed.
    standby: Vec<NodeId> = version::RESILIENCE;
    /// Node: the log index at which it last reconnected after staying up through a restart of the voters.
    reconnected: u64 = version::RESILIENCE;
    /// Cluster: when quorum was last regained after a loss too short for node leases to expire.
    quorum_since: Timestamp = version::RESILIENCE;
    /// Lease: its latest outages, oldest first.
    outages: Vec<Outage> = version::RESILIENCE;
    /// Cluster: how many more nodes of a restored backup may join with a surviving disk.
    awaited_disks: u32 = version::RELEASE_0_4;
    /// Cluster: no lease is placed before this time, because a disk with its files may still be attached.
    disks_until: Timestamp = version::RELEASE_0_4;
    /// Service: the limits of its API keys. The creation of a key: its own.
    key_limits: Vec<(TokenId, KeyLimits)> = version::RELEASE_0_4;
    /// Lease: whether its workspace restarts or stops when the platform ends its processes.
    on_node_loss: OnNodeLoss = version::RELEASE_0_4;
    /// Lease: the IMEX channel that no other lease gets while it lasts.
    imex_channel: u32 = version::RELEASE_0_4;
    /// Lease: the ranks of its current placement use that channel.
    uses_imex: bool = version::RELEASE_0_4;
    /// Lease: its request names the on-demand plan, so it uses no commitment.
    on_demand: bool = version::RELEASE_0_4;
    /// Lease: it runs on a commitment without naming it, and yields to leases that do.
    guest: bool = version::RELEASE_0_4;
    /// Reservation: its tenant's funds do not cover it, so it holds no GPUs.
    suspended: bool = version::RELEASE_0_4;
    /// Lease: the later tariffs that it will move to, oldest first.
    repricings: Vec<Repricing> = version::RELEASE_0_4;
    /// Lease: the version of the tariff that has replaced that of its request.
    tariff: u32 = version::RELEASE_0_4;
    /// Cluster: the storefront's logo, headline and help link.
    branding: Box<Branding> = version::RELEASE_0_4;
    /// Tenant: its automatic top-up.
    auto_top_up: Box<AutoTopUp> = version::RELEASE_0_4;
    /// Lease: its share of the hourly rate of the commitment that it last left.
    guest_micros_per_hour: u64 = version::RELEASE_0_4;
    /// Cluster: the levels of its network.
    topology: Box<Topology> = version::RELEASE_0_4;
    /// Lease: all its nodes are in one domain of this network level.
    within: Name = version::RELEASE_0_4;
    /// Tenant: its guaranteed GPUs by model. In a command, the models that change; 0 removes one.
    guarantees: BTreeMap<Name, u32> = version::RELEASE_0_4;
    /// Tenant: how long its leases wait for a borrower's next checkpoint, in milliseconds.
    reclaim_wait_ms: u64 = version::RELEASE_0_4;
    /// Cluster: the tenants that have a guarantee, by model.
    lenders: BTreeMap<Name, Vec<TenantId>> = version::RELEASE_0_4;
    /// Lease: its part of its tenant's guarantee, by model; empty if it has none.
    guaranteed: BTreeMap<Name, u32> = version::RELEASE_0_4;
    /// Lease: it waits for room in its tenant's guarantee instead of borrowing.
    no_borrow: bool = version::RELEASE_0_4;
    /// Cluster: its shared roots.
    shared_roots: BTreeMap<Name, SharedRoot> = version::RELEASE_0_4;
    /// Lease: it does not enter the queue before this time.
    begin: Timestamp = version::RELEASE_0_4;
    /// Lease: those of `after_any` that must not succeed.
    after_failure: Vec<LeaseId> = version::RELEASE_0_4;
    /// Lease: the signal that precedes its expiry.
    expiry_signal: ExpirySignal = version::RELEASE_0_4;
    /// Lease: what follows an interruption.
    restart: Restart = version::RELEASE_0_4;
    /// Lease: how often it has started. Only counted with `restart`.
    starts: u32 = version::RELEASE_0_4;
    /// Lease: the most memory that one of its ranks has used, as of their exits.
    peak_memory_mib: u32 = version::RELEASE_0_4;
    /// Lease: its secret variables, as an encrypted JSON object. An array's tasks read those of their run.
    sealed_environment: Box<Sealed> = version::RELEASE_0_4;
    /// Lease: the access token of its workload.
    token: Box<LeaseToken> = version::RELEASE_0_4;
    /// Access token: the lease whose workload holds it.
    token_of: LeaseId = version::RELEASE_0_4;
    /// Lease: it was submitted with Slurm's commands.
    slurm: Box<SlurmJob> = version::RELEASE_0_4;
    /// Cluster: the GPU models of each partition alias; none stands for any.
    partitions: BTreeMap<Name, Vec<Name>> = version::RELEASE_0_4;
    /// Lease: its rerun repeats only these tasks.
    rerun_tasks: Box<RerunTasks> = version::RELEASE_0_4;
    /// Lease: the tasks among these that had no lease were released. Released clients would reject a new `gate`.
    skipped_tasks: Box<ArraySpec> = version::RELEASE_0_4;
}

impl Fields {
    /// Whether a lease with these fields starts behind a [gate](crate::gate).
    #[doc(hidden)]
    #[must_use]
    pub fn is_gated(&self) -> bool {
        self.task.is_none()
            && (self.array.is_some()
                || self.begin.is_some()
                || self.wait_for_quota == Some(true)
                || self.dependencies().next().is_some())
    }

    /// Whether a lease with these fields may be placed on several nodes.
    #[doc(hidden)]
    #[must_use]
    pub fn may_span(&self, request: &crate::lease::ResourceRequest) -> bool {
        match request.is_cpu_only() {
            true => self.nodes > Some(1),
            false => request.devices_max > 1 && !request.single_node && self.nodes != Some(1),
        }
    }

    /// The leases that a lease waits for or reads.
    #[doc(hidden)]
    pub fn dependencies(&self) -> impl Iterator<Item = LeaseId> {
        let inputs = self.lease_inputs.iter().flatten().map(|input| input.lease);
        self.after
            .iter()
            .chain(&self.after_any)
            .flatten()
            .copied()
            .chain(inputs)
    }

    /// Returns `resume_from` if that lease is also a dependency, whose last checkpoint is known only when the gate
    /// opens.
    #[doc(hidden)]
    #[must_use]
    pub fn late_resume(&self) -> Option<LeaseId> {
        self.resume_from
            .filter(|source| self.dependencies().any(|id| id == *source))
    }

    /// Returns the minimum cluster version that supports all fields that are set.
    pub(crate) fn version(&self) -> u32 {
        let versions = self.present().map(|(_, version)| version);
        let network = self.host.iter().flat_map(|host| &host.network_problem);
        let rdma = self.host.iter().flat_map(|host| &host.rdma_problem);
        let ssh = self.host.iter().flat_map(|host| &host.ssh);
        let disk = self.host.iter().filter(|host| host.disk_full || host.takes_backups);
        let deaths = self.host.iter().flat_map(|host| &host.died_handling);
        let paths = self.host.iter().flat_map(|host| &host.blocked_paths);
        let imex = self.host.iter().flat_map(|host| host.imex_channels);
        let nvlink = self.host.iter().flat_map(|host| &host.nvlink_domain);
        let checked = self.host.iter().flat_map(|host| &host.mounts);
        let shared = self.mounts.iter().flatten().flat_map(|mount| mount.access);
        let peak = self.run_time.iter().flat_map(|time| time.peak_memory_mib);
        versions
            .chain(peak.map(|_| version::RELEASE_0_4))
            .chain(checked.map(|_| version::RELEASE_0_4))
            .chain(shared.map(|_| version::RELEASE_0_4))
            .chain(nvlink.map(|_| version::RELEASE_0_4))
            .chain(imex.map(|_| version::RELEASE_0_4))
            .chain(paths.map(|_| version::RELEASE_0_4))
            .chain(self.mail.iter().map(|mail| mail.topic.version()))
            .chain(deaths.map(|_| version::RELEASE_0_4))
            .chain(self.job.as_deref().map(Job::level))
            .chain(network.map(|_| version::TENANCY))
            .chain(rdma.map(|_| version::ACCOUNTING))
            .chain(ssh.map(|_| version::WORKSPACES))
            .chain(disk.map(|_| version::RESILIENCE))
            .fold(version::FIELDS, u32::max)
    }
}

/// The owner of a set of fields.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Entity {
    /// A lease.
    Lease(LeaseId),
    /// A node.
    Node(NodeId),
    /// A lease's checkpoints.
    Checkpoints(LeaseId),
    /// A tenant.
    Tenant(TenantId),
    /// A tenant's secret.
    Secret(TenantId, String),
    /// A catalog image.
    Image(Name),
    /// A join token or an access token.
    Token(TokenId),
    /// A webhook.
    Webhook(SubscriptionKey),
    /// A reservation.
    Reservation(ReservationId),
    /// The cluster.
    Cluster,
    /// A volume, workspace or saved image.
    Volume(VolumeName),
    /// An operator's template.
    Template(Name),
    /// A tenant's SSH key.
    SshKey(TenantId, Name),
    /// A tenant's service.
    Service(TenantId, Name),
    /// A person, by the name that the identity provider gives.
    Person(String),
    /// A user of a tenant.
    Member(TenantId, String),
    /// An online payment, by its reference.
    Payment(String),
    /// A message in the outbox.
    Mail(MailId),
}

/// Fields of an entity were set. Those not named keep their values.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldsSet {
    /// The entity that owns the fields.
    pub entity: Entity,
    /// The new values.
    pub fields: Fields,
}

impl FieldsSet {
    /// Returns the lease, if the entity is one or belongs to one.
    #[must_use]
    pub fn lease(&self) -> Option<LeaseId> {
        match self.entity {
            _ if self.fields.snapshots_of.is_some() => None,
            Entity::Lease(lease) | Entity::Checkpoints(lease) => Some(lease),
            _ => None,
        }
    }

    /// Returns the node, if the entity is one.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        match self.entity {
            Entity::Node(node) => Some(node),
            _ => None,
        }
    }
}

// A replica must never drop a field that it does not know. A subscriber may.
archive_as_json!(Fields, json_archive::exact);
archive_as_json!(Entity, json_archive::exact);
archive_as_json!(FieldsSet, serde_json::from_str);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::command::extended::Extended;
    use crate::frame::{decode, encode};

    fn two_nodes() -> Fields {
        Fields {
            nodes: Some(2),
            ..Fields::default()
        }
    }

    #[test]
    fn unset_fields_take_no_bytes() {
        assert_eq!(encode(1, &two_nodes()), encode(1, &r#"{"nodes":2}"#.to_owned()));
        assert_eq!(Command::KeepTime.with_fields(Fields::default()), Command::KeepTime);
    }

    #[test]
    fn an_unknown_field_fails_a_replica_but_not_a_subscriber() {
        let newer = r#"{"nodes":2,"future":1}"#;
        assert!(decode::<Fields>(1, &encode(1, &newer.to_owned())).is_err());
        let event = format!(r#"{{"entity":{{"lease":"lease-4"}},"fields":{newer}}}"#);
        assert_eq!(decode::<FieldsSet>(1, &encode(1, &event)).unwrap().fields, two_nodes());
    }

    #[test]
    fn a_reader_needs_the_version_of_the_newest_field() {
        for (fields, needed) in [
            (r#"{"nodes":2}"#, version::FIELDS),
            (r#"{"nodes":2,"job":{}}"#, version::JOBS),
            (r#"{"job":{"mpi":true}}"#, version::RECIPES),
            (r#"{"idle_warned":1}"#, version::FLEET_HEALTH),
        ] {
            let (entity, fields) = (Entity::Cluster, serde_json::from_str(fields).unwrap());
            let event = crate::event::Event::FieldsSet(FieldsSet { entity, fields }.into());
            assert_eq!(event.reader_version(), needed);
        }
    }

    #[test]
    fn extended_commands_do_not_nest() {
        let base = Command::KeepTime.with_fields(two_nodes());
        let port = Fields {
            master_port: Some(9),
            ..Fields::default()
        };
        let merged = base.clone().with_fields(port.clone());
        let (command, fields) = merged.split();
        assert_eq!(
            (command, fields.nodes, fields.master_port),
            (&Command::KeepTime, Some(2), Some(9))
        );
        assert_eq!(decode(1, &encode(1, &merged)), Ok(merged));
        let nested = Command::Extended(Box::new(Extended { base, fields: port }));
        assert!(decode::<Command>(1, &encode(1, &nested)).is_err());
    }
}
