//! Errors of a supervisor's startup.

use std::io;

use super::spec;

/// Why a supervisor failed to start. The message goes to the run's `supervisor.log`.
#[derive(Debug, thiserror::Error)]
pub(super) enum SuperviseError {
    #[error("could not read the spec")]
    ReadSpec(#[source] io::Error),
    #[error("the run directory has no spec")]
    NoSpec,
    #[error("invalid spec")]
    Spec(#[source] spec::SpecError),
    #[error("another supervisor has already claimed the run directory")]
    Claimed(#[source] io::Error),
    #[error("could not {0}")]
    System(&'static str, #[source] io::Error),
}

pub(super) fn system(step: &'static str) -> impl FnOnce(io::Error) -> SuperviseError {
    move |error| SuperviseError::System(step, error)
}

pub(super) fn os(step: &'static str) -> impl FnOnce(nix::Error) -> SuperviseError {
    move |error| SuperviseError::System(step, error.into())
}
