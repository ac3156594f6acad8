//! Translations of stored reasons, as pairs of the stored text and the text to display.
//!
//! The stored wording is frozen, and the first of each pair must equal it. `template.rs` explains the placeholders.

use super::template::Table;

/// Why a lease was interrupted, a service changed or a delivery failed.
pub(super) const REASONS: Table = &[
    (
        "{by} has a better right to its devices",
        "preempted by {by}, because this is a spot lease",
    ),
    (
        "{by} has a higher priority",
        "preempted by {by}, which has a higher priority",
    ),
    ("it makes room for {lease}", "migrating to free GPUs for {lease}"),
    ("it goes on with {count} devices", "resizing to {count} GPU(s)"),
    (
        "its devices are reserved from {time*} on",
        "its GPUs are reserved from {time}",
    ),
    ("node {node} is drained", "node {node} is being drained"),
    (
        "revision {number} failed repeatedly and was given up; {problem!}",
        "rollout of revision {number} halted after repeated failures; {problem}",
    ),
    ("revision {number} was given up", "rollout of revision {number} halted"),
    (
        "cannot launch an instance: {rejection!}",
        "cannot launch an instance: {rejection}",
    ),
    ("will be replaced: {rejection!}", "will be replaced: {rejection}"),
    (
        "it answered with status {status*}",
        "the receiver responded with status {status}",
    ),
];
