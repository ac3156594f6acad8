//! `holdfast recipe`: the built-in job files, and their use as defaults for other commands.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use holdfast_client::recipe::{self, FILES};
use holdfast_client::wire::recipe::{RecipeList, RecipeOptions};
use holdfast_proto::job::Output;
use serde_json::json;

use super::error::CliError;
use super::lease::LeaseArgs;
use super::render;
use super::terminal::Console;

/// Subcommands of `holdfast recipe`.
#[derive(Debug, Subcommand)]
pub enum RecipeCommand {
    /// List the recipes.
    #[command(alias = "ls")]
    List,
    /// Print a recipe's job file, or another of its files.
    Show {
        /// Recipe or file name, such as `lammps` or `lammps.in`.
        name: String,
    },
    /// Write a recipe's files into a directory, to change and run them.
    #[command(alias = "cp")]
    Copy {
        /// Recipe name, such as `lammps`.
        name: String,
        /// Destination directory; existing files are never replaced.
        #[arg(default_value = ".")]
        directory: PathBuf,
    },
}

/// Returns a recipe's files, with the job file last, or the single file called `name`.
fn files(name: &str) -> Result<Vec<(&'static str, &'static str)>, CliError> {
    let wanted = name.to_lowercase().replace('-', "_");
    let named = FILES
        .iter()
        .filter(|(file, _)| *file == wanted || file.split('.').next() == Some(&wanted));
    match named.copied().collect::<Vec<_>>() {
        none if none.is_empty() => Err(CliError::Usage(format!(
            "unknown recipe `{name}`; see `holdfast recipe list`"
        ))),
        found => Ok(found),
    }
}

pub(super) fn recipe(command: Option<RecipeCommand>, console: &mut Console<'_>) -> Result<(), CliError> {
    match command.unwrap_or(RecipeCommand::List) {
        RecipeCommand::List => console.show(&RecipeList { recipes: recipe::all() }, |console, list| {
            let rows = list
                .recipes
                .iter()
                .map(|one| vec![one.name.clone(), one.summary.clone()]);
            render::table(console.width, &["RECIPE", "SUMMARY"], rows)
        }),
        RecipeCommand::Show { name } => {
            let (file, text) = files(&name)?.pop().unwrap_or_default();
            console.show(&json!({ "file": file, "text": text }), |_, _| text.to_owned())
        }
        RecipeCommand::Copy { name, directory } => {
            let paths = copy(&name, &directory)?;
            if let Some(job) = recipe::all()
                .iter()
                .find(|one| paths.iter().any(|path| path.ends_with(format!("{}.toml", one.name))))
            {
                let command = if job.options.health.is_some() {
                    "service create chat"
                } else {
                    "run"
                };
                console.note(&format!(
                    "in that directory, start it with `holdfast {command} -f {}.toml`",
                    job.name
                ));
            }
            console.show(&json!({ "files": paths }), |_, _| {
                paths.iter().map(|path| format!("{}\n", path.display())).collect()
            })
        }
    }
}

/// Writes a recipe's files into `directory` and returns their paths.
pub(super) fn copy(name: &str, directory: &Path) -> Result<Vec<PathBuf>, CliError> {
    let files = files(name)?;
    if let Some(taken) = files
        .iter()
        .map(|(file, _)| directory.join(file))
        .find(|path| path.exists())
    {
        return Err(CliError::Usage(format!(
            "{} exists; name another directory",
            taken.display()
        )));
    }
    std::fs::create_dir_all(directory).map_err(CliError::at(directory))?;
    let write = |(file, text): (&str, &str)| {
        let path = directory.join(file);
        let written = std::fs::File::create_new(&path).and_then(|mut file| file.write_all(text.as_bytes()));
        written.map_err(CliError::at(&path)).map(|()| path)
    };
    files.into_iter().map(write).collect()
}

/// Applies a recipe's command to a lease, and uses the recipe's other options as defaults. The user's variables
/// override `settings`.
pub(super) fn apply(
    name: &str,
    settings: Vec<(&str, String)>,
    is_simulated: bool,
    lease: &mut LeaseArgs,
) -> RecipeOptions {
    let found = recipe::all().into_iter().find(|one| one.name == name);
    let options = found.expect("commands name built-in recipes").options;
    lease.command = ["sh", "-c", &options.command, name].map(str::to_owned).into();
    let settings = settings.into_iter().map(|(name, value)| (name.to_owned(), value));
    lease.env.splice(..0, options.env.clone().into_iter().chain(settings));
    // A CUDA image is gigabytes that simulated GPUs cannot use.
    let image = lease
        .job
        .image
        .take()
        .or(options.image.clone().filter(|_| !is_simulated));
    lease.job.image = image.filter(|image| image != "none");
    lease.checkpoint_dir = options.checkpoint_dir.clone();
    let outputs = options.output.iter().map(|path| super::job::OutputArg {
        output: Output {
            path: path.clone(),
            url: None,
        },
        in_workspace: false,
    });
    lease.job.output.extend(outputs);
    options
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::command::{grammar, run};

    #[test]
    fn every_recipe_is_a_job_file_that_its_command_accepts() {
        for one in recipe::all() {
            let directory = tempfile::tempdir().unwrap();
            let file = copy(&one.name, directory.path()).unwrap().pop().unwrap();
            assert!(copy(&one.name, directory.path()).is_err());
            let command = if one.options.health.is_some() {
                "service create chat"
            } else {
                "run"
            };
            let line = format!("holdfast {command} -f {}", file.display());
            let words = run::expand_file(grammar::parser(), line.split(' ').map(Into::into).collect()).unwrap();
            assert_eq!(words.last().unwrap(), &*one.options.command);
            grammar::parser().try_get_matches_from(words).unwrap();
        }
    }
}
