//! Gang placement policies: the scheduler's planner, with best fit and FGD as baselines.
//!
//! The baselines place a gang greedily in pieces of at most one node. Every policy must place all of a gang that fits.

use std::collections::BTreeMap;

use holdfast_proto::device::{DeviceKind, ModelName, Traits};
use holdfast_proto::id::{DeviceId, LeaseId, NodeId};
use holdfast_proto::lease::{ResourceRequest, Spread};
use holdfast_scheduler::cluster_view::{Availability, ClusterView, DeviceView, Hold, NodeView, SharedNode};
use holdfast_scheduler::pack::WHOLE;
use holdfast_scheduler::plan::{BaseDemand, plan};

use super::{Racks, SIZES, Shares};

/// A gang placement algorithm.
pub trait GangPlacer {
    /// Places a gang, given the free GPUs per node. The result is sorted by node. The caller ensures that the gang
    /// fits.
    fn lay(&mut self, free: &[u32], devices: u32) -> Shares;
}

/// The available gang placement policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// The scheduler's planner.
    Planner,
    /// Places each piece on the node with the fewest GPUs left over.
    BestFit,
    /// Fragmentation gradient descent: places each piece where fragmentation grows least.
    Fgd,
}

impl Policy {
    /// All policies.
    pub const ALL: [Self; 3] = [Self::Planner, Self::BestFit, Self::Fgd];

    /// Returns the policy's name in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Planner => "ours",
            Self::BestFit => "best-fit",
            Self::Fgd => "fgd",
        }
    }

    /// Instantiates the policy for a topology.
    #[must_use]
    pub fn make(self, racks: Racks) -> Box<dyn GangPlacer> {
        let gpus_per_node = racks.devices;
        match self {
            Self::Planner => Box::new(Planner::new(racks)),
            Self::BestFit => Box::new(GreedyPlacer {
                gpus_per_node,
                score: |_, free, piece| i64::from(free - piece),
            }),
            Self::Fgd => Box::new(GreedyPlacer {
                gpus_per_node,
                score: |gpus_per_node, free, piece| {
                    fragmentation(gpus_per_node, free - piece) - fragmentation(gpus_per_node, free)
                },
            }),
        }
    }
}

/// Places each piece on the node with the lowest `score(node size, free GPUs, piece size)`.
struct GreedyPlacer {
    gpus_per_node: u32,
    score: fn(u32, u32, u32) -> i64,
}

impl GangPlacer for GreedyPlacer {
    fn lay(&mut self, free: &[u32], devices: u32) -> Shares {
        let (mut free, mut remaining, mut shares) = (free.to_vec(), devices, BTreeMap::new());
        while remaining > 0 {
            // Shrink the piece if no node has room for all of it.
            let piece = remaining
                .min(self.gpus_per_node)
                .min(free.iter().copied().max().unwrap_or(0));
            let fits = (0..free.len()).filter(|node| piece > 0 && free[*node] >= piece);
            let Some(node) = fits.min_by_key(|node| ((self.score)(self.gpus_per_node, free[*node], piece), *node))
            else {
                break;
            };
            free[node] -= piece;
            remaining -= piece;
            *shares.entry(node).or_default() += piece;
        }
        shares.into_iter().collect()
    }
}

/// Returns the expected number of a node's free GPUs that the next piece cannot use, in millionths. A piece that does
/// not fit can use none. FGD knows the size distribution in advance.
fn fragmentation(gpus_per_node: u32, free: u32) -> i64 {
    let weight = |size: u32| i64::from(1_000_000 / size);
    let pieces = SIZES.map(|size| {
        (
            size.min(gpus_per_node),
            weight(size) * i64::from(size.div_ceil(gpus_per_node)),
        )
    });
    let total_weight: i64 = pieces.iter().map(|(_, weight)| weight).sum();
    let unfit_weight: i64 = pieces
        .iter()
        .filter(|(piece, _)| *piece > free)
        .map(|(_, weight)| weight)
        .sum();
    unfit_weight * 1_000_000 / total_weight * i64::from(free)
}

/// Runs the scheduler's planner on synthetic cluster views.
struct Planner {
    model: ModelName,
    /// Precomputed views, indexed by node and then by free GPU count.
    nodes: Vec<Vec<SharedNode>>,
    gpus_per_node: u32,
}

const OTHER_LEASE: LeaseId = LeaseId { cell: 0, index: 1 };
const GANG_LEASE: LeaseId = LeaseId { cell: 0, index: 2 };

impl Planner {
    fn new(racks: Racks) -> Self {
        let model: ModelName = "gpu".parse().expect("a fixed, valid name");
        let shared = |node: u32, free: u32| {
            let id = NodeId(node.into());
            let view = ClusterView::over([(id, node_view(racks, &model, node, free))]);
            view.nodes.into_values().next().expect("the view has one node")
        };
        let nodes = (0..racks.nodes).map(|node| (0..=racks.devices).map(|free| shared(node, free)).collect::<Vec<_>>());
        Self {
            nodes: nodes.collect(),
            model,
            gpus_per_node: racks.devices,
        }
    }
}

fn node_view(racks: Racks, model: &ModelName, node: u32, free: u32) -> NodeView {
    let device = |number: u32| DeviceView {
        id: DeviceId((u128::from(node) << 32 | u128::from(number)).to_be_bytes()),
        model: model.clone(),
        traits: Traits {
            kind: DeviceKind::Gpu,
            memory_mib: 0,
            compute_capability: 0,
        },
        island: 0,
        hold: match number < free {
            true => Hold::Free,
            false => Hold::By(OTHER_LEASE),
        },
    };
    let numbered = |letter: char, number: u32| format!("{letter}{number}");
    NodeView {
        label: numbered('n', node)
            .parse()
            .expect("a letter and digits form a valid name"),
        // Model racks as zones, since the planner packs gangs by zone.
        zone: numbered('r', node / racks.rack)
            .parse()
            .expect("a letter and digits form a valid name"),
        labels: std::sync::Arc::default(),
        votes: false,
        // Schedulable.
        takes: Availability::Work,
        cpu_milli: 0,
        memory_mib: 0,
        devices: (0..racks.devices).map(device).collect(),
        grants: BTreeMap::new(),
    }
}

impl GangPlacer for Planner {
    fn lay(&mut self, free: &[u32], devices: u32) -> Shares {
        let node = |(number, free): (usize, &u32)| (NodeId(number as u64), self.nodes[number][*free as usize].clone());
        let view = ClusterView::default().with(free.iter().enumerate().map(node).collect());
        let request = ResourceRequest {
            devices_min: devices,
            devices_max: devices,
            models: Vec::new(),
            same_model: true,
            single_node: devices <= self.gpus_per_node,
            cpu_milli_per_device: 0,
            memory_mib_per_device: 0,
            zones: Vec::new(),
            spread: Spread::Pack,
        };
        let demand = BaseDemand {
            lease: GANG_LEASE,
            request: &request,
            models: vec![self.model.clone()],
            // No models tie on price.
            alike: 1,
            devices_max: devices,
            milli: WHOLE,
            failed_on: &[],
            prefer: None,
            only: None,
            labels: &[],
        };
        let planned = plan(&view, &demand).unwrap_or_default();
        let share = |allocation: holdfast_proto::placement::Allocation| {
            let count = u32::try_from(allocation.devices.len()).unwrap_or(u32::MAX);
            (usize::try_from(allocation.node.0).unwrap_or(usize::MAX), count)
        };
        let mut shares: Shares = planned.into_iter().map(share).collect();
        shares.sort_unstable();
        shares
    }
}

released_names!(replay::gangs::placement);
