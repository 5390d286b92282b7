//! Verifies the OpenSSH signature of a release's checksums.
//!
//! The keys come from the CLI's build or from the user. A key from the packages' location would
//! prove nothing, because an attacker who replaces a package could replace that key too.

use std::io;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;
use tokio::fs::File;
use tokio::process::Command;

use crate::args::SignatureArgs;
use crate::error::{CliError, Outcome};
use crate::process;

/// The publisher's public key. `packaging/build --signing-key` sets it.
const RELEASE_KEY: Option<&str> = option_env!("SHOAL_RELEASE_KEY");
/// Excludes signatures that the same key made for another purpose. `packaging/finish` uses it too.
const NAMESPACE: &str = "shoal-release";
const KEYS_BYTES_MAX: u64 = 64 << 10;
const OUTPUT_BYTES_MAX: u64 = 64 << 10;
const VERIFY_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why the publisher of a package is unknown.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unverified {
    #[error("this CLI has no built-in key to check a signature, and --signing-key was not given")]
    NoKey,
    #[error("the checksums are unsigned ({0})")]
    Unsigned(String),
    #[error("no SHA256SUMS in the same directory lists the file, so it is unsigned")]
    Unlisted,
}

/// Decides which packages a command may use.
pub(super) struct Policy {
    /// The trusted keys, in the format of OpenSSH's allowed signers file.
    signers: Option<String>,
    allow_unsigned: bool,
}

impl Policy {
    pub(super) async fn new(args: &SignatureArgs) -> Outcome<Self> {
        let signers = match (&args.signing_key, RELEASE_KEY) {
            (Some(path), _) => Some(read_signers(path).await?),
            (None, None | Some("")) => None,
            (None, Some(key)) => Some(parse_signers(key).ok_or_else(|| {
                CliError::failed("invalid built-in key: expected an OpenSSH public key; pass --signing-key")
            })?),
        };

        Ok(Self { signers, allow_unsigned: args.allow_unsigned })
    }

    /// Checks the checksums of `location`. Returns `None` if a trusted key has signed them.
    pub(super) async fn check(
        &self,
        location: &str,
        sums: &[u8],
        signature: Result<Vec<u8>, String>,
    ) -> Outcome<Option<Unverified>> {
        let Some(signers) = &self.signers else { return Ok(Some(Unverified::NoKey)) };
        let signature = match signature {
            Ok(signature) => signature,
            Err(cause) => return self.permit(location, Unverified::Unsigned(cause)).map(Some),
        };

        let report = verify(signers, sums, &signature).await.map_err(|cause| {
            CliError::Failed(format!(
                "failed to verify the signature of {location}/SHA256SUMS: {cause}; download the release again, \
                 or pass its publisher's key with --signing-key (needs OpenSSH 8.1 or later)"
            ))
        })?;

        let fingerprint = report.split_whitespace().next_back().unwrap_or_default();
        print_status!("Verified the signature of {location}/SHA256SUMS with the key {fingerprint}");
        Ok(None)
    }

    /// Fails if a signature is required. `--yes` does not waive it: otherwise, an attacker could
    /// defeat the check in every script by deleting the signature.
    pub(super) fn permit(&self, location: &str, reason: Unverified) -> Outcome<Unverified> {
        if self.signers.is_none() || self.allow_unsigned {
            return Ok(reason);
        }

        Err(CliError::Failed(format!(
            "failed to verify {location}: {reason}; put the release's SHA256SUMS and SHA256SUMS.sig next to \
             the packages, or pass --allow-unsigned if you trust their origin"
        )))
    }
}

async fn read_signers(path: &Path) -> Outcome<String> {
    let unreadable = |error: io::Error| {
        CliError::Failed(format!("failed to read the signing key {}: {error}", path.display()))
    };
    let file = File::open(path).await.map_err(unreadable)?;
    let keys = process::read(file, KEYS_BYTES_MAX).await.map_err(unreadable)?;

    parse_signers(&String::from_utf8_lossy(&keys)).ok_or_else(|| {
        CliError::Usage(format!(
            "invalid --signing-key \"{}\": expected OpenSSH public keys, one per line, as in a .pub file",
            path.display()
        ))
    })
}

/// Converts public keys to allowed signers. Returns `None` if there is no key, or any other text.
fn parse_signers(keys: &str) -> Option<String> {
    let lines = keys.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let signers = lines.map(|line| {
        let mut words = line.split_whitespace();
        let (kind, key) = (words.next()?, words.next()?);

        // An encoded key starts with the length of its type's name, whose first three bytes are zero.
        key.starts_with("AAAA").then(|| format!("{NAMESPACE} {kind} {key}\n"))
    });

    signers.collect::<Option<String>>().filter(|signers| !signers.is_empty())
}

/// Returns the report of `ssh-keygen`, which ends with the key's fingerprint.
async fn verify(signers: &str, sums: &[u8], signature: &[u8]) -> Result<String, String> {
    let inputs = write_inputs(signers, signature)
        .map_err(|error| format!("failed to write a temporary file: {error}"))?;

    let mut command = Command::new("ssh-keygen");
    command.args(["-Y", "verify", "-n", NAMESPACE, "-I", NAMESPACE]);
    command.arg("-f").arg(inputs.path().join("signers"));
    command.arg("-s").arg(inputs.path().join("signature"));

    match process::run(&mut command, sums, OUTPUT_BYTES_MAX, VERIFY_TIMEOUT).await {
        Ok(report) => Ok(String::from_utf8_lossy(&report).into_owned()),
        // This is the only failure for which ssh-keygen prints no error.
        Err(cause) if cause.starts_with("ssh-keygen ended") => Err("its key is not trusted".to_owned()),
        Err(cause) => Err(cause),
    }
}

fn write_inputs(signers: &str, signature: &[u8]) -> io::Result<TempDir> {
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("signers"), signers)?;
    std::fs::write(dir.path().join("signature"), signature)?;
    Ok(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_keys_become_signers() {
        assert_eq!(
            parse_signers("# old\r\nssh-rsa AAAAB3 a comment\r\n\nssh-ed25519 AAAAC3").unwrap(),
            "shoal-release ssh-rsa AAAAB3\nshoal-release ssh-ed25519 AAAAC3\n"
        );

        for text in
            ["", "# none", "-----BEGIN KEY-----", "cert-authority ssh-rsa AAAAB3", "ssh-rsa AAAAB3\nx"]
        {
            assert_eq!(parse_signers(text), None, "{text}");
        }
    }
}
