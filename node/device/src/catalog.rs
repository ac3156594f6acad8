//! The released path of the GPU catalog and its workload classes.

pub use holdfast_model::work_class::WorkClass;
#[doc(hidden)]
pub use holdfast_proto::catalog::*;

#[cfg(test)]
mod tests;
