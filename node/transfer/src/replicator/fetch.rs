//! Fetches a checkpoint from a peer that holds a replica into the local store.
//!
//! Partial data stays in `incoming/`, so a retry or the next peer sends only the rest. The manifest is verified
//! against the digest in the Raft log, and the files against the manifest.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, TryStreamExt as _};
use holdfast_proto::id::{Digest, NodeId};

use super::{REQUEST_TIMEOUT, RETRY_BACKOFF, Replicator, TransferError, blocking, retries_max};
use crate::manifest::{Manifest, digest_of};
use crate::push::FILES_IN_FLIGHT;
use crate::store::{CommitOutcome, OfferOutcome, WriteOutcome};
use crate::threads::Threads;
use crate::wire::{CheckpointName, MissingFile, PIECE_BYTES, Reply, Request};

/// The fetch from a peer fails after its data has failed verification this many times.
const ROUNDS_MAX: u32 = 3;

impl<RT: Threads> Replicator<RT> {
    /// Fetches the checkpoint whose manifest has `digest`.
    pub(super) async fn fetch(&self, from: NodeId, name: CheckpointName, digest: Digest) -> Result<(), TransferError> {
        let request = Request::Manifest {
            lease: name.lease,
            manifest: digest,
        };
        let bytes = match self.call_with_retry(from, &request, false).await? {
            (Reply::Manifest, bytes) if digest_of(&bytes) == digest => bytes,
            (Reply::NotHeld, _) => return Err(TransferError::NotHeld(from)),
            _ => {
                return Err(TransferError::Answer {
                    node: from,
                    source: None,
                });
            }
        };
        let manifest = Manifest::parse(&bytes).map_err(crate::store::StoreError::from)?;
        for _ in 0..ROUNDS_MAX {
            let (store, offer) = (self.store.clone(), bytes.clone());
            let OfferOutcome::Needed(missing_files) = blocking::<RT, _>(move || store.offer(name, &offer)).await?
            else {
                return Ok(());
            };
            let files: BTreeSet<u32> = missing_files.iter().map(|missing| missing.file).collect();
            assert!(
                files.len() == missing_files.len(),
                "the store lists each missing file once"
            );
            futures_util::stream::iter(missing_files)
                .map(|missing| self.fetch_file(from, name, digest, &manifest, missing))
                .buffer_unordered(FILES_IN_FLIGHT)
                .try_collect::<()>()
                .await?;
            let store = self.store.clone();
            if blocking::<RT, _>(move || store.commit(name, digest)).await? == CommitOutcome::Held {
                return Ok(());
            }
        }
        Err(TransferError::Answer {
            node: from,
            source: None,
        })
    }

    async fn fetch_file(
        &self,
        from: NodeId,
        name: CheckpointName,
        digest: Digest,
        manifest: &Manifest,
        missing: MissingFile,
    ) -> Result<(), TransferError> {
        let file = missing.file;
        let invalid_response = || TransferError::Answer {
            node: from,
            source: None,
        };
        let bytes = manifest
            .files
            .get(file as usize)
            .map(|file| file.bytes)
            .ok_or_else(invalid_response)?;
        let mut offset = missing.offset;
        while offset < bytes {
            let request = Request::Read {
                lease: name.lease,
                manifest: digest,
                file,
                offset,
                bytes: PIECE_BYTES,
            };
            let part = match self.call_with_retry(from, &request, true).await? {
                (
                    Reply::Bytes {
                        file: echoed,
                        offset: at,
                    },
                    part,
                ) if (echoed, at) == (file, offset) => part,
                (Reply::NotHeld, _) => return Err(TransferError::NotHeld(from)),
                _ => return Err(invalid_response()),
            };
            if part.is_empty() {
                return Err(invalid_response());
            }
            let store = self.store.clone();
            match blocking::<RT, _>(move || store.write_piece(name, file, offset, &part)).await? {
                WriteOutcome::Took(after) => offset = after,
                WriteOutcome::At(end) if end <= bytes => offset = end,
                WriteOutcome::At(_) => return Err(invalid_response()),
            }
        }
        Ok(())
    }

    /// Sends a request and retries transient failures, which is safe because reads are idempotent.
    async fn call_with_retry(
        &self,
        from: NodeId,
        request: &Request,
        has_responded: bool,
    ) -> Result<(Reply, bytes::Bytes), TransferError> {
        let mut retries = 0;
        loop {
            match self.call(from, request, &[], REQUEST_TIMEOUT).await {
                Err(error) if retries < retries_max(&error, has_responded) => {
                    retries += 1;
                    RT::sleep(RETRY_BACKOFF * retries).await;
                }
                response => return response,
            }
        }
    }
}
