//! Writes the node's own spec with the NVIDIA Container Toolkit.

use std::io;
use std::path::Path;

use holdfast_base::env::Clock;
use holdfast_base::tool::Tool;
use holdfast_executor::supervisor::record;
use serde::Deserialize;
use serde_json::Value;

use super::Spec;
use crate::{failed, tool};

/// Toolkit 1.14 names GPUs only by index by default.
const ARGUMENTS: [&str; 4] = ["cdi", "generate", "--format=json", "--device-name-strategy=uuid"];

/// Replaces the spec in `directory`. A failure leaves the previous one.
pub(crate) fn generate(directory: &Path, clock: &dyn Clock, timeout_ms: u64) -> io::Result<()> {
    let mut command = tool::command(&Tool::NvidiaCtk.find()?, directory);
    std::fs::create_dir_all(directory)?;
    // It reads no tenant's input, and must find the same driver as the daemon.
    command
        .envs(std::env::vars_os())
        .env_remove("NVIDIA_CTK_CDI_OUTPUT_FILE_PATH");
    // Its temporary files are named like specs.
    command.env("TMPDIR", std::env::temp_dir());
    let spec =
        tool::run(command.args(ARGUMENTS), tool::timeout(clock, timeout_ms)).and_then(|output| first_spec(&output));
    let spec = spec.map_err(|error| failed("`nvidia-ctk cdi generate` failed", &error))?;
    record::write_atomic(directory, "nvidia.json", &spec)
}

/// Specs for subsets of the GPUs may follow the complete one.
fn first_spec(output: &[u8]) -> io::Result<Value> {
    let spec = Value::deserialize(&mut serde_json::Deserializer::from_slice(output))?;
    Spec::deserialize(&spec)?;
    Ok(spec)
}
