//! Shortens the text of an event. Outboxes store it as one string: the subject, the symptom, its
//! cause, and often advice.

/// Maximum length of the start of a title, which has the level and the subject.
const START_BYTES_MAX: usize = 55;
/// Maximum length of a title's text. Mail clients and phones cut longer ones.
const TITLE_BYTES_MAX: usize = 100;
const ELLIPSIS: &str = " ... ";

/// Returns the first sentence, without a clause that suggests a command.
pub(super) fn without_advice(text: &str) -> &str {
    let mut periods = text.match_indices(". ").map(|(at, _)| at);
    let end = periods.find(|at| text[at + 2..].starts_with(char::is_uppercase));
    let sentence = &text[..end.unwrap_or(text.len())];

    let clause = sentence.find("`shoal ").and_then(|command| sentence[..command].rfind([':', ';']));
    &sentence[..clause.unwrap_or(sentence.len())]
}

/// Omits words from the middle of a long text, because its cause is at the end.
pub(super) fn abridged(text: &str) -> String {
    if text.len() <= TITLE_BYTES_MAX {
        return text.to_owned();
    }

    let start = &text[..text.floor_char_boundary(START_BYTES_MAX)];
    let clauses = start.rsplit_once(": ").filter(|(clauses, _)| clauses.contains(' '));
    let start = clauses.or_else(|| start.rsplit_once(' ')).map_or(start, |(kept, _)| kept);

    let room = TITLE_BYTES_MAX - start.len() - ELLIPSIS.len();
    let end = &text[text.ceil_char_boundary(text.len() - room)..];
    let end = end.split_once(' ').map_or(end, |(_, words)| words);

    format!("{start}{ELLIPSIS}{end}")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn advice_is_removed_as_a_sentence_and_as_a_clause() {
        let cause = "service db: task db.1 waits for volume data";

        for advice in ["", ". Node h3 has a replica: run `shoal volume ls`", ": see `shoal volume moves`"] {
            assert_eq!(without_advice(&format!("{cause}{advice}")), cause);
        }
    }

    #[test]
    fn long_title_keeps_the_subject_and_the_cause() {
        let text = "Critical: service shop_web: the deployment failed: the update was rolled back because \
                    task shop_web.1 with the image registry.example.com/shop/web:3 exited with code 3 on h2";

        assert_eq!(
            abridged(text),
            "Critical: service shop_web: the deployment failed ... exited with code 3 on h2"
        );
    }

    proptest! {
        #[test]
        fn any_title_fits(text in "([aÄ€:;]|\\. |`shoal ){0,200}") {
            prop_assert!(abridged(&text).len() <= TITLE_BYTES_MAX);
            prop_assert!(text.starts_with(without_advice(&text)));
        }
    }
}
