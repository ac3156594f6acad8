//! Terminal IO for CLI commands.
//!
//! Commands access the standard streams, environment variables and clock through [`Console`], so that tests can run
//! them in-process.

use std::io::{BufRead, ErrorKind, IsTerminal, Write};
use std::path::PathBuf;
use std::sync::Arc;

use holdfast_base::env::{Clock, Entropy, OsClock, OsEntropy};
#[doc(hidden)]
pub use holdfast_base::text::print_line;
use holdfast_client::credentials::context::{Contexts, DEFAULT};
use holdfast_client::credentials::{Credentials, Overrides};
use holdfast_client::event::lane::EventLane;
use holdfast_client::{Client, View};
use jiff::tz::TimeZone;
use serde::Serialize;

use super::error::CliError;
use super::render;

/// Table width on a terminal if `COLUMNS` is unset.
const WIDTH_DEFAULT: u16 = 120;

/// The standard streams, environment and global options of one command.
pub struct Console<'a> {
    /// Standard output, for results.
    pub out: &'a mut dyn Write,
    /// Standard error, for status lines, warnings and prompts.
    pub err: &'a mut dyn Write,
    /// Standard input.
    pub input: &'a mut dyn BufRead,
    /// Looks up an environment variable.
    pub env: &'a dyn Fn(&str) -> Option<String>,
    /// Whether stdin and stderr are both terminals.
    pub is_terminal: bool,
    /// Output width in columns.
    pub width: u16,
    /// Time zone for displaying and parsing times.
    pub zone: TimeZone,
    /// Source of the current time.
    pub clock: Arc<dyn Clock>,
    /// Source of random request IDs.
    pub entropy: Arc<dyn Entropy>,
    /// Whether to print JSON instead of text.
    pub json: bool,
    /// Node addresses from `--address`.
    pub address: Option<String>,
    /// Read consistency, from `--stale` or `--at`.
    pub view: View,
}

impl Console<'_> {
    /// Runs `command` with this process's streams and environment.
    pub fn of_process<T>(command: impl FnOnce(&mut Console<'_>) -> T) -> T {
        // Windows has no HOME, but Git, OpenSSH and Python keep the same files in the user's profile there.
        let profile = || std::env::var("USERPROFILE").ok().filter(|_| cfg!(windows));
        let env = |name: &str| {
            std::env::var(name)
                .ok()
                .or_else(|| profile().filter(|_| name == "HOME"))
        };
        let columns = env("COLUMNS").and_then(|text| text.parse().ok());
        crate::tty::with_input(|input| {
            command(&mut Console {
                is_terminal: std::io::stdin().is_terminal() && std::io::stderr().is_terminal(),
                out: &mut std::io::stdout(),
                err: &mut std::io::stderr(),
                input,
                env: &env,
                // Do not wrap piped output: programs expect one record per line.
                width: columns.unwrap_or(if std::io::stdout().is_terminal() {
                    WIDTH_DEFAULT
                } else {
                    u16::MAX
                }),
                zone: TimeZone::system(),
                clock: Arc::new(OsClock),
                entropy: Arc::new(OsEntropy),
                json: false,
                address: None,
                view: View::Fresh,
            })
        })
    }

    /// Borrows the streams and copies the settings, so that a nested command can override some.
    pub(super) fn reborrow(&mut self) -> Console<'_> {
        Console {
            out: &mut *self.out,
            err: &mut *self.err,
            input: &mut *self.input,
            env: self.env,
            is_terminal: self.is_terminal,
            width: self.width,
            zone: self.zone.clone(),
            clock: self.clock.clone(),
            entropy: self.entropy.clone(),
            json: self.json,
            address: self.address.clone(),
            view: self.view,
        }
    }

    /// Writes text to stdout unchanged.
    ///
    /// # Errors
    /// Fails if the output cannot be written.
    pub fn print(&mut self, text: &str) -> Result<(), CliError> {
        self.print_bytes(text.as_bytes())
    }

    pub(super) fn print_bytes(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.out
            .write_all(bytes)
            .and_then(|()| self.out.flush())
            .map_err(CliError::Io)
    }

    /// Prints a value as one line of JSON.
    ///
    /// # Errors
    /// Fails if the output cannot be written.
    pub fn print_json(&mut self, value: &impl Serialize) -> Result<(), CliError> {
        let text = serde_json::to_string(value).map_err(|error| CliError::Io(error.into()))?;
        self.print(&format!("{text}\n"))
    }

    /// Prints a value as JSON with `--json`, and otherwise formats it with `to_text`.
    ///
    /// # Errors
    /// Fails if the output cannot be written.
    pub fn show<T: Serialize>(&mut self, value: &T, to_text: impl FnOnce(&Self, &T) -> String) -> Result<(), CliError> {
        if self.json {
            return self.print_json(value);
        }
        let mut text = to_text(self, value);
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        self.print(&text)
    }

    /// Prints a status line or warning to stderr. Does nothing with `--json`.
    pub fn note(&mut self, text: &str) {
        if !self.json {
            // A closed stderr must not fail the command.
            let _ = writeln!(self.err, "{}", render::plain(text));
        }
    }

    /// Draws a progress bar on a terminal, and erases it on completion.
    pub fn progress(&mut self, label: &str, done: usize, total: usize) {
        const CELLS: usize = 30;
        if !self.is_terminal || self.json {
            return;
        }
        let share = |of: usize| (done * of).checked_div(total).unwrap_or(of);
        let text = match done < total {
            true => format!(
                "\r{} [{:<CELLS$}] {:>3} %",
                render::plain(label),
                "#".repeat(share(CELLS)),
                share(100)
            ),
            // Erase the line.
            false => "\r\x1b[K".to_owned(),
        };
        let _ = self.err.write_all(text.as_bytes()).and_then(|()| self.err.flush());
    }

    /// Prints an error and returns its exit code.
    pub fn fail(&mut self, error: &CliError) -> u8 {
        if matches!(error, CliError::Io(source) if source.kind() == ErrorKind::BrokenPipe) {
            // The reader closed the pipe, as `| head` does. Exit quietly.
            return error.exit_code();
        }
        if self.json {
            let _ = self.print_json(&error.json());
        } else if let CliError::Usage(text) = error {
            // clap's messages span several lines and already start with `error:`.
            let prefix = if text.starts_with("error:") { "" } else { "holdfast: " };
            // The message quotes user input, which may contain control characters.
            let lines: Vec<String> = text.lines().map(render::plain).collect();
            let _ = writeln!(self.err, "{prefix}{}", lines.join("\n"));
        } else {
            let _ = writeln!(self.err, "holdfast: {}", render::plain(&error.message()));
        }
        error.exit_code()
    }

    /// Prompts until the user enters yes or no. An empty line or EOF means no.
    ///
    /// # Errors
    /// Fails if stdin cannot be read.
    pub fn confirm(&mut self, prompt: &str) -> Result<bool, CliError> {
        let mut prompt = render::plain(prompt);
        loop {
            let _ = write!(self.err, "{prompt} [y/N] ");
            let _ = self.err.flush();
            let mut answer = String::new();
            let read = self.input.read_line(&mut answer).map_err(CliError::Io)?;
            match answer.trim().to_ascii_lowercase().as_str() {
                "y" | "yes" => return Ok(true),
                "" | "n" | "no" => return Ok(false),
                _ if read == 0 => return Ok(false),
                _ => "please answer y or n".clone_into(&mut prompt),
            }
        }
    }

    /// Builds an API client from [`Self::credentials`].
    ///
    /// # Errors
    /// Fails if the credentials are missing or invalid.
    pub fn client(&self) -> Result<Client, CliError> {
        let credentials = self.credentials()?;
        let tls = credentials.tls()?;
        let bearer = credentials.bearer.as_ref();
        let addresses = credentials.addresses.clone();
        let is_loopback = |address: &String| {
            address
                .parse()
                .is_ok_and(|at: std::net::SocketAddr| at.ip().is_loopback())
        };
        let socket = (self.env)(holdfast_client::SOCKET_VARIABLE).map(PathBuf::from);
        let socket = socket.filter(|_| addresses.first().is_some_and(is_loopback));
        let (clock, entropy) = (self.clock.clone(), self.entropy.clone());
        let client = Client::through(socket.as_deref(), addresses, tls, bearer, clock, entropy)?;
        let client = client.with_view(self.view);
        let client = match self.json {
            true => client,
            false => client.with_notice(|text| eprintln!("holdfast: {text}")),
        };
        let lane = bearer
            .filter(|_| socket.is_none())
            .and_then(|bearer| EventLane::new(&credentials, bearer).ok());
        Ok(match lane {
            // Without the QUIC event transport (`EventLane`), events are streamed over HTTPS.
            None => client,
            Some(lane) => client.with_lane(lane),
        })
    }

    /// Loads the credentials file and applies overrides from the environment and flags.
    ///
    /// # Errors
    /// Fails if the credentials are missing or invalid.
    pub fn credentials(&self) -> Result<Credentials, CliError> {
        Ok(Credentials::find(&Credentials::path(self.env)?, &self.overrides())?)
    }

    /// Saves the node addresses that the client discovered, so that later commands can fail over to them. Ignores
    /// errors.
    pub fn save_addresses(&self, client: &Client) {
        let overrides = self.overrides();
        // With another address or CA (`authority`), the client may have reached a different cluster.
        let overridden = overrides.address.is_some() || overrides.authority.is_some();
        let Ok(path) = Credentials::path(self.env) else { return };
        let Ok(Some(mut credentials)) = Credentials::read(&path) else {
            return;
        };
        let addresses = client.addresses();
        if !overridden && credentials.addresses != addresses {
            credentials.addresses = addresses;
            let _ = credentials.write(&path);
        }
    }

    /// Where a node saves its credentials: the context `default`, whichever is selected.
    ///
    /// # Errors
    /// Fails if no environment variable locates the user's configuration directory.
    pub fn credentials_path(&self) -> Result<PathBuf, CliError> {
        Ok(Contexts::locate(self.env)?.path(DEFAULT))
    }

    fn overrides(&self) -> Overrides {
        let mut overrides = Overrides::from_env(self.env);
        overrides.address = self.address.clone().or(overrides.address);
        overrides
    }
}

released_names!(cli::terminal);
