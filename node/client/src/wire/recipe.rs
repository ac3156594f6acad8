//! Built-in job files.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The keys of a job file that recipes use, spelled as in the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct RecipeOptions {
    /// Such as `2xany`.
    pub gpus: String,
    /// The lease's duration.
    #[serde(rename = "for")]
    pub duration: Option<String>,
    /// The number of nodes.
    pub nodes: Option<u32>,
    /// A catalog image.
    pub image: Option<String>,
    /// It runs under `--mpi`.
    pub mpi: bool,
    /// The file that FPGAs are programmed with.
    pub bitstream: Option<String>,
    /// Where it writes checkpoints.
    pub checkpoint_dir: Option<String>,
    /// Paths to keep.
    pub output: Vec<String>,
    /// The path of the health check; only recipes for services have one.
    pub health: Option<String>,
    /// How long an instance may take to become healthy.
    pub start_timeout: Option<String>,
    /// A shell script.
    pub command: String,
    /// Its settings.
    pub env: BTreeMap<String, String>,
}

/// One recipe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Recipe {
    /// Its name.
    pub name: String,
    /// A one-line description.
    pub summary: String,
    /// The job file's content.
    pub options: RecipeOptions,
}

/// The response of `/v1/recipes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecipeList {
    /// Ordered by name.
    pub recipes: Vec<Recipe>,
}
