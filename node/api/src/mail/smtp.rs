//! One blocking SMTP session. Commands are issued individually, because the meaning of a rejection depends on which
//! command was rejected.

use std::error::Error as _;
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use lettre::Message;
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{Certificate, CertificateStore, SmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt, Rset};
use lettre::transport::smtp::extension::{ClientId, Extension, MailParameter};

use super::config::{Config, Tls};

/// Enhanced status codes (RFC 3463, RFC 7505) for an address that is unknown, malformed, moved or disabled.
const BAD_RECIPIENT: [&str; 6] = ["5.1.1", "5.1.2", "5.1.3", "5.1.6", "5.1.10", "5.2.1"];

/// The cause of a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// A server or configuration error, with which any message would fail.
    Server,
    /// A failure that may be temporary and specific to this message.
    Message,
    /// A permanent rejection of `RCPT` that does not blame the address. Servers also deny relaying and senders there.
    Unclear,
    /// A permanent rejection of `RCPT` without an enhanced status code, as from servers that do not know the address.
    Unexplained,
    /// A permanent rejection of the recipient's address.
    Recipient,
}

#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(super) struct SendError {
    pub(super) fault: Fault,
    text: String,
}

impl Fault {
    pub(super) fn error(self, what: impl Display, cause: impl Display) -> SendError {
        let text = format!("{what}: {:.400}", cause.to_string()).replace(char::is_control, " ");
        SendError { fault: self, text }
    }

    fn of_message(error: &Error) -> Self {
        match error.status().map(u16::from) {
            // The server is closing the connection, or wants a login.
            None | Some(421 | 530) => Self::Server,
            Some(_) => Self::Message,
        }
    }

    fn of_recipient(error: &Error) -> Self {
        let reply = error.source().map(ToString::to_string).unwrap_or_default();
        let code = reply.split_whitespace().next().filter(|word| word.starts_with("5."));
        match Self::of_message(error) {
            Self::Message if error.is_permanent() => match code {
                Some(code) if BAD_RECIPIENT.contains(&code) => Self::Recipient,
                Some(_) => Self::Unclear,
                None => Self::Unexplained,
            },
            fault => fault,
        }
    }
}

/// Runs `work` on its own thread. On the runtime's blocking pool, a hung server would delay the daemon's exit.
pub(super) async fn detached<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SendError> + Send + 'static,
) -> Result<T, SendError> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new().name("smtp".to_owned());
    thread
        .spawn(move || drop(sender.send(work())))
        .map_err(|error| Fault::Server.error("cannot start a thread", error))?;
    receiver
        .await
        .map_err(|error| Fault::Server.error("the SMTP client failed", error))?
}

fn read(path: &Path) -> Result<String, SendError> {
    std::fs::read_to_string(path).map_err(|error| Fault::Server.error(format!("cannot read {}", path.display()), error))
}

fn tls_parameters(config: &Config) -> Result<TlsParameters, SendError> {
    let mut builder = TlsParameters::builder(config.host.clone());
    if let Some(path) = &config.ca_file {
        let roots = Certificate::from_pem(read(path)?.as_bytes())
            .map_err(|error| Fault::Server.error(path.display(), error))?;
        builder = builder
            .certificate_store(CertificateStore::None)
            .add_root_certificate(roots);
    }
    builder
        .build()
        .map_err(|error| Fault::Server.error("cannot set up TLS", error))
}

pub(super) struct Session(SmtpConnection);

impl Session {
    /// Connects and logs in. The files are read each time, so a new password needs no restart.
    pub(super) fn open(config: &Config, timeout: Duration) -> Result<Self, SendError> {
        let (host, port) = (config.host.as_str(), config.port);
        let failed = |what: &str, error: Error| Fault::Server.error(format!("cannot {what} {host}:{port}"), error);
        let domain = Some(config.from.email.domain()).filter(|domain| domain.is_ascii());
        let hello = domain.map_or_else(ClientId::default, |domain| ClientId::Domain(domain.to_owned()));
        let implicit = (config.tls == Tls::Implicit)
            .then(|| tls_parameters(config))
            .transpose()?;
        let mut connection = SmtpConnection::connect((host, port), Some(timeout), &hello, implicit.as_ref(), None)
            .map_err(|error| failed("connect to", error))?;
        if config.tls == Tls::Starttls {
            connection
                .starttls(&tls_parameters(config)?, &hello)
                .map_err(|error| failed("start TLS with", error))?;
        }
        if let Some((user, path)) = &config.login {
            let password = read(path)?
                .trim_start_matches('\u{feff}')
                .trim_end_matches(['\r', '\n'])
                .to_owned();
            connection
                .auth(
                    &[Mechanism::Plain, Mechanism::Login],
                    &Credentials::new(user.clone(), password),
                )
                .map_err(|error| failed("log in to", error))?;
        }
        Ok(Self(connection))
    }

    /// The session stays usable unless the fault is the server's.
    pub(super) fn send(&mut self, message: &Message) -> Result<(), SendError> {
        self.transact(message).inspect_err(|error| {
            if error.fault != Fault::Server {
                // If this fails, so does the next command.
                let _ = self.0.command(Rset);
            }
        })
    }

    fn transact(&mut self, message: &Message) -> Result<(), SendError> {
        let (from, to) = (message.envelope().from(), &message.envelope().to()[0]);
        let what = format!("cannot send to {to}");
        if !to.to_string().is_ascii() && !self.0.server_info().supports_feature(Extension::SmtpUtfEight) {
            return Err(Fault::Unclear.error(what, "the SMTP server accepts only ASCII addresses"));
        }
        let bytes = message.formatted();
        let options = Vec::from_iter((!bytes.is_ascii()).then_some(MailParameter::SmtpUtfEight));
        self.0
            .command(Mail::new(from.cloned(), options))
            .map_err(|error| Fault::Server.error("the SMTP server did not accept the sender", error))?;
        self.0
            .command(Rcpt::new(to.clone(), Vec::new()))
            .map_err(|error| Fault::of_recipient(&error).error(&what, error))?;
        let sent = self.0.command(Data).and_then(|_| self.0.message(&bytes));
        sent.map(drop)
            .map_err(|error| Fault::of_message(&error).error(&what, error))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // Nothing depends on the reply to `QUIT`.
        let _ = self.0.set_timeout(Some(Duration::from_secs(1)));
        self.0.abort();
    }
}
