//! Translations of rejections, as pairs of the stored text and the text to display.
//!
//! The stored text is part of the state hash, so its wording is frozen, and the first of each pair must equal it.
//! `template.rs` explains the placeholders.

use super::template::Table;

/// Complete messages, for the rejections that have no free-text field.
pub(super) const MESSAGES: Table = &[
    (
        "there is no node {node}; `holdfast nodes` lists them",
        "there is no node {node}; see `holdfast node list`",
    ),
    (
        "there is no lease {lease}; `holdfast leases` lists them",
        "there is no lease {lease}; see `holdfast lease list`",
    ),
    (
        "there is no subscription {subscription}; `holdfast subscriptions` lists them",
        "there is no subscription {subscription}; see `holdfast subscription list`",
    ),
    (
        "there is no reservation {reservation}; `holdfast reservations` lists them",
        "there is no reservation {reservation}; see `holdfast reservation list`",
    ),
    (
        "{asked#} requested on one RDMA fabric, but no fabric offers more than {most}; see `holdfast nodes`",
        "{asked} requested on one RDMA fabric, but no fabric offers more than {most}; see `holdfast node list`",
    ),
    (
        "node {node} was removed; wipe its data folder and join it with a new token",
        "node {node} was removed; wipe its data directory and join it with a new token",
    ),
    (
        "another node is labelled {name}; join with --name and a free one",
        "another node is named {name}; if this machine replaces it, run `holdfast node delete {name}` first, \
         or else join with a different --name",
    ),
    (
        "incarnation {given} of node {node} is not the present one",
        "incarnation {given} of node {node} is stale; check that only one daemon uses its data directory",
    ),
    (
        "there is no token {token}; make one with `holdfast token create`",
        "there is no token {token}; create one with `holdfast token create`",
    ),
    (
        "token {token} expired at {time*}; make a new one with `holdfast token create`",
        "token {token} expired at {time}; create another with `holdfast token create`",
    ),
    (
        "token {token} was used by node {node}; each admits one node, make a new one with `holdfast token create`",
        "single-use token {token} was used by node {node}; create another with `holdfast token create`",
    ),
    (
        "the secret of token {token} is wrong; copy the whole join line again",
        "the secret of token {token} is wrong; copy the whole join command again",
    ),
    (
        "token {token} admits a {role}, not a {asked}; make one with `holdfast token create --role {asked}`",
        "token {token} is for a {role}, not a {asked}; create one with `holdfast token create --role {asked}`",
    ),
    (
        "token {token} exists already; draw another id",
        "token {token} already exists; retry with a new ID",
    ),
    (
        "there is no tenant {tenant}; an operator makes one with `holdfast tenant set {tenant}`",
        "there is no tenant {tenant}; an operator can create it with `holdfast tenant create {tenant}`",
    ),
    (
        "{asked#} asked, {left} left of the quota of tenant {tenant}; release some, or ask an operator for more",
        "{asked} requested, {left} left in the quota of tenant {tenant}; release a lease, or ask an operator for \
         more",
    ),
    (
        "{asked#} asked, {left} left of what tenant {tenant} may hold of {models*}; release some, accept other \
         models, or ask an operator for more",
        "{asked} requested, {left} left in the quota of tenant {tenant} for {models}; release a lease, accept other \
         models, or ask an operator for more",
    ),
    (
        "{asked} an hour asked, {left} left of what tenant {tenant} may spend; release some, ask for less, or ask \
         an operator for more",
        "{asked} per hour requested, {left} left in the spending limit of tenant {tenant}; release a lease, request \
         less, or ask an operator for more",
    ),
    (
        "no node has {asked*}; there are {models*}",
        "no node has {asked}; available models: {models}",
    ),
    (
        "{asked#} asked, the most that could ever fit is {most}; ask for fewer, or loosen what limits them (models, \
         zones, one node, CPU, memory): `holdfast gpus` lists what there is",
        "{asked} requested, but at most {most} can ever fit; request fewer, or relax the constraints (models, \
         zones, single node, CPU, memory); see `holdfast gpu list`",
    ),
    (
        "{model} has no price under this plan; `holdfast price list` shows those that there are, and an operator \
         sets one with `holdfast price set`",
        "{model} has no price under this plan; see `holdfast price list`, or ask an operator to run `holdfast price \
         set`",
    ),
    (
        "node {node} is not a member of {lease}",
        "node {node} runs no rank of {lease}",
    ),
    (
        "{lease} is due at {time*}, not before",
        "{lease} does not expire until {time}",
    ),
    (
        "machine level is {present}; {given} cannot follow it",
        "cannot change the cluster version from {present} to {given}",
    ),
    (
        "time {given*} is before the last stamp {last*}",
        "time {given} is before the latest log timestamp, {last}",
    ),
    (
        "there is a subscription {name} already; read on with it, or take another name",
        "subscription {name} already exists; resume it, or choose another name",
    ),
    (
        "there are {most} subscriptions, and no more are kept; remove one with `holdfast unsubscribe`",
        "the limit of {most} subscriptions is reached; remove one with `holdfast subscription delete NAME`",
    ),
    (
        "{lease} can last until {time*} at most: then its devices are reserved",
        "{lease} cannot run past {time}, when its GPUs are reserved; request a shorter duration",
    ),
];

/// `OutOfRange::field`.
pub(super) const FIELDS: Table = &[
    ("devices at most", "the maximum GPU count"),
    (
        "devices at most in a reservation",
        "the maximum GPU count of a reservation",
    ),
    ("cpu for each device", "CPU per GPU in millicores"),
    ("memory for each device", "memory per GPU in MiB"),
    ("level of the rules for {feature!}", "the cluster version for {feature}"),
    ("checkpoints that are passed over", "skipped checkpoints"),
    ("conditions of reservations", "reservation constraints"),
    ("keeping time", "clock updates"),
    ("share in thousandths of a device", "the GPU fraction in thousandths"),
    (
        "devices of which a share is asked",
        "the GPU count of a fractional lease",
    ),
    (
        "time that a lease keeps its devices",
        "the minimum run time before preemption",
    ),
    ("position of the hash", "the log index of the state hash"),
    ("condition of the reservation", "the reservation's constraint"),
    ("begin of the reservation", "the reservation's start"),
    ("quiet time", "planned downtime"),
    ("micro-units for one hour", "the hourly spending limit in micro-units"),
    ("number of limits in all", "total number of limits"),
    ("most instances", "the maximum instance count"),
    ("fewest instances", "the minimum instance count"),
    ("most concurrent requests", "the concurrency limit"),
    ("latest start", "the start deadline"),
];

/// `OutOfRange::allowed`, which follows "it must be".
pub(super) const ALLOWED: Table = &[
    (
        "at least 1; check the zones and labels with `holdfast nodes`",
        "at least 1; check the zones and labels with `holdfast node list`",
    ),
    (
        "{version}: every node must run a version that knows them",
        "at least {version}; upgrade every node first",
    ),
    (
        "what is preferred, what devices have to be, or labels: the rest is for leases",
        "a preference, a GPU constraint or a label; the others apply only to leases",
    ),
    (
        "one or more nodes, in order, each once",
        "a sorted, non-empty list of unique nodes",
    ),
    ("in order, each once", "sorted and unique"),
    (
        "in order of model and plan, each once",
        "unique, and sorted by model and plan",
    ),
    ("each named once", "unique"),
    ("named once", "unique"),
    (
        "a code of three capitals such as USD",
        "a three-letter uppercase code such as USD",
    ),
    ("one that asks for something", "non-empty"),
    (
        "absent: this version runs on the node's own files",
        "absent, because this version uses the host's filesystem",
    ),
    (
        "on-demand: nobody else can have the devices of a reservation",
        "on-demand for a lease that uses a reservation",
    ),
    (
        "a measured list: the node had {count}, and an empty one says that it cannot tell",
        "non-empty, because the node had {count}; check its driver with `holdfast doctor`",
    ),
    (
        "gone before its name is used again",
        "fully deleted before its name is reused",
    ),
    (
        "named, to return to one that did not",
        "specified, to roll back to a revision that never served",
    ),
];

/// States of a lease, node or device, and the states that commands require.
pub(super) const STATES: Table = &[
    ("the bearer of {token}", "token {token}"),
    ("told to wait", "configured to wait"),
    ("votes", "acts as a voter"),
    ("stands by to replace a voter", "acts as a standby voter"),
    (
        "no other node can take its vote, so join, start or uncordon one that is not a worker",
        "no other node can replace it, so join, start or uncordon one that is not a worker",
    ),
    (
        "let another node vote in its place first",
        "another node must replace it first",
    ),
    ("try again when the vote has moved", "retry after the membership change"),
    (
        "it is drained when that has ended there",
        "the drain completes when that lease has left the node",
    ),
    (
        "an operator begins that",
        "start a drain with `holdfast node drain NODE`",
    ),
    (
        "only a ready node can fall silent",
        "only a ready node can become unreachable",
    ),
    (
        "its silence is planned and does not count yet",
        "its planned downtime has not ended",
    ),
    ("it is in another node", "it belongs to another node"),
    (
        "devices must be in order, each once",
        "devices must be sorted and unique",
    ),
    (
        "a member prepares while its lease is placed and nothing of it runs",
        "a rank can prepare only after placement and before any rank runs",
    ),
    (
        "only an accepted member can start",
        "a rank can start only after its attempt is accepted",
    ),
    (
        "only a lease that stays is sent away",
        "only a lease that is not already leaving the node can be evicted",
    ),
    (
        "only a spot lease that has its devices gives them up",
        "only a spot lease that holds GPUs can be preempted",
    ),
    (
        "only a lease that waits and is not spot has a better right",
        "only a queued non-spot lease can preempt a spot lease",
    ),
    (
        "only a lease that waits, and of which one member's end is proven, is placed",
        "placement requires a queued lease, with one rank of any previous placement confirmed stopped",
    ),
    (
        "only a lease that waits has a reason to",
        "only a queued lease can be deferred",
    ),
    ("it need not leave its GPUs", "its GPUs do not require a migration"),
    (
        "only a lease that goes on can be changed",
        "it can no longer be changed and needs no release",
    ),
    (
        "its time was up before this renewal",
        "it expired before this renewal, so request a new lease",
    ),
    (
        "only one that has not started, and was to by some time, ends for that",
        "it has already started, or has no start deadline",
    ),
    (
        "its time runs from its first start, and its money while it has a cap",
        "it cannot expire before it starts, or reach a cost cap unless it has one and is running",
    ),
    (
        "only a placed lease saves its state",
        "only a placed lease can commit a checkpoint",
    ),
    (
        "only a lease that has its devices leaves them",
        "only a lease that holds GPUs can be preempted or migrated",
    ),
    (
        "it is in nobody's way, or ends in time",
        "it does not overlap the reservation",
    ),
    (
        "room is made for a lease that waits and is not spot",
        "only a queued non-spot lease can trigger defragmentation",
    ),
    (
        "only a lease that waits and has a higher priority takes devices, where operators let it",
        "priority preemption must be enabled, and requires a queued lease with a higher priority",
    ),
    (
        "only a lease with a saved state is moved",
        "only a lease with a checkpoint can be migrated",
    ),
];

/// Why a placement or a reservation is not possible.
pub(super) const CONFLICTS: Table = &[
    (
        "it cannot be reserved: {problem!}",
        "cannot reserve the GPUs: {problem}",
    ),
    (
        "tenant {tenant} has {most} reservations, and no more are kept; cancel one",
        "tenant {tenant} has reached the limit of {most} reservations; cancel one",
    ),
    (
        "{lease} claims {id}; release it first",
        "{lease} uses {id}; release it first",
    ),
    ("{id} is over", "{id} has ended"),
    (
        "{id} has {models*} only: accept a model of it, or lease without the reservation",
        "{id} has only {models}; request a reserved model, or lease without the reservation",
    ),
    (
        "its devices are reserved from {from*} on, and it may last until {until*}",
        "its GPUs are reserved from {from}, and it may run until {until}",
    ),
    ("device {gpu} is no part of {id}", "GPU {gpu} is not part of {id}"),
    (
        "{asked} thousandths of device {gpu} granted, {free} left",
        "{asked} thousandths of GPU {gpu} assigned, but only {free} are free",
    ),
    (
        "no node that holds a saved state of it can be heard",
        "every node that holds its checkpoint is unreachable",
    ),
    (
        "rank {rank} stands in place {index}",
        "rank {rank} is listed at index {index}",
    ),
    (
        "{count} devices granted, {asked*} asked",
        "{count} GPU(s) assigned, {asked} requested",
    ),
    (
        "node {node} lacks a label that was asked for",
        "node {node} lacks a required label",
    ),
    (
        "the devices of each node must be of one island",
        "each node's GPUs must be in one interconnect island",
    ),
    ("nothing is granted on node {node}", "no GPU is assigned on node {node}"),
    (
        "devices of node {node} are not in order, each once",
        "the GPUs of node {node} must be sorted and unique",
    ),
    (
        "device {gpu} is out: {reason*}",
        "GPU {gpu} is out of service: {reason}",
    ),
    (
        "device {gpu} is none of those that were asked for",
        "GPU {gpu} does not meet the constraints",
    ),
    (
        "{amount} of {resource} are too little for {count} devices",
        "insufficient {resource} for {count} GPU(s): {amount} assigned",
    ),
    (
        "{amount} of {resource} granted on node {node}, {left} left",
        "insufficient {resource} on node {node}: {amount} assigned, {left} free",
    ),
    ("node {node} {problem!}", "node {node} {problem}"),
    ("cannot be heard", "is unreachable"),
    (
        "has not told what it holds since its daemon started",
        "has not reported its inventory since its daemon started",
    ),
];
