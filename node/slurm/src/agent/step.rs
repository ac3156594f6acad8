//! Lays a step's tasks out on the job's nodes, beside the steps that run already.

use serde::{Deserialize, Serialize};

use super::message::Host;
use crate::Error;
use crate::environment::Variables;
use crate::options::Options;
use crate::request::gpus::Gpus;
use crate::request::{hosts, node_count};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct StepRequest {
    /// The nodes that it may use, and how many of them it does.
    eligible: Vec<usize>,
    nodes: u32,
    tasks: u32,
    tasks_per_node_max: u32,
    /// Unset for an equal share of the node among the job's tasks.
    cpus_per_task: Option<u32>,
    /// By node.
    job_tasks: Vec<u32>,
    /// Unset if it sees all of the job's, beside other steps.
    pub(super) gpus: Option<Gpus>,
    overlaps: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Step {
    pub(super) id: u32,
    pub(super) parts: Vec<Part>,
}

/// A step on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Part {
    pub(super) node: usize,
    pub(super) tasks: u32,
    pub(super) gpus: Vec<u32>,
    /// What no other step may use.
    held_cpus: u32,
    holds_gpus: bool,
}

impl Step {
    pub(super) fn nodes(&self) -> impl Iterator<Item = usize> {
        self.parts.iter().map(|part| part.node)
    }

    /// Returns the IDs of each part's tasks.
    pub(super) fn task_ids(&self, is_cyclic: bool) -> Vec<Vec<u32>> {
        let slots = self
            .parts
            .iter()
            .enumerate()
            .flat_map(|(at, part)| (0..part.tasks).map(move |local| (at, local)));
        let (mut slots, mut ids) = (Vec::from_iter(slots), vec![Vec::new(); self.parts.len()]);
        if is_cyclic {
            slots.sort_by_key(|(at, local)| (*local, *at));
        }
        (0..).zip(slots).for_each(|(id, (at, _))| ids[at].push(id));
        ids
    }
}

fn denied(why: &str) -> Error {
    Error::failed(format!("Unable to create step: {why}"))
}

fn eligible(options: &Options, all: &[Host]) -> Result<Vec<usize>, Error> {
    let (named, excluded) = (hosts(options, "nodelist")?, hosts(options, "exclude")?);
    if let Some(name) = named.iter().find(|name| all.iter().all(|host| host.name != **name)) {
        return Err(denied(&format!("the job has no node {name}")));
    }
    let is_eligible = |host: &Host| (named.is_empty() || named.contains(&host.name)) && !excluded.contains(&host.name);
    let first = options.parsed("relative", |text| text.parse().ok())?;
    let nodes = (first.unwrap_or(0)..all.len()).filter(|node| is_eligible(&all[*node]));
    let most = first.and(node_count(options)?.or(options.count("ntasks")?));
    Ok(nodes.take(most.map_or(usize::MAX, |most| most as usize)).collect())
}

impl StepRequest {
    /// Reads the options, whose defaults are the job's `variables`. Rejects a step that the job can never run.
    pub(super) fn read(
        options: &Options,
        variables: &Variables,
        all: &[Host],
        job_tasks: &[u32],
    ) -> Result<Self, Error> {
        let inherited = |name: &str| {
            variables
                .get(name)
                .and_then(|text| text.rsplit(':').next()?.parse::<u32>().ok())
        };
        let (eligible, named_nodes) = (eligible(options, all)?, node_count(options)?);
        let (mut nodes, per_node) = (
            named_nodes.unwrap_or(eligible.len() as u32),
            options.count("ntasks-per-node")?,
        );
        if nodes == 0 || nodes as usize > eligible.len() {
            return Err(denied(&format!("only {} of the job's nodes match", eligible.len())));
        }
        let by_nodes = per_node.or(inherited("SLURM_NTASKS_PER_NODE").filter(|_| (nodes as usize) < all.len()));
        let tasks = options
            .count("ntasks")?
            .or(by_nodes.map(|each| each.saturating_mul(nodes)));
        let tasks = tasks.or(inherited("SLURM_NTASKS")).unwrap_or(nodes).max(1);
        nodes = nodes.min(tasks);
        let (own_gpus, own_cpus) = (
            Gpus::read(options)?,
            options.count("cpus-per-task")?.or(inherited("SRUN_CPUS_PER_TASK")),
        );
        let is_exact = options.has("exact") || options.has("exclusive");
        let mut request = Self {
            eligible,
            nodes,
            tasks,
            tasks_per_node_max: per_node.unwrap_or(u32::MAX),
            cpus_per_task: own_cpus
                .or(own_gpus.map(|_| 1))
                .or(is_exact.then(|| inherited("SLURM_CPUS_PER_TASK").unwrap_or(1))),
            job_tasks: job_tasks.to_vec(),
            gpus: own_gpus.or(inherited("SLURM_GPUS_PER_TASK").map(Gpus::PerTask)),
            // A task's own step would otherwise wait for the task.
            overlaps: options.has("overlap")
                || ["SLURM_OVERLAP", "SLURM_STEP_ID"]
                    .iter()
                    .any(|name| variables.contains_key(*name)),
        };
        if options.has("overcommit") || variables.contains_key("SLURM_OVERCOMMIT") {
            request.cpus_per_task = Some(0);
        } else if request.place(all, &[]).is_none() {
            request.cpus_per_task = own_cpus.or(Some(1));
        }
        match request.place(all, &[]) {
            Some(_) => Ok(request),
            None => Err(denied("more CPUs or GPUs requested than the job has")),
        }
    }

    /// Returns the layout, or `None` if the step must wait for `running` ones.
    pub(super) fn place(&self, hosts: &[Host], running: &[Step]) -> Option<Step> {
        let mut rooms = Vec::from_iter(
            self.eligible
                .iter()
                .map(|node| self.room(*node, &hosts[*node], running)),
        );
        rooms.retain(|room| room.tasks > 0);
        let fits = |rooms: &[Part]| {
            let chosen = rooms.get(..self.nodes as usize)?;
            (chosen.iter().map(|room| u64::from(room.tasks)).sum::<u64>() >= self.tasks.into()).then(|| chosen.to_vec())
        };
        // Steps that run at once get a node each where they can, because they may see all of its GPUs.
        rooms.sort_by_key(|room| room.held_cpus);
        let mut chosen = fits(&rooms).or_else(|| {
            rooms.sort_by_key(|room| std::cmp::Reverse(room.tasks));
            fits(&rooms)
        })?;
        chosen.sort_by_key(|room| room.node);
        let (mut counts, mut left) = (vec![0; chosen.len()], self.tasks);
        while left > 0 {
            for (count, room) in counts.iter_mut().zip(&chosen) {
                let more = u32::from(left > 0 && *count < room.tasks);
                (*count, left) = (*count + more, left - more);
            }
        }
        for (part, tasks) in chosen.iter_mut().zip(counts) {
            let cpus = tasks.saturating_mul(self.cpus_per_task_on(part.node, &hosts[part.node]));
            (part.tasks, part.held_cpus) = (tasks, if self.overlaps { 0 } else { cpus });
            part.holds_gpus = self.gpus.is_some() && !self.overlaps;
            part.gpus
                .truncate(self.gpus_for(tasks).map_or(usize::MAX, |count| count as usize));
        }
        Some(Step { id: 0, parts: chosen })
    }

    fn cpus_per_task_on(&self, node: usize, host: &Host) -> u32 {
        let share = || (host.cpus / self.job_tasks.get(node).map_or(1, |tasks| (*tasks).max(1))).max(1);
        self.cpus_per_task.unwrap_or_else(share)
    }

    fn gpus_for(&self, tasks: u32) -> Option<u32> {
        self.gpus.map(|gpus| match gpus {
            Gpus::Total(count) => count.div_ceil(self.nodes),
            other => other.total(1, tasks),
        })
    }

    /// Returns the most tasks and the GPUs that a node has left, with the CPUs that other steps hold.
    fn room(&self, node: usize, host: &Host, running: &[Step]) -> Part {
        let others = running
            .iter()
            .flat_map(|step| &step.parts)
            .filter(|part| part.node == node && !self.overlaps);
        let held_cpus = others.clone().map(|part| part.held_cpus).sum();
        let is_held =
            |gpu: &u32| self.gpus.is_some() && others.clone().any(|part| part.holds_gpus && part.gpus.contains(gpu));
        let gpus = Vec::from_iter((0..host.gpus).filter(|gpu| !is_held(gpu)));
        let by_cpus = host
            .cpus
            .saturating_sub(held_cpus)
            .checked_div(self.cpus_per_task_on(node, host));
        let by_gpus = match self.gpus {
            Some(Gpus::PerTask(each)) => (gpus.len() as u32).checked_div(each),
            _ => self
                .gpus_for(1)
                .filter(|wanted| *wanted as usize > gpus.len())
                .map(|_| 0),
        };
        let tasks = [by_cpus, by_gpus]
            .into_iter()
            .flatten()
            .fold(self.tasks_per_node_max, u32::min);
        Part {
            node,
            tasks,
            gpus,
            held_cpus,
            holds_gpus: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::parse;

    /// Starts steps in a job with 2 tasks, 8 CPUs and 2 GPUs on each of two nodes, and describes each.
    fn start(lines: &[&str]) -> Vec<String> {
        let host = |name: &str| Host {
            name: name.to_owned(),
            port: 0,
            cpus: 8,
            gpus: 2,
        };
        let (hosts, mut running) = ([host("a"), host("b")], Vec::new());
        let variables = [("SLURM_NTASKS", "4"), ("SLURM_NTASKS_PER_NODE", "2")];
        let variables = Variables::from(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let describe = |part: &Part| format!("{}x{}{:?}", part.tasks, hosts[part.node].name, part.gpus);
        let mut start = |line| {
            let request = StepRequest::read(&parse("srun", line).unwrap().0, &variables, &hosts, &[2, 2]);
            let Ok(request) = request else {
                return "denied".to_owned();
            };
            let Some(step) = request.place(&hosts, &running) else {
                return "waits".to_owned();
            };
            running.push(step.clone());
            Vec::from_iter(step.parts.iter().map(describe)).join(" ")
        };
        lines.iter().map(|line| start(line)).collect()
    }

    #[test]
    fn a_step_has_the_jobs_shape_unless_it_names_another() {
        for (line, layout) in [
            ("", "2xa[0, 1] 2xb[0, 1]"),
            ("-n3", "2xa[0, 1] 1xb[0, 1]"),
            ("-n16", "8xa[0, 1] 8xb[0, 1]"),
            ("--ntasks-per-node=1", "1xa[0, 1] 1xb[0, 1]"),
            ("-w b", "2xb[0, 1]"),
            ("-r1 -n1 --gres=none", "1xb[]"),
            ("-n17 -O", "9xa[0, 1] 8xb[0, 1]"),
            ("-n17", "denied"),
            ("-N3", "denied"),
            ("-w c", "denied"),
            ("--gres=gpu:3", "denied"),
        ] {
            assert_eq!(start(&[line]), [layout], "{line}");
        }
    }

    #[test]
    fn steps_at_once_spread_and_wait_for_what_others_hold() {
        let one = "-n1 -G1";
        assert_eq!(start(&[one; 5]), ["1xa[0]", "1xb[0]", "1xa[1]", "1xb[1]", "waits"]);
        assert_eq!(start(&["", "-n1", "-n1 --overlap"])[1..], ["waits", "1xa[0, 1]"]);
    }

    #[test]
    fn tasks_are_numbered_by_node_or_in_turn() {
        let parts = [2, 1]
            .map(|tasks| Part {
                tasks,
                ..Part::default()
            })
            .into();
        let step = Step { id: 0, parts };
        assert_eq!(
            [step.task_ids(false), step.task_ids(true)],
            [[vec![0, 1], vec![2]], [vec![0, 2], vec![1]]]
        );
    }
}
