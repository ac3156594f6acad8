//! The released name of the global allocator.

pub use mimalloc::MiMalloc as Allocator;
