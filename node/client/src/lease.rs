//! Typed requests for leases.

use reqwest::Method;

use crate::wire::lease::{LeaseAccepted, LeaseOrder};
use crate::wire::options::{LeaseOptions, WithOptions};
use crate::{ApiResponse, Client, ClientError};

impl Client {
    /// Submits a lease, which is queued until GPUs are available.
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub async fn create_lease(
        &self,
        request: &LeaseOrder,
        options: &LeaseOptions,
    ) -> Result<ApiResponse<LeaseAccepted>, ClientError> {
        let body = WithOptions::new(request, options);
        self.command(Method::POST, "/v1/leases", &body).await
    }
}
