//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (adapter) => {
        #[doc(hidden)]
        pub use self::{OpenReport as Opening, StateDirs as Folders};
    };
    (disk::memory) => {
        impl MemoryDisk {
            /// Released name of [`Self::truncate`].
            #[doc(hidden)]
            pub fn cut(&self, path: &Path, size: u64) {
                self.truncate(path, size)
            }

            /// Released name of [`Self::restore_image`].
            #[doc(hidden)]
            pub fn put_back(&self, image: &Image) {
                self.restore_image(image)
            }
        }
    };
    (event_log) => {
        #[doc(hidden)]
        pub use self::EventLogRecovery as Found;
    };
    (event_log::backfill) => {
        impl EventLog {
            /// Released name of [`Self::abandon_gap`].
            #[doc(hidden)]
            pub fn give_up(&self, gap: Gap, through: Cursor) -> Result<(), OpenError> {
                self.abandon_gap(gap, through)
            }
        }
    };
    (index) => {
        #[doc(hidden)]
        pub use self::IndexProgress as CaughtUp;
    };
    (journal) => {
        #[doc(hidden)]
        pub use self::{JournalRecovery as Recovered, ReplayError as Objection, SyncOutcome as Synced};
    };
    (machine) => {
        #[doc(hidden)]
        pub use self::{ApplyOutcome as Applied, Precedence as Right};
        impl ApplyOutcome {
            /// Released name of [`Self::is_response_event`].
            #[doc(hidden)]
            #[must_use]
            pub fn is_answer(event: &Event) -> bool {
                Self::is_response_event(event)
            }
        }
        impl Machine {
            /// Released name of [`Self::apply_without_response`].
            #[doc(hidden)]
            pub fn apply_unheard(&mut self, index: u64, envelope: &Envelope) -> ApplyOutcome {
                self.apply_without_response(index, envelope)
            }
        }
    };
    (machine::calendar) => {
        #[doc(hidden)]
        pub use self::{
            ArchivedReservationRecord as ArchivedReserved, ReservationRecord as Reserved,
            ReservationRecordResolver as ReservedResolver,
        };
        impl ReservationRecord {
            /// Released name of [`Self::served_time`].
            #[doc(hidden)]
            #[must_use]
            pub fn had(&self, now: Timestamp) -> Span {
                self.served_time(now)
            }
        }
    };
    (machine::queue) => {
        impl Usage {
            /// Released name of [`Self::decayed`].
            #[doc(hidden)]
            #[must_use]
            pub fn had(&self, now: Timestamp) -> u128 {
                self.decayed(now)
            }
        }
    };
    (machine::quota) => {
        #[doc(hidden)]
        pub use self::{Headroom as Left, LimitUsage as Used};
    };
    (machine::precedence) => {
        impl Lease {
            /// Released name of [`Self::precedence`].
            #[doc(hidden)]
            #[must_use]
            pub fn right(&self) -> Precedence {
                self.precedence()
            }
        }
    };
    (machine::state) => {
        #[doc(hidden)]
        pub use self::{
            ArchivedBillingInterval as ArchivedStretch, ArchivedRequestOutcome as ArchivedAnswer,
            BillingInterval as Stretch, BillingIntervalResolver as StretchResolver, FailedDelivery as Refused,
            RequestOutcome as Answer, RequestOutcomeResolver as AnswerResolver, SubscriptionState as Subscribed,
            WebhookState as Hooked,
        };
        impl Node {
            /// Released name of [`Self::is_schedulable`].
            #[doc(hidden)]
            #[must_use]
            pub fn takes_work(&self) -> bool {
                self.is_schedulable()
            }
        }
    };
    (machine::state::lease) => {
        impl Lease {
            /// Released name of [`Self::keeps_placement`].
            #[doc(hidden)]
            #[must_use]
            pub fn stays(&self) -> bool {
                self.keeps_placement()
            }
        }
    };
    (machine::subscribed) => {
        #[doc(hidden)]
        pub use self::{
            ArchivedFailedDelivery as ArchivedRefused, ArchivedSubscriptionState as ArchivedSubscribed,
            ArchivedWebhookState as ArchivedHooked, FailedDelivery as Refused,
            FailedDeliveryResolver as RefusedResolver, SubscriptionState as Subscribed,
            SubscriptionStateResolver as SubscribedResolver, WebhookState as Hooked,
            WebhookStateResolver as HookedResolver,
        };
    };
    (machine::view) => {
        #[doc(hidden)]
        pub use self::{DesiredAction as Want, DueLease as Due, FreeResources as MachineLeft};
        impl State {
            /// Released name of [`Self::idle_devices`].
            #[doc(hidden)]
            pub fn heard_free(&self, node: NodeId) -> impl Iterator<Item = &Arc<Slot>> {
                self.idle_devices(node)
            }

            /// Released name of [`Self::supported_version`].
            #[doc(hidden)]
            #[must_use]
            pub fn rules_known(&self) -> u32 {
                self.supported_version()
            }

            /// Released name of [`Self::free_resources`].
            #[doc(hidden)]
            #[must_use]
            pub fn machine_left(&self, node: &Node, except: Option<LeaseId>) -> FreeResources {
                self.free_resources(node, except)
            }
        }
    };
    (planted) => {
        #[doc(hidden)]
        pub use self::PlantedBug as Plant;
    };
    (promise) => {
        #[doc(hidden)]
        pub use self::AckedIndexes as Promised;
    };
    (raft_log) => {
        #[doc(hidden)]
        pub use self::OpenedLog as Opened;
    };
    (types) => {
        #[doc(hidden)]
        pub use self::ReplyEvents as Told;
    };
}
