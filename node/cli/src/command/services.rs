//! `holdfast service`: creates, changes and inspects services.

mod change;
mod deploy;
mod logs;
mod model;
mod open;
mod rollout;
mod settings;
mod show;
pub(super) mod simulate;

use clap::{Args, Subcommand};
use holdfast_base::bearer::BearerToken;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::service::{KeyCreated, KeyRequest, RollbackOrder, ServiceList, ServiceUpdate, ServiceView};
use holdfast_client::{Client, segment};
use holdfast_proto::id::{Name, TokenId};
use reqwest::Method;

use self::settings::Instances;
use super::error::{CliError, code};
use super::terminal::Console;

const CREATE_HELP: &str = "\
Uploads the current directory as `holdfast run` does, and prints the service's URL. The command must serve HTTP on \
127.0.0.1:$PORT. On a terminal it waits until an instance is ready; requests that come earlier wait at the gateway.";

const UPDATE_HELP: &str = "\
An option that is left out keeps its value. A change to the instances starts a rolling update, which halts after three \
failures; scaling and limits apply at once. Without any option, a failed service tries again.";

/// Subcommands of `holdfast service`.
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Create a service.
    #[command(after_help = CREATE_HELP)]
    Create(Box<deploy::CreateArgs>),
    /// List services.
    #[command(alias = "ls")]
    List {
        /// Only this tenant's.
        #[arg(long)]
        tenant: Option<Name>,
    },
    /// Show a service's URL, instances, requests and cost.
    Show(Target),
    /// Print the logs of a service's instances, or of the last one that ended.
    Logs(logs::LogsArgs),
    /// Set the number of instances, or the range within which they are autoscaled.
    Scale {
        /// The target service.
        #[command(flatten)]
        target: Target,
        /// A number such as 3, or a range such as 0-8.
        #[arg(required_unless_present = "instances", value_name = "INSTANCES")]
        size: Option<Instances>,
        /// The same as a flag.
        #[arg(long, hide = true, conflicts_with = "size")]
        instances: Option<Instances>,
    },
    /// Change a service, with a rolling update where needed.
    #[command(after_help = UPDATE_HELP)]
    Update(Box<deploy::UpdateArgs>),
    /// Return to an earlier revision.
    Rollback {
        /// The target service.
        #[command(flatten)]
        target: Target,
        /// The revision [default: the last one that served].
        #[arg(long, value_name = "REVISION")]
        to: Option<u32>,
        /// Do not wait for the rollout, even on a terminal.
        #[arg(long, short)]
        detach: bool,
        /// Wait for the rollout, also without a terminal; exits with 66 if it fails.
        #[arg(long, conflicts_with = "detach")]
        wait: bool,
    },
    /// Delete a service; its open requests finish first.
    #[command(aliases = ["rm", "remove"])]
    Delete {
        /// The target service.
        #[command(flatten)]
        target: Target,
        /// Do not ask for confirmation on a terminal.
        #[arg(long, short)]
        yes: bool,
    },
    /// Create and revoke API keys, which may call one service and do nothing else.
    #[command(subcommand, alias = "keys")]
    Key(KeyCommand),
    /// Run the autoscaler on a request trace, beside a fixed size and the Kubernetes HPA.
    ///
    /// Needs no cluster.
    Simulate(simulate::SimulateArgs),
    /// Open a service in the browser.
    ///
    /// If it is private or the cluster has no link domain, one instance is served on 127.0.0.1.
    Open(open::OpenArgs),
}

/// The limits of a new API key.
#[derive(Debug, Args)]
pub struct KeyLimitArgs {
    /// Lifetime, such as 30d [default: until it is revoked].
    #[arg(long = "for", value_name = "DURATION", value_parser = holdfast_base::duration::parse)]
    life: Option<holdfast_proto::time::Span>,
    /// Requests per minute, through all gateways together [default: no limit].
    #[arg(long, visible_alias = "rpm", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Prompt tokens and generated tokens that it may use in all, such as 5M [default: no limit].
    #[arg(long, value_name = "N", value_parser = token_count)]
    tokens: Option<u64>,
}

/// Parses `5000000`, `5,000,000` or `5M`.
fn token_count(text: &str) -> Result<u64, &'static str> {
    let text = text.trim().replace([',', '_'], "").to_lowercase();
    let number = text.trim_end_matches(['k', 'm', 'b']);
    let factor = match &text[number.len()..] {
        "" => 1.0,
        "k" => 1e3,
        "m" => 1e6,
        "b" => 1e9,
        _ => 0.0,
    };
    let count = number
        .trim()
        .parse()
        .map_or(0.0, |number: f64| (number * factor).round());
    (1.0..1e15)
        .contains(&count)
        .then_some(count as u64)
        .ok_or("expected a number of tokens, such as 200000 or 5M")
}

/// Subcommands of `holdfast service key`.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Create a key and print it, this once.
    Create {
        /// The target service.
        #[command(flatten)]
        target: Target,
        /// Description of the key.
        #[arg(long, default_value = "")]
        note: String,
        /// Its expiry, rate and budget.
        #[command(flatten)]
        limits: KeyLimitArgs,
    },
    /// List keys with their counts of requests and model tokens.
    #[command(alias = "ls")]
    List(Target),
    /// Revoke a key and end its open requests.
    Revoke {
        /// The target service.
        #[command(flatten)]
        target: Target,
        /// The key, or its ID from `holdfast service key list`.
        #[arg(value_parser = key_id)]
        key: TokenId,
    },
}

/// The target service.
#[derive(Debug, Clone, Args)]
pub struct Target {
    /// Service name.
    service: Name,
    /// Tenant, for an operator [default: the token's, or `default`].
    #[arg(long)]
    tenant: Option<Name>,
}

impl Target {
    fn path(&self, rest: &str) -> String {
        format!(
            "/v1/services/{}{rest}{}",
            segment(self.service.as_str()),
            tenant_query(self.tenant.as_ref())
        )
    }

    async fn get(&self, client: &Client) -> Result<ServiceView, CliError> {
        Ok(client.get(&self.path("")).await?.body)
    }
}

fn key_id(text: &str) -> Result<TokenId, String> {
    let of_key = BearerToken::from_key_or_token(text).map(|key| key.id);
    of_key.or_else(|_| {
        text.parse()
            .map_err(|_| "expected an ID such as tok-f8691d9f05937297".to_owned())
    })
}

pub(super) fn tenant_query(tenant: Option<&Name>) -> String {
    tenant
        .map(|tenant| format!("?tenant={}", segment(tenant.as_str())))
        .unwrap_or_default()
}

impl ServiceCommand {
    pub(super) fn is_read(&self) -> bool {
        matches!(
            self,
            Self::List { .. } | Self::Show(_) | Self::Logs(_) | Self::Key(KeyCommand::List(_))
        )
    }
}

pub(super) async fn service(
    command: ServiceCommand,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<u8, CliError> {
    match command {
        ServiceCommand::Create(args) => return deploy::create(*args, client, console).await,
        ServiceCommand::Update(args) => return deploy::update(*args, client, console).await,
        ServiceCommand::Rollback {
            target,
            to,
            detach,
            wait,
        } => {
            client
                .command::<Applied>(Method::POST, &target.path("/rollback"), &RollbackOrder { revision: to })
                .await?;
            let detach = detach || !(wait || console.is_terminal);
            return rollout::follow(&target, detach, client, console).await;
        }
        ServiceCommand::List { tenant } => {
            let list: ServiceList = client
                .get(&format!("/v1/services{}", tenant_query(tenant.as_ref())))
                .await?
                .body;
            console.show(&list, show::list)?;
        }
        ServiceCommand::Show(target) => console.show(&target.get(client).await?, show::service)?,
        ServiceCommand::Open(args) => open::open(&args, client, console).await?,
        ServiceCommand::Logs(args) => logs::logs(args, client, console).await?,
        ServiceCommand::Scale {
            target,
            size,
            instances,
        } => {
            let mut settings = target.get(client).await?.settings;
            size.or(instances).iter().for_each(|size| size.apply(&mut settings));
            let update = ServiceUpdate {
                instance: None,
                health: None,
                settings: Some(settings),
            };
            client
                .command::<Applied>(Method::POST, &target.path("/update"), &update)
                .await?;
            console.show(&target.get(client).await?, |_, view| {
                format!("{}: {}", view.name, show::size(view))
            })?;
        }
        ServiceCommand::Delete { target, yes } => delete(&target, yes, client, console).await?,
        ServiceCommand::Key(command) => key(command, client, console).await?,
        ServiceCommand::Simulate(args) => simulate::simulate(&args, console)?,
    }
    Ok(code::DONE)
}

async fn delete(target: &Target, yes: bool, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    if !yes
        && console.is_terminal
        && !console.confirm(&format!("delete service {} and its API keys?", target.service))?
    {
        return Err(CliError::Declined);
    }
    let done: Applied = client
        .command(Method::DELETE, &target.path(""), &serde_json::json!({}))
        .await?
        .body;
    console.show(&done, |_, _| {
        format!(
            "service {} will be deleted once its open requests have finished",
            target.service
        )
    })
}

async fn key(command: KeyCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    match command {
        KeyCommand::Create { target, note, limits } => {
            let mut request = KeyRequest::default();
            (request.note, request.life_ms) = (note, limits.life.map(|life| life.0));
            (request.requests_per_minute, request.tokens_max) = (limits.rate, limits.tokens);
            let created: KeyCreated = client
                .command(Method::POST, &target.path("/keys"), &request)
                .await?
                .body;
            console.note(&format!("API key {} created; it is not shown again", created.id));
            console.show(&created, |_, created| created.key.clone())
        }
        KeyCommand::List(target) => {
            let keys = target.get(client).await?.keys;
            console.show(&serde_json::json!({ "keys": keys }), |console, _| {
                show::keys(console, &keys)
            })
        }
        KeyCommand::Revoke { target, key } => {
            let path = target.path(&format!("/keys/{key}"));
            let done: Applied = client
                .command(Method::DELETE, &path, &serde_json::json!({}))
                .await?
                .body;
            console.show(&done, |_, _| format!("API key {key} revoked"))
        }
    }
}
