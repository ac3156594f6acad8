//! `holdfast member`: a tenant's users and their limits.

mod holdings;
mod share;

use clap::{Args, Subcommand, ValueEnum};
use holdfast_base::duration;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::member::{MemberList, MemberOrder, MemberRole, MemberTokenOrder};
use holdfast_client::wire::token::TokenMade;
use holdfast_client::{Client, segment};
use holdfast_proto::billing::display;
use holdfast_proto::customer::member::MembershipStatus;
use holdfast_proto::id::Name;
use holdfast_proto::time::Span;
use reqwest::Method;
use serde_json::json;

use super::amount;
use super::error::CliError;
use super::render::{self, plain, variant_name};
use super::show::money;
use super::terminal::Console;

const NOT_ISOLATED: &str = "warning: this tenant is trusted, so its workloads run without a sandbox and its members are not isolated from each other";

/// The commands about members and sharing.
#[derive(Debug, Subcommand)]
pub enum TeamCommand {
    /// Invite, limit and remove a tenant's members.
    #[command(subcommand, alias = "members")]
    Member(MemberCommand),
    /// Let all members use a lease, workspace, volume, image, service or secret.
    Share(share::ShareArgs),
    /// Make a shared resource private, and end colleagues' sessions in it.
    Unshare(share::ShareArgs),
}

/// Subcommands of `holdfast member`.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// List members with their GPUs, spending and limits.
    List(TenantFlag),
    /// Add a member, and print their sign-in link or invitation.
    #[command(alias = "create", alias = "add")]
    Invite(InviteArgs),
    /// Change a member's role or limits.
    Set(Change),
    /// Remove a member and revoke their tokens and keys; their workloads keep running.
    #[command(alias = "delete", alias = "rm")]
    Remove(User),
    /// Show what a member owns and costs, also after their removal.
    Resources(User),
    /// Give a member's leases, workspaces, volumes, images and services to another.
    Transfer(holdings::TransferArgs),
}

/// The tenant that a command is about.
#[derive(Debug, Args)]
pub struct TenantFlag {
    /// Tenant [default: the token's].
    #[arg(long)]
    tenant: Option<Name>,
}

impl TenantFlag {
    fn path(&self, resource: &str) -> String {
        let query = self
            .tenant
            .as_ref()
            .map(|tenant| format!("?tenant={}", segment(tenant.as_str())));
        format!("/v1/{resource}{}", query.unwrap_or_default())
    }

    async fn members(&self, client: &Client) -> Result<MemberList, CliError> {
        Ok(client.get(&self.path("members")).await?.body)
    }
}

/// One user of a tenant.
#[derive(Debug, Args)]
pub struct User {
    /// The name with which they sign in, usually an email address.
    #[arg(value_name = "USER", value_parser = user_name)]
    name: String,
    #[command(flatten)]
    of: TenantFlag,
}

impl User {
    fn path(&self, rest: &str) -> String {
        self.of.path(&format!("members/{}{rest}", segment(&self.name)))
    }
}

fn user_name(text: &str) -> Result<String, &'static str> {
    match text.trim() {
        "" | "." | ".." => Err("expected a name or an email address"),
        name => Ok(name.to_owned()),
    }
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum RoleArg {
    Member,
    #[value(alias = "administrator", alias = "tenant")]
    Admin,
}

/// Unset for no limit. The alias keeps clap from making the flag's value optional.
type Limit<T> = Option<T>;

fn is_unlimited(text: &str) -> bool {
    ["none", "unlimited"].iter().any(|word| text.eq_ignore_ascii_case(word))
}

fn gpus(text: &str) -> Result<Limit<u32>, &'static str> {
    let most = (!is_unlimited(text)).then(|| text.parse()).transpose();
    most.map_err(|_| "expected a number of GPUs, or `none`")
}

fn budget(text: &str) -> Result<Limit<u64>, String> {
    (!is_unlimited(text)).then(|| amount::money(text)).transpose()
}

/// A user's role and limits.
#[derive(Debug, Args)]
pub struct Change {
    #[command(flatten)]
    user: User,
    /// Role in the tenant; an admin manages the tenant and may use all its resources.
    #[arg(long, ignore_case = true)]
    role: Option<RoleArg>,
    /// Maximum GPUs across the member's leases, including waiting ones, or `none` for no limit.
    #[arg(long, value_name = "N", value_parser = gpus)]
    gpus: Option<Limit<u32>>,
    /// Monthly spending, in the cluster's currency, at which the member's workloads stop, or `none` for no limit.
    #[arg(long, value_name = "AMOUNT", value_parser = budget)]
    budget: Option<Limit<u64>>,
}

impl Change {
    fn to_request(&self) -> MemberOrder {
        MemberOrder {
            role: self.role.map(|role| match role {
                RoleArg::Member => MemberRole::Member,
                RoleArg::Admin => MemberRole::Admin,
            }),
            devices_max: self.gpus,
            budget_micros: self.budget,
        }
    }

    async fn apply(&self, client: &Client) -> Result<Applied, CliError> {
        Ok(client
            .command(Method::PUT, &self.user.path(""), &self.to_request())
            .await?
            .body)
    }
}

/// Arguments of `holdfast member invite`.
#[derive(Debug, Args)]
pub struct InviteArgs {
    #[command(flatten)]
    change: Change,
    /// Issue a token even if single sign-on is available.
    #[arg(long)]
    token: bool,
    /// Issue a token with this lifetime, such as 30d [default: the longest allowed].
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse)]
    life: Option<Span>,
}

impl TeamCommand {
    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::Member(MemberCommand::List(_) | MemberCommand::Resources(_)))
    }

    pub(super) async fn run(self, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
        match self {
            Self::Share(args) => share::set(args, true, client, console).await,
            Self::Unshare(args) => share::set(args, false, client, console).await,
            Self::Member(MemberCommand::List(of)) => list(&of.members(client).await?, console),
            Self::Member(MemberCommand::Invite(args)) => invite(args, client, console).await,
            Self::Member(MemberCommand::Set(change)) => set(change, client, console).await,
            Self::Member(MemberCommand::Resources(user)) => holdings::show(&user, client, console).await,
            Self::Member(MemberCommand::Transfer(args)) => holdings::transfer(args, client, console).await,
            Self::Member(MemberCommand::Remove(user)) => {
                let done: Applied = client.command(Method::DELETE, &user.path(""), &json!({})).await?.body;
                console.show(&done, |_, _| {
                    format!(
                        "{0} removed; their workloads keep running and their files stay; see `holdfast member resources {0}`",
                        plain(&user.name)
                    )
                })
            }
        }
    }
}

fn list(list: &MemberList, console: &mut Console<'_>) -> Result<(), CliError> {
    if list.trusted && !list.members.is_empty() {
        console.note(NOT_ISOLATED);
    }
    let rows = list.members.iter().map(|member| {
        vec![
            member.user.clone(),
            variant_name(&member.role),
            variant_name(&member.status),
            member.devices.to_string(),
            member.devices_max.map(|most| most.to_string()).unwrap_or_default(),
            display::amount(member.spent_micros, &list.currency),
            member
                .budget_micros
                .map(|most| money(most, &list.currency))
                .unwrap_or_default(),
        ]
    });
    let head = ["user", "role", "status", "GPUs", "limit", "this month", "budget"];
    console.show(list, |console, _| render::table(console.width, &head, rows))
}

async fn invite(args: InviteArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let (user, name) = (&args.change.user, plain(&args.change.user.name));
    let list = user.of.members(client).await?;
    let link = list.sign_in_url.filter(|_| !args.token && args.life.is_none());
    if link.is_none() && matches!(args.change.role, Some(RoleArg::Admin)) {
        let advice = "an admin joins through single sign-on; without it, use `holdfast token create --role tenant`";
        return Err(CliError::Usage(advice.to_owned()));
    }
    args.change.apply(client).await?;
    if list.trusted {
        console.note(NOT_ISOLATED);
    }
    if let Some(link) = link {
        console.note(&format!("# send this link to {name}; it admits only invited people"));
        return console.show(&json!({ "sign_in_url": link }), |_, _| link.clone());
    }
    super::token::note_install(client, console).await;
    let life_ms = args.life.map(|life| life.0);
    let issued: TokenMade = client
        .command(Method::POST, &user.path("/tokens"), &MemberTokenOrder { life_ms })
        .await?
        .body;
    let until = issued
        .expires_ms
        .map_or("revoked".to_owned(), |at| render::timestamp(at, &console.zone));
    console.note(&format!(
        "# {name} pastes this into `holdfast login`; it is valid until {until} and not shown again"
    ));
    console.show(&issued, |_, issued| {
        issued.invitation.as_ref().unwrap_or(&issued.token).clone()
    })
}

async fn set(change: Change, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    if change.to_request() == MemberOrder::default() {
        return Err(CliError::Usage("specify --role, --gpus or --budget".to_owned()));
    }
    // Check membership first: the PUT is an upsert, and would invite a misspelled or removed user.
    let (list, name) = (change.user.of.members(client).await?, &change.user.name);
    let request = change.to_request();
    let only_removes_limits =
        request.role.is_none() && request.devices_max.flatten().is_none() && request.budget_micros.flatten().is_none();
    let mut present = list
        .members
        .iter()
        .filter(|member| only_removes_limits || member.status != MembershipStatus::Removed);
    let Some(member) =
        present.find(|member| member.user == *name || (name.contains('@') && member.user.eq_ignore_ascii_case(name)))
    else {
        return Err(CliError::NotTaken(format!(
            "no member is named {}; see `holdfast member list`",
            plain(name)
        )));
    };
    let applied = change.apply(client).await?;
    if request.role.is_some_and(|role| role != member.role) && member.status == MembershipStatus::Active {
        console.note("their tokens for the earlier role are revoked; they must sign in again, and replace those of their scripts");
    }
    console.show(&applied, |_, _| format!("{} updated", plain(name)))
}
