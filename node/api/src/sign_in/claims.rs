//! Maps verified claims to a person and the rule that applies.

use serde_json::Value;

use super::config::{Rule, Settings, UnverifiedEmail};
use super::error::SignInError;
use super::identity::{Identity, hash};

/// The longest address that SMTP carries.
const EMAIL_BYTES_MAX: usize = 254;

/// Builds an identity. Each claim comes from the first of `sources` that has it.
pub(super) fn identify(settings: &Settings, sources: &[&Value]) -> Result<Identity, SignInError> {
    let text = |name: &str| {
        let text = claim(settings, sources, name)?.as_str().filter(|text| !text.is_empty());
        text.map(str::to_owned)
            .ok_or_else(|| SignInError::ClaimMissing(name.to_owned()))
    };
    let issuer = settings.issuer.trim_end_matches('/');
    let subject = hash("holdfast sign-up subject", &format!("{issuer} {}", text("sub")?));
    let (person, has_rules) = match (text(&settings.name_claim), settings.unverified_email()) {
        // The generated name is neither user-chosen nor an email address, so it cannot impersonate anyone.
        (Err(SignInError::EmailUnverified), policy) if policy != UnverifiedEmail::Reject => {
            (format!("user-{subject:.16}"), policy == UnverifiedEmail::Ignore)
        }
        (name, _) => (name?, true),
    };
    let is_address = |email: &String| {
        email.len() <= EMAIL_BYTES_MAX && !email.contains(char::is_control) && email.parse::<lettre::Address>().is_ok()
    };
    let nickname = sources
        .iter()
        .find_map(|source| source["email"].as_str().or(source["preferred_username"].as_str()));
    Ok(Identity {
        rule: match has_rules {
            true => rule(settings, sources, &person),
            false => Err(SignInError::EmailUnverified),
        },
        email: text("email").ok().filter(is_address),
        nickname: nickname.unwrap_or_default().to_owned(),
        issuer: hash("holdfast issuer", settings.issuer.as_str()),
        person,
        subject,
    })
}

/// Returns the first rule whose group the person is in.
fn rule(settings: &Settings, sources: &[&Value], person: &str) -> Result<Rule, SignInError> {
    let name = settings.groups_claim.as_str();
    // Entra ID replaces a long list with a reference to its own API.
    let has_overage = sources.iter().any(|source| source["_claim_names"].get(name).is_some());
    let groups = match claim(settings, sources, name) {
        Err(_) if settings.rules.is_empty() => return Err(SignInError::NoGroup(person.to_owned())),
        Err(_) if has_overage => return Err(SignInError::GroupOverage),
        groups => groups?,
    };
    let applies = |rule: &&Rule| match groups {
        Value::Array(groups) => groups.iter().any(|group| *group == rule.group),
        // Zitadel maps each role to the organizations that grant it.
        Value::Object(roles) => roles
            .get(&rule.group)
            .and_then(Value::as_object)
            .is_some_and(|grants| !grants.is_empty()),
        group => *group == rule.group,
    };
    settings
        .rules
        .iter()
        .find(applies)
        .cloned()
        .ok_or_else(|| SignInError::NoGroup(person.to_owned()))
}

/// Finds a claim by its name, or else by a dotted path such as `realm_access.roles`.
fn claim<'a>(settings: &Settings, sources: &[&'a Value], name: &str) -> Result<&'a Value, SignInError> {
    let mut error = SignInError::ClaimMissing(name.to_owned());
    for &source in sources {
        let nested = || name.split('.').try_fold(source, |value, key| value.get(key));
        let Some(value) = source.get(name).or_else(nested).filter(|value| !value.is_null()) else {
            continue;
        };
        // At some providers, anyone can enter another person's address. Some send the flag as a string.
        let verified = &source["email_verified"];
        let is_trusted = settings.unverified_email() == UnverifiedEmail::Trust;
        if name != "email" || is_trusted || *verified == true || *verified == "true" {
            return Ok(value);
        }
        error = SignInError::EmailUnverified;
    }
    Err(error)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    /// Returns the group of the rule that applies.
    fn group(claims: (&str, &str), sources: &[&Value]) -> Result<String, SignInError> {
        let rules = ["admins", "staff", "a@example.com"].map(|group| json!({ "group": group, "role": "operator" }));
        let settings = json!({ "name_claim": claims.0, "groups_claim": claims.1, "rules": rules });
        Ok(identify(&serde_json::from_value(settings).unwrap(), sources)?
            .rule?
            .group)
    }

    #[test]
    fn the_first_matching_rule_applies_however_the_groups_are_sent() {
        let claims = json!({ "sub": "a", "groups": ["staff", 7, "admins"], "hd": "staff", "other": ["Admins"],
            "realm_access": { "roles": ["staff"] }, "https://example.com/groups": ["admins"] });
        for (name, expected) in [
            ("groups", Ok("admins".to_owned())),
            ("hd", Ok("staff".to_owned())),
            ("realm_access.roles", Ok("staff".to_owned())),
            ("https://example.com/groups", Ok("admins".to_owned())),
            ("other", Err(SignInError::NoGroup("a".to_owned()))),
            ("absent", Err(SignInError::ClaimMissing("absent".to_owned()))),
        ] {
            assert_eq!(group(("sub", name), &[&claims]), expected, "{name}");
        }
    }

    #[test]
    fn an_unverified_email_is_neither_a_name_nor_a_group() {
        let with =
            |flag: Value| json!({ "sub": "a", "email": "a@example.com", "email_verified": flag, "groups": "staff" });
        for names in [("email", "groups"), ("sub", "email")] {
            for flag in [json!(false), json!("false"), Value::Null] {
                let (unverified, flag_alone) = (with(flag), json!({ "email_verified": true }));
                assert_eq!(
                    group(names, &[&unverified, &flag_alone]),
                    Err(SignInError::EmailUnverified)
                );
                assert!(group(names, &[&unverified, &with(json!(true))]).is_ok());
            }
            assert!(group(names, &[&with(json!("true"))]).is_ok());
        }
    }
}
