//! `holdfast login` and `holdfast logout`: store and remove a context's token.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use holdfast_base::bearer::BearerToken;
use holdfast_client::credentials::context::Contexts;
use holdfast_client::credentials::{Credentials, CredentialsError, Overrides};
use holdfast_client::invitation::{FetchError, Invitation, ParseError};
use holdfast_client::wire::session::{DevicePoll, DeviceSignIn, DeviceStatus, Session, SignInMethods, SignedOut};
use holdfast_client::{Client, ClientError, segment};
use holdfast_proto::id::Name;
use reqwest::Method;
use serde_json::json;

use super::error::CliError;
use super::terminal::Console;
use super::{context, render, secret};

/// Increase of the poll interval after `slow_down`, from RFC 8628.
const SLOW_DOWN_MS: u64 = 5_000;
/// Timeout for an unreachable cluster. It is short because the command is interactive.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `holdfast login`.
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Invitation (hfi.…). Omit it, or pass -, to read it from standard input and keep it out of the shell's history.
    invitation: Vec<String>,
    /// Use single sign-on; without an invitation, sign in to the cluster saved in the context.
    #[arg(long)]
    sso: bool,
    /// Tenant to sign in to with single sign-on; also accepts a pending invitation from that tenant [default: your
    /// group's tenant, or the last one used].
    #[arg(long)]
    tenant: Option<Name>,
    /// Overwrite the context even if it holds another cluster's or an operator's credentials.
    #[arg(long)]
    force: bool,
    /// Print the cluster's invitation for single sign-on, which holds no token, and exit.
    #[arg(long, conflicts_with_all = ["invitation", "sso", "tenant", "force"])]
    print_invitation: bool,
}

/// Arguments of `holdfast logout`.
#[derive(Debug, Args)]
pub struct LogoutArgs {
    /// Remove the token even if it is an operator's or the cluster is unreachable.
    #[arg(long)]
    force: bool,
}

fn block_on(work: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(CliError::Io)?.block_on(work)
}

/// Signs in. A context that `--context` names becomes the current one.
pub(super) fn login(args: &LoginArgs, context_name: Option<&str>, console: &mut Console<'_>) -> Result<(), CliError> {
    if args.print_invitation {
        return context::with_context(context_name, console, |console| block_on(print_invitation(console)));
    }
    let contexts = Contexts::locate(console.env)?;
    let name = context_name.map_or_else(|| contexts.selected(console.env), |name| Ok(name.to_owned()))?;
    let mut credentials = match (args.sso || args.tenant.is_some()) && args.invitation.is_empty() {
        true => context::with_context(context_name, console, |console| console.credentials())?,
        false => accept(read_invitation(&args.invitation, console)?, console)?,
    };
    credentials
        .bearer
        .take_if(|_| args.sso || (args.tenant.is_some() && args.invitation.is_empty()));
    block_on(async {
        let path = contexts.path(&name);
        if !args.force {
            check_replaceable(&name, &path, &credentials, console).await?;
        }
        if credentials.bearer.is_none() {
            let client = connect(&credentials, console)?;
            credentials.bearer = Some(device_flow(&client, args.tenant.as_ref(), console).await?);
        }
        let session = session(&credentials, console).await??;
        // The tenant can differ: an invitation's token is bound to its own tenant, and older nodes ignore `--tenant`.
        if let Some(tenant) = args.tenant.as_ref().filter(|_| args.tenant != session.tenant) {
            return Err(CliError::Usage(format!(
                "the token is not for tenant {tenant}; nothing was saved"
            )));
        }
        credentials.write(&path)?;
        context_name.map(|name| contexts.select(name)).transpose()?;
        context::warn_of_overrides(&name, console);
        let result = json!({ "context": name, "cluster": credentials.cluster, "session": session });
        console.show(&result, |console, _| {
            let who = session.user.as_ref().or(session.person.as_ref());
            let who = who.cloned().unwrap_or_else(|| session.token.to_string());
            let tenant = session.tenant.as_ref().map(|tenant| format!(", tenant {tenant}"));
            let until = session
                .expires_ms
                .map(|at| format!(" until {}", render::timestamp(at, &console.zone)));
            let (role, tenant, until) = (&session.role, tenant.unwrap_or_default(), until.unwrap_or_default());
            render::plain(&format!(
                "signed in as {who} (role {role}{tenant}){until}; saved as context {name}"
            ))
        })
    })
}

/// Signs out, and keeps the cluster's address and CA for the next sign-in.
pub(super) fn logout(args: &LogoutArgs, console: &mut Console<'_>) -> Result<(), CliError> {
    let path = Credentials::path(console.env)?;
    let Some(mut credentials) = Credentials::read(&path)?.filter(|stored| stored.bearer.is_some()) else {
        return console.show(&SignedOut { revoked: false }, |_, _| {
            "not signed in; nothing changed".to_owned()
        });
    };
    block_on(async {
        let overrides = Overrides {
            address: console.address.clone(),
            ..Overrides::default()
        };
        let target = Credentials::find(&path, &overrides)?;
        let revoked = match session(&target, console).await? {
            Ok(session) if is_irreplaceable(&session) && !args.force => {
                let cause = "this operator token may be the only copy; pass --force to remove it anyway";
                return Err(CliError::Usage(cause.to_owned()));
            }
            Ok(session) if session.sso => {
                let client = connect(&target, console)?;
                let ended = client
                    .command::<SignedOut>(Method::DELETE, "/v1/session", &json!({}))
                    .await;
                ended.map(|_| true)
            }
            Err(error) if !is_token_invalid(&error) => Err(error),
            _ => Ok(false),
        };
        if revoked.is_err() && !args.force {
            console.note("pass --force to remove the token without revoking it");
        }
        let revoked = revoked.or_else(|error| if args.force { Ok(false) } else { Err(error) })?;
        credentials.bearer = None;
        credentials.write(&path)?;
        console.show(&SignedOut { revoked }, |_, _| match revoked {
            true => "signed out; the token was revoked".to_owned(),
            false => "signed out; the token was removed from this machine, but not revoked".to_owned(),
        })
    })
}

async fn print_invitation(console: &mut Console<'_>) -> Result<(), CliError> {
    let methods: SignInMethods = console.client()?.get("/v1/sign-in").await?.body;
    let absent =
        "single sign-on is not configured; add [oidc] to holdfast.toml, or invite with `holdfast token create`";
    let oidc = methods.oidc.ok_or_else(|| CliError::Usage(absent.to_owned()))?;
    console.show(&oidc, |_, oidc| render::plain(&oidc.invitation))
}

fn read_invitation(words: &[String], console: &mut Console<'_>) -> Result<Invitation, CliError> {
    // A shell splits a wrapped line into several words.
    let mut text = words.concat();
    if text.is_empty() || text == "-" {
        text = secret::read_value("invitation", console)?;
        while console.is_terminal && matches!(text.parse::<Invitation>(), Err(ParseError::Incomplete)) {
            let Ok(rest) = secret::read_value("rest of the invitation", console) else {
                break;
            };
            text += &rest;
        }
    }
    text.parse()
        .map_err(|error: ParseError| CliError::Usage(error.to_string()))
}

fn accept(mut invitation: Invitation, console: &Console<'_>) -> Result<Credentials, CliError> {
    if let Some(addresses) = &console.address {
        invitation.addresses = addresses.split(',').map(|address| address.trim().to_owned()).collect();
    }
    invitation.fetch_credentials().map_err(|error| {
        let addresses = invitation.addresses.clone();
        CliError::Client(match error {
            FetchError::Mismatch(address) => ClientError::Garbled {
                address,
                reason: "its CA does not match the invitation's fingerprint; the token was not sent".to_owned(),
            },
            _ => ClientError::Unreachable {
                addresses,
                source: None,
            },
        })
    })
}

fn connect(credentials: &Credentials, console: &Console<'_>) -> Result<Client, CliError> {
    let (addresses, bearer) = (credentials.addresses.clone(), credentials.bearer.as_ref());
    let client = Client::new(
        addresses,
        credentials.tls()?,
        bearer,
        console.clock.clone(),
        console.entropy.clone(),
    )?;
    Ok(client.with_timeout(RETRY_TIMEOUT))
}

/// Fetches the token's session. The outer error comes from client setup, the inner one from the request.
async fn session(credentials: &Credentials, console: &Console<'_>) -> Result<Result<Session, ClientError>, CliError> {
    let response = connect(credentials, console)?.get("/v1/session").await;
    Ok(response.map(|response| response.body))
}

/// An operator token may be impossible to reissue, whereas single sign-on can be repeated.
fn is_irreplaceable(session: &Session) -> bool {
    session.role == "operator" && !session.sso
}

/// Whether the token is expired or revoked. An unknown token does not count: a node without a quorum may not have
/// replicated it yet.
fn is_token_invalid(error: &ClientError) -> bool {
    let code = error.problem().map(|problem| problem.code.as_str());
    matches!(code, Some("token-expired" | "token-revoked"))
}

async fn check_replaceable(name: &str, path: &Path, new: &Credentials, console: &Console<'_>) -> Result<(), CliError> {
    let Some(mut old) = Credentials::read(path)? else {
        return Ok(());
    };
    let id = |credentials: &Credentials| credentials.bearer.as_ref().map(|bearer| bearer.id);
    let contents = if old.cluster != new.cluster {
        format!("the credentials of cluster {}", old.cluster)
    } else if id(&old).is_none() || id(&old) == id(new) {
        return Ok(());
    } else {
        old.addresses.clone_from(&new.addresses);
        match session(&old, console).await? {
            Ok(session) if is_irreplaceable(&session) => "an operator token".to_owned(),
            Err(error) if error.problem().is_none() => return Err(error.into()),
            Err(error) if !is_token_invalid(&error) => "a token that cannot be checked".to_owned(),
            _ => return Ok(()),
        }
    };
    Err(CliError::Usage(format!(
        "context {name} holds {contents}; pass --context NAME to keep both, or --force to overwrite it"
    )))
}

async fn device_flow(
    client: &Client,
    tenant: Option<&Name>,
    console: &mut Console<'_>,
) -> Result<BearerToken, CliError> {
    let started: DeviceSignIn = client.query("/v1/sign-in/device", &json!({})).await?.body;
    // Print the prompt even with --json: sign-in cannot proceed until the user follows it.
    let prompt = format!(
        "To sign in, open {} and confirm the code {}",
        started.url, started.user_code
    );
    writeln!(console.err, "{}", render::plain(&prompt)).map_err(CliError::Io)?;
    let poll = DevicePoll {
        device_code: started.device_code,
    };
    let query = tenant.map(|tenant| format!("?tenant={}", segment(tenant.as_str())));
    let path = format!("/v1/sign-in/device/token{}", query.unwrap_or_default());
    let deadline_ms = console.clock.boot_ms().saturating_add(started.expires_in_ms);
    let mut interval_ms = started.interval_ms;
    loop {
        tokio::time::sleep(Duration::from_millis(interval_ms)).await;
        let status: DeviceStatus = client.query(&path, &poll).await?.body;
        if let Some(token) = status.token {
            return Ok(token.parse().map_err(CredentialsError::Token)?);
        }
        if console.clock.boot_ms() >= deadline_ms {
            console.note("the code expired before it was confirmed");
            return Err(CliError::Declined);
        }
        interval_ms += if status.slow_down { SLOW_DOWN_MS } else { 0 };
    }
}
