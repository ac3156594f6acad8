//! A verified person, and the application with which they sign up.

use holdfast_base::env::Entropy;
use holdfast_proto::customer::sign_up::Application;

use super::config::Rule;
use super::error::SignInError;

/// Maximum length of a generated tenant name's prefix. Leaves room in the host names of links and services.
const STEM_BYTES_MAX: usize = 14;
/// Excludes vowels, so that a random suffix cannot spell a word.
const SUFFIX_LETTERS: &[u8] = b"bcdfghjkmnpqrstvwxz23456789";

/// Who signed in.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub person: String,
    /// A hash of the OIDC issuer and subject, which is stable when the email address changes.
    pub subject: String,
    /// A hash of the issuer alone.
    pub issuer: String,
    /// An address that the provider has verified, or that the operator trusts.
    pub email: Option<String>,
    /// Possibly user-chosen, so it is used only to make the generated tenant name readable.
    pub nickname: String,
    /// The first rule whose group they are in, or why none applies.
    pub rule: Result<Rule, SignInError>,
}

impl Identity {
    /// Their account, as a membership stores it.
    pub(super) fn account(&self) -> (String, String) {
        (self.issuer.clone(), self.subject.clone())
    }

    /// Returns their name, or if another account has that, the first free one of `NAME#2`, `NAME#3` and so on.
    pub(super) fn free_name(&self, is_taken: impl Fn(&str) -> bool) -> String {
        let (mut name, mut number) = (self.person.clone(), 1);
        while is_taken(&name) {
            number += 1;
            name = format!("{}#{number}", self.person);
        }
        name
    }

    /// Whether an invitation or a sign-up under this name is theirs.
    pub(super) fn has_name(&self, name: &str) -> bool {
        self.email
            .iter()
            .chain([&self.person])
            .any(|own| is_same_name(own, name))
    }

    /// Returns the identity hashes used to detect a repeated claim of trial credit.
    pub(super) fn hashes(&self) -> Vec<String> {
        let mailbox = self
            .email
            .as_ref()
            .map(|email| hash("holdfast sign-up mailbox", &mailbox(email)));
        [self.subject.clone()].into_iter().chain(mailbox).collect()
    }

    /// Builds a sign-up application. The tenant name has a random suffix, so that nobody can claim a name that a rule,
    /// discount or allow-list mentions.
    pub(super) fn application(&self, entropy: &dyn Entropy) -> Application {
        let mut random = [0_u8; 6];
        entropy.fill(&mut random);
        let suffix = random.map(|byte| char::from(SUFFIX_LETTERS[usize::from(byte) % SUFFIX_LETTERS.len()]));
        let tenant = format!("{}-{}", stem(&self.nickname), String::from_iter(suffix)).parse();
        Application::new(tenant.expect("a DNS label is a name"), self.hashes())
    }
}

/// Compares people's names. Only addresses ignore case, and only in ASCII: Unicode folds the Kelvin sign into `k`.
pub(crate) fn is_same_name(one: &str, other: &str) -> bool {
    one == other || (one.eq_ignore_ascii_case(other) && one.contains('@'))
}

/// Returns 128 bits in hexadecimal. Applications store the result, so it must never change.
pub(super) fn hash(purpose: &str, text: &str) -> String {
    blake3::Hash::from(blake3::derive_key(purpose, text.as_bytes())).to_hex()[..32].to_owned()
}

/// Normalizes aliases of one mailbox. Two people may collide, so the result is never used to grant access.
fn mailbox(email: &str) -> String {
    let email = email.to_lowercase();
    let (local, domain) = email.rsplit_once('@').unwrap_or((&email, ""));
    let local = local.split('+').next().unwrap_or(local);
    match domain {
        "gmail.com" | "googlemail.com" => format!("{}@gmail.com", local.replace('.', "")),
        _ => format!("{local}@{domain}"),
    }
}

fn stem(nickname: &str) -> String {
    let local = nickname.split(['@', '+']).next().unwrap_or_default();
    let words = local
        .split(|letter: char| !letter.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty());
    let mut stem = Vec::from_iter(words).join("-");
    stem.truncate(STEM_BYTES_MAX);
    match stem.trim_end_matches('-') {
        "" => "team".to_owned(),
        stem => stem.to_ascii_lowercase(),
    }
}
