//! Measures failover time and disk writes when a sharded job loses one node.

use std::fs;
use std::path::Path;
use std::time::Duration;

use holdfast_base::env::OsClock;
use holdfast_checkpoint::explicit::Declared;
use procfs::process::Process;

use super::{MIB, Measurements, Result, TIMEOUT_S, data, seconds_since, wait};
use crate::demo::poll_until;
use crate::local::{LocalCluster, LocalSpec};

const RANKS: u64 = 4;
/// The workload. After a failover, a rank counts as running once it has read the last byte of its shard.
const SCRIPT: &str = r#"[ "$HOLDFAST_EPOCH" = 1 ] || tail -c 1 "$HOLDFAST_CHECKPOINT_DIR/step-1/shard-$HOLDFAST_RANK" || exit
ln -s "${HOLDFAST_NOTICE_FILE%/*/*}/checkpoints" "$0/epoch-$HOLDFAST_EPOCH-$HOLDFAST_RANK"; exec sleep 7200"#;

/// Bytes that the running daemons have written, by the kernel's count.
fn written(cluster: &LocalCluster, lost: usize) -> Result<u64> {
    let others = cluster.nodes().iter().enumerate().filter(|(at, _)| *at != lost);
    others
        .filter_map(|(_, node)| node.pid())
        .map(|pid| Ok(Process::new(pid)?.io()?.write_bytes))
        .sum()
}

pub(super) async fn failover(program: &Path, mib: u64) -> Result<Measurements> {
    let names = ["a1", "b1", "c1", "a2", "b2"];
    let specs = names.map(|name| LocalSpec::new(name, &name[..1], "1xh100"));
    let mut cluster = LocalCluster::start_in(program, &specs, None).await?;
    poll_until(
        &cluster,
        &["nodes"],
        "all nodes ready",
        Duration::from_secs_f64(TIMEOUT_S),
        |nodes| {
            let nodes = nodes["nodes"].as_array()?.iter();
            let voters = nodes.clone().filter(|node| node["voter"] == true).count();
            (voters >= 3 && nodes.filter(|node| node["devices_free"] == 1).count() == names.len()).then_some(())
        },
    )
    .await?;
    let scratch = cluster.path().to_owned();
    let flags = "lease 4xh100 --nodes 4 --spread --for 2h -y -d --checkpoints --failover-after 0 -- sh -c".split(' ');
    cluster
        .json(&flags.chain([SCRIPT, &scratch.to_string_lossy()]).collect::<Vec<_>>())
        .await?;
    let link = |epoch: u32, rank: u64| scratch.join(format!("epoch-{epoch}-{rank}"));
    wait("the gang to start", || (0..RANKS).all(|rank| link(1, rank).exists())).await?;
    for rank in 0..RANKS {
        data::fill(
            &scratch.join(format!("staged-{rank}/shard-{rank}")),
            rank,
            (0..mib).map(|at| (at * MIB, MIB)),
        )?;
    }
    data::sync_filesystem(&scratch)?;
    let declare = |rank| {
        let root = link(1, rank).canonicalize()?;
        fs::rename(scratch.join(format!("staged-{rank}")), root.join("step-1"))?;
        Ok(Declared::new(&root, &root.join("step-1"))?)
    };
    let declared: Vec<_> = (0..RANKS).map(declare).collect::<Result<_>>()?;
    wait("the commit", || {
        declared.iter().all(|step| step.is_committed().unwrap_or(false))
    })
    .await?;
    let second = link(1, 1).read_link()?;
    let lost = names
        .iter()
        .position(|name| second.starts_with(scratch.join(name)))
        .ok_or("rank 1 is on no node")?;
    let (before, killed_us) = (written(&cluster, lost)?, OsClock.boot_us());
    cluster.kill_all(lost).await;
    wait("the gang to restart", || (0..RANKS).all(|rank| link(2, rank).exists())).await?;
    Ok(vec![
        ("gang_failover_s", seconds_since(killed_us)),
        (
            "restore_amplification",
            (written(&cluster, lost)? - before) as f64 / (mib * MIB) as f64,
        ),
    ])
}
