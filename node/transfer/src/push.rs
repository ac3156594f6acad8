//! The sender's side of the transfer protocol, as a sans-io state machine.
//!
//! A [`Push`] offers a manifest, sends the missing files in pieces and then commits. Each file has at most one piece in
//! flight. Replies may arrive in any order, and their file and offset are checked against the request.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use holdfast_proto::id::Fence;

use crate::manifest::LoadedManifest;
use crate::wire::{CheckpointName, MissingFile, PIECE_BYTES, Reply, Request};

/// Files sent concurrently. Four cover the round-trip time within a metro area; more would only lengthen queues.
pub const FILES_IN_FLIGHT: usize = 4;
/// Maximum offers per push. An offer is repeated when the receiver has lost it or found corrupt data.
const OFFERS_MAX: u32 = 4;
/// Maximum consecutive offset mismatches before the push fails.
const REWINDS_MAX: u32 = 16;

/// The data that the caller must load as a request's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Body {
    /// No body.
    Empty,
    /// The bytes of the manifest.
    Manifest,
    /// A byte range of a file.
    Part {
        /// The file's index in the manifest.
        file: u32,
        /// The start of the range.
        offset: u64,
        /// The length of the range.
        bytes: u32,
    },
}

/// A request for the caller to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushRequest {
    /// The request.
    pub request: Request,
    /// Its body.
    pub body: Body,
}

/// Why a push failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    /// This attempt has been fenced by a newer token.
    #[error("store has seen a newer fencing token, {}.{}", shown.token, shown.attempt)]
    Stale {
        /// The newer token.
        shown: Fence,
    },
    /// Protocol violation: the reply was unexpected, or referred to bytes outside the manifest.
    #[error("receiver referred to bytes outside the manifest")]
    Nonsense,
    /// The limit on repeated offers or offset mismatches was reached.
    #[error("checkpoint is still incomplete on the receiver after {OFFERS_MAX} offers")]
    NoProgress,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The offer must be sent.
    Offer,
    /// The offer was sent.
    Offering,
    /// Pieces are sent.
    Sending,
    /// The commit was sent.
    Committing,
}

/// The transfer of one checkpoint to one store.
#[derive(Debug)]
pub struct Push {
    name: CheckpointName,
    loaded: Arc<LoadedManifest>,
    phase: Phase,
    offers: u32,
    /// Consecutive offset mismatches.
    rewinds: u32,
    /// Files whose next piece is ready to send.
    queue: VecDeque<MissingFile>,
    /// Unacknowledged pieces: file index → (offset, length).
    in_flight: BTreeMap<u32, (u64, u32)>,
    outcome: Option<Result<(), PushError>>,
    /// Incremented whenever the push restarts with a new offer.
    round: u32,
}

impl Push {
    /// Creates a push whose first request is the offer.
    pub fn new(name: CheckpointName, loaded: Arc<LoadedManifest>) -> Self {
        Self {
            name,
            loaded,
            phase: Phase::Offer,
            offers: 0,
            rewinds: 0,
            queue: VecDeque::new(),
            in_flight: BTreeMap::new(),
            outcome: None,
            round: 0,
        }
    }

    /// The current round. The caller must drop replies to requests from earlier rounds.
    pub fn round(&self) -> u32 {
        self.round
    }

    /// The result, once the push has ended. `Ok` means that the checkpoint is durable on the receiver.
    pub fn outcome(&self) -> Option<&Result<(), PushError>> {
        self.outcome.as_ref()
    }

    /// The next request, or `None` while waiting for replies or after the end.
    pub fn next_request(&mut self) -> Option<PushRequest> {
        if self.outcome.is_some() {
            return None;
        }
        match self.phase {
            Phase::Offer => {
                self.phase = Phase::Offering;
                self.offers += 1;
                Some(PushRequest {
                    request: Request::Offer { name: self.name },
                    body: Body::Manifest,
                })
            }
            Phase::Sending if self.queue.is_empty() && self.in_flight.is_empty() => {
                self.phase = Phase::Committing;
                let request = Request::Commit {
                    name: self.name,
                    manifest: self.loaded.digest,
                };
                Some(PushRequest {
                    request,
                    body: Body::Empty,
                })
            }
            Phase::Sending => self.next_piece(),
            Phase::Offering | Phase::Committing => None,
        }
    }

    fn next_piece(&mut self) -> Option<PushRequest> {
        if self.in_flight.len() >= FILES_IN_FLIGHT {
            return None;
        }
        let MissingFile { file, offset } = self.queue.pop_front()?;
        let left = self.file_size(file)?.saturating_sub(offset);
        let bytes = u32::try_from(left).unwrap_or(u32::MAX).min(PIECE_BYTES);
        self.in_flight.insert(file, (offset, bytes));
        let request = Request::Piece {
            name: self.name,
            file,
            offset,
        };
        Some(PushRequest {
            request,
            body: Body::Part { file, offset, bytes },
        })
    }

    /// Handles a reply to a request of the current round.
    pub fn reply(&mut self, reply: &Reply) {
        if self.outcome.is_some() {
            return;
        }
        let result = match reply {
            Reply::Stale { shown } => Err(PushError::Stale { shown: *shown }),
            Reply::Held if matches!(self.phase, Phase::Offering | Phase::Committing) => {
                self.outcome = Some(Ok(()));
                Ok(())
            }
            Reply::Needed { files } if self.phase == Phase::Offering => self.begin(files),
            Reply::Took { file, offset } => self.acknowledge(*file, *offset),
            Reply::At { file, offset } => self.rewind(*file, *offset),
            Reply::Corrupt { .. } if self.phase == Phase::Committing => self.offer_again(),
            Reply::NotOffered => self.offer_again(),
            _ => Err(PushError::Nonsense),
        };
        if let Err(error) = result {
            self.outcome = Some(Err(error));
        }
    }

    /// Handles a lost reply by restarting with an offer, which reveals the receiver's progress.
    pub fn lost(&mut self) {
        if self.outcome.is_none() {
            // Connection failures do not count against `OFFERS_MAX`; the replicator limits those retries.
            self.offers = self.offers.saturating_sub(1);
            self.restart();
        }
    }

    fn begin(&mut self, missing_files: &[MissingFile]) -> Result<(), PushError> {
        for missing in missing_files {
            let bytes = self.file_size(missing.file).ok_or(PushError::Nonsense)?;
            if missing.offset >= bytes || self.queue.iter().any(|queued| queued.file == missing.file) {
                return Err(PushError::Nonsense);
            }
            self.queue.push_back(*missing);
        }
        self.phase = Phase::Sending;
        Ok(())
    }

    fn acknowledge(&mut self, file: u32, offset: u64) -> Result<(), PushError> {
        // Ignore acknowledgements of pieces sent before the latest offer.
        let Some((from, bytes)) = self.in_flight.remove(&file) else {
            return Ok(());
        };
        if offset != from + u64::from(bytes) {
            return Err(PushError::Nonsense);
        }
        self.rewinds = 0;
        if Some(offset) < self.file_size(file) {
            // Finish this file before starting another.
            self.queue.push_front(MissingFile { file, offset });
        }
        Ok(())
    }

    /// Handles an offset mismatch by resuming from `offset`, the file's length on the receiver.
    fn rewind(&mut self, file: u32, offset: u64) -> Result<(), PushError> {
        if self.in_flight.remove(&file).is_none() {
            return Err(PushError::Nonsense);
        }
        self.rewinds += 1;
        let bytes = self.file_size(file).ok_or(PushError::Nonsense)?;
        match offset.cmp(&bytes) {
            _ if self.rewinds > REWINDS_MAX => Err(PushError::NoProgress),
            std::cmp::Ordering::Greater => self.offer_again(),
            std::cmp::Ordering::Equal => Ok(()),
            std::cmp::Ordering::Less => {
                self.queue.push_front(MissingFile { file, offset });
                Ok(())
            }
        }
    }

    fn offer_again(&mut self) -> Result<(), PushError> {
        if self.offers >= OFFERS_MAX {
            return Err(PushError::NoProgress);
        }
        self.restart();
        Ok(())
    }

    fn restart(&mut self) {
        self.phase = Phase::Offer;
        self.round += 1;
        self.queue.clear();
        self.in_flight.clear();
    }

    fn file_size(&self, file: u32) -> Option<u64> {
        self.loaded.manifest.files.get(file as usize).map(|file| file.bytes)
    }
}

released_names!(push);

#[cfg(test)]
mod tests;
