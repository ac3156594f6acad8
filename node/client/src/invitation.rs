//! Invitations: one line with everything that `holdfast login` needs.
//!
//! The format is `hfi.<CA fingerprint>.<access token, or sso>@host:port,host:port`.

use std::io;
use std::net::{Ipv6Addr, TcpStream, ToSocketAddrs};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_base::bearer::BearerToken;
use holdfast_base::identity::ca::fingerprint;
use holdfast_base::identity::certificate::cluster_of_ca;
use holdfast_base::identity::secret::Secret;
use holdfast_net::tls::{is_ca_mismatch, joining_client};
use rustls::ClientConnection;

use crate::credentials::Credentials;

/// Longest text that is searched for an invitation.
const TEXT_BYTES_MAX: usize = 8_192;
/// Matches the number of addresses that a client remembers.
const ADDRESSES_MAX: usize = 16;
/// Time to connect to a node, and for each step of the TLS handshake.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// Where a cluster is, which CA it has, and optionally a token for it.
#[derive(Debug, Clone)]
pub struct Invitation {
    /// SHA-256 of the CA's public key.
    pub fingerprint: [u8; 32],
    /// Absent for single sign-on.
    pub bearer: Option<BearerToken>,
    /// Nodes to try, as `host:port`.
    pub addresses: Vec<String>,
}

/// Why a text is not an invitation. It never repeats the text, which may hold a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseError {
    /// Something else was given, such as a bare token.
    #[error("not an invitation (expected prefix `hfi.`); `holdfast token create` prints one with each access token")]
    Absent,
    /// It ends early.
    #[error("the invitation is incomplete; copy the whole line again")]
    Incomplete,
    /// The named part is malformed.
    #[error("the invitation has an invalid {0}; copy the whole line again")]
    Invalid(&'static str),
}

/// Why no node provided the CA certificate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FetchError {
    /// A server responded, but with another CA.
    #[error("the server at {0} does not match the invitation's CA fingerprint")]
    Mismatch(String),
    /// No node responded.
    #[error("cannot reach a node at {0}")]
    Unreachable(String),
}

impl Invitation {
    /// Returns the line, with the token's secret.
    pub fn reveal(&self) -> Secret<String> {
        let token = self.bearer.as_ref().map(BearerToken::reveal);
        let token = token.as_ref().map_or("sso", |token| token.expose().as_str());
        let (fingerprint, addresses) = (hex::encode(self.fingerprint), self.addresses.join(","));
        Secret::new(format!("hfi.{fingerprint}.{token}@{addresses}"))
    }

    /// Takes the CA certificate from a node's TLS handshake, which sends no token. Blocks.
    ///
    /// # Errors
    /// When no node has a certificate from the CA with this fingerprint.
    pub fn fetch_credentials(&self) -> Result<Credentials, FetchError> {
        let mut mismatch = None;
        for address in &self.addresses {
            match self.handshake(address) {
                Ok(credentials) => return Ok(credentials),
                Err(error) if is_ca_mismatch(&error) => mismatch = Some(address.clone()),
                Err(_) => {}
            }
        }
        Err(mismatch.map_or_else(
            || FetchError::Unreachable(self.addresses.join(", ")),
            FetchError::Mismatch,
        ))
    }

    fn handshake(&self, address: &str) -> io::Result<Credentials> {
        let connect = |socket| TcpStream::connect_timeout(&socket, STEP_TIMEOUT).ok();
        let stream = address.to_socket_addrs()?.find_map(connect);
        let mut stream = stream.ok_or(io::ErrorKind::NotConnected)?;
        stream.set_read_timeout(Some(STEP_TIMEOUT))?;
        let tls = joining_client(self.fingerprint).map_err(io::Error::other)?;
        // An IP address sends no server name, so the node presents its cluster certificate and not the operator's.
        let name = stream.peer_addr()?.ip().into();
        let mut connection = ClientConnection::new(Arc::new(tls), name).map_err(io::Error::other)?;
        while connection.is_handshaking() {
            connection.complete_io(&mut stream)?;
        }
        let mut chain = connection.peer_certificates().unwrap_or_default().iter().skip(1);
        let ca = chain.find(|certificate| fingerprint(certificate).is_ok_and(|found| found == self.fingerprint));
        let ca = ca.ok_or(io::ErrorKind::InvalidData)?.clone().into_owned();
        let mut addresses = self.addresses.clone();
        addresses.sort_by_key(|other| other != address);
        Ok(Credentials {
            addresses,
            bearer: self.bearer.clone(),
            cluster: cluster_of_ca(&ca).map_err(io::Error::other)?,
            authority: ca,
        })
    }
}

impl FromStr for Invitation {
    type Err = ParseError;

    /// Ignores what copying adds: text before it, quotes, line wraps and final punctuation.
    fn from_str(text: &str) -> Result<Self, ParseError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(ParseError::Invalid("length"));
        }
        let is_filler = |c: char| c.is_whitespace() || matches!(c, '\\' | '>' | '\u{ad}' | '\u{200b}');
        let text = Secret::new(text.replace(is_filler, ""));
        let (_, line) = text.expose().split_once("hfi.").ok_or(ParseError::Absent)?;
        let (head, addresses) = line.split_once('@').ok_or(ParseError::Incomplete)?;
        let (digits, token) = head.split_once('.').ok_or(ParseError::Invalid("token"))?;
        let mut fingerprint = [0; 32];
        hex::decode_to_slice(digits, &mut fingerprint).map_err(|_| ParseError::Invalid("CA fingerprint"))?;
        let bearer = (token != "sso").then(|| token.parse::<BearerToken>()).transpose();
        let addresses = addresses.trim_end_matches(|c: char| !c.is_alphanumeric());
        let addresses: Vec<String> = addresses.split(',').map(str::to_owned).collect();
        if addresses.last().is_none_or(|last| !last.contains(':')) {
            return Err(ParseError::Incomplete);
        }
        if addresses.len() > ADDRESSES_MAX || !addresses.iter().all(|address| is_address(address)) {
            return Err(ParseError::Invalid("address"));
        }
        Ok(Self {
            fingerprint,
            bearer: bearer.map_err(|_| ParseError::Invalid("token"))?,
            addresses,
        })
    }
}

fn is_address(text: &str) -> bool {
    let (host, port) = text.rsplit_once(':').unwrap_or_default();
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c)),
    };
    is_host && port.parse::<u16>().is_ok_and(|port| port > 0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn line() -> String {
        let (fingerprint, id, secret) = ("ab".repeat(32), "01".repeat(8), "cd".repeat(32));
        format!("hfi.{fingerprint}.hfa.{id}.{secret}@gpu1.lan:7400,[fd00::1]:7400")
    }

    #[test]
    fn an_invitation_survives_copy_and_paste() {
        let line = line();
        let (start, end) = line.split_at(80);
        for text in [
            line.clone(),
            format!("  '{line}'\r\n"),
            format!("\u{feff}“{line}”."),
            format!("Run `holdfast login {line}`"),
            format!("<{line}>"),
            format!("{start}\r\n   {end}"),
            format!("{start}\\\n{end}"),
            format!("> {start}\n> {end}"),
        ] {
            assert_eq!(*text.parse::<Invitation>().unwrap().reveal().expose(), line, "{text}");
        }
        let sso = format!("hfi.{}.sso@10.0.0.1:7400", "AB".repeat(32));
        assert!(sso.parse::<Invitation>().unwrap().bearer.is_none());
    }

    #[test]
    fn an_error_names_the_damaged_part() {
        let line = line();
        for (text, error) in [
            (line[69..].to_owned(), ParseError::Absent),
            (line[..100].to_owned(), ParseError::Incomplete),
            (line[..158].to_owned(), ParseError::Incomplete),
            (line.replacen("ab", "", 1), ParseError::Invalid("CA fingerprint")),
            (line.replacen("cd", "", 1), ParseError::Invalid("token")),
            (line.replace("gpu1", "user@gpu1"), ParseError::Invalid("address")),
            (line.replace("lan", "lan/path"), ParseError::Invalid("address")),
            (line.replace("7400", "74000"), ParseError::Invalid("address")),
            (line.clone() + &",a:1".repeat(15), ParseError::Invalid("address")),
            (line.repeat(50), ParseError::Invalid("length")),
        ] {
            assert_eq!(text.parse::<Invitation>().unwrap_err(), error, "{text}");
        }
    }
}
