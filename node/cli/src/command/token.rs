//! `holdfast token`: creates, lists and revokes tokens.

use clap::{Args, Subcommand, ValueEnum};
use holdfast_base::duration;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::token::{TokenList, TokenMade, TokenOrder, TokenRequest};
use holdfast_client::{Client, ClientError};
use holdfast_proto::id::{Name, TokenId};
use holdfast_proto::limits::JOIN_TOKEN_USES_MAX;
use holdfast_proto::node::NodeRole;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::Role;
use holdfast_proto::time::Span;
use reqwest::Method;

use super::error::CliError;
use super::render;
use super::terminal::Console;

/// Printed with a join command, to suggest the flags that depend on the joining machine.
pub const JOIN_HINT: &str =
    "add --zone NAME in another failure domain, and --simulate 8xh100 on a machine without GPUs";

/// Subcommands of `holdfast token`.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a join token (default), or an access token with --role operator, tenant, subscriber, read-only or metrics.
    ///
    /// Prints only the token, or for a join token the join command, on standard output. A tenant can create tenant, read-only
    /// and subscriber tokens for itself.
    Create(CreateArgs),
    /// List tokens; a tenant sees those created by its token or by the same user.
    List,
    /// Revoke a token.
    Revoke {
        /// Token ID, from `holdfast token list`.
        token: TokenId,
    },
}

/// Arguments of `holdfast token create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Role: replica, worker or witness for a join token; operator, tenant, subscriber, read-only or metrics for an access token.
    #[arg(long, value_enum, default_value = "replica")]
    pub role: TokenRole,
    /// Tenant to scope the token to [default: a tenant's own].
    #[arg(long)]
    pub tenant: Option<Name>,
    /// Project for leases created with the token.
    #[arg(long)]
    pub project: Option<Name>,
    /// Description (access tokens only).
    #[arg(long, short = 'm', default_value = "")]
    pub note: String,
    /// Lifetime, such as 30m [default: 15m for join tokens, 24h with --uses, the longest allowed for access tokens].
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse)]
    pub life: Option<Span>,
    /// Number of machines that a join token admits; allows a lifetime of up to 90d [default: 1].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(JOIN_TOKEN_USES_MAX)))]
    pub uses: Option<u32>,
}

/// The role of a join token or an access token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TokenRole {
    /// Node with devices that is eligible to vote.
    Replica,
    /// Non-voting node with devices.
    Worker,
    /// Voting node without devices.
    Witness,
    /// Full access.
    Operator,
    /// Lease and read access for one tenant.
    Tenant,
    /// Event stream access.
    Subscriber,
    /// Read-only access.
    ReadOnly,
    /// Access to /metrics only, for Prometheus.
    Metrics,
    /// A member's own access, for their scripts.
    Member,
}

impl CreateArgs {
    fn into_request(self) -> Result<TokenOrder, CliError> {
        let life_ms = self.life.map(|life| life.0);
        let access = |role| match role {
            TokenRole::Operator => Some(Role::Operator),
            TokenRole::Tenant => Some(Role::Tenant),
            TokenRole::Subscriber => Some(Role::Subscriber),
            TokenRole::ReadOnly => Some(Role::ReadOnly),
            TokenRole::Member => Some(Role::Member),
            TokenRole::Metrics => Some(Role::Metrics),
            _ => None,
        };
        if let Some(role) = access(self.role) {
            if self.uses.is_some() {
                return Err(CliError::Usage("--uses applies only to join tokens".to_owned()));
            }
            return Ok(TokenOrder::Access {
                role,
                tenant: self.tenant,
                project: self.project,
                note: self.note,
                life_ms,
            });
        }
        let role = match self.role {
            TokenRole::Worker => NodeRole::Worker,
            TokenRole::Witness => NodeRole::Witness,
            _ => NodeRole::Replica,
        };
        if self.tenant.is_some() || self.project.is_some() {
            return Err(CliError::Usage("a join token cannot belong to a tenant".to_owned()));
        }
        if !self.note.is_empty() {
            return Err(CliError::Usage(
                "a join token cannot have a note; name the node with `holdfast join \
                 --name`, or use `holdfast event create`"
                    .to_owned(),
            ));
        }
        Ok(TokenOrder::Join { role, life_ms })
    }
}

async fn create(args: CreateArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let (uses, order) = (args.uses, args.into_request()?);
    let request = TokenRequest { order, uses };
    let created: TokenMade = match client.command(Method::POST, "/v1/tokens", &request).await {
        // Only the node knows whether the caller is a tenant, whose tokens need no --tenant.
        Err(ClientError::Refused { problem }) if matches!(&problem.rejection, Some(Rejection::OutOfRange { field, given, .. }) if field == "tenant" && given == "absent") =>
        {
            return Err(CliError::Usage("a tenant token requires --tenant".to_owned()));
        }
        created => created?.body,
    };
    console.show(&created, |_, created| {
        created.join_line.as_ref().unwrap_or(&created.token).clone()
    })?;
    let until = created.expires_ms.map_or("until revoked".to_owned(), |at| {
        format!("until {}", render::timestamp(at, &console.zone))
    });
    console.note(&match (&created.join_line, uses) {
        (None, _) => format!("# token {}, valid {until}; it is not shown again", created.id),
        (_, None | Some(1)) => format!("# admits one machine, valid {until}; {JOIN_HINT}"),
        (_, Some(uses)) => format!("# admits {uses} machines, valid {until}; {JOIN_HINT}"),
    });
    // It holds the secret, which must not reach the log of a script that captures only standard output.
    if let Some(invitation) = created.invitation.as_ref().filter(|_| console.is_terminal) {
        note_install(client, console).await;
        console.note("# to sign in with it, run `holdfast login` and paste this invitation:");
        console.note(&format!("# {invitation}"));
    }
    Ok(())
}

/// Prints the command that installs the client, to send with an invitation, if the operator has published one.
pub(super) async fn note_install(client: &Client, console: &mut Console<'_>) {
    // The token is not shown again, so a failure here must not fail the command.
    if let Ok(page) = client.get::<serde_json::Value>("/v1/public").await
        && let Some(command) = page.body["client"]["pip_command"].as_str()
    {
        console.note(&format!("# to install the client: {}", render::plain(command)));
    }
}

/// Runs a `holdfast token` subcommand.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn token(command: TokenCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    match command {
        TokenCommand::Create(args) => create(args, client, console).await,
        TokenCommand::List => {
            let list: TokenList = client.get("/v1/tokens").await?.body;
            console.show(&list, |console, list| {
                let has_owners = (list.tokens.iter()).any(|token| token.person.is_some() || token.parent.is_some());
                let mut head = vec!["token", "kind", "role", "tenant", "state", "expires", "note"];
                if has_owners {
                    head.extend(["person", "parent"]);
                }
                let rows = list.tokens.iter().map(|token| {
                    let mut row = vec![
                        token.id.to_string(),
                        token.kind.clone(),
                        token.role.clone(),
                        token.tenant.as_ref().map(ToString::to_string).unwrap_or_default(),
                        match token.uses_left {
                            Some(left) if token.state == "valid" => format!("valid, {left} left"),
                            _ => token.state.clone(),
                        },
                        token
                            .expires_ms
                            .map(|at| render::timestamp(at, &console.zone))
                            .unwrap_or_default(),
                        token.note.clone(),
                    ];
                    if has_owners {
                        row.push(token.person.clone().or(token.owner.clone()).unwrap_or_default());
                        row.push(token.parent.map(|parent| parent.to_string()).unwrap_or_default());
                    }
                    row
                });
                render::table(console.width, &head, rows)
            })
        }
        TokenCommand::Revoke { token } => {
            let revoked = client
                .command::<Applied>(Method::DELETE, &format!("/v1/tokens/{token}"), &serde_json::json!({}))
                .await;
            match revoked {
                Ok(done) => console.show(&done.body, |_, _| format!("token {token} revoked")),
                // Revocation is idempotent. `index` is the log index at which the command was rejected; the `Applied`
                // result needs one.
                Err(ClientError::Refused { problem })
                    if problem.rejection == Some(Rejection::TokenRevoked { token }) && problem.index.is_some() =>
                {
                    let index = problem.index.unwrap_or_default();
                    console.show(&Applied { index }, |_, _| {
                        format!("token {token} was already revoked; nothing changed")
                    })
                }
                Err(error) => Err(error.into()),
            }
        }
    }
}

released_names!(cli::token);
