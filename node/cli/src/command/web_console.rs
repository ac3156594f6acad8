//! `holdfast console`: the web console through a loopback proxy, opened with a one-time link.

use std::io::{self, BufRead, BufReader};
use std::process::Stdio;

use clap::Args;
use holdfast_client::{Client, ClientError};
use holdfast_proxy::console::{Proxy, Upstream};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::error::CliError;
use super::exec::raw_stdin;
use super::terminal::Console;

/// Arguments of `holdfast console`.
#[derive(Debug, Args)]
pub struct WebArgs {
    /// Local port to listen on [default: a free one].
    #[arg(long)]
    port: Option<u16>,
    /// Print the link without opening a browser.
    #[arg(long)]
    no_open: bool,
}

pub(super) async fn serve(args: WebArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    // Reports a bad token or address here instead of in the browser, and learns the other nodes. It needs no quorum.
    client.get::<Value>("/v1/tariff?consistency=stale").await?;
    console.save_addresses(client);
    let credentials = console.credentials()?;
    let tls = credentials.tls()?;
    let bearer = credentials
        .bearer
        .ok_or_else(|| CliError::Usage("an access token is required".to_owned()))?;
    let upstream = Upstream::new(client.addresses(), tls, bearer).map_err(ClientError::Setup)?;
    let port = args.port.unwrap_or(0);
    let (proxy, links) = Proxy::bind(port, upstream)
        .await
        .map_err(|error| CliError::Io(io::Error::other(format!("cannot listen on port {port}: {error}"))))?;
    let show = |console: &mut Console<'_>, link: &str| console.show(&json!({ "link": link }), |_, _| link.to_owned());
    let link = links.issue();
    show(console, &link)?;
    console.note("The link signs one browser in, once. Press Enter for a new link, or Ctrl-C to stop.");
    if !args.no_open {
        open_browser(&link, console);
    }
    let (mut serving, mut enter) = (std::pin::pin!(proxy.serve()), lines()?);
    loop {
        tokio::select! {
            result = &mut serving => return result.map_err(CliError::Io),
            Some(()) = enter.recv() => show(console, &links.issue())?,
        }
    }
}

/// Starts the user's browser if there is one; the link is printed either way.
pub(super) fn open_browser(link: &str, console: &Console<'_>) {
    let variable = |name| (console.env)(name).filter(|value: &String| !value.is_empty());
    let (program, arguments): (String, &[&str]) = match variable("BROWSER") {
        Some(program) => (program, &[]),
        None if cfg!(target_os = "macos") => ("open".to_owned(), &[]),
        // Unlike `start`, this passes the link to no shell.
        None if cfg!(windows) => ("rundll32".to_owned(), &["url.dll,FileProtocolHandler"]),
        None if variable("DISPLAY").or_else(|| variable("WAYLAND_DISPLAY")).is_some() => ("xdg-open".to_owned(), &[]),
        // xdg-open would give the link to a text browser, which uses it up.
        None => return,
    };
    // An opener also starts local programs, and a node chooses some links.
    if !link.starts_with("https://") && !link.starts_with("http://") {
        return;
    }
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).arg(link);
    // In its own process group, so that Ctrl-C leaves the browser open.
    #[cfg(unix)]
    command.process_group(0);
    drop(
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn(),
    );
}

/// Yields once for each line of standard input.
pub(super) fn lines() -> Result<mpsc::Receiver<()>, CliError> {
    let (input, (sender, receiver)) = (BufReader::new(raw_stdin()?), mpsc::channel(1));
    std::thread::spawn(move || {
        crate::tty::never_stop_for_input();
        let mut lines = input.split(b'\n').map_while(Result::ok);
        while lines.next().is_some() && sender.blocking_send(()).is_ok() {}
    });
    Ok(receiver)
}
