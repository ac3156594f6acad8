//! The default plan, which a request asks for by leaving `plan` out.

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use serde::Serialize;
use serde_json::{Value, json};

/// Whether `--plan` was given. The parsed plan alone cannot tell, because it has a default.
#[derive(Debug, Clone, Copy, Default)]
#[doc(hidden)]
pub struct PlanChoice {
    pub(in crate::command) is_named: bool,
}

impl PlanChoice {
    pub(in crate::command) fn new(is_named: bool) -> Self {
        Self { is_named }
    }

    /// Returns the JSON of a lease request, or of a service with its `instance`.
    pub(in crate::command) fn body(self, request: &impl Serialize) -> Value {
        let mut body = json!(request);
        let lease = if body["instance"].is_object() {
            &mut body["instance"]
        } else {
            &mut body
        };
        if let Some(fields) = lease
            .as_object_mut()
            .filter(|fields| !self.is_named && fields.get("plan") == Some(&json!("on-demand")))
        {
            fields.remove("plan");
        }
        body
    }
}

impl FromArgMatches for PlanChoice {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_given = |id: &clap::Id| id == "plan" && matches.value_source("plan") == Some(ValueSource::CommandLine);
        Ok(Self::new(matches.ids().any(is_given)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}

impl Args for PlanChoice {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}
