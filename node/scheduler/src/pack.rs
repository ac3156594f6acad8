//! Online bin packing: places each request where it wastes the least capacity for future requests.
//!
//! The packer is deterministic across platforms, and always places a request that fits somewhere. Device capacity is
//! measured in milli, thousandths of a device.
//!
//! Nodes are grouped by state (kind, free CPU, free share of each device), so a thousand identical nodes are scored
//! once. Requests of one size form a family, which lazily indexes the states by a lower bound on cost. Memory is
//! checked per node. Ties go to the fuller node, then to the lower index.
//!
//! A price or quote here measures fragmentation, not money.

mod band;
mod bucket;
mod family;
pub mod knobs;
pub mod mix;
mod pool;
pub mod price;
mod quote;
mod supply;

use std::collections::HashMap;

use self::family::{Family, SearchContext, Size};
use self::knobs::{KNOBS, Knobs};
use self::mix::Mix;
use self::pool::Pool;
use self::price::Prices;
use self::quote::Quote;
use self::supply::Supply;

/// A whole device, in thousandths.
pub const WHOLE: u16 = 1000;

/// Maximum cached request classes. The cache is cleared when full.
const CLASSES_MAX: usize = 4096;

/// A bit set of model or zone indexes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Models(pub u128);

impl Models {
    /// Matches every model or zone.
    pub const ANY: Self = Self(0);
}

/// Devices of one model in one island.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Group {
    /// Model index.
    pub model: u8,
    /// Device count.
    pub devices: u16,
}

/// A node type: its device layout and zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kind {
    /// Its devices.
    pub groups: Vec<Group>,
    /// Zone index.
    pub zone: u8,
    /// A last resort, used only by requests that set [`Request::last`].
    pub last: bool,
}

/// A single-node request for a fractional device, whole devices or no device.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Request {
    /// Device count.
    pub devices: u16,
    /// Share of each device, in thousandths.
    pub milli: u16,
    /// Total CPU, in millicores.
    pub cpu_milli: u32,
    /// Total memory, in MiB.
    pub memory_mib: u32,
    /// Acceptable models.
    pub models: Models,
    /// Acceptable zones.
    pub zones: Models,
    /// Whether last-resort nodes are acceptable.
    pub last: bool,
}

impl Request {
    /// Creates a request that accepts any model and zone.
    #[must_use]
    pub fn of(devices: u16, milli: u16, cpu_milli: u32, memory_mib: u32) -> Self {
        Self {
            devices,
            milli,
            cpu_milli,
            memory_mib,
            models: Models::ANY,
            zones: Models::ANY,
            last: true,
        }
    }

    /// Returns the total device share, in thousandths.
    #[must_use]
    pub fn total_milli(&self) -> u64 {
        u64::from(self.devices) * u64::from(self.milli)
    }
}

/// The resources allocated to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// Node index.
    pub node: u32,
    /// Device indexes within the node.
    pub devices: Vec<u16>,
    /// Share of each device, in thousandths.
    pub milli: u16,
    /// CPU, in millicores.
    pub cpu_milli: u32,
    /// Memory, in MiB.
    pub memory_mib: u32,
}

/// Cached data for identical requests.
#[derive(Debug, Clone)]
struct Class {
    family: usize,
    /// For each node kind, a bit mask of the device groups that can serve the request.
    eligible: Vec<Option<u64>>,
}

/// Places requests on a pool of nodes, with costs derived from the request mix.
#[derive(Debug, Clone)]
pub struct Packer {
    pool: Pool,
    knobs: Knobs,
    mix: Mix,
    /// Whether the mix is learned from arriving requests.
    learns: bool,
    /// The request count at which prices are next recomputed.
    reprice_at: u64,
    request_count: u64,
    prices: Prices,
    /// The version of `prices`, which invalidates cached costs. Unrelated to a lease's epoch.
    epoch: u32,
    class_indexes: HashMap<Request, usize>,
    classes: Vec<Class>,
    family_indexes: HashMap<Size, usize>,
    families: Vec<Family>,
}

impl Packer {
    /// Creates an empty packer that learns the request mix online.
    #[must_use]
    pub fn new() -> Self {
        Self::with(KNOBS, None)
    }

    /// Creates an empty packer with the given parameters. Without a `mix`, it learns one online.
    #[must_use]
    pub fn with(knobs: Knobs, mix: Option<Mix>) -> Self {
        let (learns, mix) = (mix.is_none(), mix.unwrap_or_default());
        Self {
            pool: Pool::default(),
            prices: Prices::of(&mix, &Supply::default(), &knobs),
            reprice_at: 0,
            request_count: 0,
            epoch: 1,
            knobs,
            mix,
            learns,
            class_indexes: HashMap::new(),
            classes: Vec::new(),
            family_indexes: HashMap::new(),
            families: Vec::new(),
        }
    }

    /// Adds a node and returns its index, counting from 0.
    pub fn add(&mut self, kind: Kind, cpu_milli: u32, memory_mib: u32) -> u32 {
        let free = vec![WHOLE; kind.devices()];
        self.reprice_at = 0;
        self.pool.add(kind, cpu_milli, memory_mib, free)
    }

    /// Sets a node's free resources. `free` has each device's free milli, in group order.
    pub fn set(&mut self, node: u32, cpu_milli: u32, memory_mib: u32, free: Vec<u16>) {
        self.pool.set(node, cpu_milli, memory_mib, free);
    }

    /// Places a request and allocates its resources. Returns `None` if it fits nowhere.
    pub fn place(&mut self, request: &Request) -> Option<Grant> {
        self.learn(request);
        let node = self.find(request, &|_| true)?;
        Some(self.take(node, request))
    }

    /// Records a request's arrival, and recomputes prices when due.
    pub fn learn(&mut self, request: &Request) {
        self.request_count += 1;
        if self.learns {
            self.mix.learn(request, self.knobs.remembered_max);
        }
        if self.request_count >= self.reprice_at {
            self.reprice();
        }
    }

    /// Replaces the request mix.
    pub fn set_mix(&mut self, mix: &Mix) {
        if self.mix != *mix {
            self.mix = mix.clone();
            self.reprice();
        }
    }

    /// Frees a grant's resources.
    pub fn release(&mut self, grant: &Grant) {
        self.pool.change(grant, true);
    }

    /// Returns the number of distinct node states.
    #[must_use]
    pub fn states(&self) -> usize {
        self.pool.len()
    }

    /// Recomputes prices from the current mix.
    pub fn reprice(&mut self) {
        let more = self.mix.requests() * self.knobs.relearn_permille / 1000;
        self.reprice_at = self.request_count + more.max(self.knobs.learned_min);
        let prices = Prices::of(&self.mix, &self.pool.supply, &self.knobs);
        if prices.moved(&self.prices, self.knobs.moved_min_milli) {
            self.prices = prices;
            // Epoch 0 means never priced.
            self.epoch = self.epoch.wrapping_add(1).max(1);
        }
    }

    /// Returns the cheapest node for a request among those that pass the filter.
    pub fn find(&mut self, request: &Request, allowed: &dyn Fn(u32) -> bool) -> Option<u32> {
        let index = self.class_index(request);
        let class = &self.classes[index];
        let context = SearchContext {
            prices: &self.prices,
            epoch: self.epoch,
            fullness_parts: self.knobs.fullness_parts,
            request_count: self.request_count,
        };
        let family = &mut self.families[class.family];
        family.find(&mut self.pool, (request, &class.eligible), context, allowed)
    }

    /// Allocates a request's resources on a node.
    ///
    /// # Panics
    /// If the request does not fit.
    pub fn take(&mut self, node: u32, request: &Request) -> Grant {
        let quote = self.quote(node, request).expect("the request fits");
        self.pool.take(node, request, quote, &self.prices)
    }

    /// Returns the indexes of the devices that a request would get on a node, or `None` if it does not fit.
    pub fn pick(&mut self, node: u32, request: &Request) -> Option<Vec<u16>> {
        let quote = self.quote(node, request)?;
        Some(self.pool.pick(node, request, quote, &self.prices))
    }

    fn quote(&mut self, node: u32, request: &Request) -> Option<Quote> {
        let state_id = self.pool.state_of(node)?;
        let index = self.class_index(request);
        let eligible = &self.classes[index].eligible;
        self.pool
            .quote(state_id, (request, eligible), (&self.prices, self.epoch), i64::MAX)
    }

    /// Returns the index of a request's class, after extending the class to any new node kinds.
    fn class_index(&mut self, request: &Request) -> usize {
        let index = match self.class_indexes.get(request) {
            Some(index) => *index,
            None => self.add_class(request),
        };
        let eligible = &mut self.classes[index].eligible;
        for kind in &self.pool.kinds[eligible.len()..] {
            eligible.push(kind.groups_for(request));
        }
        index
    }

    fn add_class(&mut self, request: &Request) -> usize {
        if self.classes.len() >= CLASSES_MAX {
            self.class_indexes.clear();
            self.classes.clear();
            self.family_indexes.clear();
            self.families.clear();
        }
        let size = (request.devices, request.milli);
        let family = *self.family_indexes.entry(size).or_insert_with(|| {
            self.families.push(Family::new(size));
            self.families.len() - 1
        });
        self.class_indexes.insert(request.clone(), self.classes.len());
        self.classes.push(Class {
            family,
            eligible: Vec::new(),
        });
        self.classes.len() - 1
    }
}

impl Default for Packer {
    fn default() -> Self {
        Self::new()
    }
}

released_names!(pack);

#[cfg(test)]
mod tests;
