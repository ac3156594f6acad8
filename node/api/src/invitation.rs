//! Builds invitations to this cluster.

use holdfast_base::bearer::BearerToken;
use holdfast_client::invitation::Invitation;

use crate::Api;
use crate::middleware::voters;

/// Returns the invitation string for `holdfast login`. Without a token, it starts single sign-on.
pub(crate) fn line(api: &Api, bearer: Option<&BearerToken>) -> String {
    let invitation = Invitation {
        fingerprint: api.parts().authority,
        bearer: bearer.cloned(),
        addresses: voters(&api.parts().committed.state()).collect(),
    };
    invitation.reveal().expose().clone()
}
