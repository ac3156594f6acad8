//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (bearer) => {
        #[doc(hidden)]
        pub use self::BearerToken as Bearer;
        impl BearerToken {
            /// Released name of [`Self::generate`].
            #[doc(hidden)]
            pub fn draw(entropy: &dyn Entropy) -> Self {
                Self::generate(entropy)
            }

            /// Released name of [`Self::matches_digest`].
            #[doc(hidden)]
            pub fn proves(&self, digest: &Digest) -> bool {
                self.matches_digest(digest)
            }
        }
    };
    (identity) => {
        #[doc(hidden)]
        pub use self::{random_incarnation as draw_incarnation, write_ca_key as write_authority_key};
        impl Identity {
            /// Released name of [`Self::bootstrap`].
            #[doc(hidden)]
            pub fn found(
                dir: &DataDir,
                label: &str,
                hosts: &[String],
                wall_ms: u64,
                entropy: &dyn Entropy,
            ) -> Result<(Self, NodeFile), IdentityError> {
                Self::bootstrap(dir, label, hosts, wall_ms, entropy)
            }

            /// Released name of [`Self::bootstrap_as`].
            #[doc(hidden)]
            pub fn found_as(
                dir: &DataDir,
                cluster: ClusterId,
                label: &str,
                hosts: &[String],
                wall_ms: u64,
                prepare: impl FnOnce(NodeId) -> Result<(), IdentityError>,
            ) -> Result<(Self, NodeFile), IdentityError> {
                Self::bootstrap_as(dir, cluster, label, hosts, wall_ms, prepare)
            }

            /// Released name of [`Self::persist`].
            #[doc(hidden)]
            pub fn settle(
                dir: &DataDir,
                label: &str,
                key: &NodeKey,
                certificate: CertificateDer<'static>,
                ca: CertificateDer<'static>,
            ) -> Result<(Self, NodeFile), IdentityError> {
                Self::persist(dir, label, key, certificate, ca)
            }

            /// Released name of [`Self::load_ca`].
            #[doc(hidden)]
            pub fn load_authority(&self, dir: &Path) -> Result<Option<ClusterCa>, IdentityError> {
                self.load_ca(dir)
            }

            /// Released name of [`Self::cert_resolver`].
            #[doc(hidden)]
            pub fn shown(&self) -> Arc<dyn ResolvesServerCert> {
                self.cert_resolver()
            }

            /// Released name of [`Self::ca_certificate`].
            #[doc(hidden)]
            pub fn authority(&self) -> &CertificateDer<'static> {
                self.ca_certificate()
            }

            /// Released name of [`Self::ca_fingerprint`].
            #[doc(hidden)]
            pub fn authority_fingerprint(&self) -> Result<[u8; 32], IdentityError> {
                self.ca_fingerprint()
            }
        }
    };
    (identity::ca) => {
        #[doc(hidden)]
        pub use self::{CaError as AuthorityError, ClusterCa as Authority};
        impl ClusterCa {
            /// Released name of [`Self::generate`].
            #[doc(hidden)]
            pub fn found(cluster: ClusterId, wall_ms: u64) -> Result<Self, CaError> {
                Self::generate(cluster, wall_ms)
            }
        }
    };
    (identity::certificate) => {
        #[doc(hidden)]
        pub use self::cluster_of_ca as cluster_of_authority;
    };
    (identity::data_dir) => {
        #[doc(hidden)]
        pub use self::{DataDir as DataFolder, DataDirError as FolderError};
    };
    (identity::secret) => {
        #[doc(hidden)]
        pub use self::constant_time_eq as same;
    };
    (join) => {
        #[doc(hidden)]
        pub use self::{JoinResponse as JoinAnswer, JoinResponseError as JoinAnswerError};
        impl JoinToken {
            /// Released name of [`Self::generate`].
            #[doc(hidden)]
            pub fn draw(role: NodeRole, authority: [u8; 32], entropy: &dyn Entropy) -> Self {
                Self::generate(role, authority, entropy)
            }

            /// Released name of [`Self::matches_ca`].
            #[doc(hidden)]
            pub fn expects(&self, ca: &CertificateDer<'_>) -> Result<bool, CertificateError> {
                self.matches_ca(ca)
            }
        }
    };
}
