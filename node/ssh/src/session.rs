//! Serves a session channel: a shell, a command or SFTP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use holdfast_client::wire::job::{Control, Frame};
use holdfast_client::wire::ssh::{Session, SshRequest};
use russh::server::{Handle, Msg};
use russh::{Channel, ChannelMsg, ChannelReadHalf, ChannelWriteHalf, Error, Sig};
use tokio::sync::mpsc::Receiver;
use tokio::task::JoinSet;

use crate::backend::Login;
use crate::channel::{Connection, feed, size};
use crate::listener::{Listener, Purpose};

/// `SSH_EXTENDED_DATA_STDERR`.
const STDERR: u32 = 1;
/// The exit code of `ssh` when the failure is not the command's.
const FAILED: u8 = 255;
/// Maximum variables that a client sets on one channel, as in sshd.
const VARIABLES_MAX: usize = 128;
/// As in OpenSSH, lower numbers are left to real X servers.
const DISPLAYS: Range<u16> = 10..42;
/// The TCP port of display 0.
const X11_PORT: u16 = 6_000;

/// The two ends of an SSH connection.
#[derive(Clone, Copy)]
pub(crate) struct Addresses {
    pub(crate) client: SocketAddr,
    pub(crate) server: SocketAddr,
}

impl Addresses {
    fn variables(self) -> [(String, String); 2] {
        let [client, server] =
            [self.client, self.server].map(|end| format!("{} {}", end.ip().to_canonical(), end.port()));
        [
            ("SSH_CLIENT".to_owned(), format!("{client} {}", self.server.port())),
            ("SSH_CONNECTION".to_owned(), format!("{client} {server}")),
        ]
    }
}

/// The variables that a client has set on a channel.
#[derive(Default)]
pub(crate) struct Variables(BTreeMap<String, String>);

impl Variables {
    /// Returns whether it is accepted. Only those of the locale are, as in Debian's `sshd_config`.
    pub(crate) fn set(&mut self, name: &str, value: &str) -> bool {
        let has_room = self.0.len() < VARIABLES_MAX || self.0.contains_key(name);
        let is_accepted = has_room && (name == "LANG" || name.starts_with("LC_"));
        if is_accepted {
            self.0.insert(name.to_owned(), value.to_owned());
        }
        is_accepted
    }
}

/// Whether both can be words of an xauth command.
pub(crate) fn accepts_x11(protocol: &str, cookie: &str) -> bool {
    [protocol, cookie]
        .iter()
        .all(|word| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_graphic()))
}

/// Returns the name of a signal that a client may send: those that OpenSSH delivers.
pub(crate) fn signal_name(signal: &Sig) -> Option<&'static str> {
    match signal {
        Sig::HUP => Some("HUP"),
        Sig::INT => Some("INT"),
        Sig::KILL => Some("KILL"),
        Sig::QUIT => Some("QUIT"),
        Sig::TERM => Some("TERM"),
        Sig::USR1 => Some("USR1"),
        Sig::Custom(name) if name == "USR2" => Some("USR2"),
        _ => None,
    }
}

/// A channel's requests, up to the one that starts it.
#[derive(Default)]
struct Requests {
    session: Session,
    variables: Variables,
    is_sftp: bool,
    wants_agent: bool,
    /// The authentication protocol, its cookie, and the screen.
    x11: Option<(String, String, u32)>,
}

impl Requests {
    async fn read(from: &mut ChannelReadHalf) -> Result<Self, &'static str> {
        let mut all = Self::default();
        loop {
            match from.wait().await.ok_or("the channel was closed")? {
                ChannelMsg::RequestPty {
                    term,
                    col_width,
                    row_height,
                    terminal_modes,
                    ..
                } => {
                    all.session.terminal = Some((term, size(col_width, row_height)));
                    all.session.modes = terminal_modes
                        .into_iter()
                        .map(|(mode, value)| (mode as u8, value))
                        .collect();
                }
                ChannelMsg::WindowChange {
                    col_width, row_height, ..
                } if let Some(terminal) = &mut all.session.terminal => {
                    terminal.1 = size(col_width, row_height);
                }
                ChannelMsg::SetEnv {
                    variable_name,
                    variable_value,
                    ..
                } => {
                    all.variables.set(&variable_name, &variable_value);
                }
                ChannelMsg::AgentForward { .. } => all.wants_agent = true,
                ChannelMsg::RequestX11 {
                    x11_authentication_protocol,
                    x11_authentication_cookie,
                    x11_screen_number,
                    ..
                } if accepts_x11(&x11_authentication_protocol, &x11_authentication_cookie) => {
                    all.x11 = Some((
                        x11_authentication_protocol,
                        x11_authentication_cookie,
                        x11_screen_number,
                    ));
                }
                ChannelMsg::RequestShell { .. } => return Ok(all),
                ChannelMsg::Exec { command, .. } => {
                    all.session.command = Some(String::from_utf8(command).map_err(|_| "the command must be UTF-8")?);
                    return Ok(all);
                }
                ChannelMsg::RequestSubsystem { name, .. } if name == "sftp" => {
                    return Ok(Self {
                        is_sftp: true,
                        ..Self::default()
                    });
                }
                _ => {}
            }
        }
    }

    /// Starts the session's listeners, and returns a message for each that failed.
    async fn listen(&mut self, login: &Arc<dyn Login>, client: &Handle, tasks: &mut JoinSet<()>) -> Vec<String> {
        let mut failures = Vec::new();
        if self.wants_agent {
            match Listener::on_path(login.clone(), None).await {
                Ok((listener, path)) => {
                    self.session.variables.push(("SSH_AUTH_SOCK".to_owned(), path));
                    tasks.spawn(listener.serve(Purpose::Agent, client.clone()));
                }
                Err(reason) => failures.push(format!("cannot forward the agent: {reason}")),
            }
        }
        if let Some((protocol, cookie, screen)) = &self.x11 {
            match free_display(login).await {
                Ok((listener, display)) => {
                    self.session
                        .variables
                        .push(("DISPLAY".to_owned(), format!("localhost:{display}.{screen}")));
                    self.session.x11_authority = Some(format!("unix:{display}.{screen} {protocol} {cookie}"));
                    tasks.spawn(listener.serve(Purpose::X11, client.clone()));
                }
                Err(reason) => failures.push(format!("cannot forward X11: {reason}")),
            }
        }
        failures
    }
}

async fn free_display(login: &Arc<dyn Login>) -> Result<(Listener, u16), String> {
    let mut last = String::new();
    for display in DISPLAYS {
        match Listener::on_port(login.clone(), X11_PORT + display).await {
            Ok((listener, _)) => return Ok((listener, display)),
            Err(reason) => last = reason,
        }
    }
    Err(last)
}

pub(crate) async fn serve(login: Arc<dyn Login>, channel: Channel<Msg>, client: Handle, addresses: Addresses) {
    let (mut from, to) = channel.split();
    let mut requests = match Requests::read(&mut from).await {
        Ok(requests) => requests,
        Err(reason) => return drop(fail(&to, reason).await),
    };
    let (mut notices, mut listeners) = (Vec::from_iter(login.notice()), JoinSet::new());
    let (has_terminal, has_sessions) = (requests.session.terminal.is_some(), login.has_sessions());
    let request = if requests.is_sftp {
        SshRequest::Sftp
    } else if has_sessions {
        let failures = requests.listen(&login, &client, &mut listeners).await;
        notices.extend(failures.into_iter().filter(|_| has_terminal));
        requests.session.variables.extend(addresses.variables());
        requests.session.variables.extend(requests.variables.0);
        requests.session.reports_signal = true;
        SshRequest::Session(Box::new(requests.session))
    } else {
        SshRequest::Shell {
            command: requests.session.command,
            terminal: requests.session.terminal,
        }
    };
    let takes_signals = matches!(request, SshRequest::Session(_));
    let Connection { input, output } = Connection::open(login, request);
    let sent_signals = Mutex::new(BTreeSet::new());
    let was_sent = |name: &str| sent_signals.lock().is_ok_and(|sent| sent.contains(name));
    let translate = |message| match message {
        ChannelMsg::Eof => Some(Frame::Stdin(Bytes::new())),
        ChannelMsg::WindowChange {
            col_width, row_height, ..
        } => Some(Frame::Control(Control::Resize(size(col_width, row_height)))),
        ChannelMsg::Signal { signal } if takes_signals => {
            let name = signal_name(&signal)?;
            sent_signals.lock().ok()?.insert(name);
            Some(Frame::Control(Control::Ssh(SshRequest::Signal(name.to_owned()))))
        }
        _ => None,
    };
    tokio::select! {
        () = feed(from, &input, translate) => {}
        _ = respond(notices, output, &to, &client, was_sent) => {}
    }
}

/// Passes the output on, and then how the command ended.
///
/// Only a signal that the client sent is reported as `exit-signal`. Many clients discard that message, and would report 0,
/// 255 or -1 where scripts expect 137. A client cannot be sent an exit status too: AsyncSSH disconnects.
async fn respond(
    notices: Vec<String>,
    mut output: Receiver<Frame>,
    to: &ChannelWriteHalf<Msg>,
    client: &Handle,
    was_sent: impl Fn(&str) -> bool,
) -> Result<(), Error> {
    for notice in notices {
        to.extended_data_bytes(STDERR, format!("holdfast: {notice}\r\n"))
            .await?;
    }
    let mut is_reported = false;
    loop {
        match output.recv().await {
            Some(Frame::Stdout(data)) => to.data_bytes(data).await?,
            Some(Frame::Stderr(data)) => to.extended_data_bytes(STDERR, data).await?,
            Some(Frame::Control(Control::Ssh(SshRequest::Signal(name)))) if was_sent(&name) => {
                let sent = client.exit_signal_request(to.id(), Sig::Custom(name), false, String::new(), String::new());
                sent.await.map_err(|()| Error::SendError)?;
                is_reported = true;
            }
            Some(Frame::Control(Control::Ssh(_))) => {}
            Some(Frame::Control(Control::Exit(code))) => return exit(to, (!is_reported).then_some(code)).await,
            Some(Frame::Control(Control::Error(reason))) => return fail(to, &reason).await,
            _ => return exit(to, Some(FAILED)).await,
        }
    }
}

async fn fail(to: &ChannelWriteHalf<Msg>, reason: &str) -> Result<(), Error> {
    to.extended_data_bytes(STDERR, format!("holdfast: {reason}\r\n"))
        .await?;
    exit(to, Some(FAILED)).await
}

async fn exit(to: &ChannelWriteHalf<Msg>, code: Option<u8>) -> Result<(), Error> {
    if let Some(code) = code {
        to.exit_status(code.into()).await?;
    }
    to.eof().await?;
    to.close().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_limited_in_number_and_replaced() {
        let mut variables = Variables::default();
        assert!(!variables.set("PATH", "/"));
        let accepted = (0..1_000).filter(|number| variables.set(&format!("LC_{number}"), "old"));
        assert_eq!(accepted.count(), 128);
        assert!(variables.set("LC_0", "new"));
        assert_eq!((variables.0.len(), variables.0["LC_0"].as_str()), (128, "new"));
    }
}
