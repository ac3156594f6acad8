//! `holdfast storefront`: configures the public pages and the sign-up policy.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::{Args, Subcommand, ValueEnum};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::pricing::PricingView;
use holdfast_client::wire::problem::code;
use holdfast_client::wire::session::SignInMethods;
use holdfast_client::wire::storefront::BrandingView;
use holdfast_client::{Client, ClientError};
use holdfast_proto::customer::branding::{BrandingChange, LOGO_BYTES_MAX};
use holdfast_proto::customer::sign_up::{SIGN_UPS_PER_HOUR, SignUpMode, Storefront};
use reqwest::Method;
use serde::Serialize;

use super::error::CliError;
use super::render;
use super::terminal::Console;

const PATH: &str = "/v1/storefront";
const BRANDING_PATH: &str = "/v1/storefront/branding";

/// Subcommands of `holdfast storefront`.
#[derive(Debug, Subcommand)]
pub enum StorefrontCommand {
    /// Show the settings.
    Show,
    /// Change the given settings; `none` removes a value.
    Set(Changes),
}

/// The settings to change.
#[derive(Debug, Args)]
#[command(arg_required_else_help = true)]
pub struct Changes {
    /// Your business's name, on pages and in email.
    #[arg(long)]
    name: Option<String>,
    /// Your logo: a PNG, JPEG, WebP or SVG file of at most 64 KiB.
    #[arg(long, value_name = "FILE")]
    logo: Option<Box<Path>>,
    /// The public page's headline.
    #[arg(long, value_name = "TEXT")]
    headline: Option<String>,
    /// Address of your help pages.
    #[arg(long, value_name = "URL")]
    help_url: Option<String>,
    /// The console's public address, for links, SSH commands and service URLs.
    #[arg(long)]
    url: Option<String>,
    /// Address of your terms of service.
    #[arg(long, value_name = "URL")]
    terms_url: Option<String>,
    /// Email address at which customers get help.
    #[arg(long, value_name = "EMAIL")]
    support: Option<String>,
    /// Show prices and availability to anyone.
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on", value_parser = switch)]
    public_prices: Option<bool>,
    /// Who may sign up.
    #[arg(long, value_name = "MODE", ignore_case = true)]
    sign_up: Option<Mode>,
    /// Email domains that may sign up, comma-separated, or `any`; replaces the list.
    #[arg(long, num_args = 1..)]
    domains: Option<Vec<String>>,
    /// Most sign-ups in an hour [initially 20].
    #[arg(long, value_name = "COUNT")]
    sign_ups_per_hour: Option<u32>,
    /// Let tenants that you created invite people through single sign-on; those that signed up always can.
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on", value_parser = switch)]
    invitations: Option<bool>,
    /// Send email to customers.
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on", value_parser = switch)]
    email: Option<bool>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Mode {
    Off,
    Open,
    Approval,
}

fn switch(text: &str) -> Result<bool, &'static str> {
    match &*text.trim().to_ascii_lowercase() {
        "on" | "true" | "yes" | "1" => Ok(true),
        "off" | "false" | "no" | "0" => Ok(false),
        _ => Err("expected on or off"),
    }
}

/// Everything that `storefront show` prints.
#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    settings: Storefront,
    #[serde(flatten)]
    branding: BrandingView,
}

fn value(text: String) -> Option<String> {
    Some(text).filter(|text| !text.trim().eq_ignore_ascii_case("none"))
}

/// Returns a logo in Base64, or an empty text for `none`.
fn read_logo(path: &Path) -> Result<String, CliError> {
    if path.as_os_str().eq_ignore_ascii_case("none") {
        return Ok(String::new());
    }
    let (mut bytes, limit) = (Vec::new(), LOGO_BYTES_MAX as u64 + 1);
    let why = match File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes)) {
        Ok(0) => "it is empty".to_owned(),
        Ok(1..=LOGO_BYTES_MAX) => return Ok(BASE64_STANDARD.encode(bytes)),
        Ok(_) => format!("it is larger than {} KiB", LOGO_BYTES_MAX / 1024),
        Err(error) => error.to_string(),
    };
    Err(CliError::Usage(format!(
        "cannot use {} as the logo: {why}",
        path.display()
    )))
}

impl Changes {
    fn branding(&self) -> Result<BrandingChange, CliError> {
        let text = |given: &Option<String>| given.clone().map(|text| value(text).unwrap_or_default());
        let mut change = BrandingChange::default();
        (change.headline, change.help_url) = (text(&self.headline), text(&self.help_url));
        change.logo = self.logo.as_deref().map(read_logo).transpose()?;
        Ok(change)
    }

    fn apply(self, settings: &mut Storefront) {
        if let Some(name) = self.name {
            settings.name = value(name).unwrap_or_default();
        }
        settings.url = self.url.map_or(settings.url.take(), value);
        settings.terms_url = self.terms_url.map_or(settings.terms_url.take(), value);
        settings.support = self.support.map_or(settings.support.take(), value);
        match self.domains.as_deref() {
            Some([word]) if ["any", "none"].contains(&&*word.to_ascii_lowercase()) => settings.domains.clear(),
            Some(domains) => settings.domains = domains.to_vec(),
            None => {}
        }
        settings.sign_up = match self.sign_up {
            Some(Mode::Off) => SignUpMode::Off,
            Some(Mode::Open) => SignUpMode::Open,
            Some(Mode::Approval) => SignUpMode::Approval,
            None => settings.sign_up,
        };
        settings.sign_ups_per_hour = self.sign_ups_per_hour.or(settings.sign_ups_per_hour);
        settings.public_prices = self.public_prices.unwrap_or(settings.public_prices);
        settings.invitations = self.invitations.unwrap_or(settings.invitations);
        settings.email = self.email.unwrap_or(settings.email);
    }
}

impl StorefrontCommand {
    pub(super) async fn run(self, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
        let mut settings: Storefront = client.get(PATH).await?.body;
        if let Self::Set(changes) = self {
            let branding = changes.branding()?;
            if branding != BrandingChange::default() {
                client.command::<Applied>(Method::PUT, BRANDING_PATH, &branding).await?;
            }
            changes.apply(&mut settings);
            client.command::<Applied>(Method::PUT, PATH, &settings).await?;
            settings = client.get(PATH).await?.body;
        }
        let branding = match client.get::<BrandingView>(BRANDING_PATH).await {
            // The node is of an earlier release.
            Err(ClientError::Refused { problem }) if problem.code == code::NO_SUCH_PATH => BrandingView::default(),
            other => other?.body,
        };
        let shown = Shown { settings, branding };
        console.show(&shown, |_, shown| describe(shown))?;
        if shown.settings.sign_up != SignUpMode::Off {
            warn(client, console).await;
        }
        Ok(())
    }
}

async fn warn(client: &Client, console: &mut Console<'_>) {
    let methods = client.get::<SignInMethods>("/v1/sign-in").await;
    if methods.is_ok_and(|methods| methods.body.oidc.is_none()) {
        console.note("warning: nobody can sign up until holdfast.toml has an [oidc] section");
    }
    let pricing = client.get::<PricingView>("/v1/pricing").await;
    if pricing.is_ok_and(|pricing| pricing.body.policy.new_tenant_devices_max.is_none()) {
        console.note("warning: one new customer can lease every GPU; set new_tenants.devices in the tariff");
    }
}

fn describe(Shown { settings, branding }: &Shown) -> String {
    let or = |text: &str, empty: &str| render::plain(if text.is_empty() { empty } else { text });
    let optional = |text: Option<&str>| or(text.unwrap_or_default(), "none");
    let state = |is_on: bool| if is_on { "on" } else { "off" }.to_owned();
    let per_hour = settings.sign_ups_per_hour.unwrap_or(SIGN_UPS_PER_HOUR);
    render::fields(&[
        ("name", or(&settings.name, "none")),
        ("logo", optional(branding.logo_url.as_deref())),
        ("headline", optional(branding.headline.as_deref())),
        ("help", optional(branding.help_url.as_deref())),
        ("url", optional(settings.url.as_deref())),
        ("terms", optional(settings.terms_url.as_deref())),
        ("support", optional(settings.support.as_deref())),
        ("public prices", state(settings.public_prices)),
        ("sign-up", render::variant_name(&settings.sign_up)),
        ("domains", or(&settings.domains.join(", "), "any")),
        ("sign-ups per hour", per_hour.to_string()),
        ("invitations", state(settings.invitations)),
        ("email", state(settings.email)),
    ])
}
