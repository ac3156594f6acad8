//! Encrypts the secret environment and the token of a new lease.

use std::collections::BTreeMap;

use holdfast_base::bearer::BearerToken;
use holdfast_client::wire::options::LeaseOptions;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::TenantId;
use holdfast_proto::lease_token::{ENVIRONMENT_BYTES_MAX, ENVIRONMENT_NAME, LeaseToken, TOKEN_NAME};
use holdfast_proto::setting::is_variable_name;

use crate::Api;
use crate::problem::Failure;

/// Returns the fields for `secret_environment` and `allow_submit`.
pub(crate) async fn seal(api: &Api, tenant: &TenantId, options: &LeaseOptions) -> Result<Fields, Failure> {
    let mut fields = Fields::default();
    if let Some(variables) = options.secret_environment.as_ref().filter(|all| !all.is_empty()) {
        let sealing = api
            .jobs()?
            .clone()
            .seal(tenant.clone(), ENVIRONMENT_NAME.to_owned(), encode(variables)?);
        fields.sealed_environment = Some(Box::new(sealing.await?));
    }
    if options.allow_submit == Some(true) {
        fields.token = Some(issue(api, tenant).await?);
    }
    Ok(fields)
}

fn encode(variables: &BTreeMap<String, String>) -> Result<String, Failure> {
    let json = serde_json::json!(variables).to_string();
    let is_valid = |(name, value): (&String, &String)| is_variable_name(name) && !value.contains('\0');
    match json.len() <= ENVIRONMENT_BYTES_MAX && variables.iter().all(is_valid) {
        true => Ok(json),
        false => Err(Failure::bad_request(format!(
            "invalid field `secret_environment`: expected at most {} KiB of text, with names of letters, digits and _",
            ENVIRONMENT_BYTES_MAX >> 10
        ))),
    }
}

/// Generates a token, which becomes valid with the lease that has it.
pub(crate) async fn issue(api: &Api, tenant: &TenantId) -> Result<Box<LeaseToken>, Failure> {
    let token = BearerToken::generate(&*api.parts().entropy);
    let text = token.reveal().expose().clone();
    let sealed = api
        .jobs()?
        .clone()
        .seal(tenant.clone(), TOKEN_NAME.to_owned(), text)
        .await?;
    Ok(Box::new(LeaseToken::new(token.id, token.digest(), sealed)))
}
