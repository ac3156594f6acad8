//! Places a MoE model's experts, and redundant copies of the busiest, on GPUs so that each GPU gets the same load.
//!
//! A GPU has a fixed number of slots in each layer, and an expert's load is split evenly over its copies. *Balance* is the mean GPU load
//! over the highest, averaged over the layers.

mod layer;

use serde::{Deserialize, Serialize};

use self::layer::Layer;
use crate::{LineError, sheet};

/// Limits far above any published model, which keep planning quick.
const LAYERS_MAX: usize = 1_024;
const SLOTS_MAX: usize = 8_192;

/// Tokens routed to each expert, a row for each layer.
#[derive(Debug, Clone, PartialEq)]
pub struct Loads(Vec<Vec<f64>>);

impl Loads {
    /// Reads CSV. A header, and a first column that it calls `layer` or leaves unnamed, are skipped.
    pub fn parse(bytes: &[u8]) -> Result<Self, LineError> {
        let number = |cell: &String| cell.trim().parse::<f64>().ok();
        let rows = sheet::rows(&sheet::decode(bytes, true)?.0, |cells| {
            cells.len() > 1 && cells[1..].iter().all(|cell| number(cell).is_some())
        })?;
        // pandas and NumPy users get the columns' numbers as a header.
        let is_counting = |cells: &[String]| {
            cells.len() > 2
                && cells
                    .iter()
                    .zip(0..)
                    .all(|(cell, at)| number(cell) == Some(f64::from(at)))
        };
        let is_text = |cells: &[String]| cells.iter().all(|cell| number(cell).is_none());
        let is_header = |cells: &[String]| {
            is_text(cells) || is_counting(cells) || (is_text(&cells[..1]) && is_counting(&cells[1..]))
        };
        let first = rows.iter().position(|(_, cells)| !is_header(cells));
        let first = first.ok_or_else(|| LineError::new(1, "expected a row of token counts for each layer"))?;
        let corner = rows[..first]
            .last()
            .filter(|(_, header)| header.len() > 1)
            .map(|(_, header)| header[0].trim().to_lowercase());
        let skipped = usize::from(corner.is_some_and(|corner| corner.is_empty() || corner.starts_with("layer")));
        let experts = rows[first].1.len() - skipped;
        let read = |((line, cells), layer): (&sheet::Row, usize)| {
            let load = |(cell, expert): (&String, usize)| {
                let valid = number(cell).filter(|load| (0.0..=1e18).contains(load));
                valid.ok_or_else(|| format!("expert {expert}: expected a count from 0 to 1e18"))
            };
            match cells.len() - skipped {
                _ if layer >= LAYERS_MAX => Err(format!("more than {LAYERS_MAX} layers")),
                found if !(2..=SLOTS_MAX).contains(&found) => {
                    Err(format!("expected 2 to {SLOTS_MAX} experts, found {found}"))
                }
                found if found != experts => Err(format!("{found} experts, but the first layer has {experts}")),
                _ => cells[skipped..].iter().zip(0..).map(load).collect(),
            }
            .map_err(|what| LineError::new(*line, what))
        };
        rows[first..]
            .iter()
            .zip(0..)
            .map(read)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// The number of layers.
    pub fn layers(&self) -> usize {
        self.0.len()
    }

    /// The experts in each layer.
    pub fn experts(&self) -> usize {
        self.0[0].len()
    }
}

/// What experts are placed on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Topology {
    /// All GPUs.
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
            Err(format!("at most {SLOTS_MAX} slots and GPUs are planned for"))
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

    /// The sets of GPUs that are balanced separately.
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
    /// The mean over the layers.
    #[serde(default)]
    pub balance: f64,
    /// The worst layer's.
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

    /// Changes few slots until each layer's balance is `goal`, or stops improving. `lost` are GPUs of this plan, which the new
    /// one lacks; the others keep their order.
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
        if slots == 0 || !slots.is_multiple_of(self.gpus) || lost.iter().any(|gpu| *gpu >= self.gpus) {
            return Err(format!(
                "the old plan's {slots} slots must divide among its {} GPUs, which are numbered from 0",
                self.gpus
            ));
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
