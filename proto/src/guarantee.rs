//! Guaranteed GPUs. Once any tenant is guaranteed GPUs of a model, every lease on that model is either within its
//! tenant's guarantee or borrows, unless it is spot or claims a reservation.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::device::ModelName;
use crate::time::Span;

/// GPUs by model. A fraction counts as one.
pub type Gpus = BTreeMap<ModelName, u32>;

/// How long a lease within its guarantee waits for a borrower's next checkpoint, unless its tenant has another wait.
pub const RECLAIM_WAIT_DEFAULT: Span = Span::seconds(300);
/// The waits that a tenant may have.
pub const RECLAIM_WAITS: RangeInclusive<Span> = Span(0)..=Span::seconds(6 * 3_600);
