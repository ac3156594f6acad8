//! `holdfast ssh-key`.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use holdfast_client::ssh::key::{Key, KeyError, is_private};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::ssh::{SshKeyList, SshKeyOrder, SshKeyView};
use holdfast_client::{Client, segment};
use holdfast_proto::id::Name;
use holdfast_proto::ssh::KEYS_MAX;
use reqwest::Method;

use crate::command::error::CliError;
use crate::command::render;
use crate::command::terminal::Console;

/// Size limit for a file of keys.
const INPUT_BYTES_MAX: u64 = 1 << 20;

/// Subcommands of `holdfast ssh-key`.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Store public keys: Ed25519, ECDSA or RSA.
    ///
    /// A key works while the token or person that added it has access.
    #[command(alias = "create")]
    Add {
        /// A file with one key per line, `-` for stdin, or the key itself [default: ~/.ssh/id_ed25519.pub, id_ecdsa.pub or id_rsa.pub].
        #[arg(allow_hyphen_values = true)]
        file: Option<PathBuf>,
        /// The key's name [default: derived from the key].
        #[arg(long)]
        name: Option<Name>,
        /// The owner of the keys.
        #[command(flatten)]
        of: Owner,
    },
    /// List keys.
    #[command(alias = "ls")]
    List(Owner),
    /// Remove a key, and close its connections.
    #[command(aliases = ["rm", "delete"])]
    Remove {
        /// Its name, fingerprint or .pub file.
        key: String,
        /// The owner of the key.
        #[command(flatten)]
        of: Owner,
    },
}

/// The owner of the keys.
#[derive(Debug, Args)]
pub struct Owner {
    /// Tenant, for an operator [default: the token's, or `default`].
    #[arg(long)]
    tenant: Option<Name>,
}

impl Owner {
    fn path(&self, rest: &str) -> String {
        let query = self
            .tenant
            .as_ref()
            .map(|tenant| format!("?tenant={}", segment(tenant.as_str())));
        format!("/v1/ssh-keys{rest}{}", query.unwrap_or_default())
    }

    pub(super) async fn list(&self, client: &Client) -> Result<SshKeyList, CliError> {
        Ok(client.get(&self.path("")).await?.body)
    }

    pub(super) async fn add(&self, line: String, name: Option<Name>, client: &Client) -> Result<SshKeyView, CliError> {
        let mut request = SshKeyOrder::default();
        (request.public_key, request.name) = (line, name);
        Ok(client.command(Method::POST, &self.path(""), &request).await?.body)
    }
}

pub(super) fn user_directory(console: &Console<'_>) -> Option<PathBuf> {
    (console.env)("HOME").map(|home| Path::new(&home).join(".ssh"))
}

/// Reads keys whose comments may be in any encoding, as `ssh-keygen` takes them from the user's locale.
fn decode(from: impl Read) -> io::Result<Result<String, String>> {
    let mut bytes = Vec::new();
    Ok(match from.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 {
        ..=INPUT_BYTES_MAX => Ok(holdfast_base::text::decode(&bytes)
            .trim_start_matches('\u{feff}')
            .to_owned()),
        _ => Err("larger than 1 MiB".to_owned()),
    })
}

pub(super) fn in_file(path: &Path) -> Option<Key> {
    File::open(path).and_then(decode).ok()?.ok()?.parse().ok()
}

/// Parses a whole file before anything is sent.
fn parse(text: &str) -> Result<Vec<Key>, String> {
    if is_private(text) {
        return Err(format!("{}; nothing was sent", KeyError::Private));
    }
    let (text, mut keys) = (text.replace("\r\n", "\n"), Vec::<Key>::new());
    // Files that were joined may each have a byte order mark.
    let lines = text
        .split(['\n', '\r'])
        .map(|line| line.trim_start_matches('\u{feff}').trim())
        .zip(1..);
    for (line, number) in lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')) {
        let key: Key = line.parse().map_err(|error| format!("line {number}: {error}"))?;
        if keys.iter().all(|other| other.text != key.text) {
            keys.push(key);
        }
    }
    match keys.len() {
        1..=KEYS_MAX => Ok(keys),
        count => Err(format!("expected 1 to {KEYS_MAX} public keys, found {count}")),
    }
}

fn read(file: Option<PathBuf>, console: &mut Console<'_>) -> Result<Vec<Key>, CliError> {
    let default_names = ["id_ed25519.pub", "id_ecdsa.pub", "id_rsa.pub"].into_iter();
    let file = file.or_else(|| {
        default_names
            .filter_map(|name| Some(user_directory(console)?.join(name)))
            .find(|file| file.exists())
    });
    let file = file.ok_or_else(|| {
        CliError::Usage("no public key in ~/.ssh; name a file, or create one with `ssh-keygen`".to_owned())
    })?;
    let (source, text) = match &*file.to_string_lossy() {
        "-" => ("stdin".to_owned(), decode(&mut console.input).map_err(CliError::Io)?),
        key if (key.contains(" AAAA") || is_private(key)) && !file.exists() => {
            ("invalid key".to_owned(), Ok(key.to_owned()))
        }
        path => (
            path.to_owned(),
            File::open(&file).and_then(decode).map_err(CliError::at(&file))?,
        ),
    };
    text.and_then(|text| parse(&text))
        .map_err(|error| CliError::Usage(format!("{source}: {error}")))
}

fn table(console: &Console<'_>, list: &SshKeyList) -> String {
    if list.keys.is_empty() {
        return "No SSH keys; add one with `holdfast ssh-key create`".to_owned();
    }
    let rows = list.keys.iter().map(|key| {
        let by = key
            .person
            .clone()
            .or(key.owner.clone())
            .or(key.token.map(|token| token.to_string()))
            .unwrap_or_default();
        let status = if key.active { "active" } else { "inactive" };
        [&key.name, &key.fingerprint, status, &by, &key.comment]
            .map(str::to_owned)
            .into()
    });
    render::table(
        console.width,
        &["NAME", "FINGERPRINT", "STATUS", "ADDED BY", "COMMENT"],
        rows,
    )
}

pub(super) async fn run(command: KeyCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    match command {
        KeyCommand::Add { file, name, of } => {
            let (keys, mut added) = (read(file, console)?, Vec::new());
            if name.is_some() && keys.len() > 1 {
                return Err(CliError::Usage(format!(
                    "--name applies to one key, but there are {}",
                    keys.len()
                )));
            }
            for key in keys {
                let key = of.add(key.line(), name.clone(), client).await?;
                if !console.json {
                    console.print(&format!("SSH key {} added ({})\n", key.name, key.fingerprint))?;
                }
                added.push(key);
            }
            if console.json {
                console.print_json(&serde_json::json!({ "keys": added }))
            } else {
                Ok(())
            }
        }
        KeyCommand::List(of) => console.show(&of.list(client).await?, table),
        KeyCommand::Remove { key, of } => {
            let keys = of.list(client).await?.keys;
            let find = |text: &str| {
                keys.iter()
                    .find(|stored| stored.name == text || stored.fingerprint == text)
            };
            let found = find(&key).or_else(|| find(&in_file(key.as_ref())?.fingerprint));
            let unknown = || {
                CliError::NotTaken(format!(
                    "no SSH key matches {}; see `holdfast ssh-key list`",
                    render::cell(&key)
                ))
            };
            let name = &found.ok_or_else(unknown)?.name;
            let path = of.path(&format!("/{}", segment(name)));
            let done: Applied = client
                .command(Method::DELETE, &path, &serde_json::json!({}))
                .await?
                .body;
            console.show(&done, |_, _| format!("SSH key {name} removed"))
        }
    }
}
