//! The proxy's one-time link and the browser sessions that links have opened. They live in memory only.

use std::sync::{Mutex, MutexGuard, PoisonError};

use axum::http::HeaderMap;
use axum::http::header::COOKIE;
use holdfast_base::env::{Entropy, OsEntropy};
use holdfast_base::identity::secret::constant_time_eq;
use tokio::sync::watch;

const ATTRIBUTES: &str = "Path=/; HttpOnly; SameSite=Strict";

pub(super) struct Sessions {
    /// Includes the port, because browsers share cookies between the ports of a host.
    cookie: String,
    secrets: Mutex<Secrets>,
}

#[derive(Default)]
struct Secrets {
    link: Option<String>,
    /// Dropping a sender ends the session's streams.
    open: Vec<(String, watch::Sender<()>)>,
}

pub(super) struct Session(watch::Receiver<()>);

impl Session {
    pub(super) async fn ended(mut self) {
        while self.0.changed().await.is_ok() {}
    }
}

impl Sessions {
    pub(super) fn new(port: u16) -> Self {
        Self {
            cookie: format!("holdfast-console-{port}"),
            secrets: Mutex::default(),
        }
    }

    pub(super) fn issue_link(&self) -> String {
        self.secrets().link.insert(random()).clone()
    }

    /// Consumes the link, and returns the `Set-Cookie` value of a new session.
    pub(super) fn redeem(&self, link: &str) -> Option<String> {
        let mut secrets = self.secrets();
        secrets
            .link
            .take_if(|valid| constant_time_eq(valid.as_bytes(), link.as_bytes()))?;
        let secret = random();
        let cookie = format!("{}={secret}; {ATTRIBUTES}", self.cookie);
        secrets.open.push((secret, watch::Sender::new(())));
        Some(cookie)
    }

    pub(super) fn find(&self, headers: &HeaderMap) -> Option<Session> {
        let secrets = self.secrets();
        // As bytes: the cookies of other programs on this host need not be ASCII.
        let lines = headers.get_all(COOKIE).iter();
        let cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        cookies
            .filter_map(|cookie| {
                cookie
                    .trim_ascii()
                    .strip_prefix(self.cookie.as_bytes())?
                    .strip_prefix(b"=")
            })
            .find_map(|value| {
                secrets
                    .open
                    .iter()
                    .find(|(secret, _)| constant_time_eq(secret.as_bytes(), value))
            })
            .map(|(_, sender)| Session(sender.subscribe()))
    }

    /// Ends a session, and returns the `Set-Cookie` value that removes its cookie.
    pub(super) fn end(&self, session: &Session) -> String {
        let open = &mut self.secrets().open;
        open.retain(|(_, sender)| !sender.subscribe().same_channel(&session.0));
        format!("{}=; Max-Age=0; {ATTRIBUTES}", self.cookie)
    }

    fn secrets(&self) -> MutexGuard<'_, Secrets> {
        self.secrets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn random() -> String {
    let mut bytes = [0; 16];
    OsEntropy.fill(&mut bytes);
    hex::encode(bytes)
}
