//! Mutes openraft during shutdown, when it logs every late message as an error.

use std::sync::atomic::{AtomicBool, Ordering};

use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

static IS_MUTED: AtomicBool = AtomicBool::new(false);

pub(in crate::boot) fn mute_raft() {
    IS_MUTED.store(true, Ordering::Relaxed);
}

pub(super) struct Filter;

impl<S: Subscriber> Layer<S> for Filter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        !(IS_MUTED.load(Ordering::Relaxed) && event.metadata().target().starts_with("openraft"))
    }
}
