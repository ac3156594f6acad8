//! What the agent needs to run a job. It travels in the lease's secret environment, and so is stored: append members only.

use std::io::{BufRead, BufReader, Read, Write};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use holdfast_proto::lease_token::ENVIRONMENT_BYTES_MAX;
use holdfast_proto::slurm::SlurmJob;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::environment::Variables;
use crate::units::Warning;

pub const VARIABLE: &str = "HOLDFAST_SLURM_LAUNCH";
/// Slurm's own limit.
pub const SCRIPT_BYTES_MAX: u64 = 4 << 20;
/// Leaves room for the variable's name.
const PACKED_BYTES_MAX: usize = ENVIRONMENT_BYTES_MAX - 64;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Launch {
    pub job: SlurmJob,
    /// Empty for an allocation, which lasts as long as its client holds it.
    #[serde(skip)]
    pub script: Vec<u8>,
    pub arguments: Vec<String>,
    /// The submitter's variables.
    pub exported: Variables,
    /// Slurm's variables, as far as they are known at submission.
    pub variables: Variables,
    /// The value of `--container-image`. The image's variables then override the submitter's.
    pub image: Option<String>,
    /// The value of `--container-mounts`.
    pub mounts: Option<String>,
    pub appends: bool,
    pub warning: Option<Warning>,
    /// Time between SIGTERM and SIGKILL.
    pub kill_wait_ms: u64,
    /// By node.
    pub tasks: Vec<u32>,
    /// By node; empty if the job has all of its nodes' cores.
    pub cpus: Vec<u32>,
}

/// The verbs of the agent that a client runs through `exec`.
pub mod verb {
    pub const ATTACH: &str = "attach";
    /// The last word of `attach`, if the agent has responded before.
    pub const RESUME: &str = "resume";
    pub const SIGNAL: &str = "signal";
    /// The agent runs this itself.
    pub const ENTER: &str = "enter";
}

/// An `srun` outside its job.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Stash {
    pub words: Vec<String>,
    pub directory: std::path::PathBuf,
    pub variables: Variables,
    /// The names by which the client knows the job's nodes. The job uses addresses for those that do not resolve.
    pub nodes: Vec<String>,
    /// Its options have also requested the job.
    pub is_whole_job: bool,
}

impl Launch {
    pub fn pack(&self) -> Result<String, Error> {
        let mut packed = DeflateEncoder::new(Vec::new(), Compression::default());
        serde_json::to_writer(&mut packed, self).map_err(std::io::Error::from)?;
        packed.write_all(b"\n").and_then(|()| packed.write_all(&self.script))?;
        let text = BASE64_STANDARD.encode(packed.finish()?);
        match text.len() <= PACKED_BYTES_MAX {
            true => Ok(text),
            false => Err(Error::failed(format!(
                "the script and the environment exceed {} KiB when compressed; move data into files, or use --export=NONE",
                PACKED_BYTES_MAX * 3 / 4 / 1_024
            ))),
        }
    }

    pub fn unpack(text: &str) -> std::io::Result<Self> {
        let packed = BASE64_STANDARD.decode(text).map_err(std::io::Error::other)?;
        let (mut reader, mut line) = (BufReader::new(DeflateDecoder::new(&packed[..])), String::new());
        reader.read_line(&mut line)?;
        let mut launch: Self = serde_json::from_str(&line)?;
        reader.read_to_end(&mut launch.script).map(|_| launch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_launch_keeps_every_byte_and_has_a_limit() {
        let mut launch = Launch {
            script: b"#!/bin/sh\n\xff\n".to_vec(),
            exported: [("BASH_FUNC_f%%".to_owned(), "() {\n:\n}".to_owned())].into(),
            ..Launch::default()
        };
        assert_eq!(Launch::unpack(&launch.pack().unwrap()).unwrap(), launch);
        let mut state = 1_u32;
        launch.script.resize_with(100_000, || {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            state.to_be_bytes()[0]
        });
        assert!(launch.pack().unwrap_err().text.contains("89 KiB"));
    }
}
