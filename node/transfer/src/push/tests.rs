#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;

use bytes::Bytes;
use holdfast_net::Refusal;
use holdfast_proto::id::{Attempt, Digest, Epoch, Era, FencingToken, LeaseId, NodeId};
use holdfast_storage::disk::{PrivateDisk, RealDisk};

use super::*;
use crate::manifest::{MANIFEST_NAME, Manifest, ManifestFile, digest_of, step_name};
use crate::receive::{Access, Permission, Receiver};
use crate::store::Store;

struct AllowAll;

impl Access for AllowAll {
    fn may_push(&self, _: NodeId, _: LeaseId, _: Fence) -> Permission {
        Permission::Granted
    }

    fn may_read(&self, _: NodeId, _: LeaseId) -> Permission {
        Permission::Granted
    }
}

/// A sender's directory and a receiver's store. Tests can drop or corrupt the messages between them.
struct Pair {
    root: tempfile::TempDir,
    store: Arc<Store>,
    receiver: Receiver,
    loaded: Arc<LoadedManifest>,
    name: CheckpointName,
    /// Bytes of file content that went over the wire.
    sent: u64,
}

fn fence(index: u64, attempt: u32) -> Fence {
    Fence {
        token: FencingToken { era: Era(0), index },
        epoch: Epoch(1),
        attempt: Attempt(attempt),
    }
}

fn content(seed: u8, bytes: usize) -> Vec<u8> {
    (0..bytes)
        .map(|index| (index as u8).wrapping_mul(31).wrapping_add(seed))
        .collect()
}

impl Pair {
    fn new(files: &[(&str, Vec<u8>)]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let store = Arc::new(Store::open(Arc::new(PrivateDisk), root.path().join("store")).unwrap());
        let receiver = Receiver::new(store.clone(), Arc::new(AllowAll));
        let mut pair = Self {
            root,
            store,
            receiver,
            loaded: Arc::new(write(Path::new("/dev/null"), 0, &[])),
            name: name(0),
            sent: 0,
        };
        pair.source(1, files);
        pair
    }

    /// Writes the checkpoint that the next push sends.
    fn source(&mut self, step: u64, files: &[(&str, Vec<u8>)]) {
        self.loaded = Arc::new(write(&self.directory(step), step, files));
        self.name = name(step);
    }

    fn directory(&self, step: u64) -> std::path::PathBuf {
        self.root.path().join("source").join(step_name(step))
    }

    /// Restarts the receiver, keeping only its disk.
    fn restart(&mut self) {
        self.store = Arc::new(Store::open(Arc::new(PrivateDisk), self.root.path().join("store")).unwrap());
        self.receiver = Receiver::new(self.store.clone(), Arc::new(AllowAll));
    }

    fn send(
        &mut self,
        outgoing: &PushRequest,
        corrupt: &mut impl FnMut(&PushRequest, &mut Vec<u8>),
    ) -> Result<Reply, Refusal> {
        let mut body = match outgoing.body {
            Body::Empty => Vec::new(),
            Body::Manifest => self.loaded.bytes.clone(),
            Body::Part { file, offset, bytes } => {
                let path = self
                    .directory(self.name.step)
                    .join(&self.loaded.manifest.files[file as usize].name);
                self.sent += u64::from(bytes);
                fs::read(path).unwrap()[offset as usize..][..bytes as usize].to_vec()
            }
        };
        corrupt(outgoing, &mut body);
        let message = outgoing.request.encode(&body);
        self.receiver
            .handle(NodeId(1), &message)
            .map(|response| Reply::decode(&response).unwrap().0)
    }

    fn run(&mut self, push: &mut Push, corrupt: &mut impl FnMut(&PushRequest, &mut Vec<u8>)) {
        while let Some(outgoing) = push.next_request() {
            let reply = self.send(&outgoing, corrupt).unwrap();
            push.reply(&reply);
        }
    }

    fn push(&mut self) -> Result<(), PushError> {
        let mut push = Push::new(self.name, self.loaded.clone());
        self.run(&mut push, &mut |_, _| {});
        push.outcome().unwrap().clone()
    }

    fn is_stored(&self) -> bool {
        let stored = self.store.find(self.name.lease, self.loaded.digest).unwrap();
        stored.is_some_and(|stored| crate::manifest::verify(&RealDisk, &stored.folder).is_ok())
    }
}

fn name(step: u64) -> CheckpointName {
    CheckpointName {
        lease: LeaseId::from_index(12),
        fence: fence(42, 1),
        rank: 0,
        step,
    }
}

fn write(directory: &Path, step: u64, files: &[(&str, Vec<u8>)]) -> LoadedManifest {
    let mut manifest = Manifest {
        step,
        files: Vec::new(),
    };
    for (name, content) in files {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        let digest = digest_of(content);
        manifest.files.push(ManifestFile {
            name: (*name).into(),
            bytes: content.len() as u64,
            blake3: digest,
        });
    }
    let bytes = manifest.to_bytes();
    if !files.is_empty() {
        fs::write(directory.join(MANIFEST_NAME), &bytes).unwrap();
    }
    let digest = digest_of(&bytes);
    LoadedManifest {
        manifest,
        bytes,
        digest,
    }
}

const PIECE: usize = PIECE_BYTES as usize;

#[test]
fn files_around_the_piece_size_arrive_intact() {
    for bytes in [0, 1, PIECE - 1, PIECE, PIECE + 1, 2 * PIECE, 2 * PIECE + 1] {
        let mut pair = Pair::new(&[("w", content(1, bytes))]);
        assert_eq!(pair.push(), Ok(()), "{bytes}");
        assert!(pair.is_stored(), "{bytes}");
        assert_eq!(pair.sent, bytes as u64);
    }
}

#[test]
fn nested_files_arrive_and_a_second_push_sends_nothing() {
    let files: Vec<(String, Vec<u8>)> = (0..20)
        .map(|n| (format!("a/{}/{n}", n % 3), content(n, 1000)))
        .collect();
    let files: Vec<(&str, Vec<u8>)> = files
        .iter()
        .map(|(name, bytes)| (name.as_str(), bytes.clone()))
        .collect();
    let mut pair = Pair::new(&files);
    assert_eq!(pair.push(), Ok(()));
    assert!(pair.is_stored());
    assert_eq!(pair.sent, 20_000);
    assert_eq!(pair.push(), Ok(()));
    assert_eq!(pair.sent, 20_000);
}

#[test]
fn unchanged_files_are_deduplicated() {
    let mut pair = Pair::new(&[("frozen", content(1, PIECE + 5)), ("head", content(2, 100))]);
    pair.push().unwrap();
    pair.source(
        2,
        &[("frozen-renamed", content(1, PIECE + 5)), ("head", content(3, 100))],
    );
    pair.sent = 0;
    pair.push().unwrap();
    assert!(pair.is_stored());
    assert_eq!(pair.sent, 100);
}

#[test]
fn a_damaged_file_in_the_store_is_sent_and_not_linked() {
    let mut pair = Pair::new(&[("frozen", content(1, 5000))]);
    pair.push().unwrap();
    let stored = pair.store.find(pair.name.lease, pair.loaded.digest).unwrap().unwrap();
    fs::write(stored.folder.join("frozen"), content(9, 5000)).unwrap();
    pair.source(2, &[("frozen", content(1, 5000))]);
    pair.sent = 0;
    pair.push().unwrap();
    assert!(pair.is_stored());
    assert_eq!(pair.sent, 5000);
}

#[test]
fn a_transfer_resumes_after_both_sides_restart() {
    let mut pair = Pair::new(&[("a", content(1, 3 * PIECE)), ("b", content(2, 10))]);
    let mut push = Push::new(pair.name, pair.loaded.clone());
    for _ in 0..4 {
        let outgoing = push.next_request().unwrap();
        let reply = pair.send(&outgoing, &mut |_, _| {}).unwrap();
        push.reply(&reply);
    }
    let before = pair.sent;
    assert!(before > 0);
    assert!(
        pair.store.checkpoints(pair.name.lease).unwrap().is_empty(),
        "nothing is visible before the commit"
    );

    pair.restart();
    assert!(pair.store.checkpoints(pair.name.lease).unwrap().is_empty());
    pair.push().unwrap();

    assert!(pair.is_stored());
    assert_eq!(pair.sent, (3 * PIECE + 10) as u64, "no byte was sent twice");
}

#[test]
fn a_push_recovers_from_lost_replies() {
    let mut pair = Pair::new(&[("a", content(1, 2 * PIECE))]);
    let mut push = Push::new(pair.name, pair.loaded.clone());
    let mut requests = 0;
    while let Some(outgoing) = push.next_request() {
        requests += 1;
        let reply = pair.send(&outgoing, &mut |_, _| {}).unwrap();
        if requests % 2 == 0 {
            push.lost()
        } else {
            push.reply(&reply)
        }
        assert!(requests < 50, "the push does not terminate");
    }
    assert_eq!(push.outcome(), Some(&Ok(())));
    assert!(pair.is_stored());
    assert_eq!(pair.sent, 2 * u64::from(PIECE_BYTES));
}

#[test]
fn a_corrupted_byte_is_found_and_its_file_is_sent_again() {
    let mut pair = Pair::new(&[("a", content(1, PIECE + 7)), ("b", content(2, 10))]);
    let mut push = Push::new(pair.name, pair.loaded.clone());
    let mut corrupted = false;
    let loaded = pair.loaded.clone();
    pair.run(&mut push, &mut |outgoing, body| {
        if let (Body::Part { file: 0, .. }, false) = (outgoing.body, corrupted) {
            body[3] ^= 1;
            corrupted = true;
        }
    });
    assert!(corrupted);
    assert_eq!(push.outcome(), Some(&Ok(())));
    assert!(pair.is_stored());
    assert_eq!(pair.sent, loaded.manifest.total_bytes() + (PIECE + 7) as u64);
}

#[test]
fn persistently_corrupt_data_is_never_committed() {
    let mut pair = Pair::new(&[("a", content(1, 100))]);
    let mut push = Push::new(pair.name, pair.loaded.clone());
    pair.run(&mut push, &mut |outgoing, body| {
        if matches!(outgoing.body, Body::Part { .. }) {
            body[0] ^= 1;
        }
    });
    assert_eq!(push.outcome(), Some(&Err(PushError::NoProgress)));
    assert!(pair.store.checkpoints(pair.name.lease).unwrap().is_empty());
}

#[test]
fn a_piece_at_the_wrong_offset_returns_the_expected_offset() {
    let mut pair = Pair::new(&[("a", content(1, 1000))]);
    let offer = PushRequest {
        request: Request::Offer { name: pair.name },
        body: Body::Manifest,
    };
    pair.send(&offer, &mut |_, _| {}).unwrap();
    let piece = |offset, bytes| PushRequest {
        request: Request::Piece {
            name: name(1),
            file: 0,
            offset,
        },
        body: Body::Part { file: 0, offset, bytes },
    };
    let at_zero = Reply::At { file: 0, offset: 0 };
    assert_eq!(
        pair.send(&piece(500, 500), &mut |_, _| {}).unwrap(),
        at_zero,
        "a piece beyond the end is not written"
    );
    // `Took` acknowledges that the piece was written.
    assert_eq!(
        pair.send(&piece(0, 400), &mut |_, _| {}).unwrap(),
        Reply::Took { file: 0, offset: 400 }
    );
    assert_eq!(
        pair.send(&piece(0, 400), &mut |_, _| {}).unwrap(),
        Reply::At { file: 0, offset: 400 }
    );
    let too_long = pair.send(&piece(400, 600), &mut |_, body| body.push(0)).unwrap_err();
    assert!(too_long.0.contains("exceed its size in the manifest"), "{too_long}");
}

/// After a partition, two copies of a workload must not both write checkpoints.
#[test]
fn a_stale_token_is_rejected_in_every_phase_after_a_restart() {
    let mut pair = Pair::new(&[("a", content(1, 100))]);
    let lease = pair.name.lease;
    let offer = PushRequest {
        request: Request::Offer { name: pair.name },
        body: Body::Manifest,
    };
    assert!(matches!(
        pair.send(&offer, &mut |_, _| {}).unwrap(),
        Reply::Needed { .. }
    ));
    let piece = PushRequest {
        request: Request::Piece {
            name: pair.name,
            file: 0,
            offset: 0,
        },
        body: Body::Part {
            file: 0,
            offset: 0,
            bytes: 100,
        },
    };
    pair.send(&piece, &mut |_, _| {}).unwrap();

    let newer = fence(42, 2);
    let fence_request = |fence| PushRequest {
        request: Request::Fence { lease, fence },
        body: Body::Empty,
    };
    assert_eq!(
        pair.send(&fence_request(newer), &mut |_, _| {}).unwrap(),
        Reply::Fenced { shown: newer }
    );
    pair.restart();

    let stale = Reply::Stale { shown: newer };
    let commit = PushRequest {
        request: Request::Commit {
            name: pair.name,
            manifest: pair.loaded.digest,
        },
        body: Body::Empty,
    };
    for outgoing in [
        &offer,
        &piece,
        &commit,
        &fence_request(fence(42, 1)),
        &fence_request(fence(41, 9)),
    ] {
        assert_eq!(pair.send(outgoing, &mut |_, _| {}).unwrap(), stale, "{outgoing:?}");
    }
    assert_eq!(pair.push(), Err(PushError::Stale { shown: newer }));
    assert!(pair.store.checkpoints(lease).unwrap().is_empty());
}

#[test]
fn a_commit_that_races_with_a_newer_token_loses() {
    let pair = Pair::new(&[("a", Vec::new())]);
    assert!(pair.store.offer(pair.name, &pair.loaded.bytes).is_ok());
    pair.store.advance_fence(pair.name.lease, fence(43, 1)).unwrap();
    let late = pair.store.commit(pair.name, pair.loaded.digest);
    assert!(matches!(late, Err(crate::store::StoreError::Stale { .. })));
}

#[test]
fn an_invalid_reply_fails_the_push() {
    let pair = Pair::new(&[("a", content(1, 10))]);
    for invalid in [
        Reply::Needed {
            files: vec![MissingFile { file: 1, offset: 0 }],
        },
        Reply::Needed {
            files: vec![MissingFile { file: 0, offset: 10 }],
        },
        Reply::Needed {
            files: vec![MissingFile { file: 0, offset: 0 }, MissingFile { file: 0, offset: 1 }],
        },
        Reply::Manifest,
        Reply::Corrupt { files: vec![0] },
    ] {
        let mut push = Push::new(pair.name, pair.loaded.clone());
        push.next_request().unwrap();
        push.reply(&invalid);
        assert_eq!(push.outcome(), Some(&Err(PushError::Nonsense)), "{invalid:?}");
    }
}

#[test]
fn a_manifest_with_an_escaping_path_or_wrong_step_is_rejected() {
    let mut pair = Pair::new(&[("a", content(1, 10))]);
    let offer = PushRequest {
        request: Request::Offer { name: name(2) },
        body: Body::Manifest,
    };
    assert!(
        pair.send(&offer, &mut |_, _| {})
            .unwrap_err()
            .0
            .contains("offered as step 2")
    );
    let offer = PushRequest {
        request: Request::Offer { name: name(1) },
        body: Body::Manifest,
    };
    let escaping = Manifest {
        step: 1,
        files: vec![ManifestFile {
            name: "../../x".into(),
            bytes: 1,
            blake3: Digest::default(),
        }],
    };
    let error = pair
        .send(&offer, &mut |_, body| *body = escaping.to_bytes())
        .unwrap_err();
    assert!(error.0.contains("not a plain relative path"), "{error}");
}

#[test]
fn a_node_outside_the_lease_is_rejected() {
    struct FixedAccess(Permission);
    impl Access for FixedAccess {
        fn may_push(&self, _: NodeId, _: LeaseId, _: Fence) -> Permission {
            self.0
        }
        fn may_read(&self, _: NodeId, _: LeaseId) -> Permission {
            self.0
        }
    }
    let pair = Pair::new(&[("a", content(1, 10))]);
    let read = Request::Read {
        lease: pair.name.lease,
        manifest: pair.loaded.digest,
        file: 0,
        offset: 0,
        bytes: 1,
    };
    let push = Request::Offer { name: pair.name };
    let send = |permission, request: &Request| {
        let receiver: Receiver = Receiver::new(pair.store.clone(), Arc::new(FixedAccess(permission)));
        let response = receiver.handle(NodeId(9), &request.encode(&pair.loaded.bytes));
        response.map(|bytes| Reply::decode(&bytes).unwrap().0)
    };
    for request in [&read, &push] {
        let error = send(Permission::Denied, request).unwrap_err();
        assert!(error.0.contains("is not involved in this lease"), "{error}");
        assert_eq!(send(Permission::NotYet, request), Ok(Reply::NotYet));
        let newer = fence(50, 1);
        assert_eq!(
            send(Permission::Stale(newer), request),
            Ok(Reply::Stale { shown: newer })
        );
    }
    assert!(
        pair.receiver
            .handle(NodeId(9), &Bytes::from_static(b"rubbish"))
            .is_err()
    );
}
