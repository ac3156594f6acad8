//! `holdfast slurm`: Slurm's commands. They parse their own arguments, and have Slurm's messages and exit codes.

mod control;
mod install;
mod interactive;
mod partition;
mod place;
mod query;
mod session;
mod submit;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use holdfast_client::Client;
use holdfast_proto::slurm::{AGENT, COMMANDS, command_of};
use holdfast_slurm::options::{Options, Table};
use holdfast_slurm::report::Viewer;
use holdfast_slurm::{Error, VERSION};
use serde::de::DeserializeOwned;

pub(super) use self::query::{live_tasks, own_jobs};
use super::error::{CliError, code};
use super::terminal::Console;
use super::{render, runtime, with_client};

/// Subcommands of `holdfast slurm`.
#[derive(Debug, Subcommand)]
pub enum SlurmCommand {
    /// Submit a batch script.
    Sbatch(SlurmArgs),
    /// Run tasks on a job's nodes; outside a job, first request one.
    Srun(SlurmArgs),
    /// Request nodes, and run a local command or shell whose srun uses them.
    Salloc(SlurmArgs),
    /// List pending and running jobs.
    Squeue(SlurmArgs),
    /// List jobs with their states, exit codes, times and memory.
    Sacct(SlurmArgs),
    /// Cancel or signal jobs.
    Scancel(SlurmArgs),
    /// List partitions and nodes.
    Sinfo(SlurmArgs),
    /// Show a job, host names or the configuration, or requeue a job.
    Scontrol(SlurmArgs),
    /// Create links to these commands under Slurm's names.
    Install {
        /// Where to create them [default: ~/.local/bin].
        directory: Option<PathBuf>,
    },
    /// Name sets of GPU models, for --partition, --constraint and GPU types.
    #[command(subcommand)]
    Partition(partition::PartitionCommand),
}

/// The arguments of one of Slurm's commands.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct SlurmArgs {
    /// As in Slurm; --help lists the supported options.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENTS")]
    arguments: Vec<OsString>,
}

impl SlurmCommand {
    pub(super) fn run(self, console: &mut Console<'_>) -> Result<u8, CliError> {
        let (name, args) = match self {
            Self::Sbatch(args) => ("sbatch", args),
            Self::Srun(args) => ("srun", args),
            Self::Salloc(args) => ("salloc", args),
            Self::Squeue(args) => ("squeue", args),
            Self::Sacct(args) => ("sacct", args),
            Self::Scancel(args) => ("scancel", args),
            Self::Sinfo(args) => ("sinfo", args),
            Self::Scontrol(args) => ("scontrol", args),
            Self::Install { directory } => return install::install(directory, console).map(|()| code::DONE),
            Self::Partition(command) => {
                return with_client(console, async |client, console| {
                    command.run(client, console).await.map(|()| code::DONE)
                });
            }
        };
        match console.json {
            true => Err(CliError::Usage(format!(
                "{name} has no JSON output; see `holdfast lease list`"
            ))),
            false => Ok(run(name, &args.arguments, console)),
        }
    }
}

/// Recognises a link's name, and `holdfast slurm COMMAND`. Scripts call these often, so they skip building the parser.
pub(super) fn direct(arguments: &[OsString]) -> Option<(&'static str, &[OsString])> {
    match arguments {
        [program, rest @ ..] if let Some(name) = command_of(program) => Some((name, rest)),
        [_, noun, verb, rest @ ..] if noun == "slurm" => {
            Some((COMMANDS.into_iter().chain([AGENT]).find(|name| verb == name)?, rest))
        }
        _ => None,
    }
}

/// Runs one of Slurm's commands, and returns its exit code.
pub(super) fn run(name: &'static str, arguments: &[OsString], console: &mut Console<'_>) -> u8 {
    let words: Option<Vec<_>> = arguments.iter().map(|word| word.to_str().map(str::to_owned)).collect();
    let ran = words.ok_or_else(|| Error::usage("an argument is not UTF-8"));
    ran.and_then(|words| execute(name, words, console))
        .unwrap_or_else(|error| {
            let shown = if name == AGENT { "slurmstepd" } else { name };
            let _ = writeln!(console.err, "{shown}: error: {}", render::plain(&error.text));
            error.exit_code(name)
        })
}

/// One call of a command.
struct Call {
    name: &'static str,
    words: Vec<String>,
    options: Options,
    /// The words that are not options.
    operands: Vec<String>,
    viewer: Viewer,
}

fn execute(name: &'static str, words: Vec<String>, console: &mut Console<'_>) -> Result<u8, Error> {
    #[cfg(target_os = "linux")]
    if name == AGENT {
        return holdfast_slurm::agent::main(&words);
    }
    let (table, mut options) = (Table::of(name), Options::default());
    let operands = options.read(&table, &words)?;
    if options.has("help") || options.has("usage") {
        return print(&format!("Usage: {name} [OPTION]...\n\n{}", table.help()), console);
    }
    if options.has("version") {
        return print(&format!("slurm {VERSION}\n"), console);
    }
    let viewer = viewer(console);
    let call = Call {
        name,
        words,
        options,
        operands,
        viewer,
    };
    let offline = match name {
        "srun" => interactive::step_in_own_job(&call, console),
        "scontrol" => control::show_offline(&call, console),
        _ => None,
    };
    if let Some(result) = offline {
        return result;
    }
    runtime()?.block_on(async {
        let client = &console.client().map_err(|error| explain_credentials(error, console))?;
        let result = match name {
            "sbatch" => submit::sbatch(call, client, console).await,
            "srun" => interactive::srun(call, client, console).await,
            "salloc" => interactive::salloc(call, client, console).await,
            "squeue" => query::squeue(&call, client, console).await,
            "sacct" => query::sacct(&call, client, console).await,
            "sinfo" => query::sinfo(&call, client, console).await,
            "scancel" => control::scancel(&call, client, console).await,
            _ => control::scontrol(&call, client, console).await,
        };
        console.save_addresses(client);
        result
    })
}

fn explain_credentials(error: CliError, console: &Console<'_>) -> Error {
    match (console.env)("HOLDFAST_LEASE").filter(|_| (console.env)("HOLDFAST_TOKEN").is_none()) {
        Some(lease) => Error::failed(format!(
            "{lease} has no token; start its workspace or job with --allow-submit, and unshared"
        )),
        None => error.into(),
    }
}

fn viewer(console: &Console<'_>) -> Viewer {
    #[cfg(unix)]
    let (uid, account) = {
        let uid = nix::unistd::getuid();
        (
            uid.as_raw(),
            nix::unistd::User::from_uid(uid).ok().flatten().map(|user| user.name),
        )
    };
    #[cfg(not(unix))]
    let (uid, account) = (0, (console.env)("USERNAME"));
    let login = account
        .or_else(|| (console.env)("USER"))
        .unwrap_or_else(|| uid.to_string());
    let (zone, now_ms) = (console.zone.clone(), console.clock.wall_ms());
    Viewer {
        login,
        uid,
        zone,
        now_ms,
    }
}

impl From<CliError> for Error {
    fn from(error: CliError) -> Self {
        Self::failed(error.message())
    }
}

async fn get<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, CliError> {
    Ok(client.get(path).await?.body)
}

fn print(text: &str, console: &mut Console<'_>) -> Result<u8, Error> {
    match console.print(text) {
        // The reader has seen enough, as with `| head`.
        Err(CliError::Io(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(0),
        printed => Ok(printed.map(|()| 0)?),
    }
}

impl Call {
    /// Prints a line to standard error, unless `--quiet` is set.
    fn note(&self, text: &str, console: &mut Console<'_>) {
        if !self.options.has("quiet") {
            console.note(&format!("{}: {text}", self.name));
        }
    }

    fn note_ignored(&self, console: &mut Console<'_>) {
        Options::notice(&self.options.ignored)
            .into_iter()
            .for_each(|notice| self.note(&notice, console));
    }
}
