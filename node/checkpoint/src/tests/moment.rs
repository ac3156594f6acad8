//! Captures of a tree that a thread keeps changing. Without a supervisor there is no pause.

use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicBool;

use super::*;
use crate::listing::Listing;
use crate::snapshot::capture::{self, Index, Source, Taken};

struct Plain;

impl Source for Plain {
    const SYNCS: bool = false;

    fn chunk_bytes(&self, _: u64) -> usize {
        4096
    }

    fn owner(&self, id: u32) -> u32 {
        id
    }

    fn attribute(&self, _: &[u8], _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn progress(&self, _: u64) -> io::Result<()> {
        Ok(())
    }
}

/// Takes five captures while `write` is called with 1, 2, 3 and so on.
fn capture_during(rig: &Rig, mut write: impl FnMut(u64) + Send) -> Vec<Taken> {
    let (root, is_done) = (fs::File::open(rig.root.path()).unwrap(), AtomicBool::new(false));
    write(1);
    std::thread::scope(|scope| {
        scope.spawn(|| (2..).take_while(|_| !is_done.load(SeqCst)).for_each(write));
        let take = |_| {
            let (listing, writer) = (
                Listing::of(&root, &["work"], &holdfast_base::share::Party::Node)?,
                rig.sender().write_bundle(&tenant()).unwrap(),
            );
            capture::run(&Plain, &root, listing, Index::default(), writer, Some(rig.root.path()))
        };
        let taken: io::Result<_> = (0..5).map(take).collect();
        is_done.store(true, SeqCst);
        taken.unwrap()
    })
}

fn content(taken: &Taken, name: &str) -> Vec<u8> {
    let mut entries = taken.tree.listing.entries.iter();
    let position = entries.position(|entry| entry.path == format!("work/{name}").as_bytes());
    let body = taken.tree.body(position.unwrap()).unwrap();
    let chunks: Vec<_> = body.extents.iter().map(|(_, chunk)| *chunk).collect();
    let data = taken.writer.store.read_verified(&chunks).unwrap();
    assert_eq!(body.bytes, data.len() as u64);
    data
}

#[tokio::test]
async fn files_that_grow_together_are_cut_at_one_moment_without_a_pause() {
    let (rig, names) = (Rig::new(), ["a", "z", "m"]);
    let mut files = names.map(|name| {
        rig.write(name, b"");
        fs::File::options()
            .append(true)
            .open(rig.path("work").join(name))
            .unwrap()
    });
    let append = |_| {
        files.iter_mut().for_each(|file| file.write_all(b"x").unwrap());
        std::thread::sleep(std::time::Duration::from_micros(50));
    };
    for taken in capture_during(&rig, append) {
        let [first, second, third] = names.map(|name| content(&taken, name).len());
        assert_eq!(taken.torn, [""; 0]);
        assert!(
            first >= second && second >= third && third + 1 >= first,
            "{first} {second} {third}"
        );
    }
}

#[tokio::test]
async fn a_file_that_is_updated_in_place_is_consistent_or_reported() {
    let rig = Rig::new();
    rig.write("db", &vec![0; MIB]);
    let file = fs::File::options().write(true).open(rig.path("work/db")).unwrap();
    // It also grows, like a database.
    let update = |count: u64| {
        for offset in [0, MIB as u64 - 8, MIB as u64 + count] {
            file.write_all_at(&count.to_le_bytes(), offset).unwrap();
        }
    };
    for taken in capture_during(&rig, update) {
        let data = content(&taken, "db");
        let [first, last] = [0, MIB - 8].map(|at| u64::from_le_bytes(data[at..at + 8].try_into().unwrap()));
        assert!(
            taken.torn.contains(&"db".to_owned()) || first.wrapping_sub(last) <= 1,
            "{first} {last}"
        );
    }
}

#[tokio::test]
async fn holes_are_stored_once_and_restored_as_holes() {
    let rig = Rig::new();
    let mut data = vec![0; 8 * MIB];
    data[3 * MIB + 5] = 1;
    let mut writer = rig.sender().write_bundle(&tenant()).unwrap();
    let extent = (3 * MIB as u64, writer.add_chunk(&data[3 * MIB..][..4096]).unwrap());
    let chunks = holes::fill(&mut writer, data.len() as u64, &[extent]).unwrap();
    writer.flush().unwrap();
    assert!(writer.store.read_verified(&chunks).unwrap() == data);
    assert_eq!(writer.store.bytes(), 512 << 10);

    let checkpoint = rig.commit(&[&rig.shard("w", &data[..4 * MIB - MIB / 4]).await]);
    let (sender, run) = (rig.sender(), rig.path("run"));
    let fetcher = Fetcher::new(&sender.context, LEASE, &tenant(), "restore")
        .await
        .unwrap();
    restore::write(&fetcher, &checkpoint, (0, 1), &run).await.unwrap();
    let restored = run.join("checkpoints/w");
    assert!(fs::read(&restored).unwrap() == data[..4 * MIB - MIB / 4]);
    assert!(std::os::unix::fs::MetadataExt::blocks(&restored.metadata().unwrap()) * 512 <= 512 << 10);
}
