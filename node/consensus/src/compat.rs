//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (acknowledged) => {
        #[doc(hidden)]
        pub use self::{AckTracker as Promises, LOST_WRITES as FORGOT};
        impl AckTracker {
            /// Released name of [`Self::from_persisted`].
            #[doc(hidden)]
            pub fn from_kept(committed: AckedIndexes) -> Self {
                Self::from_persisted(committed)
            }

            /// Released name of [`Self::committed`].
            #[doc(hidden)]
            pub fn lasting(&self) -> AckedIndexes {
                self.committed()
            }

            /// Released name of [`Self::excluded`].
            #[doc(hidden)]
            pub fn broken(&self) -> Vec<NodeId> {
                self.excluded()
            }
        }
    };
    (agreement) => {
        #[doc(hidden)]
        pub use self::{AppliedHashes as Applied, LocalHashes as Compared};
    };
    (clock) => {
        impl ClusterClock {
            /// Released name of [`Self::check_skew`].
            #[doc(hidden)]
            pub fn judge(&self, median_wall_ms: Option<u64>) {
                self.check_skew(median_wall_ms)
            }
        }
    };
    (clock_skew) => {
        #[doc(hidden)]
        pub use self::ClockSampler as Walls;
    };
    (compaction) => {
        #[doc(hidden)]
        pub use self::{
            RaftStorage as Stored, SnapshotTransfers as Departures, StorageStats as Kept, TransferGuard as Departure,
        };
    };
    (forward) => {
        #[doc(hidden)]
        pub use self::{ControlService as QuestionService, OnLostWrites as OnForgot, ReadCaKey as AuthorityKey};
    };
    (leadership) => {
        #[doc(hidden)]
        pub use self::{ConfirmedLeadership as Confirmed, LeaderContact as Pulse};
    };
    (membership) => {
        #[doc(hidden)]
        pub use self::{MemberInfo as Known, MembershipView as Picture, ReadMembership as ReadPicture};
    };
    (network::snapshot) => {
        #[doc(hidden)]
        pub use self::SnapshotFingerprint as Described;
    };
    (nodelease) => {
        #[doc(hidden)]
        pub use self::{
            LeaseClient as Asker, LeaseClientConfig as AskerSetup, LeaseServer as Answerer, LocalView as Applied,
            NodeRegistration as Standing,
        };
    };
    (nodelease::client) => {
        #[doc(hidden)]
        pub use self::{
            LeaseClient as Asker, LeaseClientConfig as AskerSetup, LocalView as Applied, NodeRegistration as Standing,
        };
        impl LeaseClient {
            /// Released name of [`Self::has_valid_lease`].
            #[doc(hidden)]
            #[must_use]
            pub fn in_force(&self, now_ms: u64) -> bool {
                self.has_valid_lease(now_ms)
            }

            /// Released name of [`Self::observe_generation`].
            #[doc(hidden)]
            pub fn learnt(&mut self, generation: Generation) {
                self.observe_generation(generation)
            }
        }
    };
    (nodelease::server) => {
        #[doc(hidden)]
        pub use self::LeaseServer as Answerer;
        impl LeaseServer {
            /// Released name of [`Self::request`].
            #[doc(hidden)]
            pub fn question(&mut self, now: Now, peer: NodeId, renew: Renew, view: &impl ClusterView) -> Vec<Output> {
                self.request(now, peer, renew, view)
            }
        }
    };
    (nodelease::thread) => {
        #[doc(hidden)]
        pub use self::{
            HostAction as Duty, LeaseDriver as Keeper, LeaseDriverConfig as KeeperSetup, LeaseHost as Surroundings,
        };
        impl<S: LeaseHost, RT: AsyncRuntime> LeaseDriver<S, RT> {
            /// Released name of [`Self::has_valid_lease`].
            #[doc(hidden)]
            pub fn in_force(&self) -> bool {
                self.has_valid_lease()
            }

            /// Released name of [`Self::wake`].
            #[doc(hidden)]
            pub fn look(&self) {
                self.wake()
            }

            /// Released name of [`Self::observe_generation`].
            #[doc(hidden)]
            pub fn learnt(&self, generation: Generation) {
                self.observe_generation(generation)
            }
        }
    };
    (proposer) => {
        #[doc(hidden)]
        pub use self::SubmitResult as Submitted;
    };
    (replica) => {
        impl<RT, SM> Replica<RT, SM>
        where
            RT: AsyncRuntime,
            SM: RaftStateMachine<Types<RT>>,
        {
            /// Released name of [`Self::last_contact_ms_ago`].
            #[doc(hidden)]
            pub fn heard_ms_ago(&self) -> Option<u64> {
                self.last_contact_ms_ago()
            }

            /// Released name of [`Self::fetch_ca_key`].
            #[doc(hidden)]
            pub async fn fetch_authority_key(
                &self,
                holders: impl IntoIterator<Item = NodeId>,
            ) -> Option<Secret<String>> {
                self.fetch_ca_key(holders).await
            }
        }
    };
    (stamp) => {
        impl Stamper {
            /// Released name of [`Self::check_skew`].
            #[doc(hidden)]
            pub fn judge(&mut self, median_wall_ms: Option<u64>, now: Reading) {
                self.check_skew(median_wall_ms, now)
            }
        }
    };
    (start) => {
        #[doc(hidden)]
        pub use self::RunningReplica as Started;
    };
    (ticker) => {
        #[doc(hidden)]
        pub use self::LeaderLiveness as Signs;
        impl<RT: AsyncRuntime> LeaderLiveness<RT> {
            /// Released name of [`Self::record`].
            #[doc(hidden)]
            pub fn note(&self) {
                self.record()
            }
        }
    };
    (wire) => {
        #[doc(hidden)]
        pub use self::{
            AppendResponse as Appended, AppendResponseResolver as AppendedResolver,
            ArchivedAppendResponse as ArchivedAppended, ArchivedControlRequest as ArchivedQuestion,
            ArchivedControlResponse as ArchivedAnswer, ArchivedEventsRequest as ArchivedEventsWanted,
            ArchivedEventsResponse as ArchivedEventsGiven, ArchivedSnapshotOfferResponse as ArchivedSnapshotWanted,
            ArchivedSnapshotResult as ArchivedSnapshotTaken, ArchivedTransferResponse as ArchivedTransferred,
            ArchivedWireVoteRequest as ArchivedVoteAsked, ArchivedWireVoteResponse as ArchivedVoteGiven,
            ControlRequest as Question, ControlRequestResolver as QuestionResolver, ControlResponse as Answer,
            ControlResponseResolver as AnswerResolver, EventsRequest as EventsWanted,
            EventsRequestResolver as EventsWantedResolver, EventsResponse as EventsGiven,
            EventsResponseResolver as EventsGivenResolver, SnapshotOfferResponse as SnapshotWanted,
            SnapshotOfferResponseResolver as SnapshotWantedResolver, SnapshotResult as SnapshotTaken,
            SnapshotResultResolver as SnapshotTakenResolver, TransferResponse as Transferred,
            TransferResponseResolver as TransferredResolver, WireVoteRequest as VoteAsked,
            WireVoteRequestResolver as VoteAskedResolver, WireVoteResponse as VoteGiven,
            WireVoteResponseResolver as VoteGivenResolver,
        };
    };
    (wire::kind) => {
        #[doc(hidden)]
        pub use self::{
            CONTROL_REQUEST as QUESTION, CONTROL_RESPONSE as ANSWER, EVENTS_REQUEST as EVENTS_WANTED,
            EVENTS_RESPONSE as EVENTS_GIVEN, SNAPSHOT_OFFER_RESPONSE as SNAPSHOT_WANTED,
            SNAPSHOT_RESULT as SNAPSHOT_TAKEN,
        };
    };
}
