//! Reads packages from a file, a directory or a download address, and verifies their checksums.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use ring::digest::{SHA256, digest};
use tokio::process::Command;

use super::plan::{Package, Step};
use crate::error::{CliError, Outcome};
use crate::output::hex;
use crate::process;

/// The directory with this release's files. `packaging/build --download-url` sets it.
const DOWNLOAD_URL: Option<&str> = option_env!("SHOAL_DOWNLOAD_URL");
const SUMS_BYTES_MAX: u64 = 64 << 10;
const PACKAGE_BYTES_MAX: u64 = 512 << 20;
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(900);

pub(super) struct PackageFile {
    pub(super) data: Vec<u8>,
    pub(super) sha256: String,
}

/// Verified packages by file name.
pub(super) type PackageFiles = BTreeMap<String, PackageFile>;

#[derive(Default)]
pub(super) struct Source {
    /// The directory or address that contains the packages.
    base: String,
    pub(super) packages: Vec<Package>,
}

impl Source {
    /// Lists the packages that `--package` selects. Without a value or a default, there are none.
    pub(super) async fn open(given: Option<&str>) -> Outcome<Self> {
        let Some(location) = given.or(DOWNLOAD_URL).filter(|it| !it.is_empty()) else {
            return Ok(Self::default());
        };
        let (base, packages) = if location.starts_with("https://") || Path::new(location).is_dir() {
            let base = location.trim_end_matches('/');
            (base, list(base).await?)
        } else {
            let (base, name) = location.rsplit_once('/').unwrap_or((".", location));
            let listed = list(base).await.unwrap_or_default().into_iter().find(|it| it.name == name);
            let package = listed.or_else(|| Package::parse(name, None));
            (base, Vec::from_iter(package.filter(|_| Path::new(location).is_file())))
        };
        if packages.is_empty() {
            return Err(CliError::Usage(format!(
                "invalid --package {location:?}: expected an existing deb or rpm package with its original \
                 file name, or a directory or https:// address whose SHA256SUMS lists such packages"
            )));
        }
        Ok(Self { base: base.to_owned(), packages })
    }

    /// Reads the packages that the steps install.
    pub(super) async fn load(&self, steps: &[&Step]) -> Outcome<PackageFiles> {
        let mut files = PackageFiles::new();
        for package in &self.packages {
            if steps.contains(&&Step::Install(package.clone())) {
                files.insert(package.name.clone(), self.fetch(package).await?);
            }
        }
        Ok(files)
    }

    /// Reads and verifies one package.
    pub(super) async fn fetch(&self, package: &Package) -> Outcome<PackageFile> {
        let location = format!("{}/{}", self.base, package.name);
        print_status!("Reading {location}");
        let data = read(&location, PACKAGE_BYTES_MAX).await?;

        let sha256 = hex(digest(&SHA256, &data).as_ref());
        if package.sha256.as_ref().is_some_and(|expected| *expected != sha256) {
            return Err(CliError::Failed(format!(
                "failed to verify {location}: its checksum differs from that in SHA256SUMS; download or \
                 build the packages again"
            )));
        }
        Ok(PackageFile { data, sha256 })
    }
}

async fn list(base: &str) -> Outcome<Vec<Package>> {
    let sums = read(&format!("{base}/SHA256SUMS"), SUMS_BYTES_MAX).await?;
    Ok(Package::list(&String::from_utf8_lossy(&sums)))
}

/// Downloads with curl, which applies the user's proxy settings and the system's CA certificates.
async fn read(location: &str, bytes_max: u64) -> Outcome<Vec<u8>> {
    let data = if location.starts_with("https://") {
        let mut curl = Command::new("curl");
        curl.args(["--fail", "--silent", "--show-error", "--globoff", "--connect-timeout", "20"]);
        curl.args(["--location", "--proto", "=https", "--proto-redir", "=https", "--url", location]);
        process::run(&mut curl, &[], bytes_max, DOWNLOAD_TIMEOUT).await
    } else {
        match tokio::fs::File::open(location).await {
            Ok(file) => process::read(file, bytes_max).await.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        }
    };
    data.map_err(|error| {
        CliError::Failed(format!("failed to read {location}: {error}; select the packages with --package"))
    })
}
