//! A GPU's error history: its trends, faults and hangs. It outlives every change of the GPU's grade. Pure.
//!
//! Times are in milliseconds, on a clock that keeps running through restarts.

use std::collections::BTreeSet;

use holdfast_proto::fleet::HORIZON;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::risk::{EVIDENCE_SCORE_MAX, Finding, Signal, Trends, WARNING_SCORE};

const DAYS: u64 = 7;
const RETENTION_MS: u64 = DAYS * 86_400_000;
/// Bounds the history of a GPU that flaps.
pub(crate) const INCIDENTS_MAX: usize = 256;
const INCIDENT_SCORE: usize = 15;
/// This many independent hangs are a warning.
const HANGS_MAX: f64 = 3.0;

/// Something that went wrong on a GPU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Incident {
    /// It was taken out of service.
    Fault { xid: Option<u32>, reason: String },
    /// The driver's calls for it did not return.
    Unresponsive,
    /// The named check timed out on it.
    CheckTimeout(String),
    /// A job on this many GPUs made no progress from `since`, while this one was spinning.
    Stall {
        lease: LeaseId,
        since: Timestamp,
        gpus: u32,
    },
}

impl Incident {
    fn is_hang(&self) -> bool {
        !matches!(self, Self::Fault { .. })
    }

    fn describe(&self) -> String {
        match self {
            Self::Fault { reason, .. } => reason.clone(),
            Self::Unresponsive => "it did not respond".to_owned(),
            Self::CheckTimeout(check) => format!("the {check} check timed out"),
            Self::Stall { .. } => "a job stalled".to_owned(),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    at_ms: u64,
    incident: Incident,
    /// Whose programs may have caused it.
    tenants: BTreeSet<TenantId>,
}

/// What is known of one GPU.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    trends: Trends,
    /// Oldest first.
    entries: Vec<Entry>,
    /// When an operator last cleared a warning, and the trends since then.
    cleared: Option<(u64, Trends)>,
}

impl History {
    /// Records a reading. Callers skip unknown readings.
    pub fn add_reading(&mut self, now_ms: u64, signal: Signal, reading: f64) {
        self.trends.add(now_ms, signal, reading);
        if let Some((_, trends)) = &mut self.cleared {
            trends.add(now_ms, signal, reading);
        }
    }

    /// Records an incident, unless it is a stall that is already known.
    pub fn add_incident(&mut self, at_ms: u64, incident: Incident, tenants: BTreeSet<TenantId>) {
        let is_known = |entry: &Entry| matches!(incident, Incident::Stall { .. }) && entry.incident == incident;
        if self.entries.iter().any(is_known) {
            return;
        }
        if self.entries.len() >= INCIDENTS_MAX {
            // Drop the oldest of the commoner kind, so that a tenant's stalls cannot push the faults out.
            let hangs = self.entries.iter().filter(|entry| entry.incident.is_hang()).count();
            let is_commoner = |entry: &Entry| entry.incident.is_hang() == (2 * hangs > INCIDENTS_MAX);
            self.entries
                .remove(self.entries.iter().position(is_commoner).unwrap_or(0));
        }
        self.entries.push(Entry {
            at_ms,
            incident,
            tenants,
        });
    }

    /// Ends a warning. What led to it stays as evidence, and only new errors warn again.
    pub fn clear_warning(&mut self, now_ms: u64) {
        self.cleared = Some((now_ms, Trends::default()));
    }

    /// Forgets what is too old to count.
    pub fn expire(&mut self, now_ms: u64) {
        self.entries.retain(|entry| now_ms < entry.at_ms + RETENTION_MS);
        self.cleared.take_if(|(at_ms, _)| now_ms >= *at_ms + RETENTION_MS);
    }

    /// Returns the time of the last fault with this Xid.
    pub fn last_xid(&self, code: u32) -> Option<u64> {
        let has_code = |entry: &&Entry| matches!(entry.incident, Incident::Fault { xid, .. } if xid == Some(code));
        self.entries.iter().rfind(has_code).map(|entry| entry.at_ms)
    }

    /// Returns the findings in the trends.
    pub fn trend_findings(&self, now_ms: u64) -> Vec<Finding> {
        let all = self.trends.findings(now_ms);
        // No trend reaches back as far as the horizon.
        let Some((_, recent)) = self.cleared.as_ref().filter(|(at_ms, _)| now_ms < at_ms + HORIZON.0) else {
            return all;
        };
        let mut findings = recent.findings(now_ms);
        findings.retain(|finding| finding.warns);
        match findings.is_empty() {
            true => all.into_iter().map(Finding::into_evidence).collect(),
            false => findings,
        }
    }

    /// Returns a finding for the faults and one for the hangs, if there were any.
    pub fn incident_findings(&self) -> Vec<Finding> {
        let (hangs, faults): (Vec<_>, Vec<_>) = self.entries.iter().partition(|entry| entry.incident.is_hang());
        let is_new = hangs.last().map(|last| last.at_ms) > self.cleared.as_ref().map(|(at_ms, _)| *at_ms);
        let warns = is_new && independent(&hangs) >= HANGS_MAX;
        let findings = [summarize("fault", &faults, false), summarize("hang", &hangs, warns)];
        findings.into_iter().flatten().collect()
    }
}

/// Counts hangs so that no tenant can condemn a GPU: each tenant counts once, and a stall is divided among its job's GPUs.
fn independent(hangs: &[&Entry]) -> f64 {
    let share = |entry: &Entry| match entry.incident {
        Incident::Stall { gpus, .. } => 1.0 / f64::from(gpus.max(1)),
        _ => 1.0,
    };
    let (mut hangs, mut counted) = (hangs.to_vec(), BTreeSet::new());
    hangs.sort_by(|one, other| share(other).total_cmp(&share(one)));
    hangs.retain(|entry| {
        let is_first = counted.is_disjoint(&entry.tenants);
        counted.extend(entry.tenants.iter().cloned());
        is_first
    });
    hangs.into_iter().map(share).sum()
}

fn summarize(noun: &str, entries: &[&Entry], warns: bool) -> Option<Finding> {
    let (last, count) = (entries.last()?.incident.describe(), entries.len());
    let score = match warns {
        true => WARNING_SCORE as usize,
        false => (count * INCIDENT_SCORE).min(EVIDENCE_SCORE_MAX as usize),
    };
    let text = match count {
        1 => format!("1 {noun} in {DAYS} days: {last}"),
        _ => format!("{count} {noun}s in {DAYS} days, the last: {last}"),
    };
    Some(Finding {
        score: score as u8,
        warns,
        text,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn stall(history: &mut History, tenant: &str, gpus: u32) {
        let (lease, since) = (LeaseId::from_index(1), Timestamp(history.entries.len() as u64));
        let tenants = BTreeSet::from([tenant.parse().unwrap()]);
        history.add_incident(0, Incident::Stall { lease, since, gpus }, tenants);
    }

    fn worst(findings: Vec<Finding>) -> Option<(u8, bool)> {
        findings.iter().map(|finding| (finding.score, finding.warns)).max()
    }

    #[test]
    fn hangs_warn_only_if_no_tenant_or_other_gpu_explains_them() {
        for (stalls, expected) in [
            (vec![("a", 1); 20], (60, false)),
            (vec![("a", 1), ("b", 1), ("a", 1)], (45, false)),
            (vec![("a", 8), ("b", 8), ("c", 8)], (45, false)),
            (vec![("a", 8), ("a", 1), ("b", 1), ("c", 1)], (70, true)),
        ] {
            let mut history = History::default();
            stalls
                .iter()
                .for_each(|(tenant, gpus)| stall(&mut history, tenant, *gpus));
            assert_eq!(worst(history.incident_findings()), Some(expected), "{stalls:?}");
        }
    }

    #[test]
    fn cleared_hangs_stay_as_evidence_for_a_week_and_the_next_one_warns_again() {
        let mut history = History::default();
        (1..=3).for_each(|at_ms| history.add_incident(at_ms, Incident::Unresponsive, BTreeSet::new()));
        assert_eq!(worst(history.incident_findings()), Some((70, true)));
        history.clear_warning(10);
        assert_eq!(worst(history.incident_findings()), Some((45, false)));
        history.add_incident(20, Incident::CheckTimeout("kernel".to_owned()), BTreeSet::new());
        assert_eq!(worst(history.incident_findings()), Some((70, true)));
        history.expire(RETENTION_MS + 10);
        assert_eq!(
            history.incident_findings()[0].text,
            "1 hang in 7 days: the kernel check timed out"
        );
    }

    #[test]
    fn a_cleared_trend_stays_as_evidence_and_warns_again_if_it_continues() {
        let mut history = History::default();
        let feed = |history: &mut History, minutes: std::ops::Range<u64>| {
            (minutes.clone()).for_each(|minute| history.add_reading(minute * 60_000, Signal::Rows, 70.0));
            worst(history.trend_findings(minutes.end * 60_000))
        };
        assert_eq!(feed(&mut history, 0..120), Some((100, true)));
        history.clear_warning(120 * 60_000);
        let mut history = serde_json::from_str(&serde_json::to_string(&history).unwrap()).unwrap();
        assert_eq!(feed(&mut history, 120..121), Some((60, false)));
        assert_eq!(feed(&mut history, 121..240), Some((100, true)));
    }

    #[test]
    fn stalls_do_not_push_out_a_fault() {
        let (mut history, reason) = (History::default(), "xid 95".to_owned());
        history.add_incident(7, Incident::Fault { xid: Some(95), reason }, BTreeSet::new());
        (0..1_000).for_each(|_| history.add_incident(8, Incident::Unresponsive, BTreeSet::new()));
        assert_eq!((history.entries.len(), history.last_xid(95)), (INCIDENTS_MAX, Some(7)));
    }
}
