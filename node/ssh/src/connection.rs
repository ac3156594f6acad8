//! Responds to the requests of one SSH connection.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_client::wire::ssh::SshRequest;
use russh::keys::HashAlg;
use russh::server::{Auth, ChannelOpenHandle, Handle, Handler, Msg, PublicKeyOffer, Session, VerifiedPublicKey};
use russh::{Channel, ChannelId, ChannelMsg, Error, Pty, Sig};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};

use crate::backend::{Cluster, Login};
use crate::channel::{self, Connection};
use crate::key::text_of;
use crate::listener::{Listener, Purpose};
use crate::session::{self, Addresses, Variables};

/// Maximum remote forwards per connection.
const LISTENERS_MAX: usize = 16;

/// Buffer limit for a session's requests while they wait behind its input. Linux limits a command line to 128 KiB.
const REQUEST_BYTES_MAX: usize = 256 << 10;

type Authenticated = oneshot::Sender<(Arc<dyn Login>, Handle)>;

/// Where a remote forward listens.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Forward {
    Port(u32),
    Socket(String),
}

/// A session channel.
struct Opened {
    task: AbortHandle,
    /// The total size of its requests so far.
    request_bytes: usize,
    /// Without their values, which the task keeps.
    variables: Variables,
}

pub(crate) struct Client {
    cluster: Arc<dyn Cluster>,
    addresses: Addresses,
    is_refreshed: bool,
    authenticated: Option<Authenticated>,
    login: Option<Arc<dyn Login>>,
    /// One for each channel and listener. They end with the connection.
    tasks: JoinSet<()>,
    sessions: BTreeMap<ChannelId, Opened>,
    listeners: BTreeMap<Forward, AbortHandle>,
}

impl Client {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, addresses: Addresses, authenticated: Authenticated) -> Self {
        Self {
            cluster,
            addresses,
            is_refreshed: false,
            authenticated: Some(authenticated),
            login: None,
            tasks: JoinSet::new(),
            sessions: BTreeMap::new(),
            listeners: BTreeMap::new(),
        }
    }

    async fn refresh(&mut self) {
        if !std::mem::replace(&mut self.is_refreshed, true) {
            self.cluster.refresh().await;
        }
    }

    fn login(&self) -> Result<Arc<dyn Login>, Error> {
        self.login.clone().ok_or(Error::NotAuthenticated)
    }

    fn count_request_bytes(&mut self, channel: ChannelId, bytes: usize) -> Result<(), Error> {
        let Some(Opened {
            request_bytes: total, ..
        }) = self.sessions.get_mut(&channel)
        else {
            return Ok(());
        };
        *total += bytes;
        (*total <= REQUEST_BYTES_MAX).then_some(()).ok_or(Error::RequestDenied)
    }

    fn may_listen(&mut self) -> bool {
        self.listeners.retain(|_, task| !task.is_finished());
        self.listeners.len() < LISTENERS_MAX
    }

    fn cancel(&mut self, forward: &Forward) -> bool {
        self.listeners.remove(forward).inspect(AbortHandle::abort).is_some()
    }

    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn(task)
    }
}

fn verdict(is_accepted: bool) -> Auth {
    if is_accepted { Auth::Accept } else { Auth::reject() }
}

fn reply(is_accepted: bool, channel: ChannelId, session: &mut Session) -> Result<(), Error> {
    match is_accepted {
        true => session.channel_success(channel),
        false => session.channel_failure(channel),
    }
}

// Channel requests also reach the channel's task, but are acknowledged here so that replies keep the request order.
impl Handler for Client {
    type Error = Error;

    async fn auth_publickey_offered(&mut self, user: &str, offer: PublicKeyOffer<'_>) -> Result<Auth, Error> {
        self.refresh().await;
        Ok(verdict(self.cluster.accepts(user, &text_of(offer.public_key))))
    }

    async fn auth_publickey(&mut self, user: &str, key: VerifiedPublicKey<'_>) -> Result<Auth, Error> {
        self.refresh().await;
        self.login = self.cluster.login(user, &text_of(key.public_key));
        if self.login.is_some() {
            tracing::info!(from = %self.addresses.client, ?user, key = %key.public_key.fingerprint(HashAlg::Sha256), "SSH login");
        }
        Ok(verdict(self.login.is_some()))
    }

    async fn auth_succeeded(&mut self, session: &mut Session) -> Result<(), Error> {
        let authenticated = self.authenticated.take().ok_or(Error::Inconsistent)?;
        authenticated
            .send((self.login()?, session.handle()))
            .map_err(|_| Error::SendError)
    }

    async fn channel_open_session(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        session: &mut Session,
    ) -> Result<(), Error> {
        let id = channel.id();
        let task = self.spawn(session::serve(self.login()?, channel, session.handle(), self.addresses));
        self.sessions.retain(|_, opened| !opened.task.is_finished());
        self.sessions.insert(
            id,
            Opened {
                task,
                request_bytes: 0,
                variables: Variables::default(),
            },
        );
        reply.accept().await;
        Ok(())
    }

    async fn channel_open_direct_tcpip(
        &mut self,
        channel: Channel<Msg>,
        host: &str,
        port: u32,
        _: &str,
        _: u32,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Error> {
        let request = SshRequest::Connect(host.to_owned(), port.try_into().map_err(|_| Error::Inconsistent)?);
        self.spawn(channel::forward(
            Connection::open(self.login()?, request),
            channel,
            reply,
        ));
        Ok(())
    }

    async fn channel_open_direct_streamlocal(
        &mut self,
        channel: Channel<Msg>,
        path: &str,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Error> {
        let request = SshRequest::ConnectUnix(path.to_owned());
        self.spawn(channel::forward(
            Connection::open(self.login()?, request),
            channel,
            reply,
        ));
        Ok(())
    }

    async fn tcpip_forward(&mut self, address: &str, port: &mut u32, session: &mut Session) -> Result<bool, Error> {
        let Some(wanted) = u16::try_from(*port).ok().filter(|_| self.may_listen()) else {
            return Ok(false);
        };
        match Listener::on_port(self.login()?, wanted).await {
            Ok((listener, bound)) => {
                *port = bound.into();
                let task = self.spawn(listener.serve(Purpose::Port(address.to_owned(), bound), session.handle()));
                self.listeners.insert(Forward::Port(*port), task);
                Ok(true)
            }
            Err(reason) => session.debug(true, &reason, "en").map(|()| false),
        }
    }

    async fn cancel_tcpip_forward(&mut self, _: &str, port: u32, _: &mut Session) -> Result<bool, Error> {
        Ok(self.cancel(&Forward::Port(port)))
    }

    async fn streamlocal_forward(&mut self, path: &str, session: &mut Session) -> Result<bool, Error> {
        if !self.may_listen() || path.contains(['\n', '\0']) {
            return Ok(false);
        }
        match Listener::on_path(self.login()?, Some(path.to_owned())).await {
            Ok((listener, _)) => {
                let task = self.spawn(listener.serve(Purpose::Socket(path.to_owned()), session.handle()));
                self.listeners.insert(Forward::Socket(path.to_owned()), task);
                Ok(true)
            }
            Err(reason) => session.debug(true, &reason, "en").map(|()| false),
        }
    }

    async fn cancel_streamlocal_forward(&mut self, path: &str, _: &mut Session) -> Result<bool, Error> {
        Ok(self.cancel(&Forward::Socket(path.to_owned())))
    }

    async fn channel_close(&mut self, channel: ChannelId, _: &mut Session) -> Result<(), Error> {
        // Abort the task, which would otherwise see the close only after the command has read all earlier input.
        if let Some(Opened { task, .. }) = self.sessions.remove(&channel) {
            task.abort();
        }
        Ok(())
    }

    async fn pty_request(
        &mut self,
        channel: ChannelId,
        term: &str,
        _: u32,
        _: u32,
        _: u32,
        _: u32,
        modes: &[(Pty, u32)],
        session: &mut Session,
    ) -> Result<(), Error> {
        self.count_request_bytes(channel, term.len() + size_of_val(modes))?;
        session.channel_success(channel)
    }

    async fn shell_request(&mut self, channel: ChannelId, session: &mut Session) -> Result<(), Error> {
        session.channel_success(channel)
    }

    async fn exec_request(&mut self, channel: ChannelId, command: &[u8], session: &mut Session) -> Result<(), Error> {
        self.count_request_bytes(channel, command.len())?;
        session.channel_success(channel)
    }

    async fn subsystem_request(&mut self, channel: ChannelId, name: &str, session: &mut Session) -> Result<(), Error> {
        self.count_request_bytes(channel, name.len())?;
        reply(name == "sftp", channel, session)
    }

    async fn agent_request(&mut self, _: ChannelId, _: &mut Session) -> Result<bool, Error> {
        Ok(self.login()?.has_sessions())
    }

    async fn env_request(
        &mut self,
        channel: ChannelId,
        name: &str,
        value: &str,
        session: &mut Session,
    ) -> Result<(), Error> {
        self.count_request_bytes(channel, size_of::<ChannelMsg>() + name.len() + value.len())?;
        let opened = self.sessions.get_mut(&channel);
        let is_set = opened.is_some_and(|opened| opened.variables.set(name, ""));
        reply(self.login()?.has_sessions() && is_set, channel, session)
    }

    async fn x11_request(
        &mut self,
        channel: ChannelId,
        _: bool,
        protocol: &str,
        cookie: &str,
        _: u32,
        session: &mut Session,
    ) -> Result<(), Error> {
        self.count_request_bytes(channel, protocol.len() + cookie.len())?;
        reply(
            self.login()?.has_sessions() && session::accepts_x11(protocol, cookie),
            channel,
            session,
        )
    }

    async fn signal(&mut self, channel: ChannelId, signal: Sig, session: &mut Session) -> Result<(), Error> {
        if let Sig::Custom(name) = &signal {
            self.count_request_bytes(channel, name.len())?;
        }
        reply(
            self.login()?.has_sessions() && session::signal_name(&signal).is_some(),
            channel,
            session,
        )
    }
}
