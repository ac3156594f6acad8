//! Maps verified claims to a person and the rule that applies.

use serde_json::Value;

use super::config::{Rule, Settings};
use super::error::SignInError;

/// Who signed in, and with which rights.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Grant {
    pub person: String,
    pub rule: Rule,
}

/// Applies the first rule whose group the person is in. Each claim comes from the first of `sources` that has it.
pub(super) fn grant(settings: &Settings, sources: &[&Value]) -> Result<Grant, SignInError> {
    let person = claim(sources, &settings.name_claim)?
        .as_str()
        .filter(|name| !name.is_empty());
    let person = person.ok_or_else(|| SignInError::ClaimMissing(settings.name_claim.clone()))?;
    let no_group = || SignInError::NoGroup(person.to_owned());
    let groups = match claim(sources, &settings.groups_claim)? {
        Value::Array(groups) => groups.as_slice(),
        group => std::slice::from_ref(group),
    };
    let applies = |rule: &&Rule| groups.iter().any(|group| group.as_str() == Some(rule.group.as_str()));
    Ok(Grant {
        rule: settings.rules.iter().find(applies).ok_or_else(no_group)?.clone(),
        person: person.to_owned(),
    })
}

/// Finds a claim by its name, or else by a dotted path such as `realm_access.roles`.
fn claim<'a>(sources: &[&'a Value], name: &str) -> Result<&'a Value, SignInError> {
    let mut error = SignInError::ClaimMissing(name.to_owned());
    for &source in sources {
        let nested = || name.split('.').try_fold(source, |value, key| value.get(key));
        let Some(value) = source.get(name).or_else(nested).filter(|value| !value.is_null()) else {
            continue;
        };
        // At some providers, anyone can enter another person's address. Some send the flag as a string.
        let verified = &source["email_verified"];
        if name != "email" || *verified == true || *verified == "true" {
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
        grant(&serde_json::from_value(settings).unwrap(), sources).map(|grant| grant.rule.group)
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
