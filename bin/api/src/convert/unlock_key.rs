//! Text format of the unlock key and the backup key: a prefix and 43 characters of unpadded base64.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use shoal_model::UnlockKey;
use shoal_state::backup::BackupKey;

use crate::http::error::HttpError;

const PREFIX: &str = "SWMKEY-1-";
const BACKUP_PREFIX: &str = "SHOALBK-1-";
/// 43 characters encode two more bits than 32 bytes need. They are ignored, as in Docker.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::RequireNone)
        .with_decode_allow_trailing_bits(true),
);

pub(crate) fn unlock_key_text(key: &UnlockKey) -> String {
    format!("{PREFIX}{}", BASE64.encode(key.bytes()))
}

/// Parses an unlock key.
///
/// # Errors
/// Returns 400 if the key is malformed. The message does not include the input.
pub(crate) fn unlock_key(text: &str) -> Result<UnlockKey, HttpError> {
    let key = parse(PREFIX, text).map(UnlockKey::new);
    key.ok_or_else(|| HttpError::invalid("invalid key string: expected SWMKEY-1- followed by 43 characters"))
}

#[must_use]
pub fn backup_key_text(key: &BackupKey) -> String {
    format!("{BACKUP_PREFIX}{}", BASE64.encode(key.0))
}

/// Parses a backup key.
///
/// # Errors
/// Returns 400 if the key is malformed. The message does not include the input.
pub(crate) fn backup_key(text: &str) -> Result<BackupKey, HttpError> {
    let key = parse(BACKUP_PREFIX, text).map(BackupKey);
    key.ok_or_else(|| HttpError::invalid("invalid backup key: expected SHOALBK-1- followed by 43 characters"))
}

fn parse(prefix: &str, text: &str) -> Option<[u8; 32]> {
    BASE64.decode(text.trim().strip_prefix(prefix)?).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn unlock_key_ignores_trailing_base64_bits() {
        let key = UnlockKey::new([0; 32]);
        let text = unlock_key_text(&key);
        assert_eq!(text, format!("SWMKEY-1-{}", "A".repeat(43)));
        for last in ["A", "B", "D"] {
            assert_eq!(unlock_key(&format!("{}{last}\n", &text[..text.len() - 1])).unwrap(), key);
        }
    }

    #[test]
    fn malformed_key_is_rejected_without_echo() {
        let whole = unlock_key_text(&UnlockKey::new([7; 32]));
        let cut = &whole[..whole.len() - 1];
        for text in
            ["", "SWMKEY-1-", "SWMKEY-2-abc", cut, &whole[9..], &format!("{whole}="), &format!("{whole}AAAA")]
        {
            let error = unlock_key(text).unwrap_err();
            assert!(error.status == 400 && !error.message.contains("BwcH"), "{text}: {error}");
        }
    }

    proptest! {
        #[test]
        fn unlock_key_round_trips(bytes: [u8; 32]) {
            let key = UnlockKey::new(bytes);
            prop_assert_eq!(unlock_key(&unlock_key_text(&key)).unwrap(), key);
        }

        #[test]
        fn arbitrary_text_never_panics(text: String) {
            let _ = unlock_key(&text);
        }
    }
}
