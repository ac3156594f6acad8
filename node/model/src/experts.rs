//! Places a MoE model's experts, and redundant copies of the busiest, on GPUs so that each GPU gets the same load.
//!
//! A GPU has a fixed number of slots in each layer, and an expert's load is split evenly over its copies. *Balance* is the mean GPU load
//! over the highest, averaged over the layers.

mod layer;
mod loads;

use serde::{Deserialize, Serialize};

use self::layer::Layer;
pub use self::loads::Loads;

/// Far above any published model; it keeps planning quick.
const SLOTS_MAX: usize = 8_192;

/// The GPUs and nodes to place experts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Topology {
    /// The total number of GPUs.
    pub gpus: usize,
    /// Slots in each layer beyond one for each expert.
    pub redundant: usize,
    /// Nodes, each with the same number of GPUs.
    pub nodes: usize,
    /// Groups of consecutive experts. With more than one, a group's copies stay on one node.
    pub groups: usize,
}

impl Topology {
    fn check(self, experts: usize) -> Result<(), String> {
        let Self {
            gpus,
            redundant,
            nodes,
            groups,
        } = self;
        let slots = experts.saturating_add(redundant);
        if slots > SLOTS_MAX || gpus > SLOTS_MAX {
            Err(format!("a plan can have at most {SLOTS_MAX} slots and GPUs"))
        } else if !slots.is_multiple_of(gpus) {
            let next = slots.next_multiple_of(gpus) - experts;
            Err(format!(
                "{experts} experts and {redundant} redundant ones do not divide evenly among {gpus} GPUs; try --redundant {next}"
            ))
        } else if !gpus.is_multiple_of(nodes) {
            Err(format!("{gpus} GPUs do not divide evenly among {nodes} nodes"))
        } else if groups > 1 && !(experts.is_multiple_of(groups) && groups.is_multiple_of(nodes)) {
            Err(format!(
                "{groups} groups must divide the {experts} experts, and divide evenly among the {nodes} nodes"
            ))
        } else {
            Ok(())
        }
    }

    /// The number of pools: sets of GPUs that are balanced separately.
    fn pools(self) -> usize {
        if self.groups > 1 { self.nodes } else { 1 }
    }
}

/// A placement.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// The expert in each slot: a row for each layer, slots in GPU order.
    pub physical_to_logical_map: Vec<Vec<u32>>,
    /// GPUs; 0 in a file that has only the map.
    #[serde(default)]
    pub gpus: usize,
    /// Slots in each layer beyond one for each expert.
    #[serde(default)]
    pub redundant: usize,
    /// Nodes.
    #[serde(default)]
    pub nodes: usize,
    /// Groups of experts that each stay on one node; 1 if none do.
    #[serde(default)]
    pub groups: usize,
    /// The mean balance over all layers.
    #[serde(default)]
    pub balance: f64,
    /// The balance of the worst layer.
    #[serde(default)]
    pub balance_min: f64,
    /// After re-planning: the fraction of slots that get another expert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved: Option<f64>,
}

impl Plan {
    /// Plans from scratch.
    pub fn new(loads: &Loads, topology: Topology) -> Result<Self, String> {
        topology.check(loads.experts())?;
        Ok(Self::of(
            loads.0.iter().map(|loads| Layer::plan(loads, topology)).collect(),
            topology,
        ))
    }

    /// Re-plans incrementally, changing few slots, until each layer's balance reaches `goal` or stops improving. The
    /// `lost` GPUs are removed; the others keep their order.
    pub fn adapt(&self, loads: &Loads, topology: Topology, lost: &[usize], goal: f64) -> Result<Self, String> {
        topology.check(loads.experts())?;
        let (map, experts) = (&self.physical_to_logical_map, loads.experts());
        let slots = map.first().map_or(0, Vec::len);
        if map.len() != loads.layers()
            || map
                .iter()
                .any(|row| row.len() != slots || row.iter().any(|expert| *expert as usize >= experts))
        {
            return Err(format!(
                "the old plan is not for {} layers of {experts} experts",
                loads.layers()
            ));
        }
        let gpus = self.gpus;
        if slots == 0 || !slots.is_multiple_of(gpus) {
            return Err(format!(
                "the old plan's {slots} slots do not divide evenly among its {gpus} GPUs"
            ));
        }
        if let Some(gpu) = lost.iter().find(|gpu| **gpu >= gpus) {
            return Err(format!("the old plan has no GPU {gpu}; its GPUs are 0 to {}", gpus - 1));
        }
        let (mut layers, mut moved) = (Vec::new(), 0);
        for (row, loads) in map.iter().zip(&loads.0) {
            let kept = row
                .chunks(slots / self.gpus)
                .enumerate()
                .filter(|(gpu, _)| !lost.contains(gpu));
            let kept: Vec<&[u32]> = kept.map(|(_, experts)| experts).collect();
            let layer = Layer::adapt(loads, topology, &kept, goal);
            moved += layer.moved(&kept);
            layers.push(layer);
        }
        let moved = Some(moved as f64 / (map.len() * (experts + topology.redundant)) as f64);
        Ok(Self {
            moved,
            ..Self::of(layers, topology)
        })
    }

    fn of(layers: Vec<Layer<'_>>, topology: Topology) -> Self {
        let balances: Vec<f64> = layers.iter().map(Layer::balance).collect();
        Self {
            physical_to_logical_map: layers.into_iter().map(Layer::into_slots).collect(),
            gpus: topology.gpus,
            redundant: topology.redundant,
            nodes: topology.nodes,
            groups: topology.groups,
            balance: balances.iter().sum::<f64>() / balances.len() as f64,
            balance_min: balances.into_iter().fold(1.0, f64::min),
            moved: None,
        }
    }

    /// The file for SGLang's `--init-expert-location`, which takes no other key and has rows for the leading dense layers too.
    pub fn for_sglang(&self, dense_layers: usize) -> serde_json::Value {
        let slots = self.physical_to_logical_map[0].len();
        let unused: Vec<u32> = (0..slots)
            .map(|slot| (slot % (slots - self.redundant)) as u32)
            .collect();
        let rows: Vec<_> = std::iter::repeat_n(&unused, dense_layers)
            .chain(&self.physical_to_logical_map)
            .collect();
        serde_json::json!({ "physical_to_logical_map": rows })
    }
}

#[cfg(test)]
mod tests;
