//! Scenarios must not assert a maximum duration. See "Timing" in `tests/README.md`.

use crate::files::{repository, text_files};
use crate::tokens::{Token, production_tokens};

/// Names that indicate a measured time.
const TIMES: [&str; 5] = ["Duration", "elapsed", "took", "longest_ms", "slowest_ms"];

fn mentions_time(token: &Token) -> bool {
    match token {
        Token::Word(name) | Token::Text(name) => TIMES.contains(&name.as_str()),
        Token::Group(_, inner) => inner.iter().any(mentions_time),
        Token::Separator | Token::Punctuation(_) => false,
    }
}

fn asserts_maximum_time(tokens: &[Token]) -> bool {
    (0..tokens.len()).any(|index| match &tokens[index..] {
        [Token::Word(name), Token::Punctuation('!'), Token::Group(_, arguments), ..]
            if name == "ensure" || name == "assert" =>
        {
            let condition =
                arguments.split(|token| *token == Token::Punctuation(',')).next().unwrap_or_default();
            condition.contains(&Token::Punctuation('<')) && condition.iter().any(mentions_time)
        }
        [Token::Group(_, inner), ..] => asserts_maximum_time(inner),
        _ => false,
    })
}

#[test]
fn scenarios_assert_no_maximum_time() {
    for directory in ["tests/tests/cluster", "tests/attacks"] {
        for (path, text) in text_files(&repository().join(directory)) {
            if path.extension().is_some_and(|extension| extension == "rs") {
                assert!(
                    !asserts_maximum_time(&production_tokens(&text)),
                    "{} asserts a maximum duration: print it instead",
                    path.display()
                );
            }
        }
    }
}

#[test]
fn only_maximum_times_are_reported() {
    for (source, is_reported) in [
        ("fn run() { ensure!(started.elapsed() < LIMIT); }", true),
        (r#"ensure!(stats["longest_ms"].as_u64() <= Some(9));"#, true),
        ("ensure!(took >= DELAY);", false),
        ("ensure!(count < 3, took);", false),
    ] {
        assert_eq!(asserts_maximum_time(&production_tokens(source)), is_reported, "{source}");
    }
}
