//! `holdfast ssh-config`, and the proxy through which its entries reach any live node.

use std::fs;
use std::io;
use std::path::{MAIN_SEPARATOR, Path, PathBuf};

use clap::Args;
use holdfast_client::credentials::context::Contexts;
use holdfast_client::ssh::key::{Key, KeyPair};
use holdfast_client::ssh::{self, OTHERS_SUFFIX, split_address};
use holdfast_client::wire::job::Frame;
use holdfast_client::wire::session::Session;
use holdfast_client::wire::ssh::{SshKeyList, SshView};
use holdfast_client::{Client, segment};
use holdfast_proto::id::{Name, TenantId};
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::install::{self, UserConfig};
use super::key::{self, Owner};
use crate::command::error::CliError;
use crate::command::lease_ref::{self, LeaseRef};
use crate::command::terminal::Console;
use crate::command::{exec, render};

const READ_BYTES: usize = 64 << 10;

/// Arguments of `holdfast ssh-config`.
#[derive(Debug, Args)]
pub struct ConfigArgs {
    /// Workspace, lease name or lease ID [default: every workspace].
    #[arg(value_parser = lease_ref::parse)]
    name: Option<LeaseRef>,
    /// Node rank; the entry is then named NAME-RANK.
    #[arg(long, requires = "name")]
    rank: Option<u32>,
    /// Use this private key, whose public key is already stored.
    #[arg(long, short, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Write the entries to the top of ~/.ssh/config instead of printing them; run it again to update them.
    #[arg(long)]
    install: bool,
    #[command(flatten)]
    of: Owner,
    /// Connect stdin and stdout to the first of these SSH addresses that responds; the generated configuration uses
    /// this as its proxy command.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', conflicts_with_all = ["name", "identity", "tenant", "install"])]
    pub(super) proxy: Vec<String>,
    /// With --proxy, stands for HOLDFAST_CONFIG.
    #[arg(long, value_name = "DIRECTORY", requires = "proxy", hide = true)]
    config_directory: Option<String>,
}

/// Returns each entry's target, and the suffix of its host name.
async fn names(
    given: Option<LeaseRef>,
    tenant: &TenantId,
    client: &Client,
) -> Result<Vec<(String, &'static str)>, CliError> {
    #[derive(Deserialize)]
    struct ListEntry {
        name: Name,
        owner: Option<String>,
    }
    #[derive(Deserialize)]
    struct List {
        workspaces: Vec<ListEntry>,
    }
    let list: List = client
        .get(&format!("/v1/workspaces?tenant={}", segment(tenant.as_str())))
        .await?
        .body;
    let is_workspace = |name: String| list.workspaces.iter().any(|listed| listed.name.as_str() == name);
    let target = match given {
        Some(task) if task.as_task().is_some() => task.find(client).await?.to_string(),
        Some(which) if is_workspace(which.to_string()) => which.to_string(),
        Some(which) => which.find(client).await.map(|_| which.to_string())?,
        None if list.workspaces.is_empty() => {
            let problem = format!("tenant {tenant} has no workspaces; name a lease");
            return Err(CliError::NotTaken(problem));
        }
        None => {
            let session: Session = client.get("/v1/session").await?.body;
            let is_own_tenant = session.tenant.as_ref().map_or("default", Name::as_str) == tenant.as_str();
            let mut all = Vec::from_iter(list.workspaces.iter().map(|listed| {
                let is_own = is_own_tenant && listed.owner == session.user;
                (listed.name.to_string(), if is_own { "" } else { OTHERS_SUFFIX })
            }));
            // ssh uses the first entry that matches.
            all.sort_by_key(|(_, suffix)| *suffix);
            return Ok(all);
        }
    };
    Ok(vec![(target, "")])
}

/// Replaces a file with one that only the user can read.
fn write(directory: &Path, name: &str, text: &str) -> Result<PathBuf, CliError> {
    let path = directory.join(name);
    install::replace_private(&path, text.as_bytes()).map_err(CliError::at(&path))?;
    Ok(path)
}

/// Finds a private key whose public key is stored, or creates one. A key that was removed is never stored again.
async fn identity(
    directory: &Path,
    of: &Owner,
    stored: &SshKeyList,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<PathBuf, CliError> {
    let places = key::user_directory(console).into_iter().chain([directory.to_owned()]);
    let files = places
        .flat_map(fs::read_dir)
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    for public in files.filter(|file| file.extension().is_some_and(|extension| extension == "pub")) {
        let works = |key: Key| {
            stored
                .keys
                .iter()
                .any(|stored| stored.active && stored.public_key == key.text)
        };
        if key::in_file(&public).is_some_and(works) {
            // Given only the public key, ssh asks the agent.
            return Ok(Some(public.with_extension(""))
                .filter(|private| private.exists())
                .unwrap_or(public));
        }
    }
    let mut seed = [0; 32];
    console.entropy.fill(&mut seed);
    let (pair, name) = (KeyPair::from_seed(&seed), format!("{}.key", stored.tenant));
    let line = format!("{} holdfast ssh-config\n", pair.public());
    let private = write(directory, &name, &pair.private_file())?;
    write(directory, &format!("{name}.pub"), &line)?;
    let added = of.add(line, None, client).await?;
    console.note(&format!(
        "Created {} and added it as SSH key {}",
        private.display(),
        added.name
    ));
    Ok(private)
}

/// Returns an absolute path as text that `ssh_config` can hold.
fn absolute(path: &Path) -> Result<String, CliError> {
    let whole = std::path::absolute(path).map_err(CliError::at(path))?;
    let text = whole
        .to_str()
        .filter(|text| !text.contains(char::is_control) && !text.contains("${"));
    let invalid = || CliError::Usage(format!("an SSH configuration cannot name the path {path:?}"));
    // Windows accepts slashes, and its two builds of OpenSSH treat backslashes differently.
    Ok(text
        .ok_or_else(invalid)?
        .replace('%', "%%")
        .replace(MAIN_SEPARATOR, "/"))
}

fn quoted(path: &Path) -> Result<String, CliError> {
    Ok(format!(
        "\"{}\"",
        absolute(path)?.replace('\\', r"\\").replace('"', "\\\"")
    ))
}

/// Builds the `ProxyCommand`. Its environment variables pin the entry to this cluster even if the current context
/// changes.
fn proxy_command(addresses: &[String], console: &Console<'_>) -> Result<String, CliError> {
    let directory = absolute(&console.credentials_path()?.with_file_name(""))?;
    let context = Contexts::locate(console.env)?.selected(console.env)?;
    let program = absolute(&std::env::current_exe().map_err(CliError::Io)?)?;
    if cfg!(windows) {
        // OpenSSH starts this without a shell there, so flags replace the variables. No path contains a quote.
        let addresses = addresses.join(",");
        return Ok(format!(
            r#""{program}" ssh-config --context {context} --config-directory "{directory}" --proxy {addresses}"#
        ));
    }
    let (directory, context) = (
        format!("HOLDFAST_CONFIG={directory}"),
        format!("HOLDFAST_CONTEXT={context}"),
    );
    let words = [
        "env",
        &directory,
        &context,
        &program,
        "ssh-config",
        "--proxy",
        &addresses.join(","),
    ];
    Ok(render::command(&words.map(str::to_owned)))
}

pub(super) async fn print(args: ConfigArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let mut view: SshView = client.get("/v1/ssh").await?.body;
    // Validate the node's response, so that it cannot inject an SSH directive or a shell command on this machine.
    view.addresses.retain(|address| split_address(address).is_some());
    let host_key = view.host_key.and_then(|key| key.parse::<Key>().ok());
    let Some((host_key, (host, port))) = host_key.zip(view.addresses.first().and_then(|first| split_address(first)))
    else {
        return Err(CliError::NotTaken(
            "no node of this cluster serves SSH; `holdfast exec LEASE` still opens a shell".to_owned(),
        ));
    };
    let stored = args.of.list(client).await?;
    let (tenant, cluster) = (&stored.tenant, console.credentials()?.cluster);
    let is_named = args.name.is_some();
    let names = names(args.name, tenant, client).await?;
    let directory = console
        .credentials_path()?
        .with_file_name("ssh")
        .join(cluster.to_string());
    let alias = format!("holdfast-{cluster}");
    let known_hosts = quoted(&write(
        &directory,
        "known_hosts",
        &format!("{alias} {}\n", host_key.text),
    )?)?;
    let identity = quoted(&match args.identity {
        Some(file) => dunce::canonicalize(&file).map_err(CliError::at(&file))?,
        None => identity(&directory, &args.of, &stored, client, console).await?,
    })?;
    let proxy = proxy_command(&view.addresses, console)?;
    let rank = |separator| args.rank.map(|rank| format!("{separator}{rank}")).unwrap_or_default();
    let entry = |(name, suffix): &(String, &str), host_name: &str| {
        // The suffix can make a name too long.
        let user = format!("{name}{suffix}").parse::<Name>();
        let user = user.as_ref().map_or(name.as_str(), Name::as_str);
        [
            format!("Host {host_name}"),
            format!("HostName {host}"),
            format!("Port {port}"),
            format!("User {user}+{tenant}{}", rank('+')),
            format!("ProxyCommand {proxy}"),
            format!("IdentityFile {identity}"),
            "IdentitiesOnly yes".to_owned(),
            format!("HostKeyAlias {alias}"),
            format!("UserKnownHostsFile {known_hosts}"),
            "StrictHostKeyChecking yes".to_owned(),
            "ServerAliveInterval 15".to_owned(),
        ]
        .join("\n  ")
    };
    let hosts = Vec::from_iter(
        names
            .iter()
            .map(|(name, suffix)| format!("{name}{suffix}{}", rank('-'))),
    );
    match args.install {
        true => install(hosts, is_named, |at, host| entry(&names[at], host), console),
        false => show(&hosts, |at, host| entry(&names[at], host), console),
    }
}

fn user_file(console: &Console<'_>) -> Option<PathBuf> {
    key::user_directory(console).map(|directory| directory.join("config"))
}

fn show(hosts: &[String], entry: impl Fn(usize, &str) -> String, console: &mut Console<'_>) -> Result<(), CliError> {
    let entries = Vec::from_iter(hosts.iter().enumerate().map(|(at, host)| entry(at, host)));
    if let (Some(file), Some(host), Some(entry)) = (user_file(console), hosts.first(), entries.first())
        && let Some(setting) = install::overridden(&file, host, entry)
    {
        console.note(&format!(
            "warning: {} already sets `{setting}` for {host}, so an appended entry would not work; use --install",
            file.display()
        ));
    }
    let config = entries.join("\n\n");
    // Start with a newline: the output may be appended to a file that does not end in one.
    console.show(&serde_json::json!({ "config": config }), |_, _| format!("\n{config}"))
}

/// Writes an entry for each host. Only a name that the user gave takes over one of their own hosts.
fn install(
    mut hosts: Vec<String>,
    is_named: bool,
    entry: impl Fn(usize, &str) -> String,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let file = &user_file(console).ok_or_else(|| CliError::Usage("cannot find ~/.ssh: HOME is not set".to_owned()))?;
    let mut config = UserConfig::read(file).map_err(CliError::at(file))?;
    for (at, host) in hosts.iter_mut().enumerate() {
        match config.names_another_host(host) {
            true if is_named => console.note(&format!("warning: the new entry hides your own `Host {host}`")),
            true => host.push_str(OTHERS_SUFFIX),
            false => {}
        }
        config.set(&entry(at, host));
    }
    config.write(file).map_err(|error| {
        let advice = "without --install, the entries are printed; put them at its top";
        CliError::Io(io::Error::other(format!(
            "cannot write {}: {error}; {advice}",
            file.display()
        )))
    })?;
    let installed = serde_json::json!({ "file": file.to_string_lossy(), "hosts": hosts });
    console.show(&installed, |_, _| {
        let commands = Vec::from_iter(hosts.iter().map(|host| format!("  ssh {host}")));
        format!(
            "Updated {}; connect with\n{}",
            render::plain(&file.to_string_lossy()),
            commands.join("\n")
        )
    })
}

async fn connect(addresses: &[String]) -> Result<tokio::net::TcpStream, CliError> {
    let servers = addresses.iter().filter_map(|address| split_address(address));
    let connected = ssh::connect(servers.map(|(host, port)| (host.to_owned(), port.get())).collect()).await;
    connected.map_err(|error| CliError::NotTaken(format!("cannot reach SSH at {}: {error}", addresses.join(", "))))
}

pub(super) async fn proxy(args: &ConfigArgs, console: &mut Console<'_>) -> Result<(), CliError> {
    let (addresses, outer) = (&args.proxy, console.env);
    let env = |name: &str| {
        args.config_directory
            .clone()
            .filter(|_| name == "HOLDFAST_CONFIG")
            .or_else(|| outer(name))
    };
    let console = &mut Console {
        env: &env,
        ..console.reborrow()
    };
    let socket = match connect(addresses).await {
        Ok(socket) => socket,
        // Every node may have been replaced since the entry was printed.
        Err(error) => {
            let current = async { console.client().ok()?.get::<SshView>("/v1/ssh").await.ok() };
            connect(&current.await.ok_or(error)?.body.addresses).await?
        }
    };
    let ((mut from, mut to), (frames, mut input)) = (socket.into_split(), tokio::sync::mpsc::channel(4));
    exec::pump(exec::raw_stdin()?, frames);
    tokio::spawn(async move {
        while let Some(Frame::Stdin(data)) = input.recv().await
            && to.write_all(&data).await.is_ok()
        {}
    });
    let mut buffer = vec![0; READ_BYTES];
    // ssh reports a broken connection itself.
    while let Ok(count @ 1..) = from.read(&mut buffer).await
        && console.print_bytes(&buffer[..count]).is_ok()
    {}
    Ok(())
}
