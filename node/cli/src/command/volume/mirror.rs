//! Mirrors of volumes and workspaces: setting one, and restoring from one.

use clap::Args;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::job::Frame;
use holdfast_client::wire::workspace::{MirrorOrder, VolumeView};
use holdfast_client::{Client, segment};
use holdfast_proto::job::split_url;
use holdfast_proto::volume::VolumeKind;
use reqwest::Method;
use serde_json::json;

use super::Target;
use crate::command::error::CliError;
use crate::command::exec::relay;
use crate::command::render;
use crate::command::terminal::Console;

pub(super) fn url(text: &str) -> Result<String, &'static str> {
    split_url(text)
        .map(|_| text.to_owned())
        .ok_or("expected s3://BUCKET/PREFIX")
}

/// The flags of `create`.
#[derive(Debug, Args)]
pub(in crate::command) struct MirrorFlags {
    /// Keep a copy of the current snapshot at this s3:// prefix, using the tenant's AWS_* secrets as credentials.
    #[arg(long, value_name = "URL", value_parser = url)]
    mirror: Option<String>,
    /// Copy the initial files from the mirror at this s3:// prefix.
    #[arg(long, value_name = "URL", value_parser = url)]
    from: Option<String>,
}

impl MirrorFlags {
    /// Tries the bucket before anything is created. Returns true if `--from` has created the target.
    pub(in crate::command) async fn prepare(
        &self,
        target: &Target,
        kind: VolumeKind,
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<bool, CliError> {
        let [mirror, from] = [&self.mirror, &self.from].map(|url| url.as_deref().map(|url| url.trim_end_matches('/')));
        // An existing mirror can be reused only after it is restored, so skip the check if both URLs are the same.
        if mirror != from {
            check(target, kind, &self.mirror, client).await?;
        }
        let Some(from) = from else { return Ok(false) };
        import(target, kind, from, true, client, console).await?;
        self.apply(target, kind, client, console).await.map(|()| true)
    }

    /// Sets the mirror of the newly created volume or workspace.
    pub(in crate::command) async fn apply(
        &self,
        target: &Target,
        kind: VolumeKind,
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        if self.mirror.is_none() {
            return Ok(());
        }
        let advice = format!(
            "{kind} {} was created without a mirror; see `holdfast {kind} mirror`",
            target.name
        );
        set(target, kind, &self.mirror, client)
            .await
            .inspect_err(|_| console.note(&advice))
    }

    pub(in crate::command) fn restores(&self) -> bool {
        self.from.is_some()
    }
}

/// Arguments of the `mirror` subcommand.
#[derive(Debug, Args)]
pub struct MirrorArgs {
    #[command(flatten)]
    target: Target,
    /// Destination, as s3://BUCKET/PREFIX; each mirror needs its own prefix.
    #[arg(value_parser = url, required_unless_present = "off")]
    url: Option<String>,
    /// Stop mirroring. What the bucket has stays there.
    #[arg(long, conflicts_with = "url")]
    off: bool,
}

impl MirrorArgs {
    pub(super) async fn run(
        self,
        kind: VolumeKind,
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let Self { target, url, .. } = &self;
        target.view(kind, client).await?;
        check(target, kind, url, client).await?;
        set(target, kind, url, client).await?;
        console.show(&target.view(kind, client).await?, |_, view| match url {
            Some(url) => format!(
                "{kind} {} will be mirrored to {url}; see `holdfast {kind} show {}`",
                view.name,
                target.words()
            ),
            None => format!("{kind} {} is no longer mirrored", view.name),
        })
    }
}

async fn check(target: &Target, kind: VolumeKind, url: &Option<String>, client: &Client) -> Result<(), CliError> {
    if url.is_some() {
        // Sent as an upload, because checking a bucket can exceed the normal request timeout.
        let body = json!(MirrorOrder { url: url.clone() }).to_string();
        client
            .upload::<MirrorOrder>(Method::POST, &target.path(kind, "/mirror/check"), body.into())
            .await?;
    }
    Ok(())
}

async fn set(target: &Target, kind: VolumeKind, url: &Option<String>, client: &Client) -> Result<(), CliError> {
    client
        .command::<Applied>(
            Method::PUT,
            &target.path(kind, "/mirror"),
            &MirrorOrder { url: url.clone() },
        )
        .await?;
    Ok(())
}

async fn import(
    target: &Target,
    kind: VolumeKind,
    url: &str,
    create: bool,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let connection = client
        .websocket(&target.query(kind, "/import", &format!("mirror={}&create={create}", segment(url))))
        .await?;
    let restored = relay(connection, tokio::sync::mpsc::channel(1).1, async |frame| {
        console.progress("", 1, 1);
        match frame {
            Frame::Stdout(text) => console.note(&String::from_utf8_lossy(&text)),
            Frame::Stderr(text) if console.is_terminal && !console.json => {
                write!(console.err, "{}", render::cell(&String::from_utf8_lossy(&text))).map_err(CliError::Io)?;
            }
            _ => {}
        }
        Ok(true)
    });
    restored.await.map(drop).inspect_err(|_| console.progress("", 1, 1))
}

pub(super) async fn restore(
    target: &Target,
    kind: VolumeKind,
    url: &str,
    yes: bool,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let question = format!("replace the files of {} with those in {url}?", target.name);
    super::prepare_restore(target, kind, (!yes).then_some(question), client, console).await?;
    import(target, kind, url, false, client, console).await?;
    console.show(&target.view(kind, client).await?, |_, view| {
        format!("{kind} {} restored ({})", view.name, render::size(view.bytes))
    })
}

/// Formats the `mirror` row of `show`.
pub(super) fn status(console: &Console<'_>, view: &VolumeView) -> Option<String> {
    let (url, status) = (view.mirror.as_ref()?, view.mirrored.clone().unwrap_or_default());
    let head = view.snapshot.as_ref().map(|head| head.id);
    let copied = status
        .snapshot
        .zip(status.at)
        .map(|(id, at)| format!("snapshot {id}, copied {}", render::timestamp(at.0, &console.zone)));
    let next = match (status.error, head) {
        (Some(error), _) => format!("; failing: {error}"),
        (None, Some(id)) if head != status.snapshot => format!("; snapshot {id} is pending"),
        _ => String::new(),
    };
    Some(format!(
        "{url} ({}{next})",
        copied.as_deref().unwrap_or("nothing copied yet")
    ))
}
