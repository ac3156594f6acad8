//! Planners for language models. Pure: text and numbers in, plans out.
//!
//! [`architecture`] reads a Hugging Face `config.json`. [`sizing`] computes the memory that one rank needs, and [`search`] finds the
//! layouts that fit. [`experts`] places the experts of a mixture-of-experts (MoE) model on GPUs. [`dataset`] validates fine-tuning data.
//! [`market`] ranks the GPUs that fit a model by availability and price, and [`tco`] compares renting GPUs with owning them.
//!
//! The public items serve sibling crates and may change.

pub mod architecture;
pub mod config;
pub mod dataset;
pub mod engine;
pub mod experts;
pub mod market;
mod quant;
pub mod search;
pub mod sheet;
pub mod sizing;
pub mod table;
pub mod tco;
pub mod weights;
pub mod work_class;

/// A mistake in a file that a user wrote.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}")]
pub struct LineError {
    /// Counted from 1.
    pub line: usize,
    /// The error message.
    pub what: String,
}

impl LineError {
    fn new(line: usize, what: impl Into<String>) -> Self {
        let what = what.into();
        Self { line, what }
    }
}
