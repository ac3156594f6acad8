#![allow(clippy::unwrap_used)]

use std::fs;

use holdfast_storage::disk::RealDisk;

use super::*;
use crate::manifest::{newest_verified, verify};
use crate::test_cluster::{Cluster, LEASE, fence, name};
use crate::wire::PIECE_BYTES;

fn files() -> Vec<(&'static str, Vec<u8>)> {
    let large: Vec<u8> = (0..PIECE_BYTES * 2 + 77).map(|index| (index * 7 % 251) as u8).collect();
    vec![("large", large), ("small", b"small".to_vec()), ("empty", Vec::new())]
}

#[tokio::test]
async fn a_checkpoint_outlives_the_node_that_made_it() {
    let cluster = Cluster::new();
    let (source, _holder, successor) = (cluster.node(1), cluster.node(2), cluster.node(3));
    let directory = cluster.checkpoint(40, &files());

    let checkpoint = source.save(name(40), directory, &[NodeId(2)]).await.unwrap();
    assert_eq!(checkpoint.holders, [NodeId(1), NodeId(2)]);
    assert_eq!(checkpoint.bytes, u64::from(PIECE_BYTES) * 2 + 77 + 5);

    cluster.kill(1);
    fs::remove_dir_all(cluster.root.path().join("store-1")).unwrap();
    let into = cluster.root.path().join("heir");
    successor.restore(LEASE, fence(50), &checkpoint, &into).await.unwrap();
    let (directory, loaded) = newest_verified(&RealDisk, &into).unwrap().unwrap();
    assert_eq!((loaded.manifest.step, loaded.digest), (40, checkpoint.manifest));
    assert_eq!(fs::read(directory.join("large")).unwrap(), files()[0].1);

    // A second restore uses the local copy.
    cluster.kill(2);
    successor
        .restore(LEASE, fence(50), &checkpoint, &cluster.root.path().join("again"))
        .await
        .unwrap();
}

#[tokio::test]
async fn a_dead_target_is_skipped() {
    let cluster = Cluster::new();
    let (source, _, third) = (cluster.node(1), cluster.node(2), cluster.node(3));
    cluster.kill(2);
    let directory = cluster.checkpoint(1, &[("w", vec![7; 100])]);
    let checkpoint = source.save(name(1), directory, &[NodeId(2), NodeId(3)]).await.unwrap();
    assert_eq!(checkpoint.holders, [NodeId(1), NodeId(3)]);
    let stored = third.store().find(LEASE, checkpoint.manifest).unwrap().unwrap();
    assert!(verify(&RealDisk, &stored.folder).is_ok());
}

#[tokio::test]
async fn saving_fails_if_every_target_fails() {
    let cluster = Cluster::new();
    let (source, _) = (cluster.node(1), cluster.node(2));
    cluster.kill(2);
    let directory = cluster.checkpoint(1, &[("w", vec![7; 100])]);
    let error = source.save(name(1), directory.clone(), &[NodeId(2)]).await.unwrap_err();
    assert!(matches!(error, ReplicatorError::Nobody(Some(_))), "{error}");
    let alone = source.save(name(1), directory, &[]).await.unwrap();
    assert_eq!(alone.holders, [NodeId(1)], "a cluster of one has only its own store");
}

#[tokio::test]
async fn transfers_survive_lost_responses() {
    let cluster = Cluster::new();
    let (source, _, successor) = (cluster.node(1), cluster.node(2), cluster.node(3));
    cluster.network.drop_response_every(3);
    let checkpoint = source
        .save(name(40), cluster.checkpoint(40, &files()), &[NodeId(2)])
        .await
        .unwrap();
    let into = cluster.root.path().join("heir");
    successor.restore(LEASE, fence(50), &checkpoint, &into).await.unwrap();
    assert_eq!(
        newest_verified(&RealDisk, &into).unwrap().unwrap().1.digest,
        checkpoint.manifest
    );
}

#[tokio::test]
async fn a_holder_with_a_corrupt_copy_is_skipped() {
    let cluster = Cluster::new();
    let (source, corrupt, _, successor) = (cluster.node(1), cluster.node(2), cluster.node(3), cluster.node(4));
    let directory = cluster.checkpoint(1, &[("w", vec![7; 5000])]);
    let mut checkpoint = source.save(name(1), directory.clone(), &[NodeId(2)]).await.unwrap();
    source.save(name(1), directory, &[NodeId(3)]).await.unwrap();
    checkpoint.holders = vec![NodeId(2), NodeId(3)];
    let stored = corrupt.store().find(LEASE, checkpoint.manifest).unwrap().unwrap();
    fs::write(stored.folder.join("w"), vec![8; 5000]).unwrap();

    let into = cluster.root.path().join("heir");
    successor.restore(LEASE, fence(50), &checkpoint, &into).await.unwrap();
    assert_eq!(fs::read(into.join("step-1/w")).unwrap(), vec![7; 5000]);
}

#[tokio::test]
async fn a_corrupt_local_copy_is_fetched_again() {
    let cluster = Cluster::new();
    let (source, _) = (cluster.node(1), cluster.node(2));
    let directory = cluster.checkpoint(1, &[("w", vec![7; 5000])]);
    let checkpoint = source.save(name(1), directory, &[NodeId(2)]).await.unwrap();
    let stored = source.store().find(LEASE, checkpoint.manifest).unwrap().unwrap();
    fs::write(stored.folder.join("w"), vec![8; 5000]).unwrap();

    let into = cluster.root.path().join("again");
    source.restore(LEASE, fence(50), &checkpoint, &into).await.unwrap();
    assert_eq!(fs::read(into.join("step-1/w")).unwrap(), vec![7; 5000]);
    let stored = source.store().find(LEASE, checkpoint.manifest).unwrap().unwrap();
    assert!(verify(&RealDisk, &stored.folder).is_ok());
}

#[tokio::test]
async fn a_checkpoint_that_nobody_holds_is_not_restored() {
    let cluster = Cluster::new();
    let (source, holder, successor) = (cluster.node(1), cluster.node(2), cluster.node(3));
    let checkpoint = source
        .save(name(1), cluster.checkpoint(1, &[("w", vec![7])]), &[NodeId(2)])
        .await
        .unwrap();
    cluster.kill(1);
    holder.store().forget(LEASE).unwrap();
    let into = cluster.root.path().join("heir");
    let error = successor
        .restore(LEASE, fence(50), &checkpoint, &into)
        .await
        .unwrap_err();
    assert!(matches!(error, ReplicatorError::Nobody(Some(_))), "{error}");
    assert!(newest_verified(&RealDisk, &into).unwrap().is_none());
}

#[tokio::test]
async fn fencing_stops_the_old_attempt_and_tolerates_a_dead_store() {
    let cluster = Cluster::new();
    let (old, _holder, new) = (cluster.node(1), cluster.node(2), cluster.node(3));
    cluster.node(4);
    cluster.kill(4);
    let outcome = new
        .fence(LEASE, fence(50), &[NodeId(2), NodeId(3), NodeId(4)])
        .await
        .unwrap();
    assert_eq!(outcome.silent, [NodeId(4)]);

    let late = old
        .save(name(1), cluster.checkpoint(1, &[("w", vec![7])]), &[NodeId(2)])
        .await
        .unwrap_err();
    assert!(
        matches!(late, ReplicatorError::Stale { shown } if shown == fence(50)),
        "{late}"
    );
    let older = old.fence(LEASE, fence(42), &[NodeId(2)]).await.unwrap_err();
    assert!(matches!(older, ReplicatorError::Stale { .. }), "{older}");
}
