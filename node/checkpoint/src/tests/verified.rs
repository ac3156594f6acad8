//! A restore skips hashing only while a file is provably the one that the daemon hashed.

use std::os::unix::fs::FileExt;
use std::path::Path;

use holdfast_executor::launch_config::CHECKPOINTS_DIR;

use super::*;
use crate::layout::Layout;
use crate::store::verified::{Content, TRUSTED_MS};
use crate::store::{Store, chunk_of};

/// Overwrites some bytes, and restores the modification time.
fn corrupt(path: &Path) {
    let file = fs::File::options().write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    // Before Linux 6.13, the ctime advances only with the clock's tick.
    let changed = || platform::describe(String::new(), &file.metadata().unwrap()).stamp;
    let before = changed();
    while changed() == before {
        file.write_all_at(b"corrupt", MIB as u64).unwrap();
        file.set_modified(modified).unwrap();
    }
}

#[tokio::test]
async fn a_received_pack_is_trusted_until_it_changes_expires_or_the_daemon_restarts() {
    let (rig, data) = (Rig::new(), random_bytes(0, 5 * MIB));
    let (shard, context) = (rig.shard("w", &data).await, rig.real_receiver().context.clone());
    let checkpoint = rig.commit(&[&shard]);
    replicate::receive(&context, LEASE, &tenant(), &shard, None)
        .await
        .unwrap();
    let (store, now_ms) = (context.open_store(&tenant()).unwrap(), context.clock.wall_ms());
    let chunks: Vec<_> = data.chunks(MIB / 4).map(chunk_of).collect();
    let scratch = tempfile::tempfile_in(rig.root.path()).unwrap();
    let is_trusted = |store: &Store, at_ms| store.reflink_verified(&chunks, &scratch, 0, at_ms).is_some();
    // Returns the MiB that had to be fetched.
    let restore = async || {
        let fetcher = Fetcher::new(&context, LEASE, &tenant(), "restore").await.unwrap();
        let layout = Layout::read(&fetcher, &checkpoint, 0, None).await.unwrap();
        fs::write(rig.path("restored"), "").unwrap();
        let batches = layout.batches(&fetcher, &checkpoint);
        extract::extract(&fetcher, vec![rig.path("restored")], batches)
            .await
            .unwrap();
        assert!(fs::read(rig.path("restored")).unwrap() == data);
        let transfer = lock(lock(&context.transfers).last().unwrap()).clone();
        assert_eq!(transfer.done_bytes, data.len() as u64);
        transfer.quic_bytes >> 20
    };
    assert!(is_trusted(&store, now_ms));
    assert_eq!(restore().await, 0);

    assert!(!is_trusted(&store, now_ms + TRUSTED_MS));
    assert!(!is_trusted(&store, now_ms - TRUSTED_MS), "the clock was set back");
    let reopened = Store::open(Arc::new(RealDisk), store.directory.clone()).unwrap();
    assert!(!is_trusted(&reopened, now_ms));
    let sender = rig.sender().context.open_store(&tenant()).unwrap();
    assert!(
        !is_trusted(&sender, now_ms),
        "the kernel copied its pack after the hashing"
    );

    // The first pack has the file list.
    corrupt(&store.directory.join("0000000002.pack"));
    assert!(!is_trusted(&store, context.clock.wall_ms()));
    assert_eq!(restore().await, 2);
}

#[tokio::test]
async fn a_captured_file_is_trusted_until_it_changes() {
    let (rig, data) = (Rig::new(), random_bytes(0, 5 * MIB));
    rig.write("w", &data);
    let capture = rig.plan();
    let (context, store) = (capture.context.clone(), capture.store.clone());
    let wanted = capture.run().await.unwrap().files.remove("w").unwrap().1;
    fs::rename(rig.path("work"), rig.path(CHECKPOINTS_DIR)).unwrap();
    let path = rig.path(CHECKPOINTS_DIR).join("w");
    let is_kept = async |wanted| {
        let stamp = restore::keep::verify(&context, &store, rig.root.path(), wanted).await;
        stamp.is_some()
    };
    let content = Content::range(0, &wanted.chunks);
    assert!(
        store
            .verified
            .has(&path.metadata().unwrap(), content, context.clock.wall_ms())
    );
    assert!(is_kept(&wanted).await);

    let mut other = wanted.clone();
    other.chunks.swap(0, 1);
    assert!(!is_kept(&other).await, "another checkpoint's version of the file");
    corrupt(&path);
    assert!(!is_kept(&wanted).await);
}
