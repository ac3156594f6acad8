//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (assigned) => {
        #[doc(hidden)]
        pub use self::assignments as duties;
    };
    (assignment) => {
        #[doc(hidden)]
        pub use self::{
            Assignment as Duty, Assignments as Duties, GpuFraction as Part, ParseRunKeyError as NotARun,
            PlacementStatus as Standing, RankSpec as Work, RankStatus as MemberRun,
        };
    };
    (attach) => {
        #[doc(hidden)]
        pub use self::{
            AttachOutcome as Found, LossCause as Lost, Orphan as Unknown, RESPONSE_TIMEOUT as ANSWER_TIMEOUT,
            SupervisorHandle as Attached, find_orphans as unknown,
        };
        impl SupervisorHandle {
            /// Released name of [`Self::dir`].
            #[doc(hidden)]
            pub fn folder(&self) -> &Path {
                self.dir()
            }
        }
    };
    (cgroup) => {
        #[doc(hidden)]
        pub use self::{CgroupDir as Seat, list_groups as inhabited};
        impl Group {
            /// Released name of [`Self::open_join_files`].
            #[doc(hidden)]
            pub fn entrances(&self) -> io::Result<Vec<File>> {
                self.open_join_files()
            }
        }
    };
    (core) => {
        #[doc(hidden)]
        pub use self::{PrepareRequest as PrepareOrder, ReconcileOutput as Turn, RunPermit as Authority};
        impl<P: Processes> Core<P> {
            /// Released name of [`Self::reconcile`].
            #[doc(hidden)]
            pub fn turn(&mut self, inputs: Inputs<'_>) -> Result<ReconcileOutput, JournalError> {
                self.reconcile(inputs)
            }

            /// Released name of [`Self::cap_deadlines`].
            #[doc(hidden)]
            pub fn bind(&mut self, until_boot_ms: u64) -> Result<(), JournalError> {
                self.cap_deadlines(until_boot_ms)
            }

            /// Released name of [`Self::live_runs`].
            #[doc(hidden)]
            pub fn work(&self) -> Vec<NodeWork> {
                self.live_runs()
            }
        }
    };
    (core::queued) => {
        impl<P: Processes> Core<P> {
            /// Released name of [`Self::kill_undrained`].
            #[doc(hidden)]
            pub fn end_queued(
                &mut self,
                now_ms: u64,
                assignments: &Assignments,
                computed_ms: impl Fn(DeviceId) -> Option<u64>,
            ) -> Result<Vec<String>, JournalError> {
                self.kill_undrained(now_ms, assignments, computed_ms)
            }

            /// Released name of [`Self::busy_devices`].
            #[doc(hidden)]
            pub fn at_work(&self, assignments: &Assignments) -> BTreeSet<DeviceId> {
                self.busy_devices(assignments)
            }
        }
    };
    (diff) => {
        #[doc(hidden)]
        pub use self::{ActualState as Actual, DiffInput as Picture};
    };
    (journal) => {
        #[doc(hidden)]
        pub use self::JournalState as Remembered;
    };
    (launch) => {
        impl Launcher {
            /// Released name of [`Self::dir`].
            #[doc(hidden)]
            pub fn folder(&self) -> &Path {
                self.dir()
            }

            /// Released name of [`Self::run_dir`].
            #[doc(hidden)]
            pub fn folder_of(&self, run: &str) -> PathBuf {
                self.run_dir(run)
            }
        }
    };
    (launch_config) => {
        #[doc(hidden)]
        pub use self::{Deadlines as Until, LaunchConfig as Outfit};
    };
    (processes) => {
        #[doc(hidden)]
        pub use self::ObservedState as Observed;
    };
    (supervised) => {
        #[doc(hidden)]
        pub use self::SupervisedProcesses as Supervised;
    };
    (supervisor::control) => {
        #[doc(hidden)]
        pub use self::{RequestEnvelope as Request, RunResponse as Answer};
    };
    (supervisor::lifecycle) => {
        #[doc(hidden)]
        pub use self::{Action as Act, Lifecycle as Course, RunRejection as OrderRefused, RunRequest as Order};
        impl Lifecycle {
            /// Released name of [`Self::handle`].
            #[doc(hidden)]
            pub fn order(&mut self, request: RunRequest, now: u64) -> Result<Option<Action>, RunRejection> {
                self.handle(request, now)
            }
        }
    };
    (worker) => {
        #[doc(hidden)]
        pub use self::{
            BusyDevices as AtWork, PrepareCallback as Prepared, Reconciler as Cycle, WorkerContext as Surroundings,
        };
        impl<P: Processes, S: WorkerContext> Reconciler<P, S> {
            /// Released name of [`Self::reconcile`].
            #[doc(hidden)]
            pub fn turn(&mut self, now_ms: u64) -> Result<bool, JournalError> {
                self.reconcile(now_ms)
            }
        }
        impl Worker {
            /// Released name of [`Self::live_runs`].
            #[doc(hidden)]
            pub fn work(&self) -> Vec<NodeWork> {
                self.live_runs()
            }

            /// Released name of [`Self::busy_devices`].
            #[doc(hidden)]
            pub fn at_work(&self) -> BusyDevices {
                self.busy_devices()
            }
        }
    };
}
