//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (case) => {
        #[doc(hidden)]
        pub use self::is_valid_replica_count as are_voters;
        impl Case {
            /// Released name of [`Self::rerun`].
            #[doc(hidden)]
            pub fn again(&self) -> Self {
                self.rerun()
            }
        }
    };
    (check) => {
        #[doc(hidden)]
        pub use self::{
            LogPosition as Place, ReplicaProcess as Seen, RequestOutcome as Knowledge, checkpoints as saved,
            delivery as reading, exclusion as copies, expiry as term, liveness as owed, renewals as renewed,
        };
    };
    (check::acknowledged) => {
        #[doc(hidden)]
        pub use self::Acknowledgements as Acknowledged;
    };
    (check::content) => {
        #[doc(hidden)]
        pub use self::LogMatching as OneContent;
    };
    (check::exclusion) => {
        #[doc(hidden)]
        pub use self::MutualExclusion as Copies;
    };
    (check::linearize) => {
        #[doc(hidden)]
        pub use self::{SearchResult as Found, TimedOperation as Timed};
    };
    (check::liveness) => {
        #[doc(hidden)]
        pub use self::LeaseLiveness as Owed;
    };
    (check::delivery) => {
        #[doc(hidden)]
        pub use self::{DeliveryRecord as Reading, verify as judge};
    };
    (check::registers) => {
        #[doc(hidden)]
        pub use self::CallOutcome as Ended;
    };
    (check::checkpoints) => {
        #[doc(hidden)]
        pub use self::CheckpointDurability as Saved;
    };
    (check::expiry) => {
        #[doc(hidden)]
        pub use self::LeaseExpiry as Terms;
    };
    (disk) => {
        impl SimulatedDisk {
            /// Released name of [`Self::skip_syncs`].
            #[doc(hidden)]
            pub fn let_syncs_lie(&self) {
                self.skip_syncs()
            }

            /// Released name of [`Self::skip_syncs_under`].
            #[doc(hidden)]
            pub fn let_syncs_lie_below(&self, dir: &Path) {
                self.skip_syncs_under(dir)
            }

            /// Released name of [`Self::defer_syncs`].
            #[doc(hidden)]
            pub fn let_syncs_be_late(&self) {
                self.defer_syncs()
            }

            /// Released name of [`Self::on_process_start`].
            #[doc(hidden)]
            pub fn begin_life(&self) {
                self.on_process_start()
            }

            /// Released name of [`Self::restore`].
            #[doc(hidden)]
            pub fn put_back(&self, image: &Image) {
                self.restore(image)
            }

            /// Released name of [`Self::clear_faults`].
            #[doc(hidden)]
            pub fn mend(&self) {
                self.clear_faults()
            }

            /// Released name of [`Self::has_corrupt_snapshot`].
            #[doc(hidden)]
            pub fn has_rotted(&self) -> bool {
                self.has_corrupt_snapshot()
            }

            /// Released name of [`Self::mark_recovered`].
            #[doc(hidden)]
            pub fn got_over_it(&self) -> bool {
                self.mark_recovered()
            }
        }
    };
    (fault) => {
        #[doc(hidden)]
        pub use self::{Direction as Way, GpuError as CardError};
        impl Plan {
            /// Released name of [`Self::without_faults`].
            #[doc(hidden)]
            pub const fn calm(replicas: u8, span_ms: u64) -> Self {
                Self::without_faults(replicas, span_ms)
            }
        }
    };
    (hunt) => {
        #[doc(hidden)]
        pub use self::{MutantResult as Caught, MutantSummary as Hunted};
    };
    (mutant) => {
        #[doc(hidden)]
        pub use self::{MutantResult as Caught, MutantSummary as Hunted};
        impl Mutant {
            /// Released name of [`Self::targeted_plan`].
            #[doc(hidden)]
            pub fn trap(self) -> Option<Plan> {
                self.targeted_plan()
            }
        }
    };
    (net) => {
        #[doc(hidden)]
        pub use self::LinkConditions as Weather;
        impl Network {
            /// Released name of [`Self::set_conditions`].
            #[doc(hidden)]
            pub fn set_weather(&self, conditions: LinkConditions) {
                self.set_conditions(conditions)
            }

            /// Released name of [`Self::enable_impersonation`].
            #[doc(hidden)]
            pub fn let_others_answer(&self) {
                self.enable_impersonation()
            }

            /// Released name of [`Self::heal`].
            #[doc(hidden)]
            pub fn mend(&self, from: Host, to: Host) {
                self.heal(from, to)
            }

            /// Released name of [`Self::heal_all`].
            #[doc(hidden)]
            pub fn mend_all(&self) {
                self.heal_all()
            }
        }
    };
    (report) => {
        #[doc(hidden)]
        pub use self::{TimedEvent as Decided, recent_without_polls as last_told};
        impl Report {
            /// Released name of [`Self::events_before_violation`].
            #[doc(hidden)]
            pub fn before_it(&self) -> &[Event] {
                self.events_before_violation()
            }
        }
    };
    (runtime) => {
        #[doc(hidden)]
        pub use self::{SimulationSummary as Finished, log_context as speaking};
    };
    (shrink) => {
        #[doc(hidden)]
        pub use self::ShrinkResult as Shrunk;
    };
    (logging) => {
        #[doc(hidden)]
        pub use self::init as tell;
    };
    (workload::client) => {
        #[doc(hidden)]
        pub use self::{ClientProfile as Habit, LeaseChange as Learnt};
        impl Client {
            /// Released name of [`Self::request`].
            #[doc(hidden)]
            pub fn ask(&mut self, command: Command, client_ms: u64) -> Envelope {
                self.request(command, client_ms)
            }
        }
    };
    (workload::setup) => {
        #[doc(hidden)]
        pub use self::gpus as cards;
    };
    (world) => {
        #[doc(hidden)]
        pub use self::{
            checkpoint_files as saves, clients as people, durability as shelves, fencing as gates, mutation as planted,
            run_with_diagnostics as run_and_tell, transfer as carriage,
        };
    };
    (world::assembly) => {
        #[doc(hidden)]
        pub use self::LiveReplica as Live;
    };
    (world::clock) => {
        impl SimulatedClock {
            /// Released name of [`Self::synchronize`].
            #[doc(hidden)]
            pub fn set_right(&self) {
                self.synchronize()
            }
        }
    };
    (world::cluster) => {
        #[doc(hidden)]
        pub use self::StartHook as Duties;
        impl Machine {
            /// Released name of [`Self::incarnation_and_boot`].
            #[doc(hidden)]
            pub fn life(&self) -> (u32, u32) {
                self.incarnation_and_boot()
            }
        }
        impl Cluster {
            /// Released name of [`Self::with_start_hook`].
            #[doc(hidden)]
            pub fn with_duties(
                replicas: u8,
                spares: u8,
                judge: Judge,
                mutant: Option<Mutant>,
                on_start: StartHook,
            ) -> Self {
                Self::with_start_hook(replicas, spares, judge, mutant, on_start)
            }

            /// Released name of [`Self::quiesce`].
            #[doc(hidden)]
            pub fn quieten(&self) {
                self.quiesce()
            }

            /// Released name of [`Self::try_acquire_damage_permit`].
            #[doc(hidden)]
            pub fn may_damage(&self) -> bool {
                self.try_acquire_damage_permit()
            }

            /// Released name of [`Self::release_damage_permit`].
            #[doc(hidden)]
            pub fn is_whole(&self) {
                self.release_damage_permit()
            }
        }
    };
    (world::fencing) => {
        #[doc(hidden)]
        pub use self::FencedStore as Gates;
        impl FencedStore {
            /// Released name of [`Self::advance`].
            #[doc(hidden)]
            pub fn show(&self, lease: LeaseId, fence: Fence) {
                self.advance(lease, fence)
            }

            /// Released name of [`Self::accepts`].
            #[doc(hidden)]
            pub fn takes(&self, lease: LeaseId, fence: Fence) -> bool {
                self.accepts(lease, fence)
            }
        }
    };
    (world::judge) => {
        #[doc(hidden)]
        pub use self::{Findings as Judged, ReplicaReader as Witness, TimedEvent as Decided};
        impl Judge {
            /// Released name of [`Self::register_replica`].
            #[doc(hidden)]
            pub fn call(&self, by: ReplicaProcess, reader: Arc<dyn ReplicaReader>) {
                self.register_replica(by, reader)
            }

            /// Released name of [`Self::register_disk`].
            #[doc(hidden)]
            pub fn inspect(&self, node: NodeId, disk: SimulatedDisk) {
                self.register_disk(node, disk)
            }

            /// Released name of [`Self::expect_data_loss`].
            #[doc(hidden)]
            pub fn expect_forgetting(&self, replica: NodeId) {
                self.expect_data_loss(replica)
            }

            /// Released name of [`Self::expects_data_loss`].
            #[doc(hidden)]
            pub fn expects_forgetting(&self, replica: NodeId) -> bool {
                self.expects_data_loss(replica)
            }

            /// Released name of [`Self::record_data_loss`].
            #[doc(hidden)]
            pub fn forgot(&self, replica: NodeId, how: &str) {
                self.record_data_loss(replica, how)
            }

            /// Released name of [`Self::detected_data_loss`].
            #[doc(hidden)]
            pub fn found_out(&self, replica: NodeId) -> bool {
                self.detected_data_loss(replica)
            }

            /// Released name of [`Self::applied_index`].
            #[doc(hidden)]
            pub fn decided(&self) -> u64 {
                self.applied_index()
            }

            /// Released name of [`Self::record_coverage`].
            #[doc(hidden)]
            pub fn met(&self, fault: FaultKind, situations: &[Situation]) {
                self.record_coverage(fault, situations)
            }
        }
    };
    (world::lease) => {
        #[doc(hidden)]
        pub use self::{MutantEnvironment as Planted, start as keep};
    };
    (world::node) => {
        #[doc(hidden)]
        pub use self::DaemonHandle as Running;
        impl DaemonHandle {
            /// Released name of [`Self::announce_restart`].
            #[doc(hidden)]
            pub async fn take_quiet(&self) {
                self.announce_restart().await
            }
        }
    };
    (world::observe) => {
        #[doc(hidden)]
        pub use self::ObservedEntry as Passed;
    };
    (world::clients) => {
        #[doc(hidden)]
        pub use self::{
            ApiService as Door, propose_at_origin as propose_there, serve_api as open_door, submit_once as visitor,
        };
    };
    (world::mutation) => {
        #[doc(hidden)]
        pub use self::{MutantLog as PlantedLog, MutantMachine as PlantedMachine, mutate_event as decided};
    };
    (world::reads) => {
        #[doc(hidden)]
        pub use self::linearizable as fresh;
    };
    (world::checkpoint_files) => {
        #[doc(hidden)]
        pub use self::{checkpoint_dir as place_of, run_dir as folder_of};
    };
    (world::durability) => {
        #[doc(hidden)]
        pub use self::StoreInspector as Shelves;
        impl StoreInspector {
            /// Released name of [`Self::inspect`].
            #[doc(hidden)]
            pub fn look(&self, events: &[EventRecord]) -> Vec<Observation> {
                self.inspect(events)
            }
        }
    };
    (world::supervisors) => {
        impl Supervisors {
            /// Released name of [`Self::run_timers`].
            #[doc(hidden)]
            pub async fn keep_time(self) {
                self.run_timers().await
            }

            /// Released name of [`Self::notified`].
            #[doc(hidden)]
            pub async fn news(&self) {
                self.notified().await
            }
        }
    };
}
