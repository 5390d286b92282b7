//! Parsers for values in flags and stack files: durations, sizes, CPU counts, key-value pairs and shell words.

use shoal_model::units;

/// Parses a duration such as `1h30m`, `10s`, `500ms` or `0` into nanoseconds.
pub fn duration(text: &str) -> Result<i64, String> {
    let nanos = units::parse_duration(text).and_then(|time| time.as_nanos().try_into().ok());
    nanos
        .ok_or_else(|| format!("invalid duration {text:?}: expected a value such as 500ms, 10s, 1m30s or 2h"))
}

/// Parses a size such as `512`, `64k` or `1.5g` into bytes. Units are powers of 1024, as in Docker.
pub fn bytes(text: &str) -> Result<i64, String> {
    let bytes = units::parse_size(text).and_then(|bytes| bytes.try_into().ok());
    bytes.ok_or_else(|| format!("invalid size {text:?}: expected a value such as 512m or 2g"))
}

/// Parses a CPU count such as `0.5` into nano-CPUs.
pub fn cpus(text: &str) -> Result<i64, String> {
    match text.parse::<f64>() {
        Ok(number) if (0.0..1e9).contains(&number) => Ok((number * 1e9).round() as i64),
        _ => Err(format!("invalid CPU count {text:?}: expected a number such as 0.5 or 2")),
    }
}

/// Parses `KEY[=VALUE]`. A missing value is empty.
pub fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.trim().is_empty() {
        Err(format!("invalid label {text:?}: expected KEY=VALUE"))
    } else {
        Ok((key.to_owned(), value.to_owned()))
    }
}

/// Splits a command line like the Docker CLI. Unlike in a POSIX shell, a backslash escapes any
/// character outside single quotes, including a newline.
pub fn shell_words(text: &str) -> Result<Vec<String>, String> {
    let invalid = || "invalid command line: it has an unclosed quote or ends with a backslash".to_owned();
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (quote, c) {
            (None, ' ' | '\t' | '\r' | '\n') => words.extend(word.take()),
            (None, '#') if word.is_none() => drop(chars.find(|c| *c == '\n')),
            (None, '"' | '\'') => {
                word.get_or_insert_default();
                quote = Some(c);
            }
            (Some(open), _) if c == open => quote = None,
            (None | Some('"'), '\\') => word.get_or_insert_default().push(chars.next().ok_or_else(invalid)?),
            _ => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    if quote.is_some() { Err(invalid()) } else { Ok(words) }
}

/// Splits one CSV line into fields. A field in double quotes may contain commas.
pub fn csv(text: &str) -> Result<Vec<String>, String> {
    let (mut fields, mut field, mut quoted) = (Vec::new(), String::new(), false);
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '"' if quoted && chars.peek() == Some(&'"') => {
                chars.next();
                field.push('"');
            }
            '"' => quoted = !quoted,
            ',' if !quoted => fields.push(std::mem::take(&mut field)),
            c => field.push(c),
        }
    }
    if quoted {
        return Err(format!("invalid value {text:?}: unclosed quote"));
    }
    fields.push(field);
    Ok(fields)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_parse_like_docker() {
        for (text, nanos) in [
            ("0", 0),
            ("10s", 10_000_000_000),
            ("1m30s", 90_000_000_000),
            ("500ms", 500_000_000),
            ("1.5h", 5_400_000_000_000),
        ] {
            assert_eq!(duration(text), Ok(nanos), "{text}");
        }
        for text in ["", "10", "s", "10 s", "-1s", "1d", "1e99h", "..s"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_and_cpu_counts_are_parsed() {
        assert_eq!(bytes("64m"), Ok(64 << 20));
        assert_eq!(bytes("1.5GB"), Ok(3 << 29));
        assert_eq!(bytes("512"), Ok(512));
        assert!(bytes("much").is_err() && bytes("1x").is_err());
        assert_eq!(cpus("0.5"), Ok(500_000_000));
        assert!(cpus("-1").is_err() && cpus("NaN").is_err());
    }

    #[test]
    fn shell_words_respect_quotes_and_escapes() {
        assert_eq!(
            shell_words(r#"sh -c 'a b' "c \"d" e\ f ''"#),
            Ok(vec!["sh".into(), "-c".into(), "a b".into(), "c \"d".into(), "e f".into(), String::new()])
        );
        assert!(shell_words("'open").is_err());
    }

    #[test]
    fn quoted_csv_fields_may_contain_commas() {
        assert_eq!(
            csv(r#"type=tmpfs,"volume-opt=o=a,b",x"#),
            Ok(vec!["type=tmpfs".into(), "volume-opt=o=a,b".into(), "x".into()])
        );
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(text: String) {
            let _ = (duration(&text), bytes(&text), cpus(&text), pair(&text), shell_words(&text), csv(&text));
        }
    }
}
