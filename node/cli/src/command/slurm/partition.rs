//! `holdfast slurm partition`: the names that scripts use for sets of GPU models.

use clap::Subcommand;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::slurm::{PartitionAlias, SlurmSite};
use holdfast_client::{Client, segment};
use holdfast_proto::id::Name;
use holdfast_slurm::request::partition::all;
use reqwest::Method;
use serde_json::json;

use super::get;
use crate::command::error::CliError;
use crate::command::terminal::Console;
use crate::command::{render, resource};

/// Subcommands of `holdfast slurm partition`.
#[derive(Debug, Subcommand)]
pub enum PartitionCommand {
    /// List the partitions, the default first.
    #[command(alias = "ls")]
    List,
    /// Create or replace an alias (operator).
    Create {
        /// The name that scripts use.
        name: Name,
        /// Its GPU models, best first [default: any].
        #[arg(value_name = "MODEL", value_delimiter = ',', value_parser = resource::model)]
        models: Vec<Name>,
    },
    /// Delete an alias (operator).
    #[command(alias = "rm")]
    Delete {
        /// Its name.
        name: Name,
    },
}

impl PartitionCommand {
    pub(super) async fn run(self, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
        let path = |name: &Name| format!("/v1/slurm/partitions/{}", segment(name.as_str()));
        match self {
            Self::List => {
                let all = all(&get::<SlurmSite>(client, "/v1/slurm").await?);
                let items = Vec::from_iter(
                    all.iter()
                        .map(|(name, models)| json!({ "name": name, "models": models })),
                );
                let rows = all.iter().map(|(name, models)| {
                    let models = Vec::from_iter(models.iter().map(Name::as_str)).join(", ");
                    vec![name.clone(), if models.is_empty() { "any".to_owned() } else { models }]
                });
                console.show(&json!({ "partitions": items }), |console, _| {
                    render::table(console.width, &["partition", "models"], rows)
                })
            }
            Self::Create { name, models } => {
                let mut alias = PartitionAlias::default();
                alias.models = models;
                let done: Applied = client.command(Method::PUT, &path(&name), &alias).await?.body;
                console.show(&done, |_, _| format!("partition {name} created"))
            }
            Self::Delete { name } => {
                let done: Applied = client.command(Method::DELETE, &path(&name), &()).await?.body;
                console.show(&done, |_, _| format!("partition {name} deleted"))
            }
        }
    }
}
