//! Capture, transfer, restore and collection under faults.

mod moment;
mod rig;
mod verified;

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use holdfast_proto::checkpoint::{Shard, ShardedCheckpoint, Transfer};
use holdfast_proto::id::{Fence, LeaseId, NodeId, TenantId};
use holdfast_proto::time::Timestamp;
use holdfast_storage::disk::memory::{Faults, MemoryDisk};
use holdfast_storage::disk::{Disk, RealDisk};

use self::rig::{LEASE, Rig, Tamper, tenant};
use super::*;
use crate::capture::Capture;
use crate::fetch::Fetcher;
use crate::placeholder::{Description, Placeholder};
use crate::platform::{Kind, Linux, Platform};
use crate::runtime::Runtime;
use crate::scan::Scanner;
use crate::wire::Round;

const MIB: usize = 1 << 20;

fn random_bytes(seed: u8, bytes: usize) -> Vec<u8> {
    let mut data = vec![0; bytes];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut data);
    data
}

#[tokio::test]
async fn only_changed_chunks_are_sent_even_when_a_header_grows() {
    let (rig, mut tensors) = (Rig::new(), random_bytes(0, 5 * MIB));
    let file =
        |header: &str, tensors: &[u8]| [&(header.len() as u64).to_le_bytes(), header.as_bytes(), tensors].concat();
    let first = rig.shard("m.safetensors", &file("{}", &tensors)).await;
    // `>> 18` counts chunks of 256 KiB.
    assert_eq!(rig.replicate(&first).await.quic_bytes >> 18, 20);
    tensors[3 * MIB] ^= 1;
    let second = rig.shard("m.safetensors", &file("{   }", &tensors)).await;
    assert_eq!(rig.replicate(&second).await.quic_bytes >> 18, 1);
    // `holds` checks that the receiver would still have the shard after a power loss.
    assert!(rig.holds(&first) && rig.holds(&second));
}

#[tokio::test]
async fn staged_chunks_survive_a_collection_and_are_sent_once() {
    for is_overwritten in [false, true] {
        let (rig, (sender, mut packs)) = (Rig::new(), tokio::sync::mpsc::unbounded_channel());
        rig.write("w", &random_bytes(0, 5 * MIB));
        let capture = Capture {
            stage: Some(sender),
            ..rig.plan()
        };
        let (store, receiver) = (capture.store.clone(), rig.receiver());
        let shard = Shard {
            rank: 0,
            root: capture.run().await.unwrap().root,
            bytes: 5 << 20,
            holders: vec![NodeId(1)],
        };
        let pack = packs.recv().await.unwrap();
        store.offer(pack.source.as_ref().unwrap());
        if is_overwritten {
            rig.write("w", &random_bytes(1, 5 * MIB));
        }
        let staging = wire::Staging {
            lease: LEASE,
            tenant: tenant(),
            began_ms: 0,
            bytes: shard.bytes,
        };
        let call = async |request: wire::Request| {
            let done = wire::Reply::Done.encode();
            while receiver.clone().handle(NodeId(1), request.encode()).await.unwrap() != done {}
        };
        call(wire::Request::Stage(staging, pack.extents)).await;
        receiver.maintenance.collect(&receiver.context);
        let round = Some((Fence::default(), Round { since: 9, number: 0 }));
        call(wire::Request::Replicate {
            lease: LEASE,
            tenant: tenant(),
            shard: shard.clone(),
            round,
        })
        .await;
        let sent: Vec<_> = receiver
            .local_transfers()
            .iter()
            .map(|transfer| transfer.quic_bytes >> 18)
            .collect();
        assert_eq!(sent, [20]);
        assert!(rig.holds(&shard));
    }
}

#[tokio::test]
async fn a_placeholder_is_never_captured_as_zeros_and_keeps_its_stamp_when_filled() {
    let (rig, data) = (Rig::new(), random_bytes(0, 5 * MIB));
    let (shard, context) = (rig.shard("w", &data).await, rig.sender().context.clone());
    rig.commit(&[&shard]);
    let chunks: Vec<_> = data.chunks(MIB / 4).map(store::chunk_of).collect();
    let description = Description {
        lease: LEASE,
        tenant: tenant(),
        path: "w".into(),
        checkpoint: 1,
        root: shard.root,
        rank: 0,
        // This rank's file, not a copy of another rank's.
        own: true,
    };
    let file = fs::File::create(rig.path("work/w")).unwrap();
    Placeholder::create(rig.root.path(), &file, &description, &chunks).unwrap();
    assert_eq!(rig.plan().run().await.unwrap().files["w"].1.chunks, chunks);

    let stat = || Linux.stat(&rig.path("work"), "w").unwrap();
    let (before, placeholder) = (stat(), Placeholder::of(rig.root.path(), &file.metadata().unwrap()));
    placeholder.unwrap().fill(&context, 0).await.unwrap();
    assert!(fs::read(rig.path("work/w")).unwrap() == data);
    assert_eq!(stat(), before);
    rig.write("w", &random_bytes(1, 5 * MIB));
    assert_ne!(stat().stamp, before.stamp);
}

#[tokio::test]
async fn small_files_share_their_fsyncs() {
    let rig = Rig::new();
    (0..300).for_each(|at| rig.write(&format!("d/{at}"), at.to_string().as_bytes()));
    let shard = rig.shard("empty", b"").await;
    rig.replicate(&shard).await;
    assert!(rig.holds(&shard));
    assert_eq!(rig.disk.syncs(), 2, "the file list and the data");
}

#[tokio::test]
async fn a_wrong_digest_size_or_offset_is_an_error_and_harms_nothing() {
    let rig = Rig::new();
    let (previous, next) = (
        rig.shard("w", b"good").await,
        rig.shard("w", &random_bytes(1, MIB)).await,
    );
    rig.replicate(&previous).await;
    let tampers: [Tamper; 4] = [
        Box::new(|data| [&[!data[0]], &data[1..]].concat().into()),
        Box::new(|data| data.slice(..MIB - 1)),
        Box::new(|data| [&data[..], b"x"].concat().into()),
        Box::new(|data| [&data[MIB / 2..], &data[..MIB / 2]].concat().into()),
    ];
    for tamper in tampers {
        *lock(&rig.wire.tamper) = Some(tamper);
        let error = rig.replicate(&next).await.error.unwrap();
        assert!(
            error.starts_with("node n1: chunk") && error.ends_with("has the wrong size or digest"),
            "{error}"
        );
        assert!(rig.holds(&previous) && !rig.holds(&next));
    }
}

#[tokio::test]
async fn an_interrupted_transfer_resumes_after_a_restart_and_a_collection() {
    let rig = Rig::new();
    let shard = rig.shard("w", &random_bytes(1, 5 * MIB)).await;
    *lock(&rig.wire.tamper) = Some(Box::new(|data| if data.len() == MIB { Bytes::new() } else { data }));
    let round = Some((Fence::default(), Round { since: 9, number: 0 }));
    replicate::receive(&rig.receiver().context, LEASE, &tenant(), &shard, round)
        .await
        .unwrap_err();
    *lock(&rig.wire.tamper) = None;
    rig.disk.crash();
    let receiver = rig.receiver();
    receiver.maintenance.collect(&receiver.context);
    assert_eq!(rig.replicate(&shard).await.quic_bytes, MIB as u64);
    assert!(rig.holds(&shard));
}

#[tokio::test]
async fn a_full_disk_or_a_power_loss_at_any_write_leaves_the_previous_checkpoint() {
    let full = Faults {
        capacity_bytes: Some(100_000),
        ..Faults::default()
    };
    let power = (0..17).map(|calls| Faults {
        power_off_after: Some(calls),
        ..Faults::default()
    });
    let mut failures = 0;
    for faults in power.chain([full]) {
        let rig = Rig::new();
        let (previous, next) = (
            rig.shard("w", b"good").await,
            rig.shard("w", &random_bytes(1, MIB / 2)).await,
        );
        rig.replicate(&previous).await;
        rig.commit(&[&next]);
        rig.disk.set_faults(faults);
        let result = replicate::receive(&rig.receiver().context, LEASE, &tenant(), &next, None).await;
        rig.disk.crash();
        rig.disk.set_faults(Faults::default());
        match result {
            Ok(()) => assert!(rig.holds(&next)),
            Err(error) => failures += u32::from(matches!(error, Error::Disk(..))),
        }
        rig.replicate(&next).await;
        assert!(rig.holds(&previous) && rig.holds(&next));
    }
    assert_eq!(failures, 17, "all but the last power loss strike during the transfer");
}

#[tokio::test]
async fn a_path_that_leaves_the_directory_is_rejected() {
    let rig = Rig::new();
    let good = rig.shard("w", b"good").await;
    for path in ["../escape", "/absolute", "a/../../b", "a//b", "", "a\0"] {
        let mut writer = store::pack::PackWriter::new(&rig.plan().store);
        let files = vec![tree::File {
            path: path.into(),
            modified_ns: 0,
            chunks: Vec::new(),
        }];
        let root = tree::encode(&files, |chunk, data| writer.append(&[chunk], data)).unwrap();
        writer.seal().unwrap();
        let error = rig.replicate(&Shard { root, ..good.clone() }).await.error.unwrap();
        assert_eq!(
            error,
            format!("invalid file list: {path:?} is not a plain relative path")
        );
    }
}

#[tokio::test]
async fn an_attempt_that_is_over_cannot_replicate() {
    let rig = Rig::new();
    let (shard, round) = (
        rig.shard("w", b"late").await,
        Some((Fence::default(), Round { since: 0, number: 0 })),
    );
    let result = replicate::receive(&rig.receiver().context, LEASE, &tenant(), &shard, round).await;
    assert!(matches!(result, Err(Error::Fenced)) && !rig.holds(&shard));
}

#[tokio::test]
async fn a_file_that_is_rewritten_deleted_or_put_behind_a_symlink_fails_the_capture() {
    let changes: [fn(&Rig); 3] = [
        |rig| rig.write("d/w", b"rewritten"),
        |rig| fs::remove_file(rig.path("work/d/w")).unwrap(),
        |rig| {
            fs::rename(rig.path("work/d"), rig.path("outside")).unwrap();
            std::os::unix::fs::symlink(rig.path("outside"), rig.path("work/d")).unwrap();
        },
    ];
    for change in changes {
        let rig = Rig::new();
        rig.write("d/w", b"planned");
        let capture = rig.plan();
        change(&rig);
        let error = capture.run().await.err().unwrap().to_string();
        assert_eq!(error, "d/w changed while it was being copied");
    }
}

#[tokio::test]
async fn every_rank_and_a_download_get_the_union() {
    let (rig, long) = (Rig::new(), "n".repeat(200));
    rig.write("same", b"of rank 0");
    let first = rig.shard(&format!("a/{long}"), &random_bytes(0, 3 * MIB + 1)).await;
    fs::remove_dir_all(rig.path("work")).unwrap();
    rig.write("same", b"of rank 1");
    let checkpoint = rig.commit(&[
        &first,
        &Shard {
            rank: 1,
            ..rig.shard("empty", b"").await
        },
    ]);
    let archive = rig
        .receiver()
        .archive(LEASE, tenant(), checkpoint.clone(), 0)
        .await
        .unwrap();
    let archive: Vec<u8> = archive.map_ok(Vec::from).try_concat().await.unwrap();
    tar::Archive::new(&archive[..])
        .unpack(rig.path("0/checkpoints"))
        .unwrap();
    let fetcher = Fetcher::new(&rig.sender().context, LEASE, &tenant(), "restore")
        .await
        .unwrap();
    for rank in [1, 2] {
        restore::write(&fetcher, &checkpoint, (rank, 3), &rig.path(&rank.to_string()))
            .await
            .unwrap();
    }
    for (rank, same) in ["of rank 0", "of rank 1", "of rank 0"].into_iter().enumerate() {
        let read = |path: &str| fs::read(rig.path(&format!("{rank}/checkpoints/{path}"))).unwrap();
        assert!(read(&format!("a/{long}")) == random_bytes(0, 3 * MIB + 1));
        assert_eq!((read("same"), read("empty")), (same.into(), Vec::new()));
    }
    let modified = |path| rig.path(path).metadata().unwrap().modified().unwrap();
    assert_eq!(modified("1/checkpoints/same"), modified("work/same"));
}

#[tokio::test]
async fn collection_frees_all_but_committed_and_pinned_chunks() {
    let (rig, data) = (Rig::new(), random_bytes(0, 4 * MIB));
    let sender = rig.sender();
    let mib_after_collection = || {
        sender.maintenance.collect(&sender.context);
        let packs = fs::read_dir(rig.path("data/checkpoints/chunks/blue")).unwrap();
        packs.map(|pack| pack.unwrap().metadata().unwrap().len()).sum::<u64>() >> 20
    };
    rig.write("w", &data);
    let capture = rig.plan();
    let pin = capture.pin.clone();
    capture.run().await.unwrap();
    assert_eq!(mib_after_collection(), 4);
    drop(pin);
    let quarter = rig.shard("w", &data[..MIB]).await;
    rig.commit(&[&quarter]);
    assert_eq!(mib_after_collection(), 1);
    assert_eq!(rig.replicate(&quarter).await.status, "done");
    rig.commit(&[]);
    assert_eq!(mib_after_collection(), 0);
}

#[tokio::test]
async fn rdma_needs_one_trusted_fabric_and_quic_takes_over_mid_transfer() {
    // The sender's fabric, the RDMA writes that succeed, and the MiB sent over RDMA and over QUIC.
    for (name, trusted, writes, expected) in [
        ("ib", true, 99, (6, 0)),
        ("ib", true, 3, (2, 4)),
        ("ib", false, 99, (0, 6)),
        ("other", true, 99, (0, 6)),
    ] {
        let rig = Rig::new();
        rig.set_fabric(1, name, trusted);
        rig.set_fabric(2, "ib", true);
        rig.fabric.writes_left.store(writes, SeqCst);
        let shard = rig.shard("w", &random_bytes(0, 6 * MIB)).await;
        let transfer = rig.replicate(&shard).await;
        assert_eq!((transfer.rdma_bytes >> 20, transfer.quic_bytes >> 20), expected);
        assert_eq!(
            transfer.error.as_deref(),
            (writes == 3).then_some("RDMA failed: node n1: link down")
        );
        assert!(rig.holds(&shard));
    }
}

#[test]
fn the_stored_formats_do_not_change() {
    let disk = MemoryDisk::new(0);
    let mut writer = store::pack::PackWriter::new(&store::Store::open(Arc::new(disk.clone()), "/s".into()).unwrap());
    let files = vec![tree::File {
        path: "step-1/weights".into(),
        modified_ns: 5,
        chunks: vec![store::chunk_of(b"data")],
    }];
    tree::encode(&files, |chunk, data| writer.append(&[chunk], data)).unwrap();
    writer.seal().unwrap();
    let pack = disk.bytes("/s/0000000001.pack".as_ref()).unwrap();
    assert_eq!(
        store::chunk_of(&pack).digest.to_string(),
        "2fc3d18737ef2121ac66266557022434913ba8bf0f66ac737ed373eb199e0d1f"
    );
}

#[tokio::test]
async fn a_step_that_is_deleted_during_a_capture_is_stored_as_scanned_or_fails_it() {
    for (is_stored, is_opened) in [(false, false), (false, true), (true, false), (true, true)] {
        let (rig, mut scanner) = (Rig::new(), Scanner::default());
        rig.write("checkpoint-1/w", b"old");
        rig.write("checkpoint-2/w", b"new");
        let listing = scanner.scan_directory(&rig.path("work"), 0, None);
        let plan = || Capture {
            entries: listing.entries.clone(),
            ..rig.plan()
        };
        let (undisturbed, mut capture) = (plan().run().await.unwrap(), plan());
        if is_stored {
            capture.previous = Arc::new(undisturbed.files);
        }
        let delete = || fs::remove_dir_all(rig.path("work/checkpoint-1")).unwrap();
        (!is_opened).then(delete);
        let (mut opened, capture) = capture.open_files().await;
        is_opened.then(delete);
        opened.recall_access(|path| scanner.access(path));
        let root = capture.run_with(opened).await.ok().map(|stored| stored.root);
        assert_eq!(root, (is_stored || is_opened).then_some(undisturbed.root));
    }
}

#[test]
fn only_a_released_pin_with_chunks_calls_for_a_collection() {
    let rig = Rig::new();
    let store = rig.sender().context.open_store(&tenant()).unwrap();
    store.begin_collection().unwrap();
    drop(store.pin());
    assert!(!store.begin_collection().unwrap());
    let pin = store.pin();
    store.needs(&pin, store::chunk_of(b"data"));
    assert!(!store.begin_collection().unwrap());
    drop(pin);
    assert!(store.begin_collection().unwrap());
}
