//! Released names of renamed items, which `holdfast_node::cli` exports. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (cli::terminal) => {
        #[doc(hidden)]
        pub use self::print_line as tell;
        impl Console<'_> {
            /// Released name of [`Self::note`].
            #[doc(hidden)]
            pub fn tell(&mut self, text: &str) {
                self.note(text)
            }

            /// Released name of [`Self::confirm`].
            #[doc(hidden)]
            pub fn ask(&mut self, prompt: &str) -> Result<bool, CliError> {
                self.confirm(prompt)
            }

            /// Released name of [`Self::save_addresses`].
            #[doc(hidden)]
            pub fn keep_addresses(&self, client: &Client) {
                self.save_addresses(client)
            }
        }
    };
    (cli::node_error) => {
        impl DaemonError {
            /// Released name of [`Self::rejected`].
            #[doc(hidden)]
            pub fn refused(error: &dyn Error) -> Self {
                Self::rejected(error)
            }
        }
    };
    (cli::error) => {
        impl CliError {
            /// Released name of [`Self::error_code`].
            #[doc(hidden)]
            pub fn word(&self) -> String {
                self.error_code()
            }

            /// Released name of [`Self::message`].
            #[doc(hidden)]
            pub fn told(&self) -> String {
                self.message()
            }
        }
    };
    (cli::error::code) => {
        #[doc(hidden)]
        pub use self::{NO_PERMISSION as NO_RIGHTS, REJECTED as REFUSED};
    };
    (cli::event) => {
        impl Labels {
            /// Released name of [`Self::describe`].
            #[doc(hidden)]
            pub fn told(&self, event: &Event) -> String {
                self.describe(event)
            }
        }
    };
    (cli::lease) => {
        #[doc(hidden)]
        pub use self::{IsolationArg as IsolationWord, KindArg as KindWord, PlanArg as PlanWord};
    };
    (cli::log) => {
        impl Printer {
            /// Released name of [`Self::for_single_rank`].
            #[doc(hidden)]
            pub fn of_one(lease: LeaseId) -> Self {
                Self::for_single_rank(lease)
            }
        }
    };
    (cli::plan) => {
        #[doc(hidden)]
        pub use self::format_preview as told;
    };
    (cli::render) => {
        #[doc(hidden)]
        pub use self::{duration as length, flag_value as word_of, timestamp as when, variant_name as word};
    };
    (cli::subscribe) => {
        #[doc(hidden)]
        pub use self::{describe_filter as about, owner_query as of};
    };
    (cli::tenant) => {
        #[doc(hidden)]
        pub use self::{DeviceLimit as Most, PriorityLimit as Rank, SpendLimit as Spend};
    };
    (cli::token) => {
        #[doc(hidden)]
        pub use self::TokenRole as RoleWord;
    };
    (cli::webhook) => {
        #[doc(hidden)]
        pub use self::WebhookRef as WhichArgs;
    };
    (cli::lease_ref) => {
        #[doc(hidden)]
        pub use self::LeaseRef as Which;
    };
}
