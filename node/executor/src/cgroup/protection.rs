//! Prioritizes the daemon's cgroup over its workloads, and reads back which settings took effect.
//!
//! Weights apply among siblings, and the daemon's and the workloads' cgroups diverge at the top of the tree. So the
//! workloads' slice gets a low weight; a high one on the service would do nothing on cgroup v2, and workloads would
//! inherit it on v1. The daemon applies the settings at run time, because the sizes depend on the host, and an
//! installed unit may be older than the binary.

use std::io;
use std::path::Path;

use holdfast_base::tool::Tool;
use serde::{Deserialize, Serialize};

use super::delegation::{self, SLICE};
use super::hierarchy::{DAEMON_LEAF, Hierarchies, Version};
use super::read;
use super::reserve::{
    OFFERED, available_bytes, daemon_bytes, favour, host_bytes, number, offered_bytes, slice_bytes, supervisor_bytes,
};
use super::spec::GroupChoice;

const DEFAULT_WEIGHT: u64 = 100;
/// Not lower, because supervisors are in the slice too, and a workload must be scheduled before it can freeze.
const SLICE_CPU_WEIGHT: u64 = 25;
const SLICE_IO_WEIGHT: u64 = 10;

/// Which protections are in force.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Protection {
    /// The daemon has a higher CPU weight than all workloads together.
    pub cpu_weight: bool,
    /// The daemon has a higher I/O weight, on disks that honour weights.
    pub io_weight: bool,
    /// The workloads' total memory is limited to less than the host has.
    pub memory_limit: bool,
    /// The daemon's pages are exempt from reclaim.
    pub memory_min: bool,
    /// The `MemoryMax` that this daemon chose for the slice, so that the next daemon does not mistake it for an
    /// operator's setting.
    pub slice_bytes: u64,
}

/// Sets the node's allocatable memory, a lower bound for the combined limit of all leases. Call it once, before any
/// supervisor starts.
pub fn offer_memory(bytes: u64) {
    OFFERED.get_or_init(|| bytes);
}

/// Applies the protections and returns those in force. Blocks.
///
/// Call it after the isolation probe, which obtains the cgroups and finds whether leases have `cpu` and `memory`
/// limits.
pub fn establish(cpu: bool, memory: bool, previous: Protection) -> Protection {
    let hierarchies = Hierarchies::read();
    let Some((mount, own)) = hierarchies.unified() else {
        let base = hierarchies.base("memory", GroupChoice::V1);
        return Protection {
            // The leases' common parent competes with each of the daemon's threads as one task.
            cpu_weight: cpu,
            memory_limit: memory
                && base.is_some_and(|(_, base)| {
                    number(&base, "memory.use_hierarchy") == Some(1)
                        && offered_bytes() < available_bytes(&base, Version::V1)
                }),
            ..Protection::default()
        };
    };
    let mut protection = Protection::default();
    if let Some(slice) = delegation::slice() {
        protection.slice_bytes = slice_bytes(host_bytes(), offered_bytes());
        if let Err(error) = configure_units(mount, own, protection.slice_bytes, previous.slice_bytes) {
            tracing::warn!(%error, "cannot reserve resources for the daemon");
        }
        let is_low = |file| weight(&slice, file).is_some_and(|weight| weight < DEFAULT_WEIGHT);
        (protection.cpu_weight, protection.io_weight) = (is_low("cpu.weight"), is_low("io.weight"));
        protection.memory_limit = number(&slice, "memory.max").is_some_and(|bytes| bytes < host_bytes());
    } else if own.ends_with(DAEMON_LEAF) {
        favour(own, daemon_bytes(available_bytes(own, Version::V2)) / 2);
        let is_high = |file| weight(own, file) > Some(DEFAULT_WEIGHT);
        (protection.cpu_weight, protection.io_weight) = (is_high("cpu.weight"), is_high("io.weight"));
        protection.memory_limit = memory && offered_bytes() < available_bytes(own, Version::V2);
    }
    // A cgroup's protection is capped by that of each ancestor below the root.
    protection.memory_min =
        own != mount && ancestors(mount, own).all(|dir| !matches!(read(dir, "memory.min").trim(), "" | "0"));
    protection
}

/// The cgroup `own` and its ancestors, excluding the root at `mount`.
fn ancestors<'a>(mount: &'a Path, own: &'a Path) -> impl Iterator<Item = &'a Path> {
    own.ancestors().take_while(move |dir| *dir != mount)
}

/// Reads `100`, or `default 100`.
fn weight(dir: &Path, file: &str) -> Option<u64> {
    read(dir, file).split_whitespace().find_map(|word| word.parse().ok())
}

fn configure_units(mount: &Path, own: &Path, limit: u64, previous: u64) -> io::Result<()> {
    if limit != previous
        && systemctl(&["show", "--value", "--property=MemoryMax", SLICE], &[])?
            .trim()
            .parse::<u64>()
            == Ok(previous)
    {
        systemctl(&["set-property", "--runtime", SLICE], &[format!("MemoryMax={limit}")])?;
    }
    let total = host_bytes();
    let limits = [
        ("CPUWeight", SLICE_CPU_WEIGHT),
        ("IOWeight", SLICE_IO_WEIGHT),
        // A limit on the slice also covers the scopes of earlier daemons.
        ("MemoryMax", limit),
        ("MemoryMin", supervisor_bytes(total)),
    ];
    set_defaults(SLICE, &limits)?;
    // A login session, or another program's service, is not ours to configure.
    if own.ends_with("holdfast.service") && nix::unistd::geteuid().is_root() {
        for unit in ancestors(mount, own).filter_map(|dir| dir.file_name()?.to_str()) {
            // Page cache fills whatever is protected, and the kernel needs its part of the reserve too.
            set_defaults(unit, &[("MemoryMin", daemon_bytes(total) / 2)])?;
        }
    }
    Ok(())
}

/// Sets, until the next boot, those properties of a unit that the operator has not set.
fn set_defaults(unit: &str, properties: &[(&str, u64)]) -> io::Result<()> {
    let names = properties.iter().map(|(name, _)| format!("--property={name}"));
    let shown = systemctl(&["show", unit], &Vec::from_iter(names))?;
    // `systemctl cat` fails for a unit without files.
    let files = systemctl(&["cat", unit], &[]).unwrap_or_default();
    let unset = properties
        .iter()
        .filter(|(name, _)| is_unset(&shown, name) && !is_assigned(&files, name));
    let settings: Vec<String> = unset.map(|(name, value)| format!("{name}={value}")).collect();
    if !settings.is_empty() {
        systemctl(&["set-property", "--runtime", unit], &settings)?;
    }
    Ok(())
}

/// Whether the unit files set a property, since `systemctl show` prints an explicit `infinity` or 0 like the default.
/// An empty assignment restores the default.
fn is_assigned(files: &str, name: &str) -> bool {
    let mut settings = files.lines().filter_map(|line| line.split_once('='));
    settings
        .rfind(|(key, _)| key.trim() == name)
        .is_some_and(|(_, value)| !value.trim().is_empty())
}

fn is_unset(shown: &str, name: &str) -> bool {
    let mut values = shown.lines().filter_map(|line| line.split_once('='));
    values
        .any(|pair| pair.0 == name && matches!(pair, (_, "[not set]") | ("MemoryMax", "infinity") | ("MemoryMin", "0")))
}

fn systemctl(command: &[&str], arguments: &[String]) -> io::Result<String> {
    let output = delegation::systemd_tool(Tool::Systemctl)
        .args(command)
        .args(arguments)
        .output()?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!(
            "systemctl {}: {}",
            command.join(" "),
            reason.trim()
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_explicit_infinity_is_the_operators_setting() {
        assert!(is_assigned("[Slice]\nMemoryMax = infinity\n", "MemoryMax"));
        for files in ["", "#MemoryMax=1G", "MemoryMin=1G", "MemoryMax=1G\nMemoryMax="] {
            assert!(!is_assigned(files, "MemoryMax"), "{files}");
        }
    }
}
