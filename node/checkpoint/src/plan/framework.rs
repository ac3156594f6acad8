//! Detects when a training framework has finished writing a checkpoint directory.
//!
//! Frameworks nest, as DeepSpeed does inside Trainer, so every rule that recognises a file must be satisfied.

use std::collections::{BTreeMap, BTreeSet};

use super::group::{Group, Item, Key};
use crate::names::{self, COMMIT_MARKER, ORBAX_TEMPORARY, TRAINER_STATE};
use crate::scan::{Age, Saved};

const MEGATRON_POINTER: &str = "latest_checkpointed_iteration.txt";

/// The evidence that a group is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Proof {
    /// No marker, so completion is inferred when the files stop changing.
    Plain,
    /// Rank 0's marker, which other ranks may lag behind.
    Marker,
    /// A marker that is written after all ranks have finished.
    Barrier,
    /// A manifest, or `holdfast checkpoint commit`.
    Declared,
}

fn is_deepspeed(name: &str) -> bool {
    name.ends_with("_model_states.pt") || name.ends_with("_optim_states.pt")
}

fn is_orbax(name: &str) -> bool {
    matches!(name, "_CHECKPOINT_METADATA" | "commit_success.txt")
}

/// Whether a file marks its directory as a checkpoint, regardless of the directory's name.
pub(super) fn marks_directory(name: &str) -> bool {
    name == COMMIT_MARKER || name.ends_with(".distcp") || is_deepspeed(name) || is_orbax(name)
}

/// Whether this file is its rank's declaration that the group is complete.
pub(super) fn declares(file: &Item<'_>) -> bool {
    file.name() == COMMIT_MARKER || file.declared_step().is_some()
}

fn require(present: bool, what: &str) -> Result<(), String> {
    present
        .then_some(())
        .ok_or_else(|| format!("{what} is missing or out of date"))
}

/// Whether committed weights have been overwritten in place.
pub(super) fn rewritten(group: &Group<'_>) -> bool {
    group
        .files
        .iter()
        .any(|file| file.saved == Saved::Outdated && names::is_weights(file.path()))
}

/// Whether DeepSpeed's `latest` was written after this group's files. It may have moved on to another tag.
fn is_latest_written_after(group: &Group<'_>) -> bool {
    group
        .pointers
        .iter()
        .filter(|pointer| pointer.name() == "latest")
        .any(|pointer| {
            let written = group
                .files
                .iter()
                .filter(|file| file.rank == pointer.rank)
                .map(|file| file.stat.modified_ns)
                .max();
            written.is_some_and(|written| written <= pointer.stat.modified_ns)
        })
}

/// Checks that `save_pretrained` has finished a step. It starts with a model card or configuration, and PEFT may then wait
/// for the Hub.
fn check_pretrained(group: &Group<'_>) -> Result<(), String> {
    let names: BTreeSet<&str> = group.files.iter().map(Item::name).collect();
    let is_preamble = |name: &&str| matches!(*name, "README.md" | "config.json" | "generation_config.json");
    require(names.is_empty() || !names.iter().all(is_preamble), "the weights file")?;
    let is_peft = names.contains("README.md") && names.iter().any(|name| name.starts_with("adapter_model."));
    require(!is_peft || names.contains("adapter_config.json"), "adapter_config.json")
}

/// Returns the proof, or what the framework has yet to write.
pub(super) fn check(key: &Key, group: &Group<'_>) -> Result<Proof, String> {
    if key.directory.is_none() {
        return Ok(Proof::Plain);
    }
    if group.files.iter().any(declares) {
        return Ok(Proof::Declared);
    }
    if key.step.is_some() {
        check_pretrained(group)?;
    }
    let by_path: BTreeMap<&str, &Item<'_>> = group.files.iter().map(|file| (file.path(), file)).collect();
    let has = |name: &str| group.files.iter().any(|file| file.name() == name);
    let has_latest = group
        .files
        .iter()
        .any(|file| file.name() == "latest" && (file.is_new() || !rewritten(group)));
    let is_latest_newer = !has("latest") && is_latest_written_after(group);
    let (has_megatron, has_state) = (has(MEGATRON_POINTER), has(TRAINER_STATE) || has("random_states_0.pkl"));
    let mut proof = if has_megatron { Proof::Barrier } else { Proof::Plain };
    let is_iteration = key.parent_and_name().is_some_and(|(_, name)| name.starts_with("iter_"));
    for file in &group.files {
        let (directory, name) = names::split(file.path());
        let sibling = |name: &str| by_path.get(format!("{directory}{name}").as_str());
        // Saving into the same directory again leaves the old marker in place meanwhile.
        let is_marker_current = |marker: &&Item<'_>| {
            !file.is_new()
                || (marker.is_new() && (marker.rank != file.rank || marker.stat.modified_ns >= file.stat.modified_ns))
        };
        // Trainer and accelerate write FSDP's shards, with markers of their own, before their state.
        require(
            has_state || !(directory.contains("checkpoint-") && directory.contains("pytorch_model_fsdp")),
            TRAINER_STATE,
        )?;
        if directory.contains(ORBAX_TEMPORARY) {
            return Err("Orbax has not finalized it".to_owned());
        }
        if is_iteration && matches!(name, "model_optim_rng.pt" | "distrib_optim.pt" | "common.pt") {
            require(has_megatron, MEGATRON_POINTER)?;
        }
        if name.ends_with(".distcp") {
            let uncoordinated = || sibling(&format!("__{}.metadata", names::number_after(name, "__")?));
            let coordinated = sibling(".metadata");
            require(
                coordinated.or_else(uncoordinated).is_some_and(is_marker_current),
                ".metadata",
            )?;
            // Lightning adds the trainer's state after the shards.
            require(
                !directory.ends_with(".ckpt/") || sibling("meta.pt").is_some_and(is_marker_current),
                "meta.pt",
            )?;
            proof = proof.max(if coordinated.is_some() {
                Proof::Barrier
            } else {
                Proof::Marker
            });
        } else if is_deepspeed(name) {
            require(
                has_latest || (is_latest_newer && file.age == Age::Settled),
                "DeepSpeed's `latest`",
            )?;
            proof = proof.max(Proof::Marker);
        } else if is_orbax(name) {
            proof = proof.max(Proof::Barrier);
        } else if matches!(name, TRAINER_STATE | "training_args.bin") && directory.contains("checkpoint-") {
            require(
                sibling(TRAINER_STATE).is_some_and(|state| state.is_new() || !rewritten(group)),
                TRAINER_STATE,
            )?;
            proof = proof.max(Proof::Marker);
        }
    }
    Ok(proof)
}

/// Counts the files that every process writes without a barrier: Trainer's RNG states, ZeRO's shards, uncoordinated DCP's markers.
///
/// Fails if a process number or a whole node is missing among them.
pub(super) fn processes(group: &Group<'_>, nodes: usize) -> Result<Option<usize>, String> {
    let (mut fewest, rewritten) = (None, rewritten(group));
    for (keyword, suffix) in [
        ("rng_state_", ".pth"),
        ("zero_pp_rank_", "_optim_states.pt"),
        ("__", ".metadata"),
    ] {
        let candidates = group
            .files
            .iter()
            .filter(|file| file.path().ends_with(suffix) && (file.is_new() || !rewritten));
        let files: Vec<_> = candidates
            .filter_map(|file| Some((file.rank, names::number_after(file.name(), keyword)?)))
            .collect();
        let (ranks, numbers): (BTreeSet<u32>, BTreeSet<u64>) = files.iter().copied().unzip();
        if let Some(highest) = numbers.last() {
            require(
                ranks.len() == nodes && *highest < numbers.len() as u64,
                &format!("a rank's {keyword}N{suffix}"),
            )?;
            fewest = Some(files.len().min(fewest.unwrap_or(usize::MAX)));
        }
    }
    Ok(fewest)
}
