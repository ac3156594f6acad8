//! Fits the options of a submission to the cluster: its nodes, tasks, GPUs, CPUs and memory.

pub mod dependency;
pub mod gpus;
pub mod partition;

use holdfast_client::wire::slurm::{SlurmNode, SlurmSite};
use holdfast_proto::id::Name;

use self::gpus::{Binding, Gpus};
use self::partition::Selection;
use crate::environment::Variables;
use crate::options::Options;
use crate::{Error, hostlist, units};

/// The time limit of a job that names none: a week, as for a workspace.
pub const TIME_DEFAULT_MS: u64 = 7 * 86_400_000;
/// The memory for each CPU of a job without GPUs that names none.
const MEMORY_PER_CPU_MIB: u64 = 2_048;

/// What a job gets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Request {
    pub selection: Selection,
    /// By node.
    pub tasks: Vec<u32>,
    /// By node; empty if it has all their cores.
    pub cpus: Vec<u32>,
    pub gpus_per_node: u32,
    /// The limits on each node; unset for its GPUs' share.
    pub cpu_milli: Option<u64>,
    pub memory_mib: Option<u64>,
    pub duration_ms: u64,
    pub nodelist: Vec<Name>,
    pub exclude: Vec<Name>,
    pub variables: Variables,
}

/// The counts that the options give.
struct Counts {
    tasks: Option<u32>,
    tasks_per_node: Option<u32>,
    tasks_per_gpu: Option<u32>,
    cpus_per_task: Option<u32>,
    cpus_per_gpu: Option<u32>,
    cpus_min: Option<u32>,
    gpus: Option<Gpus>,
    /// The option for memory, and its value.
    memory: Option<(&'static str, u64)>,
    is_exclusive: bool,
    overcommits: bool,
}

fn unavailable(why: impl std::fmt::Display) -> Error {
    Error::failed(format!("Requested node configuration is not available: {why}"))
}

/// Reads `--nodes`, of whose range a job gets the minimum.
pub(crate) fn node_count(options: &Options) -> Result<Option<u32>, Error> {
    match options.parsed("nodes", |text| text.split('-').next()?.parse().ok())? {
        Some(0) => Err(Error::failed("Node count specification invalid")),
        count => Ok(count),
    }
}

pub(crate) fn hosts(options: &Options, name: &str) -> Result<Vec<String>, Error> {
    let mut names = options
        .parsed(name, |list| hostlist::expand(list, hostlist::NAMES_MAX).ok())?
        .unwrap_or_default();
    let mut seen = std::collections::BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    Ok(names)
}

/// Divides tasks among nodes, with any remainder on the first.
fn spread(tasks: u32, nodes: u32) -> Vec<u32> {
    Vec::from_iter((0..nodes).map(|node| tasks / nodes + u32::from(node < tasks % nodes)))
}

impl Counts {
    fn read(options: &Options) -> Result<Self, Error> {
        let memory = options
            .last_of(&["mem", "mem-per-cpu", "mem-per-gpu"])
            .map(|(name, text)| {
                let mib = units::memory_mib(text.trim()).ok_or_else(|| Error::invalid(name))?;
                Ok::<_, Error>((name, mib))
            });
        Ok(Self {
            tasks: options.count("ntasks")?,
            tasks_per_node: options.count("ntasks-per-node")?,
            tasks_per_gpu: options.count("ntasks-per-gpu")?,
            cpus_per_task: options.count("cpus-per-task")?,
            cpus_per_gpu: options.count("cpus-per-gpu")?,
            cpus_min: options.count("mincpus")?,
            gpus: Gpus::read(options)?.filter(|gpus| gpus.count() > 0),
            memory: memory.transpose()?,
            is_exclusive: options.has("exclusive"),
            overcommits: options.has("overcommit"),
        })
    }

    /// Returns the number of tasks on a number of nodes, if the options imply one.
    fn tasks_on(&self, nodes: u32, options: &Options) -> Result<Option<u32>, Error> {
        let gpus = match self.gpus {
            Some(Gpus::PerNode(count)) => Some(count.saturating_mul(nodes)),
            _ => Gpus::count_of(options, "gpus")?,
        };
        let by_gpus = match (self.tasks_per_gpu, Gpus::count_of(options, "gpus-per-task")?) {
            (Some(each), _) => gpus.map(|gpus| gpus.saturating_mul(each)),
            (None, each) => gpus.zip(each).and_then(|(gpus, each)| gpus.checked_div(each)),
        };
        let by_nodes = self.tasks_per_node.map(|each| each.saturating_mul(nodes));
        Ok(self.tasks.or(by_nodes).or(by_gpus).filter(|tasks| *tasks > 0))
    }

    /// Fills in a request for exactly this many nodes.
    fn fit(&self, request: &mut Request, count: u32, tasks: u32, nodes: &[&SlurmNode]) -> Result<(), Error> {
        request.tasks = spread(tasks.max(count), count);
        let most = request.tasks[0];
        if self.tasks_per_node.is_some_and(|limit| most > limit) {
            return Err(unavailable(format_args!(
                "{tasks} tasks exceed --ntasks-per-node on {count} nodes"
            )));
        }
        let total = self.gpus.map_or(0, |gpus| gpus.total(count, tasks.max(count)));
        if !total.is_multiple_of(count) || (matches!(self.gpus, Some(Gpus::PerTask(_))) && !tasks.is_multiple_of(count))
        {
            return Err(unavailable(format_args!(
                "{count} nodes cannot have equal shares of {total} GPUs"
            )));
        }
        let mut sizes = Vec::from_iter(nodes.iter().map(|node| request.selection.gpus_of(node)));
        sizes.sort_unstable_by(|one, other| other.cmp(one));
        let largest = sizes.get(count as usize - 1).copied();
        let largest = largest.ok_or_else(|| unavailable(format_args!("only {} nodes match", nodes.len())))?;
        request.gpus_per_node = if self.is_exclusive {
            largest.max(total / count)
        } else {
            total / count
        };
        if request.gpus_per_node > largest {
            let wanted = request.gpus_per_node;
            return Err(unavailable(format_args!(
                "it needs {wanted} such GPUs on each node, and can get at most {largest}"
            )));
        }
        let of_gpus = self.cpus_per_gpu.map_or(0, |each| each.saturating_mul(total / count));
        let cpus_of = |tasks: &u32| {
            let tasks = if self.overcommits { 1 } else { *tasks };
            let own = tasks.saturating_mul(self.cpus_per_task.unwrap_or(1));
            own.max(of_gpus).max(self.cpus_min.unwrap_or(0))
        };
        request.cpus = request.tasks.iter().map(cpus_of).collect();
        self.fit_limits(request, nodes)
    }

    fn fit_limits(&self, request: &mut Request, nodes: &[&SlurmNode]) -> Result<(), Error> {
        let (gpus, cpus) = (request.gpus_per_node, u64::from(request.cpus[0]));
        let room = |node: &&SlurmNode| match gpus {
            0 => (node.spare_cpu_milli, node.spare_memory_mib),
            _ => (node.cpu_milli, node.memory_mib),
        };
        let fitting = nodes.iter().filter(|node| request.selection.gpus_of(node) >= gpus);
        let (cpu_max, memory_max) = fitting
            .map(room)
            .max()
            .map_or((0, 0), |(cpu, mib)| (u64::from(cpu), u64::from(mib)));
        let memory = match self.memory {
            Some(("mem-per-cpu", mib)) => mib.saturating_mul(cpus),
            Some(("mem-per-gpu", mib)) => mib.saturating_mul(gpus.into()),
            Some((_, mib)) => mib,
            None => 0,
        };
        let of_what = if gpus == 0 { "a job without GPUs" } else { "a job" };
        if cpus * 1_000 > cpu_max || memory > memory_max {
            let (cores, wanted) = (cpu_max / 1_000, Some(memory).filter(|mib| *mib > 0));
            let wanted = wanted.map(|mib| format!(" and {mib} MiB")).unwrap_or_default();
            return Err(unavailable(format_args!(
                "it needs {cpus} CPUs{wanted} on each node, and {of_what} gets at most {cores} and {memory_max} MiB"
            )));
        }
        let names_cpus = self.cpus_per_task.or(self.cpus_per_gpu).or(self.cpus_min).is_some();
        request.cpu_milli = (gpus == 0 || names_cpus).then_some(cpus * 1_000);
        request.memory_mib = Some(memory).filter(|mib| *mib > 0);
        if gpus == 0 {
            let takes_all = self.is_exclusive || self.memory.is_some();
            let default = if takes_all {
                memory_max
            } else {
                memory_max.min(cpus * MEMORY_PER_CPU_MIB)
            };
            request.memory_mib.get_or_insert(default);
        }
        if self.is_exclusive {
            (request.cpus, request.cpu_milli) = (Vec::new(), (gpus == 0).then_some(cpu_max));
        }
        Ok(())
    }
}

impl Request {
    pub fn fit(options: &Options, site: &SlurmSite) -> Result<Self, Error> {
        let (counts, given) = (Counts::read(options)?, node_count(options)?);
        Binding::read(options.get("gpu-bind"))?;
        is_cyclic(options.get("distribution"))?;
        let mut request = Self {
            duration_ms: options.parsed("time", units::time_limit)?.unwrap_or(TIME_DEFAULT_MS),
            selection: Selection::read(options, site)?,
            ..Self::default()
        };
        let nodes = request.select_nodes(options, site)?;
        let named = Some(request.nodelist.len() as u32).filter(|count| *count > 0);
        // Slurm too runs fewer tasks than nodes on fewer nodes.
        let fixed = given.or(named).map(|count| count.min(counts.tasks.unwrap_or(count)));
        let (first, last) = fixed.map_or((1, counts.tasks.unwrap_or(u32::MAX)), |count| (count, count));
        let mut failure = unavailable(format_args!("only {} nodes match", nodes.len()));
        // Without a count, tasks and GPUs spread as far as they must.
        let can_spread = counts.tasks.is_some() || matches!(counts.gpus, Some(Gpus::Total(_)));
        let last = if fixed.is_some() || can_spread { last } else { 1 };
        for count in first..=last.min(nodes.len() as u32) {
            let tasks = counts.tasks_on(count, options)?;
            match counts.fit(&mut request, count, tasks.unwrap_or(count), &nodes) {
                Ok(()) => {
                    request.set_variables(options, &counts, tasks);
                    return Ok(request);
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Returns the nodes that the job may run on.
    fn select_nodes<'a>(&mut self, options: &Options, site: &'a SlurmSite) -> Result<Vec<&'a SlurmNode>, Error> {
        let (named, excluded) = (hosts(options, "nodelist")?, hosts(options, "exclude")?);
        if let Some(name) = named
            .iter()
            .find(|name| site.nodes.iter().all(|node| node.name != **name))
        {
            return Err(Error::failed(format!("Invalid node name specified: {name}")));
        }
        if node_count(options)?.is_some_and(|count| !named.is_empty() && count as usize > named.len()) {
            return Err(Error::lacking("a --nodelist with fewer names than --nodes"));
        }
        let known = |names: &[String]| {
            let nodes = site.nodes.iter().filter(|node| names.contains(&node.name));
            Vec::from_iter(nodes.filter_map(|node| node.name.parse::<Name>().ok()))
        };
        (self.nodelist, self.exclude) = (known(&named), known(&excluded));
        let is_accepted = |name: &String| (named.is_empty() || named.contains(name)) && !excluded.contains(name);
        Ok(site.nodes.iter().filter(|node| is_accepted(&node.name)).collect())
    }

    fn set_variables(&mut self, options: &Options, counts: &Counts, tasks: Option<u32>) {
        let text = |value: Option<u32>| value.map(|value| value.to_string());
        let given = |name| options.get(name).map(str::to_owned);
        let memory = |name| {
            counts
                .memory
                .filter(|(given, _)| *given == name)
                .map(|(_, mib)| mib.to_string())
        };
        let all = [
            ("JOB_PARTITION", Some(self.selection.partition.clone())),
            ("JOB_ACCOUNT", given("account")),
            ("NTASKS", text(tasks)),
            ("NPROCS", text(tasks)),
            ("NTASKS_PER_NODE", text(counts.tasks_per_node)),
            ("NTASKS_PER_GPU", text(counts.tasks_per_gpu)),
            ("TASKS_PER_NODE", Some(units::format_counts(&self.tasks))),
            ("CPUS_PER_TASK", text(counts.cpus_per_task)),
            ("CPUS_PER_GPU", text(counts.cpus_per_gpu)),
            ("GPUS", given("gpus")),
            ("GPUS_PER_NODE", given("gpus-per-node")),
            ("GPUS_PER_TASK", given("gpus-per-task")),
            ("GPU_BIND", given("gpu-bind")),
            ("DISTRIBUTION", given("distribution")),
            ("OVERCOMMIT", counts.overcommits.then(|| "1".to_owned())),
            ("MEM_PER_NODE", memory("mem")),
            ("MEM_PER_CPU", memory("mem-per-cpu")),
            ("MEM_PER_GPU", memory("mem-per-gpu")),
            (
                "EXPORT_ENV",
                given("export").filter(|spec| !spec.eq_ignore_ascii_case("ALL")),
            ),
        ];
        let set = all
            .into_iter()
            .filter_map(|(name, value)| Some((format!("SLURM_{name}"), value?)));
        self.variables = set.collect();
    }
}

/// Whether `--distribution` deals tasks to nodes in turn. Its later parts concern sockets and cores, which are not bound.
pub(crate) fn is_cyclic(distribution: Option<&str>) -> Result<bool, Error> {
    match distribution.and_then(|text| text.split([':', ',']).next()) {
        None | Some("block" | "*") => Ok(false),
        Some("cyclic") => Ok(true),
        Some(other) => Err(Error::lacking(format_args!("--distribution={other}"))),
    }
}

#[cfg(test)]
mod tests;
