//! Reads nodes and requests in the format of the openb trace (Alibaba's cluster-trace-gpu-v2023).
//!
//! - Nodes: `sn, cpu_milli, memory_mib, gpu, model`.
//! - Requests: `name, cpu_milli, memory_mib, num_gpu, gpu_milli`, and optionally `gpu_spec` (accepted models as `A|B`,
//!   or empty for any), `creation_time` and `deletion_time` (seconds).
//!
//! Nodes are sorted by name, so their order in the file does not affect results.

use std::path::Path;

use holdfast_base::gpus;
use holdfast_proto::catalog;
use holdfast_scheduler::pack::{Group, Kind, Models, Request, WHOLE};

use crate::table::{Row, Table, TableError, quote_field};

/// Model sets are 128-bit masks.
const MODELS_MAX: usize = 128;
/// Maximum GPUs per node.
const NODE_DEVICES_MAX: u64 = 1024;
/// Maximum total capacity in milli-GPUs, which keeps aggregates far from overflow.
const MILLI_MAX: u64 = 1 << 40;

/// One row of a node list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeLine {
    /// Its name.
    pub name: String,
    /// Its GPU model, as an index into [`Inventory::models`].
    pub model: u8,
    /// Number of GPUs.
    pub devices: u16,
    /// CPU, in thousandths of a core.
    pub cpu_milli: u32,
    /// Memory, in MiB.
    pub memory_mib: u32,
}

/// A parsed node list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// Nodes, sorted by name.
    pub nodes: Vec<NodeLine>,
    /// GPU model names.
    pub models: Vec<String>,
}

/// A parsed request list, in file order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trace {
    /// The resource requests.
    pub requests: Vec<Request>,
    /// Each request's duration in seconds, or 0 if unknown.
    pub lasts_s: Vec<u64>,
}

impl Inventory {
    /// Reads a node list.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn read(path: &Path) -> Result<Self, TableError> {
        Self::read_with(path, &mut Vec::new())
    }

    /// Like [`Self::read`], and adds a warning about ignored columns.
    #[doc(hidden)]
    pub fn read_with(path: &Path, warnings: &mut Vec<String>) -> Result<Self, TableError> {
        let columns = ["sn", "cpu_milli", "memory_mib", "gpu", "model"];
        let table = Table::open_with(path, &columns)?;
        warnings.extend(table.ignored(&columns));
        let mut inventory = Self::default();
        let mut last = None;
        let mut milli = 0_u64;
        for row in table.rows() {
            let row = row?;
            let node = inventory.node(&table, &row)?;
            milli += u64::from(node.devices) * u64::from(WHOLE);
            if milli > MILLI_MAX {
                let what = format!("the devices add up to more than {MILLI_MAX} milli");
                return Err(row.error(table.column("gpu")?, what));
            }
            inventory.nodes.push(node);
            last = Some(row);
        }
        inventory.nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let duplicate = inventory.nodes.windows(2).find(|pair| pair[0].name == pair[1].name);
        if let (Some(pair), Some(last)) = (duplicate, last) {
            let what = format!("duplicate node {}", quote_field(&pair[0].name));
            return Err(last.error(table.column("sn")?, what));
        }
        Ok(inventory)
    }

    fn node(&mut self, table: &Table, row: &Row<'_>) -> Result<NodeLine, TableError> {
        let devices = row.number(table.column("gpu")?, 0..=NODE_DEVICES_MAX)?;
        let column = table.column("model")?;
        let name = row.text(column);
        if devices > 0 && name.is_empty() {
            return Err(row.error(column, "devices without a model"));
        }
        Ok(NodeLine {
            name: row.text(table.column("sn")?).to_owned(),
            model: if devices == 0 {
                0
            } else {
                self.model(row, column, name)?
            },
            devices: u16::try_from(devices).unwrap_or(u16::MAX),
            cpu_milli: parse_u32(row, table.column("cpu_milli")?)?,
            memory_mib: parse_u32(row, table.column("memory_mib")?)?,
        })
    }

    fn model(&mut self, row: &Row<'_>, column: usize, name: &str) -> Result<u8, TableError> {
        let at = self.find(name).unwrap_or_else(|| {
            self.models.push(name.to_owned());
            self.models.len() - 1
        });
        let number = u8::try_from(at).ok().filter(|_| at < MODELS_MAX);
        number.ok_or_else(|| row.error(column, format!("more than {MODELS_MAX} models")))
    }

    fn find(&self, name: &str) -> Option<usize> {
        self.models.iter().position(|known| known.eq_ignore_ascii_case(name))
    }

    /// The nodes' spelling of a model that a request names, such as `RTX4090` for `RTX 4090`.
    fn spelling(&self, name: &str) -> String {
        let resolved = || {
            let names: Vec<_> = self.models.iter().map(|known| gpus::model(known).ok()).collect();
            let present: Vec<_> = names.iter().flatten().cloned().collect();
            let canonical = catalog::resolve(&gpus::model(name).ok()?, &present);
            names.iter().position(|known| known.as_ref() == Some(&canonical))
        };
        self.find(name)
            .or_else(resolved)
            .map_or(name, |at| &self.models[at])
            .to_owned()
    }

    /// Models that requests name and no node has.
    pub fn absent_models(&self) -> impl Iterator<Item = &str> {
        let has = |at: usize| {
            self.nodes
                .iter()
                .any(|node| node.devices > 0 && usize::from(node.model) == at)
        };
        self.models
            .iter()
            .enumerate()
            .filter(move |(at, _)| !has(*at))
            .map(|(_, name)| name.as_str())
    }

    /// Total capacity in milli-GPUs.
    #[must_use]
    pub fn milli(&self) -> u64 {
        self.nodes
            .iter()
            .map(|node| u64::from(node.devices) * u64::from(WHOLE))
            .sum()
    }
}

impl NodeLine {
    /// Returns the packer's description of this node.
    #[must_use]
    pub fn kind(&self) -> Kind {
        let group = Group {
            model: self.model,
            devices: self.devices,
        };
        Kind {
            groups: if self.devices == 0 { Vec::new() } else { vec![group] },
            zone: 0,
            last: false,
        }
    }
}

impl Trace {
    /// Reads a request list, adding any new GPU model names to `inventory`.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn read(path: &Path, inventory: &mut Inventory) -> Result<Self, TableError> {
        Self::read_with(path, inventory, &mut Vec::new())
    }

    /// Like [`Self::read`], and adds a warning about ignored columns.
    #[doc(hidden)]
    pub fn read_with(path: &Path, inventory: &mut Inventory, warnings: &mut Vec<String>) -> Result<Self, TableError> {
        let mut columns = vec!["cpu_milli", "memory_mib", "num_gpu", "gpu_milli"];
        let table = Table::open_with(path, &columns)?;
        let times = table.find("creation_time").zip(table.find("deletion_time"));
        columns.extend(["name", "gpu_spec"]);
        if times.is_some() {
            columns.extend(["creation_time", "deletion_time"]);
        }
        warnings.extend(table.ignored(&columns));
        let mut trace = Self::default();
        for row in table.rows() {
            let row = row?;
            trace.requests.push(request(&table, &row, inventory)?);
            trace.lasts_s.push(match times {
                Some(times) => duration_s(&row, times)?,
                None => 0,
            });
        }
        Ok(trace)
    }
}

fn request(table: &Table, row: &Row<'_>, inventory: &mut Inventory) -> Result<Request, TableError> {
    let devices = row.number(table.column("num_gpu")?, 0..=NODE_DEVICES_MAX)?;
    let milli_min = u64::from(devices > 0);
    let milli = row.number(table.column("gpu_milli")?, milli_min..=u64::from(WHOLE))?;
    let mut models = Models::ANY;
    if let Some(column) = table
        .find("gpu_spec")
        .filter(|column| devices > 0 && !row.text(*column).is_empty())
    {
        for name in row.text(column).split('|').map(str::trim) {
            if name.is_empty() {
                return Err(row.error(column, "empty model name"));
            }
            models.0 |= 1 << inventory.model(row, column, &inventory.spelling(name))?;
        }
    }
    Ok(Request {
        models,
        ..Request::of(
            u16::try_from(devices).unwrap_or(u16::MAX),
            if devices == 0 {
                0
            } else {
                u16::try_from(milli).unwrap_or(WHOLE)
            },
            parse_u32(row, table.column("cpu_milli")?)?,
            parse_u32(row, table.column("memory_mib")?)?,
        )
    })
}

/// Returns a request's duration, or 0 if a timestamp is missing, as for a pod that was still running.
fn duration_s(row: &Row<'_>, (start, end): (usize, usize)) -> Result<u64, TableError> {
    if row.text(start).is_empty() || row.text(end).is_empty() {
        return Ok(0);
    }
    let start = row.number(start, 0..=u64::MAX)?;
    Ok(row.number(end, start..=u64::MAX)? - start)
}

fn parse_u32(row: &Row<'_>, column: usize) -> Result<u32, TableError> {
    let number = row.number(column, 0..=u64::from(u32::MAX))?;
    Ok(u32::try_from(number).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests;
