//! Requests to the Hugging Face hub.

use std::time::Duration;

use holdfast_base::error;
use holdfast_model::weights::HEAD_BYTES;
use reqwest::{Response, StatusCode};
use serde_json::Value;

use super::{CONFIG_BYTES_MAX, mirror, parse};
use crate::command::error::CliError;
use crate::command::terminal::Console;

const HUB: &str = "https://huggingface.co";
const HUB_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const TOKEN: &str = "HF_TOKEN";
const DENIED: [StatusCode; 2] = [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN];

/// The user's token: the variable, or else the file that `hf auth login` writes.
fn token(console: &Console<'_>) -> Option<String> {
    let variable = |name: &str| (console.env)(name).filter(|value| !value.is_empty());
    let places = [
        ("HF_TOKEN_PATH", ""),
        ("HF_HOME", "/token"),
        ("XDG_CACHE_HOME", "/huggingface/token"),
        ("HOME", "/.cache/huggingface/token"),
    ];
    let file = places.iter().find_map(|(name, rest)| Some(variable(name)? + *rest));
    let token = variable(TOKEN).or_else(|| std::fs::read_to_string(file?).ok())?;
    Some(token.trim().to_owned()).filter(|token| !token.is_empty())
}

fn endpoint(console: &Console<'_>) -> String {
    mirror(console).map_or(HUB.to_owned(), |(_, url)| url)
}

fn unreachable(cause: reqwest::Error) -> String {
    format!(
        "{}; pass the model's config.json instead",
        error::chain(&cause.without_url())
    )
}

async fn get(path: &str, token: Option<String>, console: &Console<'_>) -> Result<Response, String> {
    let tls = holdfast_net::tls::web_client().map_err(|cause| error::chain(&cause))?;
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .timeout(HUB_TIMEOUT)
        .build()
        .map_err(unreachable)?;
    let mut request = client.get(format!("{}/{path}", endpoint(console).trim_end_matches('/')));
    if let Some(token) = token {
        request = request.bearer_auth(token);
    }
    request.send().await.map_err(unreachable)
}

async fn body(mut response: Response) -> Result<Vec<u8>, String> {
    match response.status() {
        StatusCode::OK => {}
        status if DENIED.contains(&status) => {
            return Err(format!(
                "{status}; check the name, and set HF_TOKEN for a gated model, or run `hf auth login`"
            ));
        }
        status => return Err(status.to_string()),
    }
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(unreachable)? {
        bytes.extend(chunk);
        if bytes.len() as u64 > CONFIG_BYTES_MAX {
            return Err("it is too large".to_owned());
        }
    }
    Ok(bytes)
}

async fn decode(name: &str, response: Result<Response, String>, console: &Console<'_>) -> Result<Value, CliError> {
    let failed = |why: String| {
        CliError::Usage(format!(
            "cannot get the config of {name} from {}: {why}",
            endpoint(console)
        ))
    };
    parse(name, &body(response.map_err(failed)?).await.map_err(failed)?)
}

pub(super) async fn json(name: &str, path: &str, console: &Console<'_>) -> Result<Value, CliError> {
    decode(name, get(path, token(console), console).await, console).await
}

/// `None` if there is no such file, which some mirrors report as a denial.
pub(super) async fn optional_json(name: &str, path: &str, console: &Console<'_>) -> Result<Option<Value>, CliError> {
    match get(path, token(console), console).await {
        Ok(response) if response.status() == StatusCode::NOT_FOUND || DENIED.contains(&response.status()) => Ok(None),
        response => decode(name, response, console).await.map(Some),
    }
}

/// The paths and sizes of a model's files; none if the hub does not list them.
pub(super) async fn sizes(name: &str, revision: &str, console: &Console<'_>) -> Vec<(String, u64)> {
    let response = get(&format!("api/models/{name}/tree/{revision}"), token(console), console).await;
    // One page of several would understate the size.
    let link = response
        .as_ref()
        .ok()
        .and_then(|response| response.headers().get("link")?.to_str().ok());
    if link.is_some_and(|link| link.contains("next")) {
        return Vec::new();
    }
    let tree = decode(name, response, console).await.unwrap_or_default();
    let files = tree.as_array().into_iter().flatten();
    files
        .filter_map(|file| Some((file["path"].as_str()?.to_owned(), file["size"].as_u64()?)))
        .collect()
}

/// The start of a file.
pub(super) async fn head(path: &str, console: &Console<'_>) -> Option<Vec<u8>> {
    let response = get(path, token(console), console).await.ok()?;
    let (mut response, mut bytes) = (response.error_for_status().ok()?, Vec::new());
    while bytes.len() < HEAD_BYTES
        && let Some(chunk) = response.chunk().await.ok()?
    {
        bytes.extend(chunk);
    }
    Some(bytes)
}

/// Whether the hub denies the model to a client without a token.
pub(super) async fn is_gated(name: &str, console: &Console<'_>) -> bool {
    let response = get(&format!("{name}/resolve/main/config.json"), None, console).await;
    response.is_ok_and(|response| DENIED.contains(&response.status()))
}
