//! Reports OOM kills in the workload's output. When only a child is killed, the job may hang or exit with 0, and
//! nothing else would show the cause.

use crate::cgroup::Group;

/// Minimum time between two reads of the counter while the workload runs.
const CHECK_EVERY_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct OomWatch {
    /// Kills seen so far.
    pub(super) kills: u64,
    next_check_ms: u64,
}

impl OomWatch {
    /// Returns a line for the output if there were new kills.
    pub(super) fn check(&mut self, group: &Group, limit_bytes: Option<u64>, now_ms: u64) -> Option<String> {
        if now_ms < self.next_check_ms {
            return None;
        }
        self.next_check_ms = now_ms.saturating_add(CHECK_EVERY_MS);
        let new = group.oom_kills().saturating_sub(self.kills);
        self.kills += new;
        let victims = match new {
            0 => return None,
            1 => "1 process".to_owned(),
            _ => format!("{new} processes"),
        };
        let advice = limit_bytes.map(|bytes| format!(" (limit {} MiB; raise it with --memory)", bytes >> 20));
        let advice = advice.unwrap_or_default();
        Some(format!(
            "holdfast: out of memory: the kernel killed {victims}{advice}\n"
        ))
    }
}
