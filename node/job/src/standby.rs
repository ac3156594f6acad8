//! Prefetches images for leases that may fail over to this node. An image that is not needed after all stays in the
//! cache.

use std::io;
use std::sync::{Arc, Mutex};

use holdfast_executor::assignment::RunKey;
use holdfast_proto::id::{Attempt, LeaseId};
use holdfast_storage::machine::State;

use crate::admission::Work;
use crate::context::JobContext;
use crate::preparation::Preparation;
use crate::{image, lock, voter};

/// The leases for which this node was a standby at the last check.
#[derive(Default)]
pub(crate) struct Standby(Mutex<Vec<LeaseId>>);

impl Standby {
    /// Starts one pull for each new lease. After a failure, the run's own preparation tries again.
    pub(crate) fn follow(&self, context: &Arc<JobContext>, state: &State) {
        let leases = Vec::from_iter(state.standby_on(context.node).into_iter().map(|(lease, _)| lease));
        let known = std::mem::replace(&mut *lock(&self.0), leases.clone());
        for lease in leases.into_iter().filter(|lease| !known.contains(lease)) {
            context.spawn(Work::Preparation(lease), move |context| {
                if let Err(error) = pull(context, lease) {
                    tracing::info!(%lease, %error, "image not prefetched for a failover");
                }
            });
        }
    }
}

fn pull(context: &JobContext, id: LeaseId) -> io::Result<()> {
    let state = (context.state)();
    let image = state.job_of(id).and_then(|job| job.image.clone());
    let Some((lease, image)) = state.leases.get(&id).cloned().zip(image) else {
        return Ok(());
    };
    drop(state);
    let run = RunKey {
        lease: id,
        epoch: lease.epoch.next(),
        attempt: Attempt(1),
    };
    let mut preparation = Preparation::new(context, &lease.requested.tenant, run, 0);
    preparation.is_standby = true;
    image::prefetch(
        &preparation,
        &image,
        &voter::fetch_secrets(context, id).map_err(io::Error::other)?,
    )
}
