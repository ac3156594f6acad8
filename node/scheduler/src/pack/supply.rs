//! The pool's supply of each model, and its scarcity relative to the request mix.
//!
//! A model is scarce if it serves demand that few others can, because requests name it or only its nodes are large
//! enough. Pricing scarcity keeps requests that fit anywhere from fragmenting those nodes. This matters little while a
//! pool only fills up, but under churn the largest requests are the ones that wait.

use std::collections::BTreeMap;

use super::knobs::Knobs;
use super::mix::{Mix, Need};
use super::price::MILLI;
use super::{Kind, Models, WHOLE};

/// The pool's total capacity, by model.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Supply(Vec<ModelSupply>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ModelSupply {
    /// Total capacity, in thousandths of a device.
    milli: u64,
    /// The Pareto frontier of its node sizes.
    largest: Vec<NodeSize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NodeSize {
    devices: u16,
    cpu_milli: u32,
    memory_mib: u32,
}

impl NodeSize {
    fn covers(&self, other: &Self) -> bool {
        self.devices >= other.devices && self.cpu_milli >= other.cpu_milli && self.memory_mib >= other.memory_mib
    }
}

impl Supply {
    /// Adds a node's capacity.
    pub(super) fn add(&mut self, kind: &Kind, cpu_milli: u32, memory_mib: u32) {
        for group in &kind.groups {
            let model = usize::from(group.model);
            if self.0.len() <= model {
                self.0.resize_with(model + 1, ModelSupply::default);
            }
            let supply = &mut self.0[model];
            supply.milli += u64::from(group.devices) * u64::from(WHOLE);
            let size = NodeSize {
                devices: group.devices,
                cpu_milli,
                memory_mib,
            };
            if !supply.largest.iter().any(|known| known.covers(&size)) {
                supply.largest.retain(|known| !size.covers(known));
                supply.largest.push(size);
            }
        }
    }

    /// Returns each model's cost per thousandth of a device, from the demand that not every model can serve.
    pub(super) fn scarcity(&self, mix: &Mix, knobs: &Knobs) -> Vec<i64> {
        let mut permille = vec![0_i64; self.0.len()];
        let all = self.milli_of(Models::ANY);
        for (models, demand) in self.restricted(mix) {
            // The share of total demand, divided by the share of the pool that can serve it.
            let served = u128::from(mix.milli) * u128::from(self.milli_of(models));
            let ratio = (u128::from(demand) * u128::from(all) * 1000).checked_div(served);
            let ratio = i64::try_from(ratio.unwrap_or(0)).unwrap_or(i64::MAX);
            for (_, permille) in (0..).zip(&mut permille).filter(|(model, _)| models.has(*model)) {
                *permille = permille.saturating_add(ratio);
            }
        }
        let cost = |permille: i64| permille.min(knobs.scarcity_max_permille) * knobs.scarcity_permille;
        permille.into_iter().map(|of| cost(of) * MILLI / 1_000_000).collect()
    }

    /// Returns the demand that not every model can serve, keyed by the models that can.
    fn restricted(&self, mix: &Mix) -> BTreeMap<Models, u64> {
        let every = self.models_where(|supply, _| supply.milli > 0);
        let mut restricted: BTreeMap<Models, u64> = BTreeMap::new();
        for (need, demand) in &mix.needs {
            let models = self.models_where(|supply, model| need.models.has(model) && supply.serves(need));
            // Demand that no node can serve makes no model scarce.
            if models != every && models != Models::ANY {
                *restricted.entry(models).or_default() += demand;
            }
        }
        restricted
    }

    /// Returns the models that match a predicate. The empty set equals [`Models::ANY`].
    fn models_where(&self, mut predicate: impl FnMut(&ModelSupply, u8) -> bool) -> Models {
        let matching = (0_u8..)
            .zip(&self.0)
            .filter(|(model, supply)| predicate(supply, *model));
        Models(matching.fold(0, |set, (model, _)| set | 1_u128 << model.min(127)))
    }

    fn milli_of(&self, models: Models) -> u64 {
        let of = (0..).zip(&self.0).filter(|(model, _)| models.has(*model));
        of.map(|(_, supply)| supply.milli).sum()
    }
}

impl ModelSupply {
    /// Whether any of its nodes could serve the need when empty.
    fn serves(&self, need: &Need) -> bool {
        let required = NodeSize {
            devices: need.devices,
            cpu_milli: need.cpu_milli,
            memory_mib: need.memory_mib,
        };
        self.largest.iter().any(|size| size.covers(&required))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pack::knobs::KNOBS;
    use crate::pack::{Group, Request};

    fn supply_of(nodes: &[(u8, u16, u32)]) -> Supply {
        let mut supply = Supply::default();
        for (model, devices, cpu_milli) in nodes {
            let group = Group {
                model: *model,
                devices: *devices,
            };
            let kind = Kind {
                groups: vec![group],
                zone: 0,
                last: false,
            };
            supply.add(&kind, *cpu_milli, 1_000);
        }
        supply
    }

    #[test]
    fn model_with_the_only_large_nodes_is_scarce() {
        let supply = supply_of(&[(0, 8, 96_000), (0, 8, 64_000), (1, 8, 128_000), (2, 2, 128_000)]);
        let scarce = |requests: &[Request]| supply.scarcity(&Mix::of(requests), &KNOBS);
        let small = Request::of(1, 1000, 4_000, 10);
        assert_eq!(scarce(std::slice::from_ref(&small)), [0, 0, 0]);
        let large = scarce(&[small.clone(), Request::of(8, 1000, 120_000, 10)]);
        assert!(large[1] > 0 && large[0] == 0 && large[2] == 0, "{large:?}");
        let wide = scarce(&[small.clone(), Request::of(4, 1000, 4_000, 10)]);
        assert!(wide[0] > 0 && wide[0] == wide[1] && wide[2] == 0, "{wide:?}");
        // No node has 16 devices.
        assert_eq!(scarce(&[small, Request::of(16, 1000, 4_000, 10)]), [0, 0, 0]);
    }
}
