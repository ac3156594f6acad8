//! The training loop, with checkpoint, resume and graceful stop.
//!
//! Progress is printed only after the fact: `checkpoint step=N` follows the fsync and rename, and `resumed step=N`
//! follows loading the weights.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::{self, SaFlags, SigAction, SigHandler, SigSet, Signal};

use super::Flags;
use super::checkpoint::{self, CheckpointError};
use super::model::{self, Model};

const WEIGHTS_NAME: &str = "weights.bin";
const VELOCITIES_NAME: &str = "velocities.bin";
const RUN_NAME: &str = "run.json";

/// Maximum delay in noticing a stop signal while pausing between steps.
const PAUSE_SLICE: Duration = Duration::from_millis(20);

/// How a run ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RunOutcome {
    /// All steps completed.
    Finished {
        /// The BLAKE3 hash of the weights, in hexadecimal.
        hash: String,
    },
    /// The run stopped on a signal, after checkpointing if enabled.
    Stopped {
        /// The last completed step.
        step: u64,
    },
}

/// A training failure.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    /// Saving or loading failed.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The checkpoint belongs to a run with a different seed or size.
    #[error("the checkpoint of step {step} belongs to another run: it has {found}, this run has {wanted}")]
    OtherRun {
        /// The checkpoint's step.
        step: u64,
        /// The checkpoint's parameters.
        found: String,
        /// This run's parameters.
        wanted: String,
    },
    /// Standard output is closed.
    #[error("cannot write to stdout")]
    Print(#[from] io::Error),
}

static STOPPED: AtomicBool = AtomicBool::new(false);

extern "C" fn on_terminate(_: nix::libc::c_int) {
    STOPPED.store(true, Ordering::Relaxed);
}

/// Whether a stop has been requested.
pub(crate) struct StopFlag(Source);

enum Source {
    Signal,
    /// Set by a test instead of the signal.
    #[cfg_attr(not(test), allow(dead_code))]
    Flag(Arc<AtomicBool>),
}

impl StopFlag {
    /// Installs the SIGTERM handler.
    pub(crate) fn install() -> Result<Self, nix::Error> {
        let action = SigAction::new(SigHandler::Handler(on_terminate), SaFlags::SA_RESTART, SigSet::empty());
        // SAFETY: the handler only stores to an atomic, which is async-signal-safe.
        unsafe { signal::sigaction(Signal::SIGTERM, &action) }?;
        Ok(Self(Source::Signal))
    }

    fn is_set(&self) -> bool {
        match &self.0 {
            Source::Signal => STOPPED.load(Ordering::Relaxed),
            Source::Flag(flag) => flag.load(Ordering::Relaxed),
        }
    }
}

/// Trains until all steps complete or a stop is requested.
pub(crate) fn train(flags: &Flags, stop: &StopFlag, out: &mut impl Write) -> Result<RunOutcome, RunError> {
    let mut model = Model::new(flags.seed, flags.hidden as usize);
    let root = flags.checkpoint_dir.as_deref();
    let mut saved = resume(flags, root, &mut model)?;
    let mut step = saved.unwrap_or(0);
    match (saved, root) {
        (Some(step), _) => writeln!(out, "resumed step={step}")?,
        (None, Some(_)) => writeln!(out, "started step=0")?,
        (None, None) => writeln!(
            out,
            "started step=0, without checkpoints: HOLDFAST_CHECKPOINT_DIR is not set"
        )?,
    }
    while step < flags.steps && !stop.is_set() {
        step += 1;
        let loss = model.step(step);
        writeln!(out, "step={step} loss={loss:.6}")?;
        if step.is_multiple_of(flags.interval) || step == flags.steps {
            save(flags, root, step, &model, &mut saved, out)?;
        }
        pause(flags.step_ms, stop);
    }
    if step < flags.steps {
        save(flags, root, step, &model, &mut saved, out)?;
        writeln!(out, "stopped step={step}")?;
        return Ok(RunOutcome::Stopped { step });
    }
    let hash = blake3::hash(&model::to_bytes(&model.weights)).to_hex().to_string();
    writeln!(out, "final hash={hash}")?;
    Ok(RunOutcome::Finished { hash })
}

/// Returns the parameters that a checkpoint must match, as JSON.
fn run_parameters(flags: &Flags) -> String {
    format!("{{\"seed\":{},\"hidden\":{}}}", flags.seed, flags.hidden)
}

fn resume(flags: &Flags, root: Option<&Path>, model: &mut Model) -> Result<Option<u64>, RunError> {
    let Some(root) = root else { return Ok(None) };
    let Some((step, directory)) = checkpoint::newest(root)? else {
        return Ok(None);
    };
    let found = String::from_utf8_lossy(&checkpoint::load(&directory, RUN_NAME)?).into_owned();
    let weights = checkpoint::load(&directory, WEIGHTS_NAME)?;
    let velocities = checkpoint::load(&directory, VELOCITIES_NAME)?;
    let wanted = run_parameters(flags);
    let fits = model::fill_from(&mut model.weights, &weights) && model::fill_from(&mut model.velocities, &velocities);
    if found != wanted || !fits {
        return Err(RunError::OtherRun { step, found, wanted });
    }
    Ok(Some(step))
}

fn save(
    flags: &Flags,
    root: Option<&Path>,
    step: u64,
    model: &Model,
    saved: &mut Option<u64>,
    out: &mut impl Write,
) -> Result<(), RunError> {
    let Some(root) = root else { return Ok(()) };
    if *saved == Some(step) || step == 0 {
        return Ok(());
    }
    let files = [
        (WEIGHTS_NAME, model::to_bytes(&model.weights)),
        (VELOCITIES_NAME, model::to_bytes(&model.velocities)),
        (RUN_NAME, run_parameters(flags).into_bytes()),
    ];
    checkpoint::save(root, step, &files)?;
    *saved = Some(step);
    writeln!(out, "checkpoint step={step}")?;
    Ok(())
}

/// Sleeps between steps, waking periodically to check for a stop signal.
fn pause(step_ms: u64, stop: &StopFlag) {
    let mut left = Duration::from_millis(step_ms);
    while !left.is_zero() && !stop.is_set() {
        let slice = left.min(PAUSE_SLICE);
        std::thread::sleep(slice);
        left -= slice;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use clap::Parser as _;

    use super::*;

    /// Simulates a signal that arrives just as `line` is printed.
    struct StopAt {
        flag: Arc<AtomicBool>,
        line: &'static str,
        text: Vec<u8>,
    }

    impl Write for StopAt {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.text.extend_from_slice(bytes);
            if !self.line.is_empty() && String::from_utf8_lossy(&self.text).contains(self.line) {
                self.flag.store(true, Ordering::Relaxed);
            }
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn flags(root: Option<&Path>) -> Flags {
        let mut flags = Flags::parse_from(["trainer", "--steps", "60", "--interval", "20", "--hidden", "8"]);
        flags.checkpoint_dir = root.map(Path::to_owned);
        flags
    }

    fn run(flags: &Flags, stop_at: &'static str) -> (Result<RunOutcome, RunError>, String) {
        let flag = Arc::new(AtomicBool::new(false));
        let mut out = StopAt {
            flag: flag.clone(),
            line: stop_at,
            text: Vec::new(),
        };
        let outcome = train(flags, &StopFlag(Source::Flag(flag)), &mut out);
        (outcome, String::from_utf8(out.text).unwrap())
    }

    fn uninterrupted() -> RunOutcome {
        run(&flags(None), "").0.unwrap()
    }

    #[test]
    fn an_interrupted_run_ends_with_the_same_weights() {
        let root = tempfile::tempdir().unwrap();
        let flags = flags(Some(root.path()));

        let (first, _) = run(&flags, "step=27 ");
        assert_eq!(first.unwrap(), RunOutcome::Stopped { step: 27 });
        let (second, text) = run(&flags, "step=41 ");
        assert_eq!(second.unwrap(), RunOutcome::Stopped { step: 41 });
        assert!(text.starts_with("resumed step=27\nstep=28 "), "{text}");
        let (last, text) = run(&flags, "");
        assert!(text.starts_with("resumed step=41\n"), "{text}");
        assert!(text.contains("checkpoint step=60\nfinal hash="), "{text}");

        assert_eq!(last.unwrap(), uninterrupted());
    }

    #[test]
    fn truncated_checkpoint_falls_back_to_the_previous_one() {
        let root = tempfile::tempdir().unwrap();
        let flags = flags(Some(root.path()));
        run(&flags, "checkpoint step=40").0.unwrap();
        let newest = root.path().join("step-40");
        let file = std::fs::OpenOptions::new()
            .write(true)
            .open(newest.join(WEIGHTS_NAME))
            .unwrap();
        file.set_len(100).unwrap();

        let (outcome, text) = run(&flags, "");

        assert!(text.starts_with("resumed step=20\n"), "{text}");
        assert_eq!(outcome.unwrap(), uninterrupted());
    }

    #[test]
    fn a_finished_run_started_again_only_prints_its_hash() {
        let root = tempfile::tempdir().unwrap();
        let flags = flags(Some(root.path()));
        let first = run(&flags, "").0.unwrap();
        let (second, text) = run(&flags, "");
        assert_eq!(second.unwrap(), first);
        assert!(text.starts_with("resumed step=60\nfinal hash="), "{text}");
    }

    #[test]
    fn old_checkpoints_and_temporary_files_are_removed() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("step-20.tmp")).unwrap();
        std::fs::write(root.path().join("step-20.tmp/junk"), b"junk").unwrap();
        run(&flags(Some(root.path())), "").0.unwrap();
        let mut names: Vec<_> = std::fs::read_dir(root.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        names.sort();
        assert_eq!(names, ["step-40", "step-60"]);
        assert!(!root.path().join("step-40/junk").exists());
    }

    #[test]
    fn checkpoint_of_another_run_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        run(&flags(Some(root.path())), "").0.unwrap();
        let mut other = flags(Some(root.path()));
        other.seed = 2;
        assert!(matches!(run(&other, "").0, Err(RunError::OtherRun { step: 60, .. })));
    }
}
