//! Redacts join tokens and unlock keys from text before it is printed or logged.

const SECRET_PREFIXES: [&str; 2] = ["SWMTKN-", "SWMKEY-"];

/// Replaces everything after the prefix of each join token and unlock key with `…`.
#[must_use]
pub fn redact(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((at, mark)) =
        SECRET_PREFIXES.iter().filter_map(|mark| rest.find(mark).map(|at| (at, *mark))).min()
    {
        out.push_str(&rest[..at + mark.len()]);
        out.push('…');
        let tail = &rest[at + mark.len()..];
        let end =
            tail.find(|c: char| !(c.is_ascii_alphanumeric() || "-+/".contains(c))).unwrap_or(tail.len());
        rest = &tail[end..];
    }
    out.push_str(rest);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_and_unlock_keys_are_redacted() {
        let text = "bad 'SWMTKN-1-abc-def@10.0.0.1:2377' and SWMKEY-1-xy+z/w.";
        assert_eq!(redact(text), "bad 'SWMTKN-…@10.0.0.1:2377' and SWMKEY-….");
        assert_eq!(redact("nothing"), "nothing");
    }
}
