//! A sample training workload (`holdfast-trainer`, `holdfast trainer`).
//!
//! It trains a multilayer perceptron on seeded synthetic data, checkpoints periodically, and resumes from its newest
//! complete checkpoint on any machine. Its only interface to Holdfast is `HOLDFAST_CHECKPOINT_DIR`. The final weights
//! are bit-identical however often the run is interrupted.

mod checkpoint;
mod model;
mod run;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

/// Exit code after checkpointing on SIGTERM: 128 + 15.
const EXIT_TERMINATED: u8 = 143;

/// Train a small network on synthetic data, with checkpoint and resume.
#[derive(Debug, Parser)]
#[command(name = "holdfast-trainer", version)]
struct Flags {
    /// Total training steps, including those of earlier runs.
    #[arg(long, default_value_t = 1000)]
    steps: u64,
    /// Steps between checkpoints.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    interval: u64,
    /// Random seed for the weights and data.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Delay after each step, in milliseconds, to lengthen the run.
    #[arg(long, default_value_t = 0)]
    step_ms: u64,
    /// Units per hidden layer; a checkpoint is about 8 × hidden² bytes.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..=4096))]
    hidden: u64,
    /// Checkpoint directory; if unset, no checkpoints are written.
    #[arg(long, env = "HOLDFAST_CHECKPOINT_DIR")]
    checkpoint_dir: Option<PathBuf>,
}

/// Runs the trainer with the given command line, program name first.
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let flags = Flags::parse_from(arguments);
    let stop = match run::StopFlag::install() {
        Ok(stop) => stop,
        Err(error) => return fail(&error),
    };
    match run::train(&flags, &stop, &mut std::io::stdout()) {
        Ok(run::RunOutcome::Finished { .. }) => ExitCode::SUCCESS,
        Ok(run::RunOutcome::Stopped { .. }) => ExitCode::from(EXIT_TERMINATED),
        Err(error) => fail(&error),
    }
}

fn fail(error: &dyn std::error::Error) -> ExitCode {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    eprintln!("holdfast-trainer: {text}");
    ExitCode::FAILURE
}
