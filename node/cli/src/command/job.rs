//! The flags for a lease's image, secrets and data.

pub(super) mod matrix;
pub(super) mod sweep;
pub(super) mod text;

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::{StringValueParser, TypedValueParser};
use holdfast_base::duration;
use holdfast_client::wire::lease::LeaseView;
use holdfast_client::wire::options::LeaseOptions;
use holdfast_proto::id::Name;
use holdfast_proto::image::Image;
use holdfast_proto::job::{Input, Job, Output, Volume, relative_parts, split_url};
use holdfast_proto::restart::ExpirySignal;
use holdfast_proto::setting::is_variable_name;
use holdfast_proto::time::Span;

use super::error::CliError;
use super::lease_ref::{self, LeaseRef};
use super::shape::SchedulingArgs;
use super::terminal::Console;

/// Image, secrets and data.
#[derive(Debug, Args)]
pub struct JobArgs {
    #[command(flatten)]
    pub(super) sweep: sweep::SweepArgs,
    #[command(flatten)]
    scheduling: SchedulingArgs,
    /// Stop a job that has had no output, no checkpoint and flat, low GPU power for this long, such as 15m; restart it if it has
    /// --retries left, or else exit with 124 [default: only warn, after 15m].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    stall: Option<Span>,
    /// How long the job waits, frozen, for an unreachable node before it restarts on other nodes; up to 5m, or 14s for
    /// spot [default: 14s for a multi-node job, otherwise 0].
    #[arg(long, value_name = "DURATION", value_parser = duration_or_zero)]
    failover_after: Option<Span>,
    /// Send each rank's main process a signal before the lease expires, such as USR1@5m [default time: 1m].
    #[arg(long, value_name = "SIGNAL[@DURATION]", value_parser = expiry_signal)]
    signal: Option<ExpirySignal>,
    /// Give the workload a token with which it can submit and release your jobs, until it ends.
    #[arg(long)]
    allow_submit: bool,
    /// Send an email when the lease ends: to you, or without single sign-on to the tenant's contact.
    #[arg(long)]
    notify: bool,
    /// Run in a container: a catalog or saved image (see `holdfast image list`), a registry reference, or a local .tar archive.
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) image: Option<String>,
    /// Run this program in place of the image's ENTRYPOINT, as its USER in its WORKDIR; the command is its arguments.
    #[arg(long, value_name = "PROGRAM", value_parser = StringValueParser::new().map(|text| typed_path(&text)))]
    entrypoint: Option<String>,
    /// Pass the command to the image's ENTRYPOINT as arguments, as `docker run` does.
    #[arg(long, conflicts_with = "entrypoint")]
    args: bool,
    /// Set this secret as an environment variable (see `holdfast secret set`); repeatable.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub(super) secret: Vec<String>,
    /// Read environment variables from a file of NAME=VALUE lines; repeatable.
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Fetch files before the workload starts: an object or a prefix (s3://BUCKET/KEY), or the --output of another
    /// lease or array (LEASE:PATH), which this lease then waits for; repeatable.
    #[arg(long, value_name = "SOURCE[:DESTINATION]", value_parser = input_arg)]
    input: Vec<InputArg>,
    /// Save a file, a directory or a pattern such as 'out/*.pt' that the workload writes: replicate it to another zone when the workload exits, or,
    /// with a bucket URL, upload it every --sync-interval and at exit; repeatable.
    #[arg(long, value_name = "PATH[:s3://BUCKET/KEY]", value_parser = output_arg)]
    pub(super) output: Vec<OutputArg>,
    /// Copy each checkpoint to a bucket too; implies --checkpoints.
    #[arg(long, value_name = "s3://BUCKET/PREFIX", value_parser = url)]
    checkpoint_mirror: Option<String>,
    /// Time between two uploads to buckets [default: 1m].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    sync_interval: Option<Span>,
    /// Mount a volume (NAME:/data) or a host directory that the operator shares (/mnt/sets); repeatable. A volume is writable,
    /// which keeps the lease on one node, except with :ro, --nodes, --spread or in a service. Only :ro limits a shared volume.
    #[arg(long, short, value_name = "SOURCE[:PATH][:ro|rw]", value_parser = volume)]
    pub(super) volume: Vec<Volume>,
    /// Run the command on rank 0 only, where `mpirun` reaches all nodes; `run` implies it if the command is mpirun.
    #[arg(long)]
    pub(super) mpi: bool,
    /// Program the leased FPGAs with this file from the working directory.
    #[arg(long, value_name = "PATH", value_parser = path)]
    bitstream: Option<String>,
    /// Print no status lines, so that stderr is the workload's alone.
    #[arg(long, short)]
    pub(super) quiet: bool,
    /// Set by `run --from`.
    #[arg(skip)]
    pub(super) workspace: Option<Name>,
}

/// A parsed `--input` argument.
#[derive(Debug, Clone)]
enum InputArg {
    Bucket(Input),
    Lease {
        source: LeaseRef,
        path: String,
        destination: String,
    },
}

/// A parsed `--output` argument.
#[derive(Debug, Clone)]
pub(super) struct OutputArg {
    pub(super) output: Output,
    pub(super) in_workspace: bool,
}

fn url(text: &str) -> Result<String, String> {
    let text = text
        .strip_prefix("S3://")
        .map_or_else(|| text.to_owned(), |rest| format!("s3://{rest}"));
    split_url(&text).ok_or("expected a URL such as s3://bucket/prefix")?;
    Ok(text)
}

/// Reads a path that the user typed for the cluster. On Windows, whose shells complete names with backslashes, those are separators.
pub(super) fn typed_path(text: &str) -> String {
    holdfast_base::tree::remote_path(text.as_ref())
        .to_string_lossy()
        .into_owned()
}

/// Reads a command's program as a typed path. Its arguments stay as they are.
pub(super) fn typed_command(mut words: Vec<String>) -> Vec<String> {
    words
        .iter_mut()
        .take(1)
        .for_each(|program| *program = typed_path(program));
    words
}

fn path(text: &str) -> Result<String, String> {
    let text = &*typed_path(text);
    let text = text.strip_prefix("/workspace/").unwrap_or(text);
    let valid = !text.is_empty() && relative_parts(text).is_some();
    valid
        .then(|| text.to_owned())
        .ok_or_else(|| "the path must be relative to the working directory, without `..`".to_owned())
}

fn input(text: &str) -> Result<Input, String> {
    // Split at the last colon, because an object key may contain colons.
    let (source, target) = text
        .rsplit_once(':')
        .filter(|(source, _)| source.contains("://"))
        .unwrap_or((text, ""));
    let url = url(source)?;
    let name = url.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    Ok(Input {
        path: path(if target.is_empty() { name } else { target })?,
        url,
    })
}

fn input_arg(text: &str) -> Result<InputArg, String> {
    if text.contains("://") {
        return input(text).map(InputArg::Bucket);
    }
    let (name, rest) = text
        .split_once(':')
        .ok_or("expected a URL such as s3://bucket/prefix, or LEASE:PATH[:DESTINATION]")?;
    let (from, to) = rest.rsplit_once(':').unwrap_or((rest, ""));
    let from = path(if from.is_empty() { "." } else { from })?;
    let last = from.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    Ok(InputArg::Lease {
        source: lease_ref::parse(name)?,
        destination: path(if to.is_empty() { last } else { to })?,
        path: from,
    })
}

fn output(text: &str) -> Result<Output, String> {
    match text.find("://").map(|scheme_end| text[..scheme_end].rfind(':')) {
        None => Ok(Output {
            path: path(text)?,
            url: None,
        }),
        Some(Some(at)) => Ok(Output {
            path: path(&text[..at])?,
            url: Some(url(&text[at + 1..])?),
        }),
        Some(None) => Err("expected the path first: PATH:s3://BUCKET/KEY".to_owned()),
    }
}

fn output_arg(text: &str) -> Result<OutputArg, String> {
    let rest = text
        .strip_prefix("/workspace")
        .filter(|rest| rest.is_empty() || rest.starts_with(['/', ':']));
    // `/workspace` itself becomes the relative path `.`.
    let whole = rest
        .map(|rest| rest.trim_start_matches('/'))
        .filter(|rest| rest.is_empty() || rest.starts_with(':'));
    let in_workspace = rest.is_some();
    output(&whole.map_or_else(|| text.to_owned(), |url| format!(".{url}")))
        .map(|output| OutputArg { output, in_workspace })
}

pub(super) fn volume(text: &str) -> Result<Volume, String> {
    let text = typed_path(text);
    let mut parts: Vec<_> = text.split(':').collect();
    let writable = parts
        .pop_if(|mode| ["ro", "rw"].contains(mode))
        .map(|mode| mode == "rw");
    match parts[..] {
        [source @ target] | [source, target]
            if (source.starts_with('/') || source.parse::<Name>().is_ok()) && target.starts_with('/') =>
        {
            Ok(Volume {
                source: source.to_owned(),
                target: target.to_owned(),
                writable,
            })
        }
        _ => Err(
            "expected VOLUME:/PATH or /NODE-PATH:/PATH, such as sets:/data or /mnt/sets:/data:ro; `holdfast run` uploads \
             the current directory without this flag"
                .to_owned(),
        ),
    }
}

pub(super) fn archive(image: &str) -> Option<PathBuf> {
    let prefixed = ["oci-archive:", "docker-archive:"]
        .iter()
        .find_map(|prefix| image.strip_prefix(prefix));
    let is_file = image.starts_with(['/', '.'])
        || Path::new(image).is_absolute()
        || [".tar", ".tar.gz", ".tgz"].iter().any(|end| image.ends_with(end));
    prefixed.or(is_file.then_some(image)).map(PathBuf::from)
}

pub(super) fn read_variables(files: &[PathBuf], console: &Console<'_>) -> Result<Vec<(String, String)>, CliError> {
    let read = |file: &PathBuf| {
        text::variables(&text::read(file)?, console.env)
            .map_err(|why| CliError::Usage(format!("{}: {why}", file.display())))
    };
    Ok(files.iter().map(read).collect::<Result<Vec<_>, _>>()?.concat())
}

/// Validates secret names outside clap, whose error would echo a secret value passed by mistake.
pub(super) fn check_secrets(names: &[String]) -> Result<(), CliError> {
    if !names.iter().all(|name| is_variable_name(name)) {
        return Err(CliError::Usage(
            "--secret takes a name; store its value with `holdfast secret set NAME`".to_owned(),
        ));
    }
    Ok(())
}

/// A bare number is in seconds, as in Slurm.
fn expiry_signal(text: &str) -> Result<ExpirySignal, String> {
    let (signal, before) = text.split_once('@').unwrap_or((text, "60"));
    let before = before
        .parse::<u32>()
        .map(|seconds| Span::seconds(seconds.into()))
        .or_else(|_| duration::parse(before))?;
    Ok(ExpirySignal::new(signal.parse()?, before))
}

pub(super) fn duration_or_zero(text: &str) -> Result<Span, String> {
    match text.trim() {
        "0" => Ok(Span(0)),
        text => duration::parse(text),
    }
}

impl JobArgs {
    /// Returns the paths at which inputs appear.
    pub(super) fn input_paths(&self) -> Vec<&str> {
        Vec::from_iter(self.input.iter().map(|input| match input {
            InputArg::Bucket(input) => input.path.as_str(),
            InputArg::Lease { destination, .. } => destination.as_str(),
        }))
    }

    /// The local file that `--image` names, if it names one.
    pub(super) fn archive(&self) -> Option<PathBuf> {
        archive(self.image.as_deref()?)
    }

    /// Returns the volume that is mounted over all of `/workspace`.
    pub(super) fn covering_volume(&self) -> Option<&str> {
        let covers = |volume: &&Volume| volume.target.trim_end_matches('/') == "/workspace";
        self.volume.iter().find(covers).map(|volume| volume.source.as_str())
    }

    /// Builds the options for the array, the image's entrypoint, the timeouts and the completion email.
    pub(super) fn options(&self, command: &[String]) -> Result<LeaseOptions, CliError> {
        let has_image = self.image.is_some() || self.workspace.is_some();
        if !has_image && (self.args || self.entrypoint.is_some()) {
            return Err(CliError::Usage("--entrypoint and --args need --image".to_owned()));
        }
        let mut options = self.scheduling.options();
        if let Some(spec) = self.sweep.spec()? {
            options.array = Some(spec.to_string());
            options.matrix = Some(spec.matrix).filter(|matrix| !matrix.is_empty());
        }
        options.from_workspace.clone_from(&self.workspace);
        (options.expiry_signal, options.allow_submit) = (self.signal, self.allow_submit.then_some(true));
        options.notify = self.notify.then_some(true);
        options.stall_ms = self.stall.map(|timeout| timeout.0);
        options.failover_after_ms = self.failover_after.map(|wait| wait.0);
        (options.entrypoint, options.image_args) = (self.entrypoint.clone(), self.args.then_some(true));
        let has_program = command.first().is_some_and(|program| !program.starts_with('-'));
        // Only an entrypoint can run outside /workspace. Omit the option otherwise, so that clusters of earlier
        // releases accept the lease.
        if has_image && (!has_program || self.args || self.entrypoint.is_some()) {
            let named = self.output.iter().filter(|output| output.in_workspace);
            let paths: Vec<_> = named.map(|named| named.output.path.clone()).collect();
            options.workspace_outputs = (!paths.is_empty()).then_some(paths);
        }
        Ok(options)
    }

    /// The variables of the `--env-file`s.
    pub(super) fn environment(&self, console: &Console<'_>) -> Result<Vec<(String, String)>, CliError> {
        read_variables(&self.env_file, console)
    }

    pub(super) fn job(self) -> Result<Job, CliError> {
        check_secrets(&self.secret)?;
        let file_name = self
            .archive()
            .and_then(|file| Some(file.file_name()?.to_string_lossy().into_owned()));
        let job = Job {
            image: file_name.or(self.image).map(|name| Image {
                name,
                ..Image::default()
            }),
            secrets: self.secret,
            inputs: Vec::from_iter(self.input.into_iter().filter_map(|input| match input {
                InputArg::Bucket(input) => Some(input),
                InputArg::Lease { .. } => None,
            })),
            outputs: self.output.into_iter().map(|named| named.output).collect(),
            checkpoint_mirror: self.checkpoint_mirror,
            sync_interval: self.sync_interval,
            volumes: self.volume,
            mpi: self.mpi,
            bitstream: self.bitstream,
            ..Job::default()
        };
        // If every bucket URL is an input, there is nothing to upload periodically.
        if job.sync_interval.is_some() && job.urls().count() == job.inputs.len() {
            return Err(CliError::Usage(
                "--sync-interval needs --output PATH:s3://… or --checkpoint-mirror".to_owned(),
            ));
        }
        Ok(job)
    }
}

/// Returns the rows of `holdfast show` that describe a lease's image, secrets and data.
pub(super) fn rows(lease: &LeaseView) -> [(&'static str, String); 9] {
    let job = lease.job.clone().unwrap_or_default();
    let list = |items: Vec<String>| items.join(", ");
    let output = |output: &Output| {
        output
            .url
            .as_ref()
            .map_or_else(|| output.path.clone(), |url| format!("{}:{url}", output.path))
    };
    let image = |image: &Image| {
        image
            .pinned
            .as_ref()
            .map_or_else(|| image.name.clone(), |pinned| format!("{} ({pinned})", image.name))
    };
    let (roots, named): (Vec<_>, Vec<_>) = lease.mounts.iter().partition(|mount| mount.is_root());
    let roots = roots.iter().map(|root| {
        format!(
            "{}{} {}",
            if root.writable { "" } else { "a copy of " },
            root.kind,
            root.name
        )
    });
    let named = named.iter().map(|mount| {
        format!(
            "{}:{}{}",
            mount.name,
            mount.target,
            if mount.writable { "" } else { ":ro" }
        )
    });
    let objects = job.inputs.iter().map(|input| format!("{}:{}", input.url, input.path));
    let saved = lease
        .lease_inputs
        .iter()
        .map(|input| format!("{}:{}:{}", input.lease, input.path, input.destination));
    [
        ("files", list(roots.collect())),
        ("image", job.image.as_ref().map(image).unwrap_or_default()),
        ("secrets", job.secrets.join(", ")),
        ("inputs", list(objects.chain(saved).collect())),
        ("outputs", list(job.outputs.iter().map(output).collect())),
        ("checkpoint mirror", job.checkpoint_mirror.clone().unwrap_or_default()),
        (
            "volumes",
            list(
                job.volumes
                    .iter()
                    .map(|volume| format!("{}:{}", volume.source, volume.target))
                    .chain(named)
                    .collect(),
            ),
        ),
        ("bitstream", job.bitstream.clone().unwrap_or_default()),
        ("progress", lease.progress.clone().unwrap_or_default()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inputs_outputs_and_volumes_split_at_the_right_colon() {
        for (text, url, path) in [
            ("s3://b/data/:in", "s3://b/data/", "in"),
            ("s3://b/12:00/a.csv:./a.csv", "s3://b/12:00/a.csv", "./a.csv"),
            ("S3://b/sets/train/", "s3://b/sets/train/", "train"),
        ] {
            assert_eq!(
                input(text).unwrap(),
                Input {
                    url: url.to_owned(),
                    path: path.to_owned()
                }
            );
        }
        let to_bucket = output("/workspace/a:b:s3://b/12:00").unwrap();
        assert_eq!(
            (&*to_bucket.path, to_bucket.url.as_deref()),
            ("a:b", Some("s3://b/12:00"))
        );
        assert_eq!(output("out/").unwrap().url, None);
        let shared = volume("/mnt/data:ro").unwrap();
        assert_eq!((&*shared.target, shared.writable), ("/mnt/data", Some(false)));
        assert_eq!(volume("/mnt/data:/data").unwrap().target, "/data");
        assert!(
            ["s3://b/k:../x", "gs://b/k:x", "s3://b/../k:x", "s3://a@b/k:x"]
                .iter()
                .all(|text| input(text).is_err())
        );
        assert!(
            ["/etc", "../x", "s3://b/k", ""]
                .iter()
                .all(|text| output(text).is_err())
        );
        assert_eq!(volume("data:/data").unwrap().source, "data");
        assert!(
            ["data", "data:ro", "data:x", "./data:/data", ":/data"]
                .iter()
                .all(|text| volume(text).is_err())
        );
    }
}
