//! The flag values of `holdfast replay`, which a node's program runs with the types of `holdfast_tools::replay`.

/// A policy by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum PolicyName {
    /// Minimize expected waste (the scheduler's policy).
    Waste,
    /// Minimize leftover capacity.
    BestFit,
    /// Minimize fragmentation growth, given the mix of the whole trace (FGD).
    Fgd,
    /// Minimize the dot product of requested and free resources.
    Dot,
    /// Place at random.
    Random,
}

/// Whether the policy knows the request mix in advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum MixKnowledge {
    /// Learn the mix from requests as they arrive.
    Online,
    /// Use the mix of the whole trace.
    Known,
}
