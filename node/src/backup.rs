//! Scheduled backups of the cluster state to a directory or an S3 bucket.
//!
//! Every node with a destination runs this loop, and the destination is its only state: a backup is due when the newest one there
//! is an interval old, or cannot be verified. So nodes that share a destination need no election, and a restart loses nothing. If two
//! write at once, the cost is one extra backup.

mod config;
mod series;
mod store;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use holdfast_api::backend::ConsensusStatus;
use holdfast_api::backup::Backups;
use holdfast_client::wire::cluster::BackupView;
use holdfast_consensus::Linearize;
use holdfast_proto::id::NodeId;
use holdfast_storage::source::ReadState;
use tokio::runtime::Handle;

pub use self::config::Config;
use self::config::Destination;
use self::series::{BackupFile, Series};

/// Wait after a failure, unless the interval is shorter.
const RETRY: Duration = Duration::from_secs(60);
/// Maximum delay before a follower takes an overdue backup, capped at half the interval. The leader does not wait.
const FOLLOWER_DELAY_MAX: Duration = Duration::from_secs(120);
/// How often a starting node checks for a leader.
const LEADER_POLL: Duration = Duration::from_millis(250);

/// The parts of a node that backups need.
pub struct Source {
    /// This node.
    pub me: NodeId,
    /// Reads the applied state.
    pub state: ReadState,
    /// Confirms that the state is current.
    pub linearize: Arc<dyn Linearize>,
    /// Reports the leader and the cluster time.
    pub standing: Arc<dyn ConsensusStatus>,
}

/// Takes backups until the future is dropped, and publishes their status in `report`. Returns at once if there is no
/// destination.
pub async fn run(config: Config, source: Source, report: Arc<Backups>) {
    let Some(destination) = config.destination.clone() else {
        return;
    };
    let view = BackupView {
        destination: destination.to_string(),
        interval_ms: u64::try_from(config.interval.as_millis()).unwrap_or(u64::MAX),
        ..BackupView::default()
    };
    report.publish(view.clone());
    // Wait for the first election, so that it is not reported as a failed backup.
    let elected = async {
        while source.standing.leadership().heard_ms_ago.is_none() || (source.state)().cluster.id.is_none() {
            tokio::time::sleep(LEADER_POLL).await;
        }
    };
    let _ = tokio::time::timeout(RETRY, elected).await;
    let mut schedule = Schedule {
        config,
        destination,
        source,
        verified: None,
        view,
    };
    loop {
        let stepped = tokio::task::spawn_blocking(move || (schedule.step(), schedule)).await;
        let Ok((wait, stepped)) = stepped else { return };
        schedule = stepped;
        report.publish(schedule.view.clone());
        tokio::time::sleep(wait).await;
    }
}

struct Schedule {
    config: Config,
    destination: Destination,
    source: Source,
    /// The last backup that this process verified.
    verified: Option<BackupFile>,
    view: BackupView,
}

impl Schedule {
    /// Returns the time until the next step. Blocks.
    fn step(&mut self) -> Duration {
        self.view.error = None;
        self.back_up_if_due().unwrap_or_else(|error| {
            tracing::error!(destination = %self.destination, %error, "scheduled backup failed");
            self.view.failures += 1;
            self.view.error = Some(error.to_string());
            RETRY.min(self.config.interval)
        })
    }

    fn back_up_if_due(&mut self) -> io::Result<Duration> {
        // Without a quorum the state may be stale, and stale backups must not cause good ones to be pruned.
        let linearized = Handle::current().block_on(self.source.linearize.linearize());
        let state = (self.source.state)();
        let cluster = state
            .cluster
            .id
            .ok_or_else(|| io::Error::other("this node has no cluster state yet"))?;
        let store = store::open(&self.destination, &self.config, self.source.me)?;
        let series = Series::new(store, cluster, state.cluster.era);
        if let Some(newest) = series.list()?.first().copied() {
            let checked = match self.verified == Some(newest) {
                true => Ok(()),
                false => series.verify(newest),
            };
            match checked.map(|()| self.accept(&series, newest)) {
                Ok(wait) if !wait.is_zero() => return Ok(wait),
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "the newest backup is unusable; taking another"),
            }
        }
        linearized.map_err(io::Error::other)?;
        let backup = series.add(&state, self.source.standing.time().0)?;
        tracing::info!(destination = %self.destination, file = series.name(backup), "backup written and verified");
        let wait = self.accept(&series, backup);
        series.prune(backup, self.config.keep.get())?;
        Ok(wait)
    }

    /// Records a verified backup, and returns the time until the next one is due on this node.
    fn accept(&mut self, series: &Series, backup: BackupFile) -> Duration {
        self.verified = Some(backup);
        (self.view.last_success_ms, self.view.last_file) = (Some(backup.at_ms), Some(series.name(backup)));
        let Source {
            me,
            standing: consensus,
            ..
        } = &self.source;
        let follower = Some(*me).filter(|me| consensus.leadership().leader != Some(*me));
        due_in(self.config.interval, follower, backup.at_ms, consensus.time().0)
    }
}

fn due_in(interval: Duration, follower: Option<NodeId>, taken_ms: u64, now_ms: u64) -> Duration {
    // Node ids are random, which spreads the followers over the second half of the maximum delay.
    let jitter = follower.map_or(0, |node| 128 + u32::from(node.0.to_le_bytes()[0] / 2));
    let follower_delay = FOLLOWER_DELAY_MAX.min(interval / 2) * jitter / 256;
    // A backup dated far in the future must not suspend the schedule.
    let age = Duration::from_millis(now_ms.abs_diff(taken_ms));
    interval.saturating_add(follower_delay).saturating_sub(age)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_is_due_after_the_interval_and_followers_a_little_later() {
        const HOUR_MS: u64 = 3_600_000;
        for (follower, taken_ms, now_ms, seconds) in [
            (None, 0, 600_000, 3_000),
            (None, 0, HOUR_MS, 0),
            (Some(NodeId(0)), 0, HOUR_MS, 60),
            (Some(NodeId(255)), 0, HOUR_MS, 119),
            (Some(NodeId(255)), 0, 2 * HOUR_MS, 0),
            (None, 24 * HOUR_MS, 0, 0),
        ] {
            let due = due_in(Duration::from_millis(HOUR_MS), follower, taken_ms, now_ms);
            assert_eq!(due.as_secs(), seconds, "{follower:?} {taken_ms} {now_ms}");
        }
    }
}
