//! Credentials for `tcp://` hosts: the trusted CA, the client certificate and the token.

use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;

use hyper::header::HeaderValue;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use crate::error::{CliError, Outcome};

/// Maximum size of a PEM file, a context's metadata or an exported context.
pub(super) const FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns the algorithms for all TLS connections.
#[expect(deprecated, reason = "ring lacks post-quantum key exchange, but deny.toml allows no other provider")]
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Certificates or a private key in PEM format.
#[derive(Clone)]
pub(crate) struct Pem {
    /// Where the data came from, for error messages.
    pub(crate) origin: String,
    pub(crate) data: Vec<u8>,
}

impl Pem {
    pub(crate) fn read(path: &Path) -> Outcome<Self> {
        let origin = path.display().to_string();
        let data = read_limited(path).map_err(|error| unusable(&origin, error))?;
        Ok(Self { origin, data })
    }

    /// Returns at least one certificate.
    pub(crate) fn certificates(&self) -> Outcome<Vec<CertificateDer<'static>>> {
        match CertificateDer::pem_slice_iter(&self.data).collect::<Result<Vec<_>, _>>() {
            Ok(found) if !found.is_empty() => Ok(found),
            // The parser's message may quote the file, which could be a private key.
            _ => Err(unusable(&self.origin, "expected a certificate in PEM format")),
        }
    }
}

#[derive(Clone, Default)]
pub(crate) struct TlsFiles {
    /// CA certificate for verifying the server.
    pub(crate) ca: Option<Pem>,
    pub(crate) cert: Option<Pem>,
    pub(crate) key: Option<Pem>,
}

impl TlsFiles {
    /// The file names that Docker uses in contexts and in `DOCKER_CERT_PATH`.
    pub(super) const NAMES: [&str; 3] = ["ca.pem", "cert.pem", "key.pem"];

    /// Calls `get` with each of [`Self::NAMES`].
    pub(super) fn collect(get: impl FnMut(&str) -> Outcome<Option<Pem>>) -> Outcome<Self> {
        let [ca, cert, key] = Self::NAMES.map(get);
        Ok(Self { ca: ca?, cert: cert?, key: key? })
    }

    /// Reads the files that exist in `dir`.
    pub(super) fn in_directory(dir: &Path) -> Outcome<Self> {
        Self::collect(|name| {
            Some(dir.join(name)).filter(|path| path.exists()).map(|path| Pem::read(&path)).transpose()
        })
    }

    /// Writes the files to `dir`, where only this user can read them.
    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        for (name, pem) in Self::NAMES.into_iter().zip([&self.ca, &self.cert, &self.key]) {
            if let Some(pem) = pem {
                crate::platform::create_private(&dir.join(name))?.write_all(&pem.data)?;
            }
        }
        Ok(())
    }

    pub(crate) fn load(&self) -> Outcome<Arc<ClientConfig>> {
        let ca = self.ca.as_ref().ok_or_else(|| {
            CliError::Usage(
                "a tcp:// host requires a CA certificate: use --context, or specify a file with --tls-ca"
                    .into(),
            )
        })?;
        let mut roots = RootCertStore::empty();
        for root in ca.certificates()? {
            roots.add(root).map_err(|error| unusable(&ca.origin, error))?;
        }
        let builder = ClientConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .map_err(CliError::failed)?
            .with_root_certificates(roots);
        let config = match (&self.cert, &self.key) {
            (None, None) => builder.with_no_client_auth(),
            (Some(cert), Some(key)) => {
                let key = PrivateKeyDer::from_pem_slice(&key.data)
                    .map_err(|_| unusable(&key.origin, "expected a private key in PEM format"))?;
                builder
                    .with_client_auth_cert(cert.certificates()?, key)
                    .map_err(|error| unusable(&cert.origin, error))?
            }
            _ => {
                return Err(CliError::Usage("a client certificate requires --tls-cert and --tls-key".into()));
            }
        };
        Ok(Arc::new(config))
    }
}

/// How a client verifies a `tcp://` host and authenticates to it.
#[derive(Clone)]
pub(crate) struct Credentials {
    pub(super) config: Arc<ClientConfig>,
    /// The `Authorization` header.
    pub(super) authorization: Option<HeaderValue>,
}

impl Credentials {
    pub(crate) fn new(files: &TlsFiles, token: Option<&str>) -> Outcome<Self> {
        let authorization = token.map(|token| HeaderValue::try_from(format!("Bearer {}", token.trim())));
        let authorization = authorization.transpose().map_err(|_| {
            CliError::Usage("invalid SHOAL_TOKEN: expected the token that `shoal user create` printed".into())
        })?;
        Ok(Self { config: files.load()?, authorization })
    }
}

pub(super) fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut data = Vec::new();
    if std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut data)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other("the file is larger than 1 MiB"));
    }
    Ok(data)
}

fn unusable(origin: &str, why: impl std::fmt::Display) -> CliError {
    CliError::Failed(format!("failed to load {origin}: {why}"))
}
