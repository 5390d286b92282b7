//! Splits Rust source into token trees, without comments and without code that only tests compile.

/// A token, or a bracketed group of tokens.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Token {
    /// An identifier, a keyword or a number.
    Word(String),
    /// The content of a string literal, with its escapes unchanged.
    Text(String),
    /// The path separator `::`.
    Separator,
    Punctuation(char),
    /// The opening bracket, and the tokens up to the closing one.
    Group(char, Vec<Token>),
}

impl Token {
    pub(crate) fn word(&self) -> Option<&str> {
        match self {
            Self::Word(word) => Some(word),
            _ => None,
        }
    }
}

/// Returns the tokens of `source`, except those of items, fields and statements with `cfg(test)`.
pub(crate) fn production_tokens(source: &str) -> Vec<Token> {
    read_group(&mut { source })
}

/// Consumes `rest` up to and including the next unmatched closing bracket.
fn read_group(rest: &mut &str) -> Vec<Token> {
    let mut tokens = Vec::new();
    while let Some(first) = rest.chars().next() {
        let start = *rest;
        *rest = &start[first.len_utf8()..];
        match first {
            _ if first.is_whitespace() => {}
            '/' if rest.starts_with('/') => *rest = rest.split_once('\n').map_or("", |(_, after)| after),
            '/' if rest.starts_with('*') => *rest = rest.split_once("*/").map_or("", |(_, after)| after),
            '(' | '[' | '{' => tokens.push(Token::Group(first, read_group(rest))),
            ')' | ']' | '}' => break,
            '"' => tokens.push(Token::Text(read_literal(rest, '"'))),
            '\'' if rest.starts_with('\\') || rest.chars().nth(1) == Some('\'') => {
                read_literal(rest, '\'');
            }
            ':' if rest.starts_with(':') => {
                *rest = &rest[1..];
                tokens.push(Token::Separator);
            }
            _ if first.is_alphanumeric() || first == '_' => {
                let end = start.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(start.len());
                let (word, after) = start.split_at(end);
                let (hashes, quoted) = after.split_at(after.len() - after.trim_start_matches('#').len());
                if matches!(word, "r" | "br" | "cr") && quoted.starts_with('"') {
                    let (text, after) = quoted[1..].split_once(&format!("\"{hashes}")).unwrap_or_default();
                    tokens.push(Token::Text(text.to_owned()));
                    *rest = after;
                } else {
                    tokens.push(Token::Word(word.to_owned()));
                    *rest = after;
                }
            }
            _ => tokens.push(Token::Punctuation(first)),
        }
    }
    without_test_code(tokens)
}

/// Consumes `rest` up to and including the next unescaped `quote`.
fn read_literal(rest: &mut &str, quote: char) -> String {
    let mut characters = rest.char_indices();
    while let Some((index, character)) = characters.next() {
        if character == '\\' {
            characters.next();
        } else if character == quote {
            let text = rest[..index].to_owned();
            *rest = &rest[index + 1..];
            return text;
        }
    }
    panic!("unterminated literal: {}", rest.lines().next().unwrap_or_default());
}

fn without_test_code(tokens: Vec<Token>) -> Vec<Token> {
    let mut kept = Vec::new();
    let mut tokens = tokens.into_iter();
    while let Some(token) = tokens.next() {
        if !matches!(&token, Token::Group('[', attribute) if is_test_attribute(attribute)) {
            kept.push(token);
            continue;
        }
        // The attributes before this one belong to the same item.
        kept.pop();
        while let [.., Token::Punctuation('#'), Token::Group('[', _)] = kept[..] {
            kept.truncate(kept.len() - 2);
        }
        // A comma ends a field or a variant, but can be part of an item's generics.
        let mut is_item = false;
        for token in tokens.by_ref() {
            match token {
                Token::Punctuation(';') | Token::Group('{', _) => break,
                Token::Punctuation(',') if !is_item => break,
                _ => is_item |= matches!(token.word(), Some("fn" | "impl" | "let" | "struct" | "type")),
            }
        }
    }
    kept
}

fn is_test_attribute(attribute: &[Token]) -> bool {
    matches!(attribute, [name, Token::Group('(', condition)]
        if name.word() == Some("cfg") && matches!(&condition[..], [only] if only.word() == Some("test")))
}
