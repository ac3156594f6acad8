//! `sbatch`, and the lease request that it shares with `srun` and `salloc`.

mod directives;

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::OptionFuture;
use holdfast_client::Client;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder, LeaseView, Quote};
use holdfast_client::wire::options::{LeaseOptions, WithOptions};
use holdfast_client::wire::slurm::SlurmSite;
use holdfast_proto::array::ArraySpec;
use holdfast_proto::gate::DEPENDENCIES_MAX;
use holdfast_proto::id::LeaseId;
use holdfast_proto::restart::{ExpirySignal, Restart, Signal};
use holdfast_proto::slurm::name_for;
use holdfast_proto::time::Span;
use holdfast_slurm::launch::{self, Launch, SCRIPT_BYTES_MAX};
use holdfast_slurm::options::{Options, Table};
use holdfast_slurm::report::Filter;
use holdfast_slurm::request::Request;
use holdfast_slurm::request::dependency::{Dependencies, JobId};
use holdfast_slurm::units::{self, Warning};
use holdfast_slurm::{Error, KILL_WAIT_MS, environment, script};
use reqwest::Method;

use self::directives::Native;
use super::place::Shared;
use super::query::fetch;
use super::{Call, get, print};
use crate::command::error::CliError;
use crate::command::job::sweep::suggest_less;
use crate::command::lease::plan::PlanChoice;
use crate::command::lease_ref::LeaseRef;
use crate::command::terminal::Console;
use crate::command::{array, quote};

/// A job that is preempted gets the time of its `--signal` to save its state, up to this.
const GRACE_MS_MAX: u64 = 600_000;
const WAIT_POLL_MAX: Duration = Duration::from_secs(1);

/// A job that is ready to be submitted.
pub(super) struct Submission {
    order: LeaseOrder,
    extra: LeaseOptions,
    plan: PlanChoice,
    launch: Launch,
}

fn read_script(call: &Call, console: &mut Console<'_>) -> Result<(String, Vec<u8>), Error> {
    let mut script = Vec::new();
    let name = match (call.options.get("wrap"), call.operands.first()) {
        (Some(_), Some(_)) => return Err(Error::failed("Script arguments not permitted with --wrap option")),
        (Some(command), None) => return Ok(("wrap".to_owned(), format!("#!/bin/sh\n:\n{command}\n").into_bytes())),
        (None, Some(path)) => {
            let read =
                std::fs::File::open(path).and_then(|file| file.take(SCRIPT_BYTES_MAX + 1).read_to_end(&mut script));
            read.map(|_| path.as_str())
                .map_err(|error| Error::failed(format!("Unable to open file {path}: {error}")))?
        }
        (None, None) => Read::take(&mut *console.input, SCRIPT_BYTES_MAX + 1)
            .read_to_end(&mut script)
            .map(|_| "sbatch")?,
    };
    match script.len() as u64 <= SCRIPT_BYTES_MAX {
        true => Ok((name.to_owned(), script)),
        false => Err(Error::failed(format!(
            "Batch script exceeds {} MiB",
            SCRIPT_BYTES_MAX >> 20
        ))),
    }
}

pub(super) async fn sbatch(mut call: Call, client: &Client, console: &mut Console<'_>) -> Result<u8, Error> {
    let (name, script) = read_script(&call, console)?;
    let (directives, table, mut options) = (script::read(&script)?, Table::of("sbatch"), Options::default());
    if let Some(word) = options.read(&table, &directives.slurm)?.first() {
        return Err(Error::usage(format!("Invalid directive found in batch script: {word}")));
    }
    options.read_variables(&table, "SBATCH", console.env);
    options.extend(std::mem::take(&mut call.options));
    call.options = options;
    let mut launch = Launch {
        script,
        arguments: call.operands.iter().skip(1).cloned().collect(),
        ..Launch::default()
    };
    let input = call.options.get("input").filter(|name| *name != "none");
    input.unwrap_or_default().clone_into(&mut launch.job.input);
    let submission = Submission::new(&call, (&name, launch, &directives.holdfast), client, console).await?;
    submission.warn_of_steps(&call, console);
    if call.options.has("test-only") {
        return submission.test(&call, client, console).await;
    }
    let id = submission.submit(client).await?.index;
    match call.options.has("parsable") {
        true => print(&format!("{id}\n"), console)?,
        false if call.options.has("quiet") => 0,
        false => print(&format!("Submitted batch job {id}\n"), console)?,
    };
    if call.options.has("wait") {
        wait(id, client).await
    } else {
        Ok(0)
    }
}

/// Returns the highest exit code of a job's tasks, or 1 for one that was killed.
async fn wait(number: u64, client: &Client) -> Result<u8, Error> {
    let (mut filter, mut pause) = (Filter::default(), WAIT_POLL_MAX / 32);
    filter.ids.push(JobId {
        number,
        tasks: None,
        step: None,
    });
    while !array::retry_during_outage(|| fetch(&filter, None, client))
        .await?
        .jobs
        .is_empty()
    {
        tokio::time::sleep(pause).await;
        pause = WAIT_POLL_MAX.min(pause * 3 / 2);
    }
    let ended = array::retry_during_outage(|| fetch(&filter, Some(0), client))
        .await?
        .jobs;
    let codes = ended
        .iter()
        .map(|job| job.exit_code.clamp((job.state != "COMPLETED").into(), 255) as u8);
    Ok(codes.max().unwrap_or(1))
}

fn moment(call: &Call, name: &str) -> Result<Option<u64>, Error> {
    call.options.parsed(name, |text| {
        units::moment_ms(text, call.viewer.now_ms, &call.viewer.zone, false)
    })
}

impl Submission {
    /// `program` names the script or the command, and `native` are the words of its `#HOLDFAST` lines.
    pub(super) async fn new(
        call: &Call,
        (program, launch, native): (&str, Launch, &[String]),
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<Self, Error> {
        let native = Native::parse(native, program)?;
        let own = (console.env)("HOLDFAST_LEASE").filter(|_| (console.env)("HOLDFAST_TOKEN").is_some());
        let own =
            OptionFuture::from(own.map(async |lease| get::<LeaseView>(client, &format!("/v1/leases/{lease}")).await));
        let (site, own) = tokio::join!(get::<SlurmSite>(client, "/v1/slurm"), own);
        let (site, own, (plan, names_grace)) = (site?, own.transpose()?, (native.plan(), native.names_grace));
        let request = Request::fit(&call.options, &site)?;
        let (order, extra) = native.into_request(client, console).await?;
        let mut submission = Self {
            order,
            extra,
            plan,
            launch,
        };
        submission.set_resources(request);
        submission.set_terms(call, program, names_grace)?;
        submission.set_array(call)?;
        let is_loopback = |address: &String| {
            address
                .parse()
                .is_ok_and(|at: std::net::SocketAddr| at.ip().is_loopback())
        };
        let surroundings = (&site, own.as_ref(), client.addresses().iter().all(is_loopback));
        let names_image = submission.order.job.image.as_ref().map(|image| image.name.clone());
        let shared = Shared::inherit(
            (&mut submission.order, &mut submission.extra),
            &call.options,
            surroundings,
        )?;
        submission.launch.image = call.options.get("container-image").map(str::to_owned).or(names_image);
        submission.set_paths(call, &shared, console)?;
        submission.set_dependencies(call, client).await?;
        call.note_ignored(console);
        Ok(submission)
    }

    fn set_resources(&mut self, request: Request) {
        let (order, nodes, gpus) = (&mut self.order, request.tasks.len() as u32, request.gpus_per_node);
        // Limits are for each GPU, and totals for a lease without any.
        let share = |each: u64| match gpus {
            0 => each.saturating_mul(nodes.into()),
            _ => each.div_ceil(gpus.into()),
        };
        let limit = |each: Option<u64>| u32::try_from(share(each?)).ok();
        order.cpu_milli_per_device = limit(request.cpu_milli).unwrap_or(order.cpu_milli_per_device);
        order.memory_mib_per_device = limit(request.memory_mib).unwrap_or(order.memory_mib_per_device);
        (order.devices, order.duration_ms) = (gpus * nodes, request.duration_ms);
        (order.single_node, order.nodes) = (nodes == 1 && gpus > 0, (nodes > 1).then_some(nodes));
        order.models = if gpus > 0 { request.selection.models } else { Vec::new() };
        order.same_model |= gpus > 0 && order.models.len() != 1;
        order.labels.extend(request.selection.labels);
        let job = &mut self.launch.job;
        (job.partition, job.nodelist, job.exclude) = (request.selection.partition, request.nodelist, request.exclude);
        (job.tasks, job.memory_mib) = (request.tasks.iter().sum(), request.memory_mib);
        job.cpus = request.cpus.iter().sum::<u32>().max(job.tasks);
        (self.launch.tasks, self.launch.cpus, self.launch.variables) = (request.tasks, request.cpus, request.variables);
    }

    fn set_terms(&mut self, call: &Call, program: &str, names_grace: bool) -> Result<(), Error> {
        let (
            options,
            Self {
                order, extra, launch, ..
            },
        ) = (&call.options, self);
        let default_name = program.rsplit('/').next().unwrap_or(program);
        options
            .get("job-name")
            .unwrap_or(default_name)
            .clone_into(&mut launch.job.name);
        options
            .get("comment")
            .unwrap_or_default()
            .clone_into(&mut launch.job.comment);
        (order.label, launch.job.user) = (name_for(&launch.job.name), call.viewer.login.clone());
        extra.project = options.get("account").and_then(name_for);
        (launch.appends, launch.warning) = (
            options.appends()? == Some(true),
            options.parsed("signal", Warning::parse)?,
        );
        launch.mounts = options.get("container-mounts").map(str::to_owned);
        // The agent passes the job's own signal on.
        extra.expiry_signal = launch
            .warning
            .map(|warning| ExpirySignal::new(Signal::USR1, Span(warning.before_ms)));
        launch.kill_wait_ms = if names_grace { order.grace_ms } else { KILL_WAIT_MS };
        if !names_grace {
            order.grace_ms = launch
                .warning
                .map_or(0, |warning| warning.before_ms)
                .clamp(KILL_WAIT_MS, GRACE_MS_MAX);
        }
        let restarts = !launch.script.is_empty()
            && options
                .last_of(&["requeue", "no-requeue"])
                .is_none_or(|(name, _)| name == "requeue");
        (extra.restart, extra.wait_for_quota) = (
            Some(if restarts { Restart::Requeue } else { Restart::Never }),
            Some(true),
        );
        extra.begin_ms = moment(call, "begin")?.filter(|at| *at > call.viewer.now_ms);
        order.start_by_ms = moment(call, "deadline")?
            .map(|at| at.saturating_sub(order.duration_ms))
            .or(order.start_by_ms);
        if order
            .start_by_ms
            .is_some_and(|by| by < extra.begin_ms.unwrap_or(call.viewer.now_ms))
        {
            return Err(Error::failed("the job cannot end by its --deadline"));
        }
        if let Some(name) = options.get("reservation").filter(|_| order.reservation.is_none()) {
            let invalid = |_| {
                Error::failed(format!(
                    "Requested reservation is invalid: {name}; see `holdfast reservation list`"
                ))
            };
            order.reservation = Some(name.parse().map_err(invalid)?);
        }
        launch.exported = environment::export(
            environment::portable(environment::current()),
            options.get("export").unwrap_or("ALL"),
        );
        launch
            .exported
            .retain(|name, _| !order.environment.contains_key(name) && !order.job.secrets.contains(name));
        Ok(())
    }

    fn set_array(&mut self, call: &Call) -> Result<(), Error> {
        let matrix = self.extra.matrix.clone().unwrap_or_default();
        let Some(text) = call.options.get("array").or(self.extra.array.as_deref()) else {
            return Ok(());
        };
        let invalid = |error| Error::failed(format!("Invalid job array specification: {error}"));
        let spec = ArraySpec::parse(text, matrix).map_err(invalid)?;
        let indexes = Vec::from_iter(spec.indexes_from(0));
        let step = indexes
            .get(1)
            .map(|second| second - indexes[0])
            .filter(|step| indexes.windows(2).all(|pair| pair[1] - pair[0] == *step));
        let values = [
            ("COUNT", Some(spec.count())),
            ("MIN", indexes.first().copied()),
            ("MAX", indexes.last().copied()),
            ("STEP", step.or(Some(1))),
        ];
        let variables = values
            .into_iter()
            .filter_map(|(name, value)| Some((format!("SLURM_ARRAY_TASK_{name}"), value?.to_string())));
        self.launch.variables.extend(variables);
        self.extra.array = Some(spec.to_string());
        Ok(())
    }

    fn set_paths(&mut self, call: &Call, shared: &Shared, console: &mut Console<'_>) -> Result<(), Error> {
        let (options, here, is_batch) = (&call.options, std::env::current_dir()?, !self.launch.script.is_empty());
        let resolve = |path: &str| {
            dunce::canonicalize(here.join(path)).unwrap_or_else(|_| here.join(path).components().collect())
        };
        let directory: PathBuf = resolve(options.get("chdir").unwrap_or_default());
        shared.require(&directory)?;
        let text = |path: &Path| {
            path.to_str()
                .map(str::to_owned)
                .ok_or_else(|| Error::failed("the directory's name is not UTF-8"))
        };
        let (job, workdir) = (&mut self.launch.job, options.get("container-workdir"));
        job.directory = text(workdir.map_or(&directory, Path::new))?;
        let default = if self.extra.array.is_some() {
            "slurm-%A_%a.out"
        } else {
            "slurm-%j.out"
        };
        for (pattern, field) in [
            (options.get("output").or(Some(default)), &mut job.output),
            (options.get("error"), &mut job.error),
        ] {
            let Some(pattern) = pattern.filter(|_| is_batch) else {
                continue;
            };
            let pattern = match pattern {
                "" => default,
                "none" => "/dev/null",
                other => other,
            };
            let base = workdir
                .map(|_| text(&directory))
                .transpose()?
                .unwrap_or_default()
                .replace('%', "%%");
            *field = text(&Path::new(&base).join(pattern))?;
            if !pattern.starts_with("/dev/") && !shared.contains(&directory.join(pattern)) {
                call.note(
                    &format!("warning: {pattern} is not in a shared directory, so it is lost when the job ends"),
                    console,
                );
            }
        }
        if let Some(name) = self.order.checkpoint_dir.take() {
            let path: PathBuf = directory.join(&name).components().collect();
            // The mount would hide the files that are there, and the job's own would never arrive.
            match path.starts_with(&directory) || shared.is_remote(&path) {
                true => call.note(
                    &format!("{name} is shared, and so survives the loss of a node without --checkpoint-dir"),
                    console,
                ),
                false => self.order.checkpoint_dir = Some(text(&path)?),
            }
        }
        self.launch
            .variables
            .insert("SLURM_SUBMIT_DIR".to_owned(), text(&here)?);
        #[cfg(unix)]
        self.launch.variables.insert(
            "SLURM_SUBMIT_HOST".to_owned(),
            nix::unistd::gethostname()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned(),
        );
        Ok(())
    }

    async fn set_dependencies(&mut self, call: &Call, client: &Client) -> Result<(), Error> {
        let (all, extra) = (
            Dependencies::parse(call.options.get("dependency").unwrap_or_default())?,
            &mut self.extra,
        );
        for (ids, leases) in [
            (all.after_success, &mut extra.after),
            (all.after_any, &mut extra.after_any),
            (all.after_failure, &mut extra.after_failure),
        ] {
            for JobId { number, tasks, .. } in ids {
                let lease = LeaseId::from_index(number);
                leases.get_or_insert_default().extend(tasks.is_none().then_some(lease));
                for index in tasks
                    .iter()
                    .flat_map(|tasks| tasks.indexes_from(0))
                    .take(DEPENDENCIES_MAX + 1)
                {
                    let task = LeaseRef::Id(lease).task(index).map_err(Error::failed)?;
                    leases.get_or_insert_default().push(task.find(client).await?);
                }
            }
        }
        if all.is_singleton {
            let mut filter = Filter::default();
            (filter.names, filter.users) = (vec![self.launch.job.name.clone()], vec![call.viewer.login.clone()]);
            let mut jobs = fetch(&filter, None, client).await?.jobs;
            filter.apply(&mut jobs, &call.viewer);
            let earlier = std::collections::BTreeSet::from_iter(jobs.iter().map(|job| job.array.unwrap_or(job.id)));
            // In a chain of these, each waits for all before it.
            let latest = Vec::from_iter(
                earlier
                    .into_iter()
                    .rev()
                    .take(DEPENDENCIES_MAX / 2)
                    .map(LeaseId::from_index),
            );
            latest
                .into_iter()
                .for_each(|lease| extra.after_any.get_or_insert_default().push(lease));
        }
        Ok(())
    }

    /// A step's options are known only once it runs, when the job has waited and is billed.
    fn warn_of_steps(&self, call: &Call, console: &mut Console<'_>) {
        if script::mentions(&self.launch.script, "--mpi=pmi") {
            call.note(
                "warning: srun rejects --mpi=pmix and --mpi=pmi2; remove it, or use mpirun for an MPI program",
                console,
            );
        }
        if self.launch.image.is_none() && script::mentions(&self.launch.script, "--container-image") {
            call.note(
                "warning: srun rejects a --container-image that is not the job's; pass it to sbatch too",
                console,
            );
        }
    }

    fn body(&mut self) -> Result<serde_json::Value, Error> {
        self.extra.slurm = Some(Box::new(self.launch.job.clone()));
        self.extra.secret_environment = Some([(launch::VARIABLE.to_owned(), self.launch.pack()?)].into());
        Ok(self.plan.body(&WithOptions::new(&self.order, &self.extra)))
    }

    pub(super) async fn submit(mut self, client: &Client) -> Result<LeaseId, Error> {
        let accepted = client
            .command::<LeaseAccepted>(Method::POST, "/v1/leases", &self.body()?)
            .await;
        Ok(accepted.map_err(|error| suggest_less(error.into()))?.body.lease)
    }

    /// Prints what the job would get, and its price.
    pub(super) async fn test(mut self, call: &Call, client: &Client, console: &mut Console<'_>) -> Result<u8, Error> {
        let quoted = client.query::<Quote>("/v1/quotes", &self.body()?).await;
        let (quoted, job, order) = (
            quoted.map_err(|error| suggest_less(CliError::from(error)))?.body,
            &self.launch.job,
            &self.order,
        );
        let (nodes, limit) = (self.launch.tasks.len(), units::format_duration(order.duration_ms, true));
        console.note(&format!(
            "{}: Job would get Partition={} NumNodes={nodes} NumTasks={} NumCPUs={} NumGPUs={} TimeLimit={limit}",
            call.name, job.partition, job.tasks, job.cpus, order.devices
        ));
        let count = self
            .launch
            .variables
            .get("SLURM_ARRAY_TASK_COUNT")
            .and_then(|count| count.parse().ok());
        let lines = count.map_or_else(
            || quote::priced(&quoted, order),
            |count| quote::priced_tasks(&quoted, count, order.devices, Span(order.duration_ms)),
        );
        lines.iter().for_each(|line| call.note(line, console));
        if self.extra.restart == Some(Restart::Requeue) && order.cap_micros.is_none() {
            call.note(
                "That is for each start; `#HOLDFAST --cap AMOUNT` limits them all.",
                console,
            );
        }
        Ok(0)
    }
}
