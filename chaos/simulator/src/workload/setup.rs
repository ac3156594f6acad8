//! Bootstrap commands and fixtures for a simulated cluster: its identity, nodes and tenant.
//!
//! A node's names and keys derive from its ID, so they are stable across restarts.

use holdfast_device::DeviceProbe as _;
use holdfast_device::script::Script;
use holdfast_device::sim::SimDevices;
use holdfast_proto::command::{Command, Envelope, InitCluster};
use holdfast_proto::id::{BootId, ClusterId, DeviceId, Digest, Era, Incarnation, Name, NodeId, TokenId};
use holdfast_proto::lease::Plan;
use holdfast_proto::node::{BootProof, Inventory, IsolationLevel, NodeAddress, NodeRole, NodeSpec};
use holdfast_proto::tariff::{Price, Tariff};
use holdfast_proto::tenant::{AccessToken, Principal, Quota, Role};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::LEVEL_MAX;

use crate::runtime;

/// The default number of GPUs per node.
pub const DEVICES_PER_NODE: u16 = 8;

/// GPUs per node in a large cluster, where a gang has up to 1,000.
const DEVICES_PER_LARGE_NODE: u16 = 340;
/// Share of runs with a large cluster.
const LARGE_PER_1000: u64 = 10;

/// Share of runs with sandboxes.
const SANDBOXES_PER_1000: u64 = 150;

/// Share of runs with fees and credit limits.
const BILLING_PER_1000: u64 = 250;
const SERVICES_PER_1000: u64 = 300;

/// The main tenant.
pub const TENANT: &str = "blue";

/// The tenant's initial quota, large enough not to limit it.
pub const QUOTA: Quota = Quota { devices_max: 2_000 };

/// The operator's token, created by [`InitCluster`].
pub const OPERATOR: TokenId = TokenId(1);

/// The token that all clients of the tenant share.
pub const TENANT_TOKEN: TokenId = TokenId(2);

/// Parses a hard-coded name.
///
/// # Panics
/// If the name is invalid.
pub fn name(text: &str) -> Name {
    text.parse().expect("hard-coded name is valid")
}

/// The join token that admits a node.
pub fn join_token(node: NodeId) -> (TokenId, Digest) {
    (TokenId(1_000 + node.0), Digest([7; 32]))
}

/// Returns the spec with which a node joins.
pub fn spec(node: NodeId) -> NodeSpec {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&node.0.to_be_bytes());
    let zone = ["a", "b", "c"][usize::try_from(node.0 % 3).unwrap_or(0)];
    NodeSpec {
        node,
        label: name(&format!("n{}", node.0)),
        zone: name(zone),
        role: NodeRole::Replica,
        address: address(node),
        key: Digest(key),
    }
}

/// Returns a placeholder address. The simulated network routes by node ID.
pub fn address(node: NodeId) -> NodeAddress {
    NodeAddress {
        host: format!("n{}", node.0),
        main_port: 7400,
        lease_port: 7401,
        bulk_port: 7402,
    }
}

/// Returns the number of GPUs per node in this run.
pub fn devices_per_node() -> u16 {
    match runtime::stream("size", &[]).chance(LARGE_PER_1000) {
        true => DEVICES_PER_LARGE_NODE,
        false => DEVICES_PER_NODE,
    }
}

/// Whether nodes support sandboxes in this run, and operators switch the tenant between trusted and sandboxed.
pub(crate) fn has_sandboxes() -> bool {
    runtime::stream("sandboxes", &[]).chance(SANDBOXES_PER_1000)
}

/// Whether operators set fees and credit limits in this run.
pub(crate) fn has_billing() -> bool {
    runtime::stream("billing", &[]).chance(BILLING_PER_1000)
}

/// Whether the tenant has services in this run.
pub(crate) fn has_services() -> bool {
    runtime::stream("services", &[]).chance(SERVICES_PER_1000)
}

/// Whether this run has GPU risks, idle leases and maintenance.
pub(crate) fn has_fleet_health() -> bool {
    runtime::stream("fleet-health", &[]).chance(250)
}

/// Creates a node's simulated GPUs.
pub fn gpus(node: NodeId, devices: u16) -> SimDevices {
    let spec = format!("{devices}xh100");
    let spec = spec.parse().expect("hard-coded GPU spec is valid");
    SimDevices::new(node, &spec, Script::default())
}

/// Returns the inventory of a node with `devices` GPUs.
pub fn inventory(node: NodeId, devices: u16) -> Inventory {
    Inventory {
        devices: gpus(node, devices).inventory(0),
        cpu_milli: 8_000 * u32::from(devices),
        memory_mib: 64 * 1_024 * u32::from(devices),
        isolation: IsolationLevel::Cgroup,
        version: format!("0.1.0+rules.{LEVEL_MAX}.simulate"),
        simulated: true,
    }
}

/// The n-th device of a node, in the order of their ids.
pub fn device(node: NodeId, number: u8) -> DeviceId {
    gpus(node, DEVICES_PER_NODE).inventory(0)[usize::from(number)].id
}

/// Returns the proof of a node's boot number `boots`. The boot ID survives daemon restarts, but not a power loss.
pub fn boot(node: NodeId, boots: u32, boot_ms: u64) -> BootProof {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&node.0.to_be_bytes());
    id[8..12].copy_from_slice(&boots.to_be_bytes());
    BootProof {
        boot: BootId(id),
        boot_ms,
    }
}

/// Returns the incarnation of a node's daemon after the given number of restarts.
pub fn incarnation(node: NodeId, restarts: u32) -> Incarnation {
    Incarnation((node.0 << 32) | u64::from(restarts) | (1 << 63))
}

/// Returns the operator's principal.
pub fn operator() -> Principal {
    Principal::Bearer {
        token: OPERATOR,
        role: Role::Operator,
        tenant: None,
    }
}

/// Wraps a command sent by the operator, without a request ID.
pub fn of_operator(origin: NodeId, command: Command) -> Envelope {
    Envelope {
        // The leader sets the timestamp when it proposes the entry.
        stamp: Timestamp(0),
        principal: operator(),
        project: None,
        origin,
        request: None,
        command,
    }
}

/// Wraps a command sent by a node itself.
pub fn of_node(node: NodeId, command: Command) -> Envelope {
    let principal = Principal::Node(node);
    Envelope {
        stamp: Timestamp(0),
        principal,
        project: None,
        origin: node,
        request: None,
        command,
    }
}

/// Returns the commands that bootstrap a cluster from `nodes[0]`, in order. Each is safe to retry.
pub fn commands(nodes: &[NodeId]) -> Vec<Envelope> {
    let first = *nodes.first().expect("a cluster has a node");
    let operator_token = AccessToken {
        token: OPERATOR,
        secret: Digest([1; 32]),
        role: Role::Operator,
        tenant: None,
        project: None,
        note: "operator".to_owned(),
        expires: None,
    };
    let init = InitCluster {
        cluster: ClusterId([9; 16]),
        era: Era(0),
        node: spec(first),
        operator: operator_token,
        tariff: tariff(1),
    };
    let mut commands = vec![of_node(first, Command::InitCluster(Box::new(init)))];
    commands.push(of_operator(
        first,
        Command::SetTenant {
            tenant: name(TENANT),
            quota: QUOTA,
        },
    ));
    let tenant_token = AccessToken {
        token: TENANT_TOKEN,
        secret: Digest([2; 32]),
        role: Role::Tenant,
        tenant: Some(name(TENANT)),
        project: None,
        note: "tenant".to_owned(),
        expires: None,
    };
    commands.push(of_operator(first, Command::CreateAccessToken(tenant_token)));
    commands.extend(nodes[1..].iter().flat_map(|node| admission(first, *node)));
    commands
}

/// Returns the commands with which `member` admits `node`. Each is safe to retry.
pub fn admission(member: NodeId, node: NodeId) -> [Envelope; 2] {
    let (token, secret) = join_token(node);
    let create = Command::CreateJoinToken {
        token,
        secret,
        role: NodeRole::Replica,
        // The token's lifetime.
        life: Span::seconds(900),
    };
    let admit = Command::AdmitNode {
        token,
        secret,
        spec: spec(node),
    };
    [of_operator(member, create), of_node(member, admit)]
}

/// Returns a fixed tariff with the given version.
pub fn tariff(version: u32) -> Tariff {
    let price = |plan, micros_per_device_hour| Price {
        model: name("h100"),
        plan,
        micros_per_device_hour,
    };
    Tariff {
        version,
        currency: "USD".to_owned(),
        prices: vec![
            price(Plan::OnDemand, 3_600_000),
            price(Plan::Reserved, 2_000_000),
            price(Plan::Spot, 1_000_000),
        ],
    }
}

released_names!(workload::setup);
