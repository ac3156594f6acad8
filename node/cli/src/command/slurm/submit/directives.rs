//! A script's `#HOLDFAST` lines, which take the flags of `holdfast lease create`.

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, Args, Command, FromArgMatches};
use holdfast_client::Client;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::options::LeaseOptions;
use holdfast_slurm::Error;

use crate::command::lease::LeaseArgs;
use crate::command::lease::plan::PlanChoice;
use crate::command::terminal::Console;

/// The flags for what Slurm's own options decide, or for another kind of workload.
const NOT_FOR_SCRIPTS: &str =
    "for no-gpu nodes single-node spread cpu memory name folder kind begin signal entrypoint args mpi detach";
/// Withholds the token that a job otherwise gets, as in Slurm.
const NO_SUBMIT: &str = "no-submit";

pub(super) struct Native {
    args: LeaseArgs,
    pub(super) names_grace: bool,
    allows_submit: bool,
}

impl Native {
    pub(super) fn parse(words: &[String], program: &str) -> Result<Self, Error> {
        let invalid = |text: &str| {
            Error::usage(format!(
                "#HOLDFAST: {}",
                text.lines().next().unwrap_or_default().trim_start_matches("error: ")
            ))
        };
        // The job's options replace these defaults.
        let command = LeaseArgs::augment_args(Command::new("sbatch").disable_help_flag(true).args_override_self(true))
            .mut_arg("length", |arg| arg.required(false).default_value("1m"))
            .arg(Arg::new(NO_SUBMIT).long(NO_SUBMIT).action(ArgAction::SetTrue));
        if words.iter().any(|word| word == "--") {
            return Err(invalid("the script is the command"));
        }
        let line = ["sbatch", "1xany"]
            .into_iter()
            .chain(words.iter().map(String::as_str))
            .chain(["--", program]);
        let matches = command
            .clone()
            .try_get_matches_from(line)
            .map_err(|error| invalid(&error.to_string()))?;
        let is_given = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
        let given = command
            .get_arguments()
            .filter(|arg| is_given(arg.get_id().as_str()))
            .filter_map(Arg::get_long);
        if let Some(flag) = given
            .into_iter()
            .find(|flag| NOT_FOR_SCRIPTS.split(' ').any(|other| other == *flag))
        {
            return Err(invalid(&format!(
                "--{flag} does not apply to a batch script; use #SBATCH"
            )));
        }
        let args = LeaseArgs::from_arg_matches(&matches).map_err(|error| invalid(&error.to_string()))?;
        if args.job.archive().is_some() || args.resume_from.is_some() {
            return Err(invalid("an image archive and --resume-from need `holdfast run`"));
        }
        Ok(Self {
            args,
            names_grace: is_given("grace"),
            allows_submit: !is_given(NO_SUBMIT),
        })
    }

    pub(super) fn plan(&self) -> PlanChoice {
        self.args.plan_choice
    }

    pub(super) async fn into_request(
        self,
        client: &Client,
        console: &Console<'_>,
    ) -> Result<(LeaseOrder, LeaseOptions), Error> {
        let mut extra = self.args.options(client, console).await?;
        extra.allow_submit = self.allows_submit.then_some(true);
        Ok((self.args.into_request(console)?, extra))
    }
}
