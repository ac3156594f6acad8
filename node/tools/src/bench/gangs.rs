//! Compares the scheduler's planner, best fit and FGD on gangs of 2 to 1,000 GPUs under churn.
//!
//! Only placement is measured, in the simulation of [`crate::replay::gangs`]. No cluster runs.

use serde_json::{Value, json};

use super::BenchError;
use crate::output::print_line;
use crate::replay::gangs::placement::Policy;
use crate::replay::gangs::{Racks, run};

/// Flags of `holdfast bench gangs`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct GangsFlags {
    /// Number of nodes.
    #[arg(long, default_value_t = 250, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    nodes: u32,
    /// GPUs per node, all in one island.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=64))]
    gpus_per_node: u32,
    /// Nodes per rack.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    nodes_per_rack: u32,
    /// Demand as a percentage of GPU capacity.
    #[arg(long, default_value_t = 85, value_parser = clap::value_parser!(u8).range(1..=100))]
    load: u8,
    /// Random seed for gang generation.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// Runs the same gangs through each policy.
pub(super) fn measure(flags: &GangsFlags, json: bool) -> Result<Value, BenchError> {
    let racks = Racks {
        nodes: flags.nodes,
        devices: flags.gpus_per_node,
        rack: flags.nodes_per_rack,
    };
    let mut summary = serde_json::Map::new();
    for policy in Policy::ALL {
        let report = run(racks, &mut *policy.make(racks), flags.load, flags.seed);
        if !json {
            print_line(format_args!(
                "{:8}  {:.2} % in use, wait p50 {} s, p99 {} s, {:.3}x minimum nodes, {:.3}x minimum racks",
                policy.name(),
                report.allocated,
                report.wait_p50_s,
                report.wait_p99_s,
                report.nodes_by_fewest,
                report.racks_by_fewest,
            ));
        }
        summary.insert(policy.name().to_owned(), json!(report));
    }
    Ok(Value::Object(summary))
}
