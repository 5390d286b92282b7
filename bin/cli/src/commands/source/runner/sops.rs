//! Decrypts the SOPS files of an untrusted commit with the `sops` program.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use seccompiler::{BackendError, BpfProgram, SeccompAction, SeccompFilter, TargetArch};
use tokio::process::Command;

use crate::process;

const PLAINTEXT_BYTES_MAX: u64 = 4 << 20;
const TIMEOUT: Duration = Duration::from_secs(30);

/// `path` must be absolute.
pub(super) async fn decrypt(path: &Path, format: &str, age_key: &str) -> Result<Vec<u8>, String> {
    let mut sops = isolated("sops").map_err(|error| format!("failed to isolate sops: {error}"))?;
    sops.args(["--decrypt", "--input-type", format, "--output-type", format]).arg(path);
    sops.env("SOPS_AGE_KEY", age_key);

    process::run(&mut sops, &[], PLAINTEXT_BYTES_MAX, TIMEOUT).await
}

/// Returns a command without variables and sockets. A file's metadata can name any server as its
/// key service, to which sops would present the machine's cloud credentials.
fn isolated(program: &str) -> Result<Command, BackendError> {
    let rules = BTreeMap::from([(libc::SYS_socket, Vec::new())]);
    let denied = SeccompAction::Errno(libc::EACCES as u32);
    let architecture = TargetArch::try_from(std::env::consts::ARCH)?;
    let filter =
        BpfProgram::try_from(SeccompFilter::new(rules, SeccompAction::Allow, denied, architecture)?)?;

    let mut command = Command::new(program);
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    // sops looks for its configuration in both directories.
    command.env("HOME", "/").current_dir("/");

    // SAFETY: the closure makes two system calls, and neither allocates nor takes a lock.
    unsafe {
        command.pre_exec(move || seccompiler::apply_filter(&filter).map_err(|_| io::Error::last_os_error()));
    }
    Ok(command)
}

#[cfg(test)]
mod tests {
    use shoal_stack::compose::sops::{DOTENV, format_of};

    use super::*;

    #[test]
    fn example_in_a_document_is_not_an_encrypted_file() {
        let file = "sops_mac=ENC[AES256_GCM,data:x]\nsops_version=3.9.0\n";

        assert_eq!(format_of(Path::new(".env.preview"), file.as_bytes()), Some(DOTENV));
        assert_eq!(format_of(Path::new("README.md"), format!("```\n{file}```\n").as_bytes()), None);
    }

    #[tokio::test]
    async fn isolated_program_cannot_open_sockets() {
        let mut bash = isolated("bash").unwrap();
        let result = process::run(&mut bash, b": >/dev/udp/127.0.0.1/9", 0, TIMEOUT).await;

        assert!(result.unwrap_err().contains("Permission denied"));
    }
}
