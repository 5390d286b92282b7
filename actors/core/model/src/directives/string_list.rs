//! Parses and formats JSON arrays of strings. The core needs no other JSON.

use std::str::Chars;

const WHITESPACE: [char; 4] = [' ', '\t', '\n', '\r'];

/// Parses a JSON array of strings. Returns `None` for any other text.
pub(super) fn parse(text: &str) -> Option<Vec<String>> {
    let mut rest =
        text.trim_matches(WHITESPACE).strip_prefix('[')?.strip_suffix(']')?.trim_matches(WHITESPACE);
    let mut items = Vec::new();
    while !rest.is_empty() {
        if !items.is_empty() {
            rest = rest.strip_prefix(',')?.trim_start_matches(WHITESPACE);
        }
        let mut chars = rest.strip_prefix('"')?.chars();
        items.push(string(&mut chars)?);
        rest = chars.as_str().trim_start_matches(WHITESPACE);
    }
    Some(items)
}

/// Reads a string up to and including its closing quote.
fn string(chars: &mut Chars<'_>) -> Option<String> {
    // Escapes are UTF-16 code units, which may be halves of a surrogate pair.
    let mut units = Vec::new();
    loop {
        match chars.next().filter(|next| *next >= ' ')? {
            '"' => return String::from_utf16(&units).ok(),
            '\\' => units.push(match chars.next()? {
                'u' => (0..4).try_fold(0, |unit, _| Some(unit << 4 | chars.next()?.to_digit(16)? as u16))?,
                'b' => 0x08,
                't' => 0x09,
                'n' => 0x0a,
                'f' => 0x0c,
                'r' => 0x0d,
                literal @ ('"' | '\\' | '/') => literal as u16,
                _ => return None,
            }),
            other => units.extend_from_slice(other.encode_utf16(&mut [0; 2])),
        }
    }
}

/// Formats a JSON array of strings.
pub(super) fn format(items: &[String]) -> String {
    let escape = |one: char| match one {
        '"' | '\\' => format!("\\{one}"),
        ..' ' => format!("\\u{:04x}", u32::from(one)),
        _ => one.to_string(),
    };
    let quote = |item: &String| format!("\"{}\"", item.chars().map(escape).collect::<String>());
    format!("[{}]", items.iter().map(quote).collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_json_arrays_of_strings_are_accepted() {
        assert_eq!(parse(r#" [ "a\/\n" , "\ud83d\ude00]" ] "#).unwrap(), ["a/\n", "😀]"]);
        for text in
            ["", "[", "[1]", "[,]", r#"["a",]"#, r#"["a""b"]"#, r#"["a]"#, r#"["\d"]"#, r#"["\ud83d"]"#]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn string_list_round_trips(items in prop::collection::vec("(?s).{0,8}|[\"\\\\,\\]\n]{0,4}", 0..4)) {
            prop_assert_eq!(parse(&format(&items)), Some(items));
        }
    }
}
