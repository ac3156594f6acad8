//! Golden frames of the types that are archived as JSON.
//!
//! Each line of `golden/json.txt` is a type and the text in its frame. A replica rejects text that it would not write back byte
//! for byte, so a mismatch means that stored data can no longer be decoded. Lines are only ever appended.

use std::collections::BTreeSet;
use std::path::Path;

use holdfast_proto::billing::Action;
use holdfast_proto::billing::account::Account;
use holdfast_proto::billing::policy::{Policy, TariffChange};
use holdfast_proto::checkpoint::CheckpointChange;
use holdfast_proto::condition::Condition;
use holdfast_proto::customer::CustomerProblem;
use holdfast_proto::fields::{Entity, Fields, FieldsSet};
use holdfast_proto::fleet::HealthWarning;
use holdfast_proto::frame;
use holdfast_proto::gate::{GateFailure, GateProblem};
use holdfast_proto::service::{
    InstanceChanged, Service, ServiceAction, ServiceConfigured, ServiceDeleted, ServiceKeyChanged, ServiceMetered,
    ServiceName, ServiceScaled, ServiceStatusChanged,
};
use holdfast_proto::setting::Setting;
use holdfast_proto::volume::{UnpaidNotice, VolumeName, VolumeProblem};
use serde_json::Value;

use crate::probe::Coverage;

fn samples() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = include_str!("../golden/json.txt").lines();
    lines.map(|line| line.split_once(' ').unwrap())
}

/// Evaluates `$body` with `$type` standing for the type called `$name`.
macro_rules! with_type {
    ($name:expr, $type:ident => $body:expr) => {
        with_type!(
            $name, $type => $body;
            Account Action CheckpointChange Entity Fields FieldsSet HealthWarning InstanceChanged Policy Service ServiceAction
            ServiceConfigured ServiceDeleted ServiceKeyChanged ServiceMetered ServiceName ServiceScaled ServiceStatusChanged
            Setting TariffChange UnpaidNotice VolumeName VolumeProblem CustomerProblem GateFailure GateProblem
        )
    };
    ($name:expr, $type:ident => $body:expr; $($known:ident)*) => {
        match $name {
            $(stringify!($known) => { type $type = $known; $body })*
            other => panic!("add {other} to `with_type`"),
        }
    };
}

/// The types for which the sources in a directory invoke `archive_as_json`.
fn archived_types(path: &Path) -> BTreeSet<String> {
    if let Ok(entries) = path.read_dir() {
        return entries
            .flat_map(|entry| archived_types(&entry.unwrap().path()))
            .collect();
    }
    let source = std::fs::read_to_string(path).unwrap();
    let calls = source.split("archive_as_json!(").skip(1);
    calls
        .map(|call| call.split(',').next().unwrap().trim().to_owned())
        .collect()
}

#[test]
fn stored_json_is_written_back_byte_for_byte() {
    for (name, json) in samples() {
        let stored = frame::encode(1, &json.to_owned());
        with_type!(name, T => {
            let value: T = serde_json::from_str(json).unwrap_or_else(|error| panic!("{name} {json}: {error}"));
            assert_eq!(serde_json::to_string(&value).unwrap(), json, "a stored {name} has changed");
            assert_eq!(frame::encode(1, &value), stored, "{name} {json}");
            assert_eq!(frame::decode::<T>(1, &stored), Ok(value));
        });
    }
}

#[test]
fn every_type_that_is_stored_as_json_has_a_golden_frame() {
    let sampled: BTreeSet<_> = samples().map(|(name, _)| name.to_owned()).collect();
    assert_eq!(
        sampled,
        archived_types(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"))
    );
}

#[test]
fn every_member_and_variant_has_a_golden_frame() {
    let coverage = Coverage::default();
    // An internally tagged enum lists its variants only in this error.
    let unknown = serde_json::from_str::<Condition>(r#"{"condition":"?"}"#).unwrap_err();
    for variant in unknown.to_string().split('`').skip(3).step_by(2) {
        coverage.declare(format!("Condition::{variant}"));
    }
    assert!(coverage.missing().contains(&"Condition::share".to_owned()), "{unknown}");

    for (name, json) in samples() {
        with_type!(name, T => coverage.add::<T>(json));
    }
    let missing = coverage.missing();
    assert!(
        missing.is_empty(),
        "append lines to tests/golden/json.txt for {missing:#?}"
    );
}

#[test]
fn a_member_without_a_sample_is_reported_at_any_depth() {
    let coverage = Coverage::default();
    coverage.add::<Fields>(r#"{"nodes":2,"job":{"mpi":true},"notice":{"epoch":1,"cause":"funds","stop":2}}"#);
    let missing = coverage.missing();
    let is_missing = |member: &str| missing.iter().any(|name| name.ends_with(member));
    for member in ["Fields.uid", "Fields.nodes (empty)", "Job.stdin", "Cause::budget"] {
        assert!(is_missing(member), "{member}: {missing:#?}");
    }
    for member in ["Fields.nodes", "Job.mpi", "Cause::funds"] {
        assert!(!is_missing(member), "{member}");
    }
}

/// Each number or string in a value, as its JSON pointer and its zero.
fn scalars(value: &Value, pointer: &str) -> Vec<(String, Value)> {
    let child_scalars = |key: String, value| scalars(value, &format!("{pointer}/{}", key.replace('/', "~1")));
    match value {
        Value::Number(_) => vec![(pointer.to_owned(), 0.into())],
        Value::String(_) => vec![(pointer.to_owned(), "".into())],
        Value::Array(items) => (0..)
            .zip(items)
            .flat_map(|(at, item)| child_scalars(format!("{at}"), item))
            .collect(),
        Value::Object(members) => members
            .iter()
            .flat_map(|(name, member)| child_scalars(name.clone(), member))
            .collect(),
        Value::Null | Value::Bool(_) => Vec::new(),
    }
}

// If a zero were omitted, stored data that contains it would fail the byte-for-byte check. A new member that is omitted
// while unset must therefore be an `Option`.
#[test]
fn a_zero_or_an_empty_string_is_never_omitted() {
    let mut checked = 0;
    for (name, json) in samples() {
        let sample: Value = serde_json::from_str(json).unwrap();
        for (pointer, zero) in scalars(&sample, "") {
            let mut stored = sample.clone();
            *stored.pointer_mut(&pointer).unwrap() = zero;
            let text = stored.to_string();
            let written = with_type!(name, T => {
                serde_json::from_str::<T>(&text).map(|value| serde_json::to_string(&value).unwrap())
            });
            // Names and IDs cannot be empty.
            let Ok(written) = written else { continue };
            let written: Value = serde_json::from_str(&written).unwrap();
            assert!(written.pointer(&pointer).is_some(), "{name} omits {pointer}: {text}");
            checked += 1;
        }
    }
    assert!(checked > 200, "{checked}");
}
