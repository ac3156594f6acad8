//! Placement policies for replay: the scheduler's packer, and baselines that are never used for real leases.
//!
//! The baselines scan every node and score it as the artifact of the FGD paper does ("Beware of Fragmentation", USENIX
//! ATC 2023). Ties go to the first node by name.

use std::collections::HashMap;

use holdfast_scheduler::pack::knobs::KNOBS;
use holdfast_scheduler::pack::mix::Mix;
use holdfast_scheduler::pack::{Grant, Packer, Request, WHOLE};

use super::MixKnowledge;
use super::arrival::SplitMix64;
use crate::trace::{Inventory, Trace};

/// The artifact normalizes scores by its largest node, in milli-CPUs and milli-GPUs.
const SCALE_CPU: f64 = 128_000.0;
const SCALE_MILLI: f64 = 8_000.0;
/// Fraction of requests covered by FGD's typical shapes.
const TYPICAL_COVERAGE: f64 = 0.95;

/// An online placement algorithm.
pub trait Placer {
    /// Observes an arrival. Called once per request, however often placement is retried.
    fn come(&mut self, request: &Request) {
        let _ = request;
    }

    /// Places a request on a node that passes the filter. Returns `None` if it fits on none.
    fn place(&mut self, request: &Request, allowed: &dyn Fn(u32) -> bool) -> Option<Grant>;

    /// Releases a grant's resources.
    fn give_back(&mut self, grant: &Grant);
}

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

impl PolicyName {
    /// Instantiates the policy with all nodes of `inventory` empty.
    #[must_use]
    pub fn make(self, inventory: &Inventory, trace: &Trace, mix: MixKnowledge, seed: u64) -> Box<dyn Placer> {
        let score = match self {
            Self::Waste => return Box::new(packer(inventory, trace, mix)),
            Self::BestFit => Score::BestFit,
            Self::Fgd => Score::Fgd(typical(trace)),
            Self::Dot => Score::Dot,
            Self::Random => Score::Random(SplitMix64::new(seed)),
        };
        Box::new(Scan::new(inventory, score))
    }
}

fn packer(inventory: &Inventory, trace: &Trace, mix: MixKnowledge) -> Packer {
    let known = (mix == MixKnowledge::Known).then(|| Mix::of(&trace.requests));
    let mut packer = Packer::with(KNOBS, known);
    for node in &inventory.nodes {
        packer.add(node.kind(), node.cpu_milli, node.memory_mib);
    }
    packer
}

impl Placer for Packer {
    fn come(&mut self, request: &Request) {
        self.learn(request);
    }

    fn place(&mut self, request: &Request, allowed: &dyn Fn(u32) -> bool) -> Option<Grant> {
        let node = self.find(request, allowed)?;
        Some(self.take(node, request))
    }

    fn give_back(&mut self, grant: &Grant) {
        Packer::release(self, grant);
    }
}

/// A common request shape and its relative frequency.
struct TypicalShape {
    request: Request,
    share: f64,
}

/// Returns the most common shapes that together cover [`TYPICAL_COVERAGE`] of the trace, ignoring memory.
fn typical(trace: &Trace) -> Vec<TypicalShape> {
    let mut counts: HashMap<Request, u64> = HashMap::new();
    for request in &trace.requests {
        let shape = Request {
            memory_mib: 0,
            ..request.clone()
        };
        *counts.entry(shape).or_default() += 1;
    }
    let mut shapes: Vec<(Request, u64)> = counts.into_iter().collect();
    let sort_key = |request: &Request| (request.cpu_milli, request.milli, request.devices, request.models);
    shapes.sort_by_key(|(request, count)| std::cmp::Reverse((*count, sort_key(request))));
    let target_count = trace.requests.len() as f64 * TYPICAL_COVERAGE;
    let mut covered = 0.0;
    shapes.retain(|(_, count)| {
        let is_needed = covered < target_count;
        covered += if is_needed { *count as f64 } else { 0.0 };
        is_needed
    });
    let share = |(request, count)| TypicalShape {
        request,
        share: count as f64 / covered.max(1.0),
    };
    shapes.into_iter().map(share).collect()
}

enum Score {
    BestFit,
    Dot,
    Fgd(Vec<TypicalShape>),
    Random(SplitMix64),
}

#[derive(Clone)]
struct NodeState {
    cpu_milli: u32,
    memory_mib: u32,
    devices: Vec<u16>,
    model: u8,
    /// Incremented on each change, to invalidate cached scores.
    version: u64,
}

/// A node's version, with its score and best device at that version, or `None` if the request did not fit.
type CachedScore = (u64, Option<(i64, usize)>);

/// A baseline policy that scores every node.
struct Scan {
    nodes: Vec<NodeState>,
    score: Score,
    /// Per-node scores for each request shape.
    cache: HashMap<Request, Vec<CachedScore>>,
}

impl Scan {
    fn new(inventory: &Inventory, score: Score) -> Self {
        let free = |node: &crate::trace::NodeLine| NodeState {
            cpu_milli: node.cpu_milli,
            memory_mib: node.memory_mib,
            devices: vec![WHOLE; node.devices.into()],
            model: node.model,
            version: 1,
        };
        Self {
            nodes: inventory.nodes.iter().map(free).collect(),
            score,
            cache: HashMap::new(),
        }
    }

    fn best(&mut self, request: &Request, allowed: &dyn Fn(u32) -> bool) -> Option<(usize, usize)> {
        let allowed = |at: &usize| allowed(u32::try_from(*at).unwrap_or(u32::MAX));
        if let Score::Random(rng) = &mut self.score {
            let candidates: Vec<usize> = (0..self.nodes.len())
                .filter(|at| self.nodes[*at].fits(request) && allowed(at))
                .collect();
            let node = *candidates.get(rng.below(candidates.len()))?;
            let devices: Vec<usize> = self.nodes[node].fitting_devices(request).collect();
            return Some((node, devices.get(rng.below(devices.len())).copied().unwrap_or(0)));
        }
        let cached = self
            .cache
            .entry(request.clone())
            .or_insert_with(|| vec![(0, None); self.nodes.len()]);
        for (node, cached) in self.nodes.iter().zip(cached.iter_mut()) {
            if cached.0 != node.version {
                *cached = (node.version, node.fits(request).then(|| self.score.of(node, request)));
            }
        }
        let scored = (0..)
            .zip(cached)
            .filter_map(|(at, (_, score))| score.map(|(score, device)| (score, at, device)))
            .filter(|(_, at, _)| allowed(at));
        let best = scored.min_by_key(|(score, at, _): &(i64, usize, usize)| (std::cmp::Reverse(*score), *at));
        best.map(|(_, node, device)| (node, device))
    }
}

impl Placer for Scan {
    fn place(&mut self, request: &Request, allowed: &dyn Fn(u32) -> bool) -> Option<Grant> {
        let (at, device) = self.best(request, allowed)?;
        let node = &mut self.nodes[at];
        let devices = node.take(request, device);
        Some(Grant {
            node: u32::try_from(at).unwrap_or(u32::MAX),
            devices: devices
                .into_iter()
                .map(|device| u16::try_from(device).unwrap_or(u16::MAX))
                .collect(),
            milli: request.milli,
            cpu_milli: request.cpu_milli,
            memory_mib: request.memory_mib,
        })
    }

    fn give_back(&mut self, grant: &Grant) {
        let node = &mut self.nodes[grant.node as usize];
        for device in &grant.devices {
            node.devices[usize::from(*device)] += grant.milli;
        }
        node.cpu_milli += grant.cpu_milli;
        node.memory_mib += grant.memory_mib;
        node.version += 1;
    }
}

impl Score {
    /// Returns a node's score for a request (higher is better) and its best device.
    fn of(&self, node: &NodeState, request: &Request) -> (i64, usize) {
        let tightest = node
            .fitting_devices(request)
            .min_by_key(|device| (node.devices[*device], *device))
            .unwrap_or(0);
        let (cpu, milli) = (f64::from(node.cpu_milli), node.milli());
        let (requested_cpu, requested_milli) = (f64::from(request.cpu_milli), request.total_milli() as f64);
        let percent = |share: f64| ((1.0 - share) * 100.0).floor() as i64;
        match self {
            Self::Random(_) => (0, tightest),
            Self::BestFit => {
                let left = (cpu - requested_cpu) / SCALE_CPU + (milli - requested_milli) / SCALE_MILLI;
                (percent(left * 0.5), tightest)
            }
            Self::Dot => {
                let dot_product =
                    cpu / SCALE_CPU * requested_cpu / SCALE_CPU + milli / SCALE_MILLI * requested_milli / SCALE_MILLI;
                (percent(dot_product / 2.0), tightest)
            }
            Self::Fgd(typical) => {
                let before = node.fragmentation(typical);
                let after = |device: usize| {
                    let mut node = node.clone();
                    node.take(request, device);
                    let reduction = (before - node.fragmentation(typical)) / 1000.0;
                    // A sigmoid maps the reduction in fragmentation, in GPUs, to a score from 0 to 100.
                    (100.0 / (1.0 + (-reduction).exp())).floor() as i64
                };
                if request.devices != 1 || request.milli == WHOLE {
                    return (after(tightest), tightest);
                }
                let scores = node.fitting_devices(request).map(|device| (after(device), device));
                scores
                    .min_by_key(|(score, device)| (std::cmp::Reverse(*score), *device))
                    .unwrap_or((0, tightest))
            }
        }
    }
}

impl NodeState {
    fn milli(&self) -> f64 {
        self.devices.iter().copied().map(f64::from).sum()
    }

    /// Devices on which a request's share fits.
    fn fitting_devices(&self, request: &Request) -> impl Iterator<Item = usize> {
        (0..self.devices.len()).filter(|device| self.devices[*device] >= request.milli)
    }

    fn fits_ignoring_memory(&self, request: &Request) -> bool {
        let model = request.devices == 0 || request.models.has(self.model);
        model
            && self.cpu_milli >= request.cpu_milli
            && self.fitting_devices(request).count() >= usize::from(request.devices)
    }

    fn fits(&self, request: &Request) -> bool {
        self.memory_mib >= request.memory_mib && self.fits_ignoring_memory(request)
    }

    /// Allocates a request. A single-GPU request gets `device`, and a larger one gets the first devices that fit.
    fn take(&mut self, request: &Request, device: usize) -> Vec<usize> {
        let mut devices: Vec<usize> = match request.devices {
            0 => Vec::new(),
            1 => vec![device],
            several => self.fitting_devices(request).take(several.into()).collect(),
        };
        devices.sort_unstable();
        for device in &devices {
            self.devices[*device] -= request.milli;
        }
        self.cpu_milli -= request.cpu_milli;
        self.memory_mib -= request.memory_mib;
        self.version += 1;
        devices
    }

    /// Returns the expected free milli-GPUs that a typical request cannot use.
    fn fragmentation(&self, typical: &[TypicalShape]) -> f64 {
        let total_free = self.milli();
        let unusable = |request: &Request| match self.fits_ignoring_memory(request) {
            true if request.devices > 0 => {
                let small = self.devices.iter().filter(|free| **free < request.milli);
                small.copied().map(f64::from).sum()
            }
            _ => total_free,
        };
        typical
            .iter()
            .map(|typical| typical.share * unusable(&typical.request))
            .sum()
    }
}

released_names!(replay::policy);
