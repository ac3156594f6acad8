//! The SSH server's interface to the cluster.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use holdfast_client::wire::job::Frame;
use tokio::sync::mpsc::{Receiver, Sender};

/// Decides who may log in.
pub trait Cluster: Send + Sync {
    /// Catches up with the log if there is a leader, so that a key or lease works as soon as it was created.
    fn refresh(&self) -> BoxFuture<'_, ()>;
    /// Whether a key, without its comment, may log in under a user name.
    fn accepts(&self, user: &str, key: &str) -> bool;
    /// Logs in a client that has proven possession of `key`.
    fn login(&self, user: &str, key: &str) -> Option<Arc<dyn Login>>;
    /// The hosts and ports of the other nodes that have the host key.
    fn servers(&self) -> Vec<(String, u16)>;
}

/// An authenticated connection. Its errors are sentences for the user.
pub trait Login: Send + Sync {
    /// What to print before a session, such as whose workload the user name has selected.
    fn notice(&self) -> Option<String> {
        None
    }

    /// Whether every node serves [`holdfast_client::wire::ssh::Session`] and Unix listeners.
    #[doc(hidden)]
    fn has_sessions(&self) -> bool {
        false
    }

    /// Serves one connection to the workload, and returns its exit code.
    fn connect(&self, input: Receiver<Frame>, output: Sender<Frame>) -> BoxFuture<'_, Result<u8, String>>;
    /// Completes, with the reason, when the key no longer works.
    fn ended(&self) -> BoxFuture<'_, String>;
}
