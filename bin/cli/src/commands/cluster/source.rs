//! Reads packages from a file, a directory or a download address, and verifies them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use ring::digest::{SHA256, digest};
use tokio::process::Command;

use super::plan::{Package, Step};
use super::signature::{Policy, Unverified};
use crate::args::InstallArgs;
use crate::error::{CliError, Outcome};
use crate::output::{self, hex};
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
    /// `None` if a trusted key has signed the checksums of all packages.
    unverified: Option<Unverified>,
    /// Whether a flag replaces the question of [`Self::confirm`].
    is_confirmed: bool,
}

impl Source {
    /// Lists the packages that `--package` selects, and verifies the list's signature. Without a
    /// value or a default, there are none.
    pub(super) async fn open(args: &InstallArgs) -> Outcome<Self> {
        let Some(location) = args.package.as_deref().or(DOWNLOAD_URL).filter(|it| !it.is_empty()) else {
            return Ok(Self::default());
        };

        let source = Self::at(location, args).await?;
        if source.packages.is_empty() {
            return Err(CliError::Usage(format!(
                "invalid --package {location:?}: expected an existing deb or rpm package with its original \
                 file name, or a directory or https:// address whose SHA256SUMS lists such packages"
            )));
        }

        // An older release with known vulnerabilities has a valid signature too.
        let version = env!("CARGO_PKG_VERSION");
        if args.package.is_none() && source.packages.iter().any(|package| package.version != version) {
            return Err(CliError::Failed(format!(
                "failed to verify {location}: it has another version than {version}; select the packages \
                 with --package"
            )));
        }
        Ok(source)
    }

    /// Like [`Self::open`], but accepts a location without packages.
    pub(super) async fn at(location: &str, args: &InstallArgs) -> Outcome<Self> {
        let policy = Policy::new(&args.signature).await?;
        let path = Path::new(location);

        let source = if location.starts_with("https://") || path.is_dir() {
            Box::pin(Self::of_directory(location.trim_end_matches('/'), &policy)).await?
        } else if path.is_file() {
            Box::pin(Self::of_file(path, &policy)).await?
        } else {
            Self::default()
        };
        Ok(Self { is_confirmed: args.yes || args.signature.allow_unsigned, ..source })
    }

    async fn of_directory(base: &str, policy: &Policy) -> Outcome<Self> {
        let sums = read(&format!("{base}/SHA256SUMS"), SUMS_BYTES_MAX).await.map_err(unreadable)?;
        let signature = read(&format!("{base}/SHA256SUMS.sig"), SUMS_BYTES_MAX).await;
        let unverified = policy.check(base, &sums, signature).await?;

        let packages = Package::list(&String::from_utf8_lossy(&sums));
        Ok(Self { base: base.to_owned(), packages, unverified, ..Self::default() })
    }

    async fn of_file(path: &Path, policy: &Policy) -> Outcome<Self> {
        let base = path.parent().and_then(Path::to_str).filter(|it| !it.is_empty()).unwrap_or(".");
        let name = path.file_name().unwrap_or_default().to_string_lossy();

        if path.with_file_name("SHA256SUMS").exists() {
            let mut source = Self::of_directory(base, policy).await?;
            source.packages.retain(|package| package.name == name);
            if !source.packages.is_empty() {
                return Ok(source);
            }
        }

        let unverified = Some(policy.permit(&path.to_string_lossy(), Unverified::Unlisted)?);
        let packages = Vec::from_iter(Package::parse(&name, None));
        Ok(Self { base: base.to_owned(), packages, unverified, ..Self::default() })
    }

    /// Reads the packages that the steps install, and warns if they are unverified. The caller must
    /// then ask for the confirmation of its plan.
    pub(super) async fn load(&self, steps: &[&Step]) -> Outcome<PackageFiles> {
        let mut files = PackageFiles::new();
        for package in &self.packages {
            if steps.contains(&&Step::Install(package.clone())) {
                files.insert(package.name.clone(), self.fetch(package).await?);
            }
        }

        if !files.is_empty() {
            self.warn();
        }
        Ok(files)
    }

    /// Asks before the use of an unverified package that is not part of a plan.
    pub(super) fn confirm(&self, question: &str) -> Outcome {
        self.warn();
        if self.unverified.is_none() || self.is_confirmed { Ok(()) } else { output::confirm(question) }
    }

    fn warn(&self) {
        if let Some(reason) = &self.unverified {
            print_status!(
                "warning: the package is unverified: {reason}. Use it only if you trust its origin."
            );
        }
    }

    /// Reads and verifies one package.
    pub(super) async fn fetch(&self, package: &Package) -> Outcome<PackageFile> {
        let location = format!("{}/{}", self.base, package.name);
        print_status!("Reading {location}");
        let data = read(&location, PACKAGE_BYTES_MAX).await.map_err(unreadable)?;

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

fn unreadable(error: impl Display) -> CliError {
    CliError::Failed(format!("{error}; select the packages with --package"))
}

/// Downloads with curl, which applies the user's proxy settings and the system's CA certificates.
async fn read(location: &str, bytes_max: u64) -> Result<Vec<u8>, String> {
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
    data.map_err(|error| format!("failed to read {location}: {error}"))
}
