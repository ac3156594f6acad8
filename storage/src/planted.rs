//! Deliberately injected bugs, which show that the checkers and benchmarks would detect a real one.
//!
//! They exist only with the `planted` feature, where `plant` enables one at a time. In other builds [`has`] is the
//! constant `false` and the faulty branch is compiled out. Each bug violates one invariant, at the place that enforces
//! it.

/// A bug that can be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum PlantedBug {
    /// Supervisors keep workloads running after the node lease expires.
    DeadlineIgnored = 1,
}

impl PlantedBug {
    /// All injectable bugs.
    pub const ALL: [Self; 1] = [Self::DeadlineIgnored];

    /// Returns the name used in `HOLDFAST_PLANTED`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::DeadlineIgnored => "deadline-ignored",
        }
    }

    /// Looks up a bug by name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|bug| bug.name() == name)
    }
}

/// The environment variable that selects the bug for a process and its children.
pub const VARIABLE: &str = "HOLDFAST_PLANTED";

#[cfg(feature = "planted")]
mod chosen {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::PlantedBug;

    static CHOSEN: AtomicU8 = AtomicU8::new(0);

    /// Enables one bug, or none.
    pub fn plant(plant: Option<PlantedBug>) {
        CHOSEN.store(plant.map_or(0, |plant| plant as u8), Ordering::Relaxed);
    }

    /// Whether this bug is enabled.
    #[must_use]
    pub fn has(plant: PlantedBug) -> bool {
        CHOSEN.load(Ordering::Relaxed) == plant as u8
    }

    /// Returns the enabled bug.
    #[must_use]
    pub fn chosen() -> Option<PlantedBug> {
        PlantedBug::ALL.into_iter().find(|plant| has(*plant))
    }
}

#[cfg(feature = "planted")]
pub use chosen::{chosen, has, plant};

/// Whether this bug is enabled; always false in this build.
#[cfg(not(feature = "planted"))]
#[must_use]
pub const fn has(_: PlantedBug) -> bool {
    false
}

/// Returns the enabled bug; always `None` in this build.
#[cfg(not(feature = "planted"))]
#[must_use]
pub const fn chosen() -> Option<PlantedBug> {
    None
}

released_names!(planted);
