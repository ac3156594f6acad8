//! Builds invitations to this cluster.

use holdfast_base::bearer::BearerToken;
use holdfast_client::invitation::Invitation;

use crate::Api;
use crate::middleware::replicas;

/// Keeps the line short. The client learns more addresses when it signs in.
const ADDRESSES_MAX: usize = 7;

/// Returns the invitation string for `holdfast login`. Without a token, it starts single sign-on.
pub(crate) fn line(api: &Api, bearer: Option<&BearerToken>) -> String {
    let invitation = Invitation {
        fingerprint: api.parts().authority,
        bearer: bearer.cloned(),
        addresses: replicas(&api.parts().committed.state())
            .into_iter()
            .take(ADDRESSES_MAX)
            .collect(),
    };
    invitation.reveal().expose().clone()
}
