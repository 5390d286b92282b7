//! Recognizes the files that [SOPS](https://getsops.io) has encrypted.

use std::path::Path;

/// The metadata is at the end of a file, within this many bytes.
pub const TAIL_BYTES: u64 = 64 << 10;
pub const DOTENV: &str = "dotenv";

/// Returns the format of an encrypted file, as `sops` names it. `data` is the file, or its end.
pub fn format_of(path: &Path, data: &[u8]) -> Option<&'static str> {
    let tail = String::from_utf8_lossy(&data[data.len().saturating_sub(TAIL_BYTES as usize)..]);
    let (before, _) = tail.rsplit_once("ENC[AES256_GCM,")?;
    let key = before.trim_end_matches([' ', '"', ':', '=']).rsplit(['\n', '\t', ' ', '"']).next()?;
    let last_line = tail.trim_end().lines().next_back()?;
    let extension = path.extension().and_then(|it| it.to_str()).unwrap_or_default();

    match (key, extension) {
        ("sops_mac", _) if last_line.starts_with("sops_") => Some(DOTENV),
        ("mac", "yaml" | "yml") => Some("yaml"),
        ("mac", "json") => Some("json"),
        ("mac", "ini") => Some("ini"),
        ("mac", _) if last_line.ends_with('}') => Some("binary"),
        _ => None,
    }
}

/// Returns whether a text has encrypted values, even if an edit has hidden its format.
pub(super) fn has_ciphertext(text: &str) -> bool {
    text.contains("ENC[AES256_GCM,data:")
}
