//! Formats an error with its causes.

use std::error::Error;

/// Formats an error followed by its causes, skipping any cause that the preceding message already ends with.
pub fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut messages = Vec::new();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let message = inner.to_string();
        if !messages.last().unwrap_or(&text).ends_with(&message) {
            messages.push(message);
        }
        cause = inner.source();
    }
    let causes = messages.join(": ");
    match (causes.is_empty(), text.ends_with('?')) {
        (true, _) => {}
        (false, true) => text.push_str(&format!(" ({causes})")),
        (false, false) => text.push_str(&format!(": {causes}")),
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Step(&'static str, #[source] Option<Box<Step>>);

    #[test]
    fn causes_are_joined_by_colons_except_after_a_question_mark() {
        let of = |texts: &[&'static str]| {
            let step = texts
                .iter()
                .rev()
                .fold(None, |inner, text| Some(Box::new(Step(text, inner))));
            step.map(|step| chain(&step)).unwrap_or_default()
        };
        assert_eq!(of(&["cannot read", "no such file"]), "cannot read: no such file");
        assert_eq!(
            of(&["is one running?", "refused", "os error"]),
            "is one running? (refused: os error)"
        );
        assert_eq!(of(&["it failed: refused", "refused"]), "it failed: refused");
        assert_eq!(of(&["alone?"]), "alone?");
    }
}
