//! Where renters get the client: the `[client]` section of a node's configuration.

use holdfast_client::release;
use reqwest::Url;
use serde::Deserialize;

use super::wire::ClientDownload;

/// The `[client]` section.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The directory that holds this release's files.
    download_url: Option<Directory>,
}

impl Config {
    pub(crate) fn download(&self) -> Option<ClientDownload> {
        let url = format!("{}/index.html", self.download_url.as_ref()?.0);
        // Public indexes reject local versions such as `+cli`, so no stranger's package can satisfy this requirement.
        let arguments = format!("--find-links {url} holdfast=={}+cli", release::NUMBER);
        Some(ClientDownload {
            pip_command: format!("pip install {arguments}"),
            uv_command: format!("uv tool install {arguments}"),
            url,
        })
    }
}

/// A URL without a trailing slash. It needs no quotes, which differ between POSIX shells, PowerShell and cmd.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
struct Directory(String);

impl TryFrom<String> for Directory {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let url = Url::parse(&text).map_err(|_| "expected a URL such as https://files.example/holdfast")?;
        // pip ignores plain HTTP on other hosts.
        let is_loopback = matches!(url.host_str(), Some("localhost" | "127.0.0.1"));
        if !(url.scheme() == "https" || url.scheme() == "http" && is_loopback) {
            return Err("expected an https:// URL");
        }
        let directory = url.as_str().trim_end_matches("/index.html").trim_end_matches('/');
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-._~+:/%".contains(letter);
        match directory.chars().all(is_plain) {
            true => Ok(Self(directory.to_owned())),
            false => Err("expected a URL without a password or query; percent-encode punctuation other than -._~+"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn page(url: &str) -> Option<String> {
        let config: Config = serde_json::from_value(json!({ "download_url": url })).ok()?;
        Some(config.download()?.url)
    }

    #[test]
    fn a_directory_is_normalized() {
        for (given, directory) in [
            ("https://files.example", "https://files.example"),
            (
                " HTTPS://Files.example:8443/0.4.0/ ",
                "https://files.example:8443/0.4.0",
            ),
            ("https://files.example/a/index.html", "https://files.example/a"),
            ("https://files.example/a b/云", "https://files.example/a%20b/%E4%BA%91"),
            ("http://127.0.0.1:8000/", "http://127.0.0.1:8000"),
        ] {
            assert_eq!(page(given), Some(format!("{directory}/index.html")), "{given}");
        }
    }

    #[test]
    fn a_url_that_is_unsafe_in_a_link_or_a_shell_is_rejected() {
        for given in [
            "",
            "files.example",
            "javascript:alert(1)",
            "http://files.example",
            "https://user:password@files.example",
            "https://files.example/?a=b",
            "https://files.example/#a",
            "https://files.example/$(id)",
            "https://files.example/a;id",
            "https://files.example/a&id",
            "https://files.example/a'",
        ] {
            assert_eq!(page(given), None, "{given}");
        }
    }
}
