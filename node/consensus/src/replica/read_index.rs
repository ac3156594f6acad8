//! Raft's ReadIndex round, on which linearizable reads and lease renewals rely.

use std::sync::Arc;

use holdfast_storage::types::Types;
use openraft::storage::RaftStateMachine;
use openraft::{AsyncRuntime, Instant as _, Raft, ReadPolicy};
use openraft_rt::watch::WatchReceiver;

use super::ATTEMPT_TIMEOUT;
use crate::ReadError;
use crate::leadership::{ConfirmedLeadership, Leadership, leading};
use crate::quorum::Heartbeats;

/// Runs one quorum round to confirm that this replica is still the leader.
pub(super) async fn confirm_once<RT, SM>(
    raft: Raft<Types<RT>, SM>,
    heartbeats: Arc<Heartbeats<RT>>,
) -> Result<ConfirmedLeadership, ReadError>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    let failed = |error: &dyn std::fmt::Display| ReadError {
        reason: error.to_string(),
    };
    let begun = RT::Instant::now();
    // Read the metrics once: a term that began between two reads would have no entry applied yet.
    let leader_id = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        heartbeats
            .learners
            .set(metrics.membership_config.membership().non_write_voter_ids());
        leading(&metrics).filter(|_| Leadership::of(&metrics).own_term_applied)
    };
    let Some(leader) = leader_id else {
        return Err(failed(
            &"this replica is not the leader, or has not applied an entry of its term yet",
        ));
    };
    let round = async {
        // openraft sends the heartbeats and supplies the read index.
        let round = raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
        let index = round.map_err(|error| failed(&error))?.read_log_id().index();
        let voters = raft.metrics().borrow_watched().membership_config.clone();
        let voters = voters.membership().get_joint_config();
        match heartbeats.confirm(leader, begun, voters).await {
            true => Ok(index),
            false => Err(failed(&"leader changed")),
        }
    };
    let index = RT::timeout(ATTEMPT_TIMEOUT, round).await;
    let index = index.map_err(|_| failed(&"timed out waiting for a quorum"))??;
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    if leading(&metrics) != leader_id {
        return Err(failed(&"leader changed"));
    }
    let leadership = Leadership::of(&metrics);
    Ok(ConfirmedLeadership { index, leadership })
}
