//! `holdfast run`: a lease that starts in a copy of the current directory, and its job file.

mod sweep;

use std::ffi::OsString;
use std::io::Read;
use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command};
use holdfast_base::document;
use holdfast_client::Client;
use toml::Spanned;
use toml::de::DeValue as Value;

use super::error::CliError;
use super::job::text::{self, scalar};
use super::lease::{self, LeaseArgs, Run};
use super::terminal::Console;
use super::upload::Upload;

/// How much of a script is searched for directives.
const HEADER_BYTES_MAX: u64 = 64 << 10;

#[doc(hidden)]
pub const RUN_HELP: &str = "\
Uploads the files that Git tracks or does not ignore, unless .holdfastignore excludes them, then behaves as `holdfast lease create`, except that the \
workload's stdout and stderr stay separate and stdin is forwarded to rank 0.

A job file has the long flags as keys, and `gpus` and `command`; flags on the command line win:
  gpus = \"8xh100\"
  for = \"2h\"
  secret = [\"HF_TOKEN\"]
  command = [\"torchrun\", \"train.py\"]";

/// Arguments of `holdfast run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// Read options from a TOML job file.
    #[arg(long, short)]
    file: Option<PathBuf>,
    /// Start in an empty directory; implied by --folder.
    #[arg(long)]
    no_upload: bool,
    /// Run in a private copy of this workspace's current files, in its image; nothing is uploaded.
    #[arg(long, value_name = "WORKSPACE", conflicts_with_all = ["image", "folder"])]
    from: Option<holdfast_proto::id::Name>,
    /// With --from, also upload the current directory over the copy.
    #[arg(long, conflicts_with_all = ["no_upload", "folder"])]
    upload: bool,
    /// List the files that would be uploaded, and lease nothing; needs no other argument.
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    lease: LeaseArgs,
}

impl RunArgs {
    fn project(&self, console: &Console<'_>) -> Result<Option<Upload>, CliError> {
        // A mistake in the array is reported before a long scan.
        self.lease.job.sweep.spec()?;
        let uploads = self.upload || !(self.no_upload || self.from.is_some());
        if !uploads || self.lease.folder.is_some() {
            return Ok(None);
        }
        let (directory, job) = (std::env::current_dir().map_err(CliError::Io)?, &self.lease.job);
        Upload::of_project(&directory, &job.input_paths(), &job.volume, console).map(Some)
    }
}

pub(super) fn dry_run(args: &RunArgs, console: &mut Console<'_>) -> Result<(), CliError> {
    args.project(console)?.unwrap_or_default().list(console)
}

pub(super) async fn run(mut args: RunArgs, client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    let program = args
        .lease
        .command
        .first()
        .and_then(|program| program.rsplit('/').next());
    args.lease.job.mpi |= matches!(program, Some("mpirun" | "mpiexec"));
    warn_of_directives(&args.lease.command, console);
    // Before the prompt, so that an oversized directory is rejected at once.
    let project = args.project(console)?.inspect(|project| project.warn(console));
    if let Some(workspace) = args
        .from
        .as_ref()
        .filter(|_| !(args.upload || args.no_upload || args.lease.job.quiet))
    {
        console.note(&format!(
            "Using the files of workspace {workspace}; the current directory is not uploaded without --upload"
        ));
    }
    args.lease.job.workspace = args.from;
    if let Some(volume) = args
        .lease
        .job
        .covering_volume()
        .filter(|_| project.is_some() && !args.lease.job.quiet)
    {
        console.note(&format!(
            "warning: {volume} at /workspace hides the uploaded files; mount it elsewhere, or pass --no-upload"
        ));
    }
    let run = Run {
        project,
        quiet: args.lease.job.quiet,
    };
    lease::submit(args.lease, Some(run), client, console)
        .await
        .map(|(_, code)| code)
}

/// Looks at the program, and at its first argument in case it is a shell.
fn warn_of_directives(command: &[String], console: &mut Console<'_>) {
    let has_directives = |path: &&String| {
        let (mut head, file) = (
            Vec::new(),
            Some(path).filter(|path| std::path::Path::new(path).is_file()),
        );
        let read = file.and_then(|path| {
            std::fs::File::open(path)
                .ok()?
                .take(HEADER_BYTES_MAX)
                .read_to_end(&mut head)
                .ok()
        });
        read.is_some() && holdfast_slurm::script::has_directives(&head)
    };
    if let Some(script) = command
        .iter()
        .filter(|word| !word.starts_with('-'))
        .take(2)
        .find(has_directives)
    {
        console.note(&format!(
            "warning: `holdfast run` ignores the #SBATCH lines of {script}; `holdfast slurm sbatch` reads them"
        ));
    }
}

/// Adds the options of a job file to the command line, so that one parser checks both. Other commands pass unchanged.
pub(super) fn expand_file(root: Command, mut arguments: Vec<OsString>) -> Result<Vec<OsString>, CliError> {
    if !arguments
        .iter()
        .any(|word| word == "run" || word == "service" || word == "services")
    {
        return Ok(arguments);
    }
    let optional = |command: Command| command.mut_args(|arg| arg.required(false));
    let root = root
        .mut_subcommand("run", optional)
        .mut_subcommand("service", |service| {
            service
                .mut_subcommand("create", optional)
                .mut_subcommand("update", optional)
        });
    let matches = root.clone().try_get_matches_from(&arguments).ok();
    let found = matches.as_ref().and_then(|matches| match matches.subcommand()? {
        ("run", given) => Some((given, root.find_subcommand("run")?)),
        ("service", service) => {
            let (name, given) = service
                .subcommand()
                .filter(|(name, _)| matches!(*name, "create" | "update"))?;
            Some((given, root.find_subcommand("service")?.find_subcommand(name)?))
        }
        _ => None,
    });
    let Some((given, run)) = found else {
        return Ok(arguments);
    };
    let is_service = run.get_name() != "run";
    let Some(file) = given.get_one::<PathBuf>("file") else {
        return Ok(complete_dry_run(given, arguments));
    };
    let invalid = |error: document::Error| CliError::Usage(format!("{}: {error}", file.display()));
    let source = text::read(file)?;
    let table = sweep::parse(&source).map_err(|error| invalid(document::Error::of_toml(&source, &error)))?;
    let (mut options, mut devices, mut command) = (Vec::new(), Vec::new(), Vec::new());
    for (key, value) in table.get_ref() {
        let at = |what: String| {
            let mut error = document::Error::at(&source, key.span().start, what);
            error.key = Some(key.get_ref().to_string());
            invalid(error)
        };
        let arg = find(run, key.get_ref());
        let help = if is_service { "service create" } else { "run" };
        let arg = arg.ok_or_else(|| at(format!("unknown key `{}`; see `holdfast {help} --help`", key.get_ref())))?;
        let words = words(run, arg, &source, value, given).map_err(at)?;
        let list = match arg {
            _ if arg.is_last_set() => &mut command,
            _ if is_service && arg.is_positional() => &mut devices,
            _ => &mut options,
        };
        list.extend(words.into_iter().map(OsString::from));
    }
    // The file's repeatable options come first, so that the command line's override them.
    let after_run = arguments
        .iter()
        .skip(1)
        .position(|word| word == run.get_name())
        .map_or(arguments.len(), |at| at + 2);
    arguments.splice(after_run..after_run, options);
    // A service's GPUs follow its name.
    let end = arguments
        .iter()
        .position(|word| word == "--")
        .unwrap_or(arguments.len());
    arguments.splice(end..end, devices);
    if !command.is_empty() {
        arguments.pop_if(|last| last == "--");
        arguments.extend([OsString::from("--")].into_iter().chain(command));
    }
    Ok(arguments)
}

/// Fills in the required arguments that `run --dry-run` does not use.
fn complete_dry_run(given: &ArgMatches, mut arguments: Vec<OsString>) -> Vec<OsString> {
    if let Ok(Some(true)) = given.try_get_one::<bool>("dry_run")
        && let Some(at) = arguments.iter().position(|word| word == "--dry-run")
    {
        for (id, word) in [("devices", "none"), ("length", "--for=1h")] {
            if !given.contains_id(id) {
                arguments.insert(at + 1, word.into());
            }
        }
    }
    arguments
}

/// Finds a flag by a key in any case, with dashes or underscores, singular or plural.
fn find<'a>(run: &'a Command, key: &str) -> Option<&'a Arg> {
    let key = key.to_lowercase().replace('_', "-");
    let key = match &*key {
        "gpus" | "gpu" => "devices",
        "duration" => "for",
        "environment" => "env",
        key => key,
    };
    let named = |name: &str| {
        let is = |arg: &&Arg| {
            arg.get_long().unwrap_or(arg.get_id().as_str()) == name
                || arg.get_all_aliases().is_some_and(|all| all.contains(&name))
        };
        run.get_arguments()
            .find(is)
            .filter(|arg| arg.get_id() != "file" && arg.get_id() != "service")
    };
    named(key).or_else(|| named(key.strip_suffix('s')?))
}

/// The command-line words for one key.
fn words(
    run: &Command,
    arg: &Arg,
    source: &str,
    value: &Spanned<Value<'_>>,
    given: &ArgMatches,
) -> Result<Vec<String>, String> {
    let repeats = matches!(arg.get_action(), ArgAction::Append);
    if (!repeats || arg.is_last_set()) && given.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine) {
        return Ok(Vec::new());
    }
    let chooses_gpus = ["devices", "no_gpu"];
    let is_on_command_line = |id: &&str| given.value_source(id) == Some(ValueSource::CommandLine);
    if chooses_gpus.contains(&arg.get_id().as_str()) && chooses_gpus.iter().any(is_on_command_line) {
        return Ok(Vec::new());
    }
    let flag = arg.get_long().map(|long| format!("--{long}"));
    let values = match value.get_ref() {
        _ if arg.get_id() == "array" => vec![sweep::array(source, value)],
        _ if arg.get_id() == "matrix" => sweep::matrix(source, value, given)?,
        Value::Boolean(on) if !arg.get_action().takes_values() => return Ok(Vec::from_iter(flag.filter(|_| *on))),
        _ if !arg.get_action().takes_values() => return Err("expected true or false".to_owned()),
        Value::String(script) if arg.is_last_set() => vec!["sh".to_owned(), "-c".to_owned(), script.to_string()],
        Value::Array(items) if repeats => items
            .iter()
            .map(|item| scalar(item.get_ref()))
            .collect::<Result<_, _>>()?,
        Value::Table(pairs) if repeats && !arg.is_last_set() => pairs
            .iter()
            .map(|(name, value)| Ok(format!("{}={}", name.get_ref(), scalar(value.get_ref())?)))
            .collect::<Result<_, String>>()?,
        single => vec![scalar(single)?],
    };
    let program = match value.get_ref() {
        Value::String(_) => values.last(),
        _ => values.first(),
    };
    if arg.is_last_set() && program.is_some_and(|program| program.trim().is_empty()) {
        return Err("the command is empty".to_owned());
    }
    let words: Vec<_> = values
        .iter()
        .map(|value| {
            flag.as_ref()
                .map_or_else(|| value.clone(), |flag| format!("{flag}={value}"))
        })
        .collect();
    // Checked here too, so that the error names the file and the key.
    let single_option_line = ["run".to_owned()]
        .into_iter()
        .chain((run.get_name() != "run").then(|| "name".to_owned()))
        .chain(arg.is_last_set().then(|| "--".to_owned()))
        .chain(words.clone());
    match run.clone().try_get_matches_from(single_option_line) {
        Ok(_) => Ok(words),
        Err(error) => Err(error
            .to_string()
            .lines()
            .next()
            .unwrap_or_default()
            .trim_start_matches("error: ")
            .to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(file: &str, typed: &str) -> Result<String, String> {
        let job = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&job, file).unwrap();
        let name = job.path().display().to_string();
        let arguments = format!("holdfast --json run -f {name} {typed}")
            .split_whitespace()
            .map(OsString::from)
            .collect();
        let words = expand_file(crate::command::grammar::parser(), arguments).map_err(|error| error.to_string())?;
        crate::command::grammar::parser().try_get_matches_from(&words).unwrap();
        Ok(words[3..]
            .join("|".as_ref())
            .to_string_lossy()
            .replace(&format!("-f|{name}|"), ""))
    }

    #[test]
    fn the_command_line_overrides_the_job_file() {
        let file = "gpus = '8xh100'\nfor = '2h'\nSecrets = ['A', 'B']\ncheckpoints = true\nrdma = false\ncommand = 'a && b'\n[env]\nLR = 0.10";
        assert_eq!(
            expanded(file, "").unwrap(),
            "--secret=A|--secret=B|--checkpoints|--env=LR=0.10|--for=2h|8xh100|--|sh|-c|a && b"
        );
        assert_eq!(
            expanded(file, "1xt4 --for 5m -e LR=1 -- ls").unwrap(),
            "--secret=A|--secret=B|--checkpoints|--env=LR=0.10|1xt4|--for|5m|-e|LR=1|--|ls"
        );
    }

    #[test]
    fn gpus_and_no_gpu_on_the_command_line_each_override_the_other_in_a_job_file() {
        for (file, typed, words) in [
            ("no_gpu = true", "", "--no-gpu"),
            ("no_gpu = true", "1xt4", "1xt4"),
            ("gpus = '1xt4'", "--no-gpu", "--no-gpu"),
        ] {
            let found = expanded(file, &format!("{typed} --for 5m -- ls")).unwrap();
            assert_eq!(found, format!("{words}|--for|5m|--|ls"));
        }
    }

    #[test]
    fn job_file_errors_name_the_line_or_key() {
        for (file, error) in [
            ("gpus = '1xt4'\nfor = 2h", "line 2: `for`: "),
            ("imgae = 'pytorch'", "line 1: unknown key `imgae`"),
            (
                "\u{feff}gpus = 'H100:8'\rfor = 'soon'",
                "line 2: `for`: invalid value 'soon'",
            ),
            ("command = ''", "`command`: the command is empty"),
            ("command = ' '", "`command`: the command is empty"),
            ("command = ['', 'a']", "`command`: the command is empty"),
            ("checkpoints = 'yes'", "`checkpoints`: expected true or false"),
            ("image = ['a', 'b']", "`image`: expected a single value"),
        ] {
            let message = expanded(file, "").unwrap_err();
            assert!(message.contains(error), "{message}");
        }
    }
}
