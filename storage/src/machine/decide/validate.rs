//! Stateless validation of text, names, numbers and lists. It guards against terminal escapes, unsafe paths and
//! arithmetic overflow.

use std::fmt::Display;

use holdfast_proto::condition::{CONDITIONS_MAX, Condition, LEVEL, Only, PREFERRED_MAX, WEIGHT_MAX, Weight};
use holdfast_proto::id::Name;
use holdfast_proto::label::{LABELS_MAX, Label};
use holdfast_proto::lease::{ResourceRequest, Terms};
use holdfast_proto::limits::{
    CAP_MICROS_MAX, DEVICE_MILLI, LEASE_DEVICES_MAX, LEASE_DURATION_MS_MAX, LEASE_DURATION_MS_MIN, REQUEST_MODELS_MAX,
    TEXT_BYTES_MAX, WORKLOAD_BYTES_MAX, WORKLOAD_WORDS_MAX,
};
use holdfast_proto::node::NodeAddress;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Span;
use holdfast_proto::version::{FLEETS, INITIAL};
use holdfast_proto::workload::Workload;

/// Maximum number of characters of a value that a rejection quotes.
const SHOWN_CHARS: usize = 64;

/// Maximum CPU per device, in millicores (1,000 cores).
const CPU_MILLI_PER_DEVICE_MAX: u32 = 1_000_000;

/// Maximum memory per device, in MiB (16 TiB).
const MEMORY_MIB_PER_DEVICE_MAX: u32 = 16 * 1024 * 1024;

/// Longest time between SIGTERM and SIGKILL, 1 h.
const GRACE_MS_MAX: u64 = 3_600_000;

/// Builds the rejection for an invalid value, which is truncated and has its control characters replaced.
pub(super) fn out_of_range(field: &str, given: impl Display, allowed: &str) -> Rejection {
    let given = given.to_string();
    let plain = |c: char| if c.is_control() { '\u{fffd}' } else { c };
    let mut shown: String = given.chars().take(SHOWN_CHARS).map(plain).collect();
    if given.chars().nth(SHOWN_CHARS).is_some() {
        shown.push('…');
    }
    if shown.is_empty() {
        shown.push_str("empty");
    }
    Rejection::OutOfRange {
        field: field.to_owned(),
        given: shown,
        allowed: allowed.to_owned(),
    }
}

/// Checks that `given` is in `range`.
pub(super) fn within<T: PartialOrd + Display>(
    field: &str,
    given: T,
    range: std::ops::RangeInclusive<T>,
) -> Result<(), Rejection> {
    if range.contains(&given) {
        return Ok(());
    }
    let allowed = match range.start() == range.end() {
        true => range.start().to_string(),
        false => format!("{} to {}", range.start(), range.end()),
    };
    Err(out_of_range(field, given, &allowed))
}

/// Checks that free text is within the size limit and has no control characters, which could corrupt a terminal.
pub(super) fn text(field: &str, given: &str) -> Result<(), Rejection> {
    if given.len() > TEXT_BYTES_MAX {
        return Err(out_of_range(field, given, &format!("at most {TEXT_BYTES_MAX} bytes")));
    }
    // Fast path: nearly all text is printable ASCII, and scanning bytes is much cheaper than decoding characters.
    let plain = given
        .bytes()
        .fold(true, |plain, byte| plain & matches!(byte, 0x20..=0x7e));
    match !plain && given.chars().any(char::is_control) {
        true => Err(out_of_range(field, given, "free of control characters")),
        false => Ok(()),
    }
}

/// Checks a name that programs match exactly, such as a GPU model.
pub(super) fn dns_label(field: &str, given: &Name) -> Result<(), Rejection> {
    match given.is_dns_label() {
        true => Ok(()),
        false => Err(out_of_range(field, given, "1 to 63 of a-z, 0-9 and inner hyphens")),
    }
}

/// Checks a user-chosen name against the syntax of cluster version `level`.
pub(super) fn name(level: u32, field: &str, given: &Name) -> Result<(), Rejection> {
    match level >= FLEETS && given.is_valid() {
        true => Ok(()),
        false => dns_label(field, given),
    }
}

/// Checks a list of names for length, syntax and duplicates.
fn names(level: u32, field: &str, given: &[Name]) -> Result<(), Rejection> {
    if given.len() > REQUEST_MODELS_MAX {
        let allowed = format!("at most {REQUEST_MODELS_MAX} names");
        return Err(out_of_range(field, given.len(), &allowed));
    }
    for (index, one) in given.iter().enumerate() {
        name(level, field, one)?;
        if given[..index].contains(one) {
            return Err(out_of_range(field, one, "named once"));
        }
    }
    Ok(())
}

/// Checks a node's advertised address.
pub(super) fn address(address: &NodeAddress) -> Result<(), Rejection> {
    let host = address.host.as_str();
    let unspecified = ["", "0.0.0.0", "::", "[::]", "*"].contains(&host);
    let plain = host.len() <= 255 && host.bytes().all(|byte| byte.is_ascii_graphic());
    if unspecified || !plain {
        let allowed = "a host name or address that other nodes can reach";
        return Err(out_of_range("address", host, allowed));
    }
    for (field, port) in [
        ("main port", address.main_port),
        ("lease port", address.lease_port),
        ("bulk port", address.bulk_port),
    ] {
        within(field, port, 1..=u16::MAX)?;
    }
    Ok(())
}

/// Checks a resource request's ranges and names, but not whether it fits the cluster.
pub(super) fn request(level: u32, request: &ResourceRequest) -> Result<(), Rejection> {
    if !request.is_cpu_only() || level < holdfast_proto::version::WORKSPACES {
        within("devices", request.devices_min, 1..=LEASE_DEVICES_MAX)?;
    }
    within(
        "devices at most",
        request.devices_max,
        request.devices_min..=LEASE_DEVICES_MAX,
    )?;
    within(
        "cpu for each device",
        request.cpu_milli_per_device,
        0..=CPU_MILLI_PER_DEVICE_MAX,
    )?;
    let memory = request.memory_mib_per_device;
    within("memory for each device", memory, 0..=MEMORY_MIB_PER_DEVICE_MAX)?;
    // Model names are DNS labels in every cluster version.
    names(INITIAL, "models", &request.models)?;
    names(level, "zones", &request.zones)
}

/// Checks that the cluster version is high enough for a feature.
pub(super) fn cluster_version(current: u32, needed: u32, what: &str) -> Result<(), Rejection> {
    match current < needed {
        true => Err(out_of_range(
            &format!("level of the rules for {what}"),
            current,
            &format!("{needed}: every node must run a version that knows them"),
        )),
        false => Ok(()),
    }
}

/// Checks that conditions are valid and consistent with their request.
pub(super) fn conditions(level: u32, request: &ResourceRequest, conditions: &[Condition]) -> Result<(), Rejection> {
    self::cluster_version(level, LEVEL, "conditions")?;
    within("number of conditions", conditions.len(), 1..=CONDITIONS_MAX)?;
    for (index, condition) in conditions.iter().enumerate() {
        self::cluster_version(level, condition.level(), "this condition")?;
        let same = |other: &Condition| std::mem::discriminant(other) == std::mem::discriminant(condition);
        if conditions[..index].iter().any(same) {
            return Err(out_of_range("conditions", "the same one twice", "each named once"));
        }
        match condition {
            Condition::Share(share) => {
                within("share in thousandths of a device", share.milli, 1..=DEVICE_MILLI - 1)?;
                within("devices of which a share is asked", request.devices_max, 1..=1)?;
            }
            Condition::Prefer(prefer) => {
                weights(INITIAL, "model", &prefer.models, &request.models)?;
                weights(level, "zone", &prefer.zones, &request.zones)?;
                let named = prefer.models.len() + prefer.zones.len();
                within("number of preferences", named, 1..=2 * PREFERRED_MAX)?;
            }
            // Ownership and capacity are checked later, against the reservation.
            Condition::Claim(_) => {}
            // Checked later, against the entry's timestamp.
            Condition::StartBy(_) => {}
            Condition::Only(only) => self::only(only, request)?,
            Condition::Labelled(labelled) => {
                within("number of labels", labelled.labels.len(), 1..=LABELS_MAX)?;
                labels(level, &labelled.labels)?;
            }
        }
    }
    Ok(())
}

/// Checks labels for count, syntax and duplicate keys.
pub(super) fn labels(level: u32, labels: &[Label]) -> Result<(), Rejection> {
    within("number of labels", labels.len(), 0..=LABELS_MAX)?;
    for (index, label) in labels.iter().enumerate() {
        name(level, "key of a label", &label.key)?;
        name(level, &format!("label {}", label.key), &label.value)?;
        if let Some(other) = labels[..index].iter().find(|other| other.key == label.key) {
            let both = format!("{} and {}", other.value, label.value);
            return Err(out_of_range(&format!("label {}", label.key), both, "one value"));
        }
    }
    Ok(())
}

/// Checks that a device constraint is not empty, and that an explicit device list is long enough.
fn only(only: &Only, request: &ResourceRequest) -> Result<(), Rejection> {
    if *only == Only::default() {
        return Err(out_of_range(
            "constraint on devices",
            "empty",
            "one that asks for something",
        ));
    }
    let (named, max_devices) = (only.devices.len(), LEASE_DEVICES_MAX as usize);
    match only.devices.is_empty() {
        true => Ok(()),
        false => within(
            "number of named devices",
            named,
            request.devices_min as usize..=max_devices,
        ),
    }
}

/// Checks that preferences are unique, have weights in range and name only values that the request accepts.
fn weights(level: u32, what: &str, weights: &[Weight], accepted: &[Name]) -> Result<(), Rejection> {
    within(
        &format!("number of preferred {what}s"),
        weights.len(),
        0..=PREFERRED_MAX,
    )?;
    for (index, weight) in weights.iter().enumerate() {
        name(level, &format!("preferred {what}"), &weight.name)?;
        within(
            &format!("weight of {what} {}", weight.name),
            weight.weight,
            1..=WEIGHT_MAX,
        )?;
        if weights[..index].iter().any(|other| other.name == weight.name) {
            return Err(out_of_range(
                &format!("preferred {what}"),
                &weight.name,
                "each named once",
            ));
        }
        if !accepted.is_empty() && !accepted.contains(&weight.name) {
            return Err(out_of_range(
                &format!("preferred {what}"),
                &weight.name,
                &format!("one that the request accepts: {}", comma_separated(accepted)),
            ));
        }
    }
    Ok(())
}

fn comma_separated(names: &[Name]) -> String {
    names.iter().map(Name::as_str).collect::<Vec<_>>().join(", ")
}

/// Checks a lease's duration, cost cap and grace period.
pub(super) fn terms(terms: &Terms) -> Result<(), Rejection> {
    duration(terms.duration)?;
    if let Some(cap) = terms.cap_micros {
        within("cap in micro-units", cap, 1..=CAP_MICROS_MAX)?;
    }
    match terms.grace.0 <= GRACE_MS_MAX {
        true => Ok(()),
        false => Err(out_of_range("grace", terms.grace, "at most 1h")),
    }
}

/// Checks a lease's duration.
pub(super) fn duration(duration: Span) -> Result<(), Rejection> {
    if (LEASE_DURATION_MS_MIN..=LEASE_DURATION_MS_MAX).contains(&duration.0) {
        return Ok(());
    }
    let allowed = format!("{} to {}", Span(LEASE_DURATION_MS_MIN), Span(LEASE_DURATION_MS_MAX));
    Err(out_of_range("duration", duration, &allowed))
}

/// Checks that a workload's arguments and environment fit the `exec` limits and contain no NUL.
pub(super) fn workload(workload: &Workload, has_default_command: bool) -> Result<(), Rejection> {
    let words = workload.command.len() + workload.environment.len();
    within(
        "arguments and environment entries",
        words,
        usize::from(!has_default_command)..=WORKLOAD_WORDS_MAX,
    )?;
    // Each string counts with its terminating NUL, and an environment entry also with its `=`.
    let environment = workload
        .environment
        .iter()
        .map(|(key, value)| key.len() + value.len() + 2);
    let bytes = workload
        .command
        .iter()
        .map(|word| word.len() + 1)
        .chain(environment)
        .sum();
    within("bytes of arguments and environment", bytes, 0..=WORKLOAD_BYTES_MAX)?;
    if workload.command.first().map_or(!has_default_command, String::is_empty) {
        return Err(out_of_range("command", "empty", "a program and its arguments"));
    }
    for word in &workload.command {
        without_nul("command", word)?;
    }
    for (key, value) in &workload.environment {
        without_nul("environment", key)?;
        without_nul("environment", value)?;
        if key.is_empty() || key.contains('=') {
            return Err(out_of_range("environment", key, "a name without `=`, and a value"));
        }
    }
    if let Some(folder) = &workload.folder {
        without_nul("folder", folder)?;
        if !folder.starts_with('/') || folder.len() > TEXT_BYTES_MAX {
            return Err(out_of_range("folder", folder, "an absolute path on the node"));
        }
    }
    match &workload.image {
        Some(image) => Err(out_of_range(
            "image",
            image,
            "absent: this version runs on the node's own files",
        )),
        None => Ok(()),
    }
}

pub(super) fn without_nul(field: &str, word: &str) -> Result<(), Rejection> {
    match word.contains('\0') {
        true => Err(out_of_range(field, word, "free of NUL")),
        false => Ok(()),
    }
}
