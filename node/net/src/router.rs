//! Dispatches requests to services by traffic class, and control requests by frame kind.
//!
//! Services are registered at startup. A request without a service is rejected with a reason.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_proto::frame;
use holdfast_proto::id::NodeId;

use crate::{Channel, Class, Refusal, Service};

/// Moves a client's connection, and so its encryption, off the consensus thread. Connections that only send commands
/// stay there, because each command would otherwise wake three more threads.
pub type Offload = Arc<dyn Fn() + Send + Sync>;

/// Serves clients. They present no certificate and authenticate on the channel.
pub trait ClientService: Send + Sync + 'static {
    /// Serves a client's channel until it ends. Should offload the connection before sending much data.
    fn serve(self: Arc<Self>, channel: Channel, offload: Offload) -> BoxFuture<'static, ()>;
}

/// Services by class, each registered at most once. Requests that arrive earlier are rejected and may be retried.
#[derive(Default)]
pub struct Router {
    services: BTreeMap<Class, OnceLock<Arc<dyn Service>>>,
    client_service: OnceLock<Arc<dyn ClientService>>,
}

impl Router {
    /// Creates a router without services.
    pub fn new() -> Self {
        Self {
            services: Class::supported().map(|class| (class, OnceLock::new())).collect(),
            client_service: OnceLock::new(),
        }
    }

    /// Registers the client service. Returns false if there is one already.
    pub fn register_client_service(&self, service: Arc<dyn ClientService>) -> bool {
        self.client_service.set(service).is_ok()
    }

    /// The client service, if registered.
    pub fn client_service(&self) -> Option<Arc<dyn ClientService>> {
        self.client_service.get().cloned()
    }

    /// Registers the service of a class. Returns false when the class has one already.
    pub fn register(&self, class: Class, service: Arc<dyn Service>) -> bool {
        self.services.get(&class).is_some_and(|slot| slot.set(service).is_ok())
    }

    /// The service of a class, or a rejection if none is registered.
    pub fn service(&self, class: Class) -> Result<Arc<dyn Service>, Refusal> {
        let service = self.services.get(&class).and_then(OnceLock::get);
        service
            .cloned()
            .ok_or_else(|| Refusal(format!("{class:?} is not served here yet")))
    }
}

/// Dispatches control requests by the kind in their frame header.
#[derive(Default)]
pub struct KindRouter {
    kinds: BTreeMap<u16, Arc<dyn Service>>,
}

impl KindRouter {
    /// Sets the service for a frame kind, replacing any earlier one.
    #[must_use]
    pub fn with(mut self, kind: u16, service: Arc<dyn Service>) -> Self {
        self.kinds.insert(kind, service);
        self
    }
}

impl Service for KindRouter {
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(async move {
            let (kind, _) = frame::open(&request).map_err(|error| Refusal(error.to_string()))?;
            let service = self.kinds.get(&kind).cloned();
            service
                .ok_or_else(|| Refusal(format!("no handler for frame kind {kind}")))?
                .call(from, request)
                .await
        })
    }

    fn channel(self: Arc<Self>, _: NodeId, channel: Channel) -> BoxFuture<'static, ()> {
        drop(channel);
        Box::pin(std::future::ready(()))
    }
}

released_names!(router);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    struct Echo;

    impl Service for Echo {
        fn call(self: Arc<Self>, _: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
            Box::pin(std::future::ready(Ok(request)))
        }
    }

    #[test]
    fn a_class_is_rejected_until_registered_and_registers_once() {
        let router = Router::new();
        assert!(router.service(Class::Raft).is_err());
        assert!(router.register(Class::Raft, Arc::new(Echo)));
        assert!(!router.register(Class::Raft, Arc::new(Echo)));
        assert!(router.service(Class::Raft).is_ok());
        assert!(router.service(Class::Lease).is_err());
    }

    #[tokio::test]
    async fn control_frames_go_to_the_service_of_their_kind() {
        let router = Arc::new(KindRouter::default().with(7, Arc::new(Echo)));
        let known = frame::encode_payload(7, b"x");
        assert_eq!(router.clone().call(NodeId(1), known.clone()).await.unwrap(), known);
        for bad in [
            frame::encode_payload(8, b"x"),
            Bytes::from_static(b"rubbish"),
            Bytes::new(),
        ] {
            assert!(router.clone().call(NodeId(1), bad).await.is_err());
        }
    }
}
