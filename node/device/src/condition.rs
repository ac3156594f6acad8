//! States that keep a GPU out of the pool and are observed directly, not inferred from samples.

use holdfast_proto::device::Grade;

/// Stored format: a restarted or upgraded daemon recognizes the grades that it may lift by these prefixes.
const DRIVER: &str = holdfast_proto::telemetry::DRIVER_FAULT;
const IN_USE: &str = "in use outside a lease: ";
/// The driver problem of a GPU whose calls do not return.
pub(crate) const HUNG: &str = "not responding";

/// A reason not to schedule a GPU. Each clears once it is no longer observed, except `Reset`, which an operator clears.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    /// Running workloads continue, but new ones may fail.
    Driver(String),
    /// A foreign process or leftover memory.
    InUse(String),
    /// The GPU cannot be trusted until the named recovery action is performed.
    Reset(&'static str),
    /// The driver no longer lists it.
    Absent,
}

impl Condition {
    /// Interprets an `nvmlDeviceGpuRecoveryAction_t`.
    pub(crate) fn of_recovery(action: u32) -> Option<Self> {
        Some(match action {
            0 => return None,
            1 => Self::Reset("GPU reset"),
            2 => Self::Reset("node reboot"),
            3 => Self::Driver("peer-to-peer traffic must drain".to_owned()),
            4 => Self::Driver("drain and GPU reset required".to_owned()),
            other => Self::Driver(format!("recovery action {other} required")),
        })
    }

    pub(crate) fn grade(&self) -> Grade {
        match self {
            Self::Driver(_) => Grade::Suspect,
            Self::InUse(_) => Grade::Dirty,
            Self::Reset(_) => Grade::Quarantined,
            Self::Absent => Grade::Missing,
        }
    }

    pub fn reason(&self) -> String {
        match self {
            Self::Driver(problem) => format!("{DRIVER}{problem}"),
            Self::InUse(what) => format!("{IN_USE}{what}"),
            Self::Reset(action) => format!("{action} required"),
            Self::Absent => "the driver no longer lists it".to_owned(),
        }
    }

    /// Whether a stored health grade came from a transient condition.
    pub(crate) fn explains(grade: Grade, reason: &str) -> bool {
        grade == Grade::Suspect && reason.starts_with(DRIVER) || grade == Grade::Dirty && reason.starts_with(IN_USE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_reasons_keep_their_format() {
        for (condition, stored, is_transient) in [
            (Condition::Driver("timeout".to_owned()), "driver: timeout", true),
            (
                Condition::InUse("pid 7".to_owned()),
                "in use outside a lease: pid 7",
                true,
            ),
            (Condition::Reset("GPU reset"), "GPU reset required", false),
        ] {
            assert_eq!(condition.reason(), stored);
            assert_eq!(Condition::explains(condition.grade(), stored), is_transient);
            assert!(!Condition::explains(Grade::Quarantined, stored));
        }
    }
}
