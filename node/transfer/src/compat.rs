//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (crate) => {
        #[doc(hidden)]
        pub use self::runs as starts;
    };
    (manifest) => {
        #[doc(hidden)]
        pub use self::LoadedManifest as ReadManifest;
    };
    (push) => {
        #[doc(hidden)]
        pub use self::PushRequest as Ask;
        impl Push {
            /// Released name of [`Self::next_request`].
            #[doc(hidden)]
            pub fn next_ask(&mut self) -> Option<PushRequest> {
                self.next_request()
            }
        }
    };
    (receive) => {
        impl<RT: Threads> Receiver<RT> {
            /// Released name of [`Self::handle`].
            #[doc(hidden)]
            pub fn answer(&self, from: NodeId, message: &Bytes) -> Result<Bytes, Refusal> {
                self.handle(from, message)
            }
        }
    };
    (replica) => {
        impl Replica {
            /// Released name of [`Self::stores_to_fence`].
            #[doc(hidden)]
            pub fn gates(&self, lease: LeaseId) -> Vec<NodeId> {
                self.stores_to_fence(lease)
            }

            /// Released name of [`Self::collect_garbage`].
            #[doc(hidden)]
            pub fn keep_house(&self, store: &Store) -> Result<(), StoreError> {
                self.collect_garbage(store)
            }
        }
    };
    (replicator) => {
        #[doc(hidden)]
        pub use self::{
            FenceOutcome as Shown, Replicator as Courier, ReplicatorError as CourierError, TransferError as CarryError,
        };
    };
    (runs) => {
        #[doc(hidden)]
        pub use self::{RunPreparer as Preparing, RunTransfers as Starts};
        impl<RT: Threads> RunTransfers<RT> {
            /// Released name of [`Self::preparer`].
            #[doc(hidden)]
            pub fn preparing(&self) -> RunPreparer<RT> {
                self.preparer()
            }

            /// Released name of [`Self::collect_garbage`].
            #[doc(hidden)]
            pub async fn keep_house(replicator: Replicator<RT>, replica: Arc<Replica>) {
                Self::collect_garbage(replicator, replica).await
            }
        }
    };
    (store) => {
        #[doc(hidden)]
        pub use self::{
            CommitOutcome as Committed, OfferOutcome as Offered, StoredCheckpoint as Held, WriteOutcome as Placed,
        };
        impl Store {
            /// Released name of [`Self::advance_fence`].
            #[doc(hidden)]
            pub fn show(&self, lease: LeaseId, fence: Fence) -> Result<(), StoreError> {
                self.advance_fence(lease, fence)
            }

            /// Released name of [`Self::highest_fence`].
            #[doc(hidden)]
            pub fn shown(&self, lease: LeaseId) -> Result<Fence, StoreError> {
                self.highest_fence(lease)
            }

            /// Released name of [`Self::checkpoints`].
            #[doc(hidden)]
            pub fn held(&self, lease: LeaseId) -> Result<Vec<StoredCheckpoint>, StoreError> {
                self.checkpoints(lease)
            }

            /// Released name of [`Self::import`].
            #[doc(hidden)]
            pub fn take_in(&self, name: CheckpointName, directory: &Path) -> Result<LoadedManifest, StoreError> {
                self.import(name, directory)
            }
        }
    };
    (store::staging) => {
        impl Store {
            /// Released name of [`Self::write_piece`].
            #[doc(hidden)]
            pub fn place(
                &self,
                name: CheckpointName,
                file: u32,
                offset: u64,
                bytes: &[u8],
            ) -> Result<WriteOutcome, StoreError> {
                self.write_piece(name, file, offset, bytes)
            }
        }
    };
    (watch) => {
        #[doc(hidden)]
        pub use self::{
            POLL_INTERVAL as LOOK_EVERY, POLL_INTERVAL_UNDECLARED as LOOK_EVERY_UNASKED, StepDirectory as Seen,
            StepTracker as Course, WatchConfig as Watched,
        };
        impl StepTracker {
            /// Released name of [`Self::scan`].
            #[doc(hidden)]
            pub fn look(&self, disk: &dyn Disk, directory: &Path) -> Option<StepDirectory> {
                self.scan(disk, directory)
            }
        }
    };
    (wire) => {
        #[doc(hidden)]
        pub use self::{ArchivedMissingFile as ArchivedNeed, MissingFile as Need, MissingFileResolver as NeedResolver};
    };
}
