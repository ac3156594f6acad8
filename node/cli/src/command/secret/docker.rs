//! Fills in the passwords that a Docker `config.json` leaves to credential helpers, which exist only on the user's machine.

use std::io::{self, Write};
use std::process::{Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

/// The secret that holds registry credentials.
pub(super) const SECRET: &str = "REGISTRY_AUTH";

/// Returns the configuration with each helper's login, and a line for the user about each. Other text is returned as it is.
pub(super) fn resolve_helpers(text: String) -> (String, Vec<String>) {
    let parsed = serde_json::from_str::<Value>(text.trim_start_matches('\u{feff}')).ok();
    let Some(mut config) =
        parsed.filter(|config| config.is_object() && (config["auths"].is_object() || config["auths"].is_null()))
    else {
        return (text, Vec::new());
    };
    let keys = |member: &str| {
        Vec::from_iter(
            config[member]
                .as_object()
                .into_iter()
                .flat_map(|map| map.keys().cloned()),
        )
    };
    let hosts: std::collections::BTreeSet<_> = keys("auths").into_iter().chain(keys("credHelpers")).collect();
    let mut notes = Vec::new();
    for host in hosts {
        let helper = config["credHelpers"][&host].as_str().or(config["credsStore"].as_str());
        let has_login = config["auths"][&host]["auth"]
            .as_str()
            .is_some_and(|auth| !auth.is_empty());
        let Some(helper) = helper.filter(|helper| !has_login && !helper.is_empty()) else {
            continue;
        };
        let program = format!("docker-credential-{helper}");
        match query_helper(&program, &host) {
            Ok(entry) => {
                notes.push(format!(
                    "{host}: stored the login from {program}; set the secret again when it expires"
                ));
                config["auths"][&host] = entry;
            }
            Err(error) => notes.push(format!("{host}: no login from {program}: {error}")),
        }
    }
    (if notes.is_empty() { text } else { config.to_string() }, notes)
}

/// Returns a registry's entry for `auths`.
fn query_helper(program: &str, host: &str) -> io::Result<Value> {
    if program.contains(std::path::is_separator) {
        return Err(io::Error::other("a helper is a name, not a path"));
    }
    let mut child = Command::new(program)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    // Ignore write errors: a helper may exit without reading, and its exit status and output decide the result.
    let _ = child.stdin.take().map(|mut stdin| stdin.write_all(host.as_bytes()));
    let output = child.wait_with_output()?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stdout);
        return Err(io::Error::other(format!("{}: {:.200}", output.status, message.trim())));
    }
    let login: Value = serde_json::from_slice(&output.stdout)?;
    match (login["Username"].as_str(), login["Secret"].as_str()) {
        // The user name by which a helper marks an OAuth refresh token. skopeo needs `auth` beside it.
        (Some("<token>"), Some(token)) => {
            Ok(json!({ "auth": BASE64_STANDARD.encode("<token>:"), "identitytoken": token }))
        }
        (Some(user), Some(password)) if !password.is_empty() => {
            Ok(json!({ "auth": BASE64_STANDARD.encode(format!("{user}:{password}")) }))
        }
        _ => Err(io::Error::other("it returned no password")),
    }
}
