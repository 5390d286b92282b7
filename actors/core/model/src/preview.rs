//! The names of previews, which are temporary copies of a stack.

/// Maximum length of a DNS label.
const NAME_BYTES_MAX: usize = 63;
/// Follows the name of a stack in that of its previews' tenant.
const TENANT_SUFFIX: &str = "-preview";

/// Returns the name of the tenant that owns the previews of the stack `parent`.
#[must_use]
pub fn tenant_name(parent: &str) -> String {
    format!("{parent}{TENANT_SUFFIX}")
}

/// Returns the stack of one preview of the stack `parent`.
#[must_use]
pub fn stack_name(parent: &str, name: &str) -> String {
    format!("{parent}{TENANT_SUFFIX}-{name}")
}

/// Returns whether `name` is a lowercase DNS label. It has no `_`, so the prefix of one preview's
/// objects never starts with that of another.
#[must_use]
pub fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.trim_matches('-') == name
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}
