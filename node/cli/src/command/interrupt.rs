//! The error for a command interrupted by a signal.

#[doc(hidden)]
pub use holdfast_base::interrupt::Interrupts;

use super::error::CliError;

/// Builds a [`CliError::Interrupted`].
pub fn interrupted(exit_code: u8, message: impl Into<String>) -> CliError {
    CliError::Interrupted {
        told: message.into(),
        exit_code,
    }
}
