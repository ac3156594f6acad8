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
    let (maker, _holder, heir) = (cluster.node(1), cluster.node(2), cluster.node(3));
    let folder = cluster.checkpoint(40, &files());

    let checkpoint = maker.save(name(40), folder, &[NodeId(2)]).await.unwrap();
    assert_eq!(checkpoint.holders, [NodeId(1), NodeId(2)]);
    assert_eq!(checkpoint.bytes, u64::from(PIECE_BYTES) * 2 + 77 + 5);

    cluster.kill(1);
    fs::remove_dir_all(cluster.place.path().join("store-1")).unwrap();
    let into = cluster.place.path().join("heir");
    heir.restore(LEASE, fence(50), &checkpoint, &into).await.unwrap();
    let (folder, read) = newest_verified(&RealDisk, &into).unwrap().unwrap();
    assert_eq!((read.manifest.step, read.digest), (40, checkpoint.manifest));
    assert_eq!(fs::read(folder.join("large")).unwrap(), files()[0].1);

    // A second restore uses the local copy.
    cluster.kill(2);
    heir.restore(LEASE, fence(50), &checkpoint, &cluster.place.path().join("again"))
        .await
        .unwrap();
}

#[tokio::test]
async fn a_dead_target_is_skipped() {
    let cluster = Cluster::new();
    let (maker, _, third) = (cluster.node(1), cluster.node(2), cluster.node(3));
    cluster.kill(2);
    let folder = cluster.checkpoint(1, &[("w", vec![7; 100])]);
    let checkpoint = maker.save(name(1), folder, &[NodeId(2), NodeId(3)]).await.unwrap();
    assert_eq!(checkpoint.holders, [NodeId(1), NodeId(3)]);
    let held = third.store().find(LEASE, checkpoint.manifest).unwrap().unwrap();
    assert!(verify(&RealDisk, &held.folder).is_ok());
}

#[tokio::test]
async fn saving_fails_if_every_target_fails() {
    let cluster = Cluster::new();
    let (maker, _) = (cluster.node(1), cluster.node(2));
    cluster.kill(2);
    let folder = cluster.checkpoint(1, &[("w", vec![7; 100])]);
    let error = maker.save(name(1), folder.clone(), &[NodeId(2)]).await.unwrap_err();
    assert!(matches!(error, CourierError::Nobody(Some(_))), "{error}");
    let alone = maker.save(name(1), folder, &[]).await.unwrap();
    assert_eq!(alone.holders, [NodeId(1)], "a cluster of one has only its own store");
}

#[tokio::test]
async fn transfers_survive_lost_responses() {
    let cluster = Cluster::new();
    let (maker, _, heir) = (cluster.node(1), cluster.node(2), cluster.node(3));
    cluster.network.drop_response_every(3);
    let checkpoint = maker
        .save(name(40), cluster.checkpoint(40, &files()), &[NodeId(2)])
        .await
        .unwrap();
    let into = cluster.place.path().join("heir");
    heir.restore(LEASE, fence(50), &checkpoint, &into).await.unwrap();
    assert_eq!(
        newest_verified(&RealDisk, &into).unwrap().unwrap().1.digest,
        checkpoint.manifest
    );
}

#[tokio::test]
async fn a_holder_with_a_corrupt_copy_is_skipped() {
    let cluster = Cluster::new();
    let (maker, rotten, _, heir) = (cluster.node(1), cluster.node(2), cluster.node(3), cluster.node(4));
    let folder = cluster.checkpoint(1, &[("w", vec![7; 5000])]);
    let mut checkpoint = maker.save(name(1), folder.clone(), &[NodeId(2)]).await.unwrap();
    maker.save(name(1), folder, &[NodeId(3)]).await.unwrap();
    checkpoint.holders = vec![NodeId(2), NodeId(3)];
    let held = rotten.store().find(LEASE, checkpoint.manifest).unwrap().unwrap();
    fs::write(held.folder.join("w"), vec![8; 5000]).unwrap();

    let into = cluster.place.path().join("heir");
    heir.restore(LEASE, fence(50), &checkpoint, &into).await.unwrap();
    assert_eq!(fs::read(into.join("step-1/w")).unwrap(), vec![7; 5000]);
}

#[tokio::test]
async fn a_corrupt_local_copy_is_fetched_again() {
    let cluster = Cluster::new();
    let (maker, _) = (cluster.node(1), cluster.node(2));
    let folder = cluster.checkpoint(1, &[("w", vec![7; 5000])]);
    let checkpoint = maker.save(name(1), folder, &[NodeId(2)]).await.unwrap();
    let held = maker.store().find(LEASE, checkpoint.manifest).unwrap().unwrap();
    fs::write(held.folder.join("w"), vec![8; 5000]).unwrap();

    let into = cluster.place.path().join("again");
    maker.restore(LEASE, fence(50), &checkpoint, &into).await.unwrap();
    assert_eq!(fs::read(into.join("step-1/w")).unwrap(), vec![7; 5000]);
    let held = maker.store().find(LEASE, checkpoint.manifest).unwrap().unwrap();
    assert!(verify(&RealDisk, &held.folder).is_ok());
}

#[tokio::test]
async fn a_checkpoint_that_nobody_holds_is_not_restored() {
    let cluster = Cluster::new();
    let (maker, holder, heir) = (cluster.node(1), cluster.node(2), cluster.node(3));
    let checkpoint = maker
        .save(name(1), cluster.checkpoint(1, &[("w", vec![7])]), &[NodeId(2)])
        .await
        .unwrap();
    cluster.kill(1);
    holder.store().forget(LEASE).unwrap();
    let into = cluster.place.path().join("heir");
    let error = heir.restore(LEASE, fence(50), &checkpoint, &into).await.unwrap_err();
    assert!(matches!(error, CourierError::Nobody(Some(_))), "{error}");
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
        matches!(late, CourierError::Stale { shown } if shown == fence(50)),
        "{late}"
    );
    let older = old.fence(LEASE, fence(42), &[NodeId(2)]).await.unwrap_err();
    assert!(matches!(older, CourierError::Stale { .. }), "{older}");
}
