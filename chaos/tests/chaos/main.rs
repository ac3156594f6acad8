//! The simulator, fault injection on real processes, and the tidy checks.

#![allow(clippy::unwrap_used)]

mod cases;
mod damage;
mod power;
mod real;
mod scenarios;
mod simulation;
mod streams;
mod tidy;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
