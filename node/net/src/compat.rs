//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (address_book) => {
        #[doc(hidden)]
        pub use self::PeerAddress as Place;
        impl AddressBook {
            /// Released name of [`Self::observe`].
            #[doc(hidden)]
            pub fn hear(&self, node: NodeId, lane: Lane, from: SocketAddr) {
                self.observe(node, lane, from)
            }

            /// Released name of [`Self::add_reported`].
            #[doc(hidden)]
            pub fn tell(&self, node: NodeId, from: SocketAddr) {
                self.add_reported(node, from)
            }

            /// Released name of [`Self::observed`].
            #[doc(hidden)]
            pub fn heard(&self) -> Vec<(NodeId, SocketAddr)> {
                self.observed()
            }

            /// Released name of [`Self::addresses`].
            #[doc(hidden)]
            pub fn places(&self, node: NodeId, lane: Lane) -> Vec<PeerAddress> {
                self.addresses(node, lane)
            }
        }
    };
    (connection_limit) => {
        #[doc(hidden)]
        pub use self::{ConnectionLimit as Places, ConnectionPermit as Place};
    };
    (egress) => {
        #[doc(hidden)]
        pub use self::EgressPolicy as Reach;
        impl EgressPolicy {
            /// Released name of [`Self::denial_message`].
            #[doc(hidden)]
            pub fn refusal(address: IpAddr) -> String {
                Self::denial_message(address)
            }

            /// Released name of [`Self::check_url`].
            #[doc(hidden)]
            pub fn judge(&self, url: &str) -> Result<Url, String> {
                self.check_url(url)
            }
        }
    };
    (quic) => {
        impl Quic {
            /// Released name of [`Self::discover`].
            #[doc(hidden)]
            pub async fn meet(&self, host: &str, port: u16) -> Result<NodeId, String> {
                self.discover(host, port).await
            }
        }
    };
    (rate_limit) => {
        #[doc(hidden)]
        pub use self::RateLimiter as Budget;
    };
    (router) => {
        #[doc(hidden)]
        pub use self::{ClientService as Door, Offload as SendAway};
        impl Router {
            /// Released name of [`Self::register_client_service`].
            #[doc(hidden)]
            pub fn open_door(&self, service: Arc<dyn ClientService>) -> bool {
                self.register_client_service(service)
            }

            /// Released name of [`Self::client_service`].
            #[doc(hidden)]
            pub fn door(&self) -> Option<Arc<dyn ClientService>> {
                self.client_service()
            }
        }
    };
    (tls) => {
        #[doc(hidden)]
        pub use self::is_ca_mismatch as is_another_authority;
    };
}
