//! The HTTP client that talks to the identity provider.

use std::path::Path;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_base::error::chain;
use holdfast_net::egress::proxy::Proxy;
use holdfast_net::tls::web_client;
use openidconnect::{AsyncHttpClient, HttpRequest, HttpResponse};
use reqwest::header::ACCEPT;
use reqwest::redirect::Policy;
use reqwest::{Client, Request, RequestBuilder};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;

use super::config::is_secure;
use super::error::SignInError;

/// Timeout of one request. A sign-in must fit several requests into the API's own timeout.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Largest response; key sets take a few tens of KiB.
const BODY_BYTES_MAX: usize = 1 << 20;

pub(super) struct Http(pub Client);

impl Http {
    /// Trusts the certificates in `ca_file`, or else the system's.
    pub(super) fn new(ca_file: Option<&Path>) -> Result<Self, SignInError> {
        let tls = match ca_file {
            Some(path) => tls_config_with_ca(path).map_err(|error| format!("cannot use `ca_file`: {error}")),
            None => web_client().map_err(|error| chain(&error)),
        };
        let builder = Proxy::apply(Proxy::current(), Client::builder())
            .tls_backend_preconfigured(tls.map_err(SignInError::Misconfigured)?)
            .redirect(Policy::none())
            .timeout(TIMEOUT)
            .user_agent(concat!("holdfast/", env!("CARGO_PKG_VERSION")));
        let client = builder.build().map(Self);
        client.map_err(|error| SignInError::Misconfigured(chain(&error)))
    }

    /// Returns a JSON response, or the OAuth error in it. Providers disagree on the status of errors.
    pub(super) async fn json(&self, request: RequestBuilder) -> Result<Value, SignInError> {
        let request = request.header(ACCEPT, "application/json").build();
        let response = self.send(request.map_err(unreachable)?).await?;
        let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        match body["error"].as_str() {
            Some(code) => Err(SignInError::Rejected {
                code: code.to_owned(),
                description: body["error_description"].as_str().unwrap_or_default().to_owned(),
            }),
            None if response.status().is_success() && body.is_object() => Ok(body),
            None => Err(SignInError::Response(format!(
                "status {}, without the expected JSON",
                response.status()
            ))),
        }
    }

    async fn send(&self, request: Request) -> Result<HttpResponse, SignInError> {
        if !is_secure(request.url()) {
            return Err(SignInError::Response(format!("{} does not use HTTPS", request.url())));
        }
        let mut incoming = self.0.execute(request).await.map_err(unreachable)?;
        let mut response = HttpResponse::new(Vec::new());
        *response.status_mut() = incoming.status();
        *response.headers_mut() = incoming.headers().clone();
        while let Some(chunk) = incoming.chunk().await.map_err(unreachable)? {
            response.body_mut().extend_from_slice(&chunk);
            if response.body().len() > BODY_BYTES_MAX {
                return Err(SignInError::Response(format!("it exceeds {BODY_BYTES_MAX} bytes")));
            }
        }
        Ok(response)
    }
}

impl<'c> AsyncHttpClient<'c> for Http {
    type Error = SignInError;
    type Future = BoxFuture<'c, Result<HttpResponse, SignInError>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move { self.send(request.try_into().map_err(unreachable)?).await })
    }
}

fn unreachable(error: reqwest::Error) -> SignInError {
    SignInError::Unreachable(chain(&error))
}

fn tls_config_with_ca(path: &Path) -> Result<ClientConfig, Box<dyn std::error::Error>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(path)? {
        roots.add(certificate?)?;
    }
    if roots.is_empty() {
        return Err("it holds no PEM certificate".into());
    }
    let builder = ClientConfig::builder_with_provider(holdfast_net::tls::provider());
    let builder = builder.with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}
