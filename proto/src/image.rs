//! Container images, and what they need of a node.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::checkpoint::{Chunk, Shard};

/// Maximum variants per catalog image.
pub const VARIANTS_MAX: usize = 32;
/// Maximum images that operators can add to the catalog.
pub const CATALOG_MAX: usize = 1_024;

/// A lease's image. A request gives `name`, and `archive` if it uploaded one; the API fills in the rest.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Image {
    /// A catalog name, a registry reference, or the archive's file name.
    pub name: String,
    /// The result of `POST /v1/uploads` for an OCI or Docker archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<Shard>,
    /// `repository@sha256:…`, which every start pulls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned: Option<String>,
    /// CPU architectures that it exists for, such as `amd64`; any when empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub architectures: Vec<String>,
    /// The catalog variant that was chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<Variant>,
}

impl Image {
    /// Identifies its content, whatever its name and wherever its archive is stored.
    #[doc(hidden)]
    #[must_use]
    pub fn digest(&self) -> (Option<&str>, Option<Chunk>) {
        (
            self.pinned.as_deref(),
            self.archive.as_ref().map(|archive| archive.root),
        )
    }
}

/// One build of a catalog image.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Variant {
    /// A registry reference.
    pub reference: String,
    /// Lowest compute capability that it has kernels for, times ten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compute_min: Option<u16>,
    /// Highest supported compute capability, times ten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compute_max: Option<u16>,
    /// The CUDA version that the driver must support, times ten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cuda_min: Option<u16>,
}

impl Variant {
    /// Whether it has kernels for a GPU. A capability of 0 is unknown, and passes.
    #[must_use]
    pub fn fits_gpu(&self, capability: u16) -> bool {
        capability == 0 || (self.compute_min.unwrap_or(0)..=self.compute_max.unwrap_or(u16::MAX)).contains(&capability)
    }

    /// Whether a driver that supports this CUDA version is new enough. An unknown version passes.
    #[must_use]
    pub fn fits_driver(&self, cuda_version: Option<&str>) -> bool {
        cuda_version
            .and_then(parse_version)
            .is_none_or(|version| Some(version) >= self.cuda_min)
    }

    /// Its requirements, such as `compute capability 7.0 to 9.0, CUDA 12.6`.
    #[must_use]
    pub fn requirements(&self) -> String {
        let compute = match (self.compute_min.map(Version), self.compute_max.map(Version)) {
            (Some(min), Some(max)) => format!("compute capability {min} to {max}"),
            (Some(min), None) => format!("compute capability {min} or newer"),
            (None, Some(max)) => format!("compute capability up to {max}"),
            (None, None) => "any GPU".to_owned(),
        };
        match self.cuda_min {
            Some(cuda) => format!("{compute}, CUDA {}", Version(cuda)),
            None => compute,
        }
    }
}

/// Displays a version times ten as `12.4`.
#[derive(Debug, Clone, Copy)]
pub struct Version(pub u16);

impl fmt::Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}", self.0 / 10, self.0 % 10)
    }
}

/// Parses `12`, `12.4` or `12.4.1` as a version times ten.
#[must_use]
pub fn parse_version(text: &str) -> Option<u16> {
    let mut parts = text.trim().splitn(3, '.').map(str::parse::<u8>);
    let (major, minor) = (parts.next()?.ok()?, parts.next().unwrap_or(Ok(0)).ok()?);
    (minor < 10 && parts.all(|patch| patch.is_ok())).then(|| u16::from(major) * 10 + u16::from(minor))
}
