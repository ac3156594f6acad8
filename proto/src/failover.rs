//! Limits on how long a lease waits for an unreachable node before it fails over.

use crate::time::Span;

/// The default for a lease on several nodes: an interruption of 10 s, and the time to reconnect after it.
pub const WAIT_DEFAULT: Span = Span::seconds(14);

/// The longest wait. The other ranks hold their GPUs unbilled, and frozen workloads are killed after twice this time.
pub const WAIT_MAX: Span = Span::seconds(300);

/// Replacement GPUs are held for this long before the wait ends.
pub const STANDBY: Span = WAIT_DEFAULT;

const _: () = assert!(2 * WAIT_MAX.0 <= crate::limits::FREEZE_MS_MAX);
