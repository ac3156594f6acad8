//! Describes each task of a step: its variables and its GPUs.

use std::net::ToSocketAddrs;

use crate::agent::job::{Job, list, slurm};
use crate::agent::message::Task;
use crate::agent::step::Step;
use crate::environment::{self, Variables};
use crate::options::Options;
use crate::request::gpus::{Binding, Gpus};
use crate::request::is_cyclic;
use crate::{Error, hostlist, units};

pub(super) struct Planned {
    pub(super) id: u32,
    /// Its node's place in the job, and in the step.
    pub(super) node: usize,
    pub(super) step_node: u32,
    pub(super) task: Task,
}

/// Returns the tasks, by node.
pub(super) fn plan(
    job: &Job,
    options: &Options,
    command: &[String],
    variables: &Variables,
    (step, gpus): (&Step, Option<Gpus>),
) -> Result<Vec<Planned>, Error> {
    let setting = |option, variable: &str| options.get(option).or(variables.get(variable).map(String::as_str));
    let binding = Binding::read(setting("gpu-bind", "SLURM_GPU_BIND"))?.unwrap_or(match gpus {
        Some(Gpus::PerTask(count)) => Binding::PerTask(count),
        _ => Binding::All,
    });
    let ids = step.task_ids(is_cyclic(setting("distribution", "SLURM_DISTRIBUTION"))?);
    let directory = options
        .last_of(&["chdir", "container-workdir"])
        .map_or("", |(_, path)| path);
    let mut common = Task {
        step: step.id,
        command: command.to_vec(),
        directory: std::env::current_dir()?.join(directory).components().collect(),
        ..Task::default()
    };
    let spec = setting("export", "SRUN_EXPORT_ENV").or(setting("export", "SLURM_EXPORT_ENV"));
    let exported = environment::export(variables.clone(), spec.unwrap_or("ALL"));
    // A variable that the caller has not changed takes the value of the task's own node.
    common.unset = job
        .base
        .keys()
        .filter(|name| !variables.contains_key(*name) && !name.starts_with("HOLDFAST_"))
        .cloned()
        .collect();
    common.set = job.variables.clone();
    common.set.extend(
        exported
            .into_iter()
            .filter(|(name, value)| job.base.get(name) != Some(value)),
    );
    common.set.extend(of_step(job, options, step));
    let mut planned = Vec::new();
    for ((step_node, part), ids) in (0..).zip(&step.parts).zip(&ids) {
        for (local, id) in (0..).zip(ids) {
            let mut task = common.clone();
            task.gpus = binding.select(&part.gpus, local);
            task.set.extend(slurm([
                ("PROCID", id.to_string()),
                ("LOCALID", local.to_string()),
                ("NODEID", step_node.to_string()),
                ("GTIDS", list(ids.iter().copied())),
                ("CPUS_ON_NODE", job.hosts[part.node].cpus.to_string()),
            ]));
            task.set
                .retain(|name, _| !["SLURM_GPUS_ON_NODE", "SLURM_STEP_GPUS"].contains(&name.as_str()));
            if !part.gpus.is_empty() {
                let gpus = list(part.gpus.iter().copied());
                task.set.extend(slurm([
                    ("GPUS_ON_NODE", part.gpus.len().to_string()),
                    ("STEP_GPUS", gpus),
                ]));
            }
            planned.push(Planned {
                id: *id,
                node: part.node,
                step_node,
                task,
            });
        }
    }
    Ok(planned)
}

fn of_step(job: &Job, options: &Options, step: &Step) -> Variables {
    let counts = Vec::from_iter(step.parts.iter().map(|part| part.tasks));
    let names = Vec::from_iter(step.nodes().map(|node| &job.hosts[node].name));
    let own = job.hosts[job.rank].name.as_str();
    let address = (own, 0).to_socket_addrs().ok().and_then(|mut all| all.next());
    let aliased = [
        (&["STEP_ID", "STEPID"][..], Some(step.id.to_string())),
        (&["STEP_NODELIST"], Some(hostlist::compress(&names))),
        (&["STEP_NUM_NODES", "NNODES"], Some(names.len().to_string())),
        (
            &["STEP_NUM_TASKS", "NTASKS", "NPROCS"],
            Some(counts.iter().sum::<u32>().to_string()),
        ),
        (
            &["STEP_TASKS_PER_NODE", "TASKS_PER_NODE"],
            Some(units::format_counts(&counts)),
        ),
        (
            &["LAUNCH_NODE_IPADDR", "SRUN_COMM_HOST"],
            address.map(|address| address.ip().to_string()),
        ),
        (&["CPUS_PER_TASK"], options.get("cpus-per-task").map(str::to_owned)),
        (&["NTASKS_PER_NODE"], options.get("ntasks-per-node").map(str::to_owned)),
    ];
    let pairs = aliased
        .into_iter()
        .flat_map(|(names, value)| names.iter().filter_map(move |name| Some((*name, value.clone()?))));
    slurm(pairs).collect()
}
