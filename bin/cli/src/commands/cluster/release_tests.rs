//! Tests the files that `packaging/finish` writes against their readers: the CLI and `install.sh`.

use std::process::Command;

use tempfile::TempDir;

use super::source::Source;
use crate::args::{InstallArgs, SignatureArgs};
use crate::error::Outcome;

const PACKAGE: &str = "out/shoal_0.4.0_amd64.deb";
const LOCATIONS: [&str; 2] = ["out", PACKAGE];
const SETUP: &str = r"
    ssh-keygen -q -t ed25519 -N '' -f publisher
    ssh-keygen -q -t ed25519 -N '' -f attacker
    mkdir -p out usr/lib/shoal
    echo original >out/shoal_0.4.0_amd64.deb
    printf '#!/bin/sh\necho shoal 0.4.0\n' >usr/lib/shoal/shoal
    for arch in amd64 arm64; do tar -czf out/shoal-0.4.0-linux-$arch.tar.gz ./usr; done
    finish --signing-key publisher out/shoal*";

/// A signed release in the directory `out`.
struct Release(TempDir);

impl Release {
    fn new() -> Self {
        let release = Self(tempfile::tempdir().unwrap());
        release.shell(SETUP).unwrap();
        release
    }

    fn shell(&self, script: &str) -> Result<(), String> {
        let output = Command::new("sh")
            .arg("-ec")
            .arg(format!("PATH=$PACKAGING:$PATH\n{script}"))
            .env("PACKAGING", concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging"))
            .current_dir(self.0.path())
            .output()
            .unwrap();

        if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
    }

    /// Reads the package with the publisher's key and `--yes`.
    async fn fetch(&self, location: &str, allow_unsigned: bool) -> Outcome<Vec<u8>> {
        let dir = self.0.path();
        let args = InstallArgs {
            package: Some(dir.join(location).display().to_string()),
            signature: SignatureArgs { signing_key: Some(dir.join("publisher.pub")), allow_unsigned },
            yes: true,
        };

        let source = Source::open(&args).await?;
        Ok(source.fetch(&source.packages[0]).await?.data)
    }
}

#[tokio::test]
async fn signed_package_is_accepted() {
    let release = Release::new();

    for location in LOCATIONS {
        assert_eq!(release.fetch(location, false).await.unwrap(), b"original\n");
    }
}

#[tokio::test]
async fn forged_release_is_rejected_despite_all_flags() {
    for (forgery, expected) in [
        ("true", "checksum differs"),
        ("cd out; sha256sum shoal* >SHA256SUMS", "verify the signature"),
        (
            "finish --signing-key attacker out/shoal*; cp attacker.pub out/publisher.pub",
            "verify the signature",
        ),
        ("finish out/shoal*; ssh-keygen -Y sign -n git -f publisher out/SHA256SUMS", "verify the signature"),
        ("finish out/shoal*; touch out/SHA256SUMS.sig", "verify the signature"),
    ] {
        let release = Release::new();
        release.shell(&format!("echo forged >{PACKAGE}; {forgery}")).unwrap();

        for location in LOCATIONS {
            let error = release.fetch(location, true).await.unwrap_err();
            assert!(error.to_string().contains(expected), "{forgery}: {error}");
        }
    }
}

#[tokio::test]
async fn unsigned_package_needs_its_own_flag() {
    for (change, location) in [
        ("finish out/shoal*", "out"),
        ("rm out/SHA256SUMS.sig", PACKAGE),
        ("rm out/SHA256SUMS", PACKAGE),
        ("finish --signing-key publisher out/*.gz", PACKAGE),
    ] {
        let release = Release::new();
        release.shell(change).unwrap();

        let error = release.fetch(location, false).await.unwrap_err();
        assert!(error.to_string().contains("--allow-unsigned"), "{change}: {error}");
        release.fetch(location, true).await.unwrap();
    }
}

#[test]
fn signing_key_must_match_the_built_in_key() {
    let script = "SHOAL_RELEASE_KEY=$(cat publisher.pub) finish --signing-key attacker out/shoal*";

    assert!(Release::new().shell(script).unwrap_err().contains("expected the private key"));
}

#[test]
fn install_script_installs_only_the_released_archive() {
    let release = Release::new();
    release.shell("sh out/install.sh --to bin; bin/shoal; grep -q install.sh out/SHA256SUMS").unwrap();

    release
        .shell("echo '# forged' >>usr/lib/shoal/shoal; for it in out/*.gz; do tar -czf $it ./usr; done")
        .unwrap();
    let error = release.shell("sh out/install.sh --to bin").unwrap_err();
    assert!(error.contains("checksum differs"), "{error}");
    release.shell("bin/shoal; ! grep forged bin/shoal").unwrap();

    let error = release.shell("sh out/install.sh --to bin --from http://127.0.0.1:1").unwrap_err();
    assert!(error.contains("invalid --from"), "{error}");
}
