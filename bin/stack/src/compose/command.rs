//! Splits a command line like Compose, whose rules differ from those of `docker stack deploy`.

#[derive(Debug, Default)]
pub(super) struct CommandLine {
    pub(super) words: Vec<String>,
    /// The shell operator at which Compose stops reading, if there is one.
    pub(super) operator: Option<char>,
}

pub(super) fn split(text: &str) -> Result<CommandLine, String> {
    let invalid = || "invalid command line: it has an unclosed quote or ends with a backslash".to_owned();
    let mut line = CommandLine::default();
    let (mut word, mut closer) = (None::<String>, None);

    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        match (closer, next) {
            (None, ' ' | '\t' | '\r' | '\n') => line.words.extend(word.take()),
            (None, ';' | '&' | '|' | '<' | '>') => {
                // The number in `2>file` belongs to the operator.
                word.take_if(|word| next == '>' && word.starts_with(|it: char| it.is_ascii_digit()));
                line.operator = Some(next);
                break;
            }
            (None, '"' | '\'') => {
                word.get_or_insert_default();
                closer = Some(next);
            }
            // A command substitution is not run, but stays one word.
            (None, '`' | '(') => {
                word.get_or_insert_default().push(next);
                closer = Some(if next == '(' { ')' } else { next });
            }
            (Some(end), _) if next == end => {
                word.get_or_insert_default().extend(matches!(end, '`' | ')').then_some(end));
                closer = None;
            }
            (_, '\\') if closer != Some('\'') => {
                word.get_or_insert_default().push(unescape(chars.next().ok_or_else(invalid)?));
            }
            _ => word.get_or_insert_default().push(next),
        }
    }

    line.words.extend(word);
    if closer.is_some() { Err(invalid()) } else { Ok(line) }
}

fn unescape(escaped: char) -> char {
    match escaped {
        'n' => '\n',
        't' => '\t',
        other => other,
    }
}
