//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (event) => {
        #[doc(hidden)]
        pub use self::ReceivedEvent as Told;
    };
    (history) => {
        #[doc(hidden)]
        pub use self::{describe_condition as conditioned, describe_exit as ended_how};
    };
    (lane) => {
        #[doc(hidden)]
        pub use self::CommandReceipt as Landed;
        impl Lane {
            /// Released name of [`Self::new_request_id`].
            #[doc(hidden)]
            pub fn draw_request(&self) -> RequestId {
                self.new_request_id()
            }
        }
    };
    (crate) => {
        #[doc(hidden)]
        pub use self::ApiResponse as Answer;
        impl Client {
            /// Released name of [`Self::with_timeout`].
            #[doc(hidden)]
            #[must_use]
            pub fn with_patience(self, timeout: Duration) -> Self {
                self.with_timeout(timeout)
            }

            /// Released name of [`Self::without_discovery`].
            #[doc(hidden)]
            #[must_use]
            pub fn with_these_alone(self) -> Self {
                self.without_discovery()
            }

            /// Released name of [`Self::is_reachable`].
            #[doc(hidden)]
            pub async fn answers(&self, address: &str) -> bool {
                self.is_reachable(address).await
            }

            /// Released name of [`Self::new_request_id`].
            #[doc(hidden)]
            pub fn draw_request(&self) -> RequestId {
                self.new_request_id()
            }

            /// Released name of [`Self::query`].
            #[doc(hidden)]
            pub async fn ask<T: DeserializeOwned>(
                &self,
                path: &str,
                body: &impl Serialize,
            ) -> Result<ApiResponse<T>, ClientError> {
                self.query(path, body).await
            }
        }
    };
    (wire::deliver) => {
        #[doc(hidden)]
        pub use self::{ArchivedNoteFrame as ArchivedNoted, NoteFrame as Noted, NoteFrameResolver as NotedResolver};
    };
    (wire::lane) => {
        #[doc(hidden)]
        pub use self::{
            ArchivedCommandBatch as ArchivedAsked, ArchivedCommandBatchRef as ArchivedAsking,
            ArchivedCommandRequest as ArchivedAsk, ArchivedCommandResult as ArchivedEnd,
            ArchivedErrorResponse as ArchivedRefused, ArchivedHelloResponse as ArchivedAnswered,
            ArchivedResultBatch as ArchivedTold, CommandBatch as Asked, CommandBatchRef as Asking,
            CommandBatchRefResolver as AskingResolver, CommandBatchResolver as AskedResolver, CommandRequest as Ask,
            CommandRequestResolver as AskResolver, CommandResult as End, CommandResultResolver as EndResolver,
            ErrorResponse as Refused, ErrorResponseResolver as RefusedResolver, HelloResponse as Answered,
            HelloResponseResolver as AnsweredResolver, ResultBatch as Told, ResultBatchResolver as ToldResolver,
        };
    };
    (wire::lane::kind) => {
        #[doc(hidden)]
        pub use self::{COMMANDS as ASKED, HELLO_RESPONSE as ANSWERED, RESULTS as TOLD};
    };
}
