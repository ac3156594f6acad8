//! The `zone-loss` profile: many real nodes, of which a whole zone loses its power at once.
//!
//! Before each loss the leader alone is paused, which must evict nobody. `failover_s` is the time until the zone's last lease runs again.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_base::env::OsClock;
use holdfast_client::Client;
use holdfast_client::wire::cluster::ClusterView;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseList, LeaseOrder, LeaseView};
use holdfast_tools::large;
use holdfast_tools::local::LocalCluster;
use reqwest::Method;
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::watch;

use super::outcome::{Outcome, Seconds};
use super::rig::RigError;
use super::{LEASE_MS, Options, RealError, heartbeat, save_logs};
use crate::check::Checkers;

const FAILOVER_MAX: Duration = Duration::from_secs(30);
/// Exceeds the timeout after which an unreachable node is declared lost.
const PAUSE: Duration = Duration::from_secs(8);
const TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct ZoneNemesis {
    cluster: LocalCluster,
    client: Client,
    heartbeat_dir: PathBuf,
}

pub(super) async fn run(
    options: &Options,
    nodes: u16,
    stop: watch::Receiver<bool>,
    progress: impl Fn(String),
) -> Result<Outcome, RealError> {
    let cluster = large::start(&options.program, nodes).await.map_err(RigError::from)?;
    let (client, heartbeat_dir) = (
        cluster.client().map_err(RealError::Unready)?,
        cluster.path().join("beats"),
    );
    std::fs::create_dir(&heartbeat_dir)?;
    let (mut nemesis, mut checkers, mut failovers_ns) = (
        ZoneNemesis {
            cluster,
            client,
            heartbeat_dir,
        },
        Checkers::of(Vec::new()),
        Vec::new(),
    );
    while (failovers_ns.len() as u64) < options.runs && !*stop.borrow() && checkers.violations().is_empty() {
        let leases = nemesis.start_leases(options).await?;
        let paused = nemesis.pause_leader().await?;
        let after = nemesis.leases().await?;
        let has_stayed = |lease: &LeaseView| after.iter().any(|now| (now.id, now.epoch) == (lease.id, lease.epoch));
        for moved in leases
            .iter()
            .filter(|lease| lease.members[0].label != paused && !has_stayed(lease))
        {
            checkers.violate(
                "leader-alone",
                format!("{} moved while only {paused}, the leader, was paused", moved.id),
            );
        }
        let (zone, lost, ns) = nemesis.lose_zone().await?;
        progress(format!(
            "{:4}  zone {zone}: {lost} leases ran again after {:.2} s",
            failovers_ns.len() + 1,
            ns as f64 / 1e9
        ));
        if Duration::from_nanos(ns) > FAILOVER_MAX {
            checkers.violate(
                "heals",
                format!("the leases of zone {zone} took longer than {FAILOVER_MAX:?}"),
            );
        }
        failovers_ns.push(ns);
        nemesis.restore(&zone).await?;
    }
    let starts = heartbeat::runs(&nemesis.heartbeat_dir)?;
    let overlaps = heartbeat::overlaps(&starts);
    overlaps
        .iter()
        .for_each(|overlap| checkers.violate("one-run", overlap.clone()));
    if let Some(dir) = options.keep.as_deref().filter(|_| !checkers.violations().is_empty()) {
        save_logs(nemesis.cluster.path(), dir)?;
    }
    Ok(Outcome {
        double_runs: overlaps.len(),
        failover_s: Seconds::of(failovers_ns.iter().copied()),
        starts: starts.len(),
        ..Outcome::new(
            options.profile,
            failovers_ns.len() as u64,
            &[],
            Default::default(),
            &checkers,
        )
    })
}

impl ZoneNemesis {
    async fn leases(&self) -> Result<Vec<LeaseView>, RealError> {
        Ok(self.client.get::<LeaseList>("/v1/leases?limit=1000").await?.body.leases)
    }

    async fn leader(&self) -> Result<usize, RealError> {
        let leader = self.client.get::<ClusterView>("/v1/cluster").await?.body.leader;
        leader
            .and_then(|leader| self.cluster.index_of(&leader.to_string()))
            .ok_or_else(|| RealError::Unready("no leader".to_owned()))
    }

    /// Waits until each of these leases has a run that started after `after_ns`. Returns the latest start time.
    async fn wait_until_running(&self, leases: &BTreeSet<String>, after_ns: u64) -> Result<u64, RealError> {
        let waiting = async {
            loop {
                let runs = heartbeat::runs(&self.heartbeat_dir)?;
                let first = |lease: &String| {
                    runs.iter()
                        .find(|run| run.lease == *lease && run.first_ns > after_ns)
                        .map(|run| run.first_ns)
                };
                if let Some(starts) = leases.iter().map(first).collect::<Option<Vec<_>>>() {
                    return Ok(starts.into_iter().max().unwrap_or(after_ns));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(TIMEOUT, waiting)
            .await
            .map_err(|_| RealError::Unready(format!("leases did not start within {TIMEOUT:?}")))?
    }

    /// Leases half of the nodes, spread over the zones.
    async fn start_leases(&self, options: &Options) -> Result<Vec<LeaseView>, RealError> {
        let (command, mut ids) = (
            [
                options.work.display().to_string(),
                "beat".to_owned(),
                self.heartbeat_dir.display().to_string(),
            ],
            BTreeSet::new(),
        );
        for node in self.cluster.nodes().iter().take(self.cluster.nodes().len().div_ceil(2)) {
            let mut request = LeaseOrder {
                single_node: true,
                ..LeaseOrder::new(large::GPUS, LEASE_MS, command.to_vec())
            };
            request
                .prefer_zones
                .extend(node.spec.zone.parse().ok().map(|zone| (zone, 1)));
            ids.insert(
                self.client
                    .command::<LeaseAccepted>(Method::POST, "/v1/leases", &request)
                    .await?
                    .body
                    .lease
                    .to_string(),
            );
        }
        self.wait_until_running(&ids, 0).await?;
        self.leases().await
    }

    /// Pauses and resumes the leader's daemon. Returns its label.
    async fn pause_leader(&self) -> Result<String, RealError> {
        let leader = &self.cluster.nodes()[self.leader().await?];
        let pid = leader.pid().and_then(Pid::from_raw).ok_or_else(|| RigError::Gone {
            label: leader.spec.label.clone(),
        })?;
        send_signal(pid, Signal::STOP)?;
        tokio::time::sleep(PAUSE).await;
        send_signal(pid, Signal::CONT)?;
        large::ready(&self.cluster).await.map_err(RigError::from)?;
        Ok(leader.spec.label.clone())
    }

    fn nodes_in(&self, zone: &str) -> Vec<usize> {
        (0..self.cluster.nodes().len())
            .filter(|index| self.cluster.nodes()[*index].spec.zone == zone)
            .collect()
    }

    /// Kills the leader's zone. Returns the zone, its number of leases, and the time until the last of them ran again.
    async fn lose_zone(&mut self) -> Result<(String, usize, u64), RealError> {
        let zone = self.cluster.nodes()[self.leader().await?].spec.zone.clone();
        let leases = self
            .leases()
            .await?
            .into_iter()
            .filter(|lease| lease.members.iter().any(|member| member.zone == zone));
        let (lost, indexes): (BTreeSet<_>, _) =
            (leases.map(|lease| lease.id.to_string()).collect(), self.nodes_in(&zone));
        let killed_ns = OsClock.boot_ns();
        // Kill all daemons first, because finding a node's workloads is slow.
        for pid in indexes
            .iter()
            .filter_map(|index| Pid::from_raw(self.cluster.nodes()[*index].pid()?))
        {
            send_signal(pid, Signal::KILL)?;
        }
        for index in indexes {
            self.cluster.kill_all(index).await;
        }
        Ok((
            zone,
            lost.len(),
            self.wait_until_running(&lost, killed_ns).await? - killed_ns,
        ))
    }

    /// Brings the zone back and releases every lease.
    async fn restore(&mut self, zone: &str) -> Result<(), RealError> {
        for index in self.nodes_in(zone) {
            self.cluster.restart(index).await.map_err(RigError::from)?;
        }
        large::ready(&self.cluster).await.map_err(RigError::from)?;
        let leases = self.leases().await?;
        for lease in &leases {
            self.cluster
                .json(&["release", &lease.id.to_string()])
                .await
                .map_err(RigError::from)?;
        }
        let all_ended = async {
            while !self.leases().await?.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        tokio::time::timeout(TIMEOUT, all_ended)
            .await
            .map_err(|_| RealError::Unready("released leases did not end".to_owned()))?
    }
}

fn send_signal(pid: Pid, signal: Signal) -> Result<(), RealError> {
    let raw = pid.as_raw_nonzero();
    kill_process(pid, signal).map_err(|error| RealError::Unready(format!("cannot signal daemon {raw}: {error}")))
}
