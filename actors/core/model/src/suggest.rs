//! Suggestions for mistyped names.

/// Returns the known name most similar to `given`, with its Jaro-Winkler similarity from 0 to 1000.
pub fn most_similar<'a>(known: impl IntoIterator<Item = &'a str>, given: &str) -> Option<(&'a str, u32)> {
    let similarity = |known: &'a str| (known, (strsim::jaro_winkler(known, given) * 1000.0) as u32);
    known.into_iter().map(similarity).max_by_key(|(_, similarity)| *similarity)
}

/// Returns the closest known name if it is similar enough to suggest.
pub fn did_you_mean<'a>(known: impl IntoIterator<Item = &'a str>, given: &str) -> Option<&'a str> {
    most_similar(known, given).filter(|(_, similarity)| *similarity > 800).map(|(known, _)| known)
}
