//! Builds invitations to this cluster.

use holdfast_base::bearer::BearerToken;
use holdfast_client::invitation::Invitation;

use crate::Api;
use crate::middleware::replicas;
use crate::public_address;

/// Keeps the line short. The client learns more addresses when it signs in.
const ADDRESSES_MAX: usize = 7;

/// Returns the invitation string for `holdfast login`. Without a token, it starts single sign-on.
pub(crate) fn line(api: &Api, bearer: Option<&BearerToken>) -> String {
    let state = api.parts().committed.state();
    let (public, mut nodes) = (public_address::api(&state), replicas(&state));
    nodes.retain(|node| Some(node) != public.as_ref());
    let invitation = Invitation {
        fingerprint: api.parts().authority,
        bearer: bearer.cloned(),
        addresses: public.into_iter().chain(nodes).take(ADDRESSES_MAX).collect(),
    };
    invitation.reveal().expose().clone()
}
