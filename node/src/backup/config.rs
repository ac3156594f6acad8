//! The `[backup]` section of the node configuration.

use std::fmt;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_base::duration;
use holdfast_proto::job::split_url;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// Timestamps in backup file names have a resolution of one second.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const KEEP: NonZeroUsize = NonZeroUsize::new(48).expect("48 is not zero");

/// Scheduled backups.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Without one, this node takes no backups.
    pub(super) destination: Option<Destination>,
    #[serde(deserialize_with = "interval")]
    pub(super) interval: Duration,
    pub(super) keep: NonZeroUsize,
    pub(super) endpoint: Option<String>,
    pub(super) region: Option<String>,
    pub(super) access_key_id: Option<String>,
    pub(super) secret_access_key: Option<String>,
}

impl Config {
    /// Whether the node takes backups.
    #[doc(hidden)]
    pub fn is_scheduled(&self) -> bool {
        self.destination.is_some()
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            destination: None,
            interval: Duration::from_secs(3_600),
            keep: KEEP,
            endpoint: None,
            region: None,
            access_key_id: None,
            secret_access_key: None,
        }
    }
}

/// Omits the credentials.
impl fmt::Debug for Config {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Config")
            .field("destination", &self.destination)
            .field("interval", &self.interval)
            .field("keep", &self.keep)
            .finish_non_exhaustive()
    }
}

fn interval<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Duration, D::Error> {
    let span = duration::parse(&String::deserialize(deserializer)?).map_err(D::Error::custom)?;
    let interval = Some(Duration::from_millis(span.0)).filter(|interval| *interval >= INTERVAL_MIN);
    interval.ok_or_else(|| D::Error::custom("the backup interval must be at least 1s"))
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(super) enum Destination {
    Directory(PathBuf),
    Bucket(String),
}

impl TryFrom<String> for Destination {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match split_url(&text) {
            Some(_) => Ok(Self::Bucket(text)),
            None if text.starts_with('/') => Ok(Self::Directory(text.into())),
            None => Err(format!(
                "backup destination `{text}` is neither an absolute path nor s3://BUCKET/PREFIX"
            )),
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(out),
            Self::Bucket(url) => url.fmt(out),
        }
    }
}
