//! Formats a log line without secrets or tenants' data.
//!
//! Three things are allowed: lines of the modules that handle no such data, fields that hold IDs, and text that is compiled into
//! the binary. So a new log statement elsewhere keeps its wording, and loses the values that it interpolates.

use std::fmt::{self, Write};
use std::ops::Range;
use std::sync::LazyLock;

use tracing::Event;
use tracing::field::{Field, Visit};

const REDACTED: &str = "[redacted]";
const LINE_CHARS_MAX: usize = 2_000;

/// The modules whose lines are not redacted, grouped by parent module. Submodules must be listed separately.
const CLUSTER_MODULES: &[(&str, &str)] = &[
    (
        "holdfast_consensus",
        "acknowledged agreement backfill compaction handover membership network",
    ),
    ("holdfast_consensus::network", "serve"),
    ("holdfast_control", "certificate clock incident node_lease retention"),
    ("holdfast_device", "monitor"),
    ("holdfast_net", "tls"),
    ("holdfast_net::tls", "custom"),
    (
        "holdfast_node::boot",
        "device disk isolation network node raft_directory recover shutdown ssh storage",
    ),
    ("holdfast_storage", "journal"),
    ("holdfast_storage::raft_log", "writer"),
];

/// The module that logs incidents as `summary: reason`. A reason may quote a workload's error.
const INCIDENTS: &str = "holdfast_control::incident";
/// The incidents whose reasons name only nodes and lease IDs.
const UNREDACTED_INCIDENTS: &[&str] = &[
    "leader found",
    "quorum lost",
    "waiting for a leader",
    "this node's lease expired",
];

/// The fields that are kept in any line.
const FIELDS: &[&str] = &["node", "lease", "run", "device", "epoch", "term", "check"];

/// The addresses of the binary's string literals: the read-only mapping that holds one of them. Empty if it cannot be found.
///
/// `tracing` passes a message as `dyn Debug`, so only the address distinguishes a piece of the format string from an
/// argument.
static LITERALS: LazyLock<Range<usize>> = LazyLock::new(|| {
    let maps = std::fs::read("/proc/self/maps").unwrap_or_default();
    let read_only = |line: &str| {
        let (range, rest) = line.split_once(' ')?;
        let (start, end) = range.split_once('-').filter(|_| rest.starts_with("r-"))?;
        Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
    };
    let maps = String::from_utf8_lossy(&maps);
    let mut ranges = maps.lines().filter_map(read_only);
    ranges
        .find(|range| range.contains(&REDACTED.as_ptr().addr()))
        .unwrap_or_default()
});

pub(super) fn is_cluster(target: &str) -> bool {
    let (parent, module) = target.rsplit_once("::").unwrap_or_default();
    CLUSTER_MODULES
        .iter()
        .any(|(listed, modules)| *listed == parent && modules.split(' ').any(|name| name == module))
}

/// Redacts a text, keeping only a trailing OS error.
pub(super) fn placeholder(text: &str) -> String {
    let code = text.strip_suffix(')').and_then(|text| text.rsplit_once("(os error "));
    match code.and_then(|(_, code)| code.parse::<u8>().ok()) {
        Some(code) => format!("{REDACTED}: {}", std::io::Error::from_raw_os_error(code.into())),
        None => REDACTED.to_owned(),
    }
}

pub(super) fn line(event: &Event<'_>) -> String {
    let (level, target) = (event.metadata().level(), event.metadata().target());
    let mut line = Line {
        text: String::new(),
        is_cluster: is_cluster(target),
    };
    event.record(&mut line);
    let text = match line.text.split_once(": ").filter(|_| target == INCIDENTS) {
        Some((what, why)) if !UNREDACTED_INCIDENTS.contains(&what.trim()) => {
            format!("{level} {target}:{what}: {}", placeholder(why))
        }
        _ => format!("{level} {target}:{}", line.text),
    };
    let chars = text.chars().take(LINE_CHARS_MAX);
    chars.map(|char| if char.is_control() { ' ' } else { char }).collect()
}

struct Line {
    text: String,
    is_cluster: bool,
}

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.text.push(' ');
        if field.name() != "message" {
            self.text.extend([field.name(), "="]);
        }
        self.text += &match self.is_cluster || FIELDS.contains(&field.name()) {
            true => format!("{value:?}"),
            false => redacted(value),
        };
    }
}

fn redacted(value: &dyn fmt::Debug) -> String {
    let whole = placeholder(&format!("{value:?}"));
    if whole != REDACTED {
        return whole;
    }
    let mut literals = Literals(String::new());
    write!(literals, "{value:?}").map_or(whole, |()| literals.0)
}

/// Keeps only the string literals among the pieces written to it.
struct Literals(String);

impl Write for Literals {
    fn write_str(&mut self, piece: &str) -> fmt::Result {
        if piece.is_empty() || LITERALS.contains(&piece.as_ptr().addr()) {
            self.0.push_str(piece);
        } else if !self.0.ends_with(REDACTED) {
            self.0.push_str(REDACTED);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_literals_and_os_errors_are_kept() {
        let (name, full) = ("a\n.pt".to_owned(), std::io::Error::from_raw_os_error(28));
        assert_eq!(redacted(&format_args!("{name}")), REDACTED);
        assert_eq!(
            redacted(&format_args!("cannot save {name:?} of {} bytes", name.len())),
            "cannot save [redacted] of [redacted] bytes"
        );
        assert_eq!(redacted(&format_args!("{name}: {full}")), format!("{REDACTED}: {full}"));
    }

    #[test]
    fn a_module_is_allowed_only_by_its_full_name() {
        assert!(is_cluster("holdfast_control::clock"));
        for target in [
            "",
            "holdfast_control",
            "holdfast_control::clock::new",
            "holdfast_api::clock",
        ] {
            assert!(!is_cluster(target), "{target}");
        }
    }
}
