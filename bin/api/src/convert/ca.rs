//! Converts root CA rotation requests, and the CA state shown to clients.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_model::labels::ROTATE_CA;
use shoal_model::{Cluster, Node, NodeId, NodeTrust, RootDigest, RootRotation, RotationStage, Timestamp};
use shoal_net::pki::next_root::{NextRootError, SuppliedRoot, next_root};
use shoal_net::pki::web::pem;
use shoal_state::root_rotation::awaited;
use shoal_state::store::{RootChange, State};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::clock;
use crate::http::error::HttpError;
use shoal_api_types::{CaConfig, TlsInfo};

const CERT: &str = "Spec.CAConfig.SigningCACert";
const KEY: &str = "Spec.CAConfig.SigningCAKey";
/// Maximum number of nodes named in a warning.
const NAMED_MAX: usize = 5;

/// The root CA state of the cluster and its nodes.
#[derive(Debug, Clone, Default)]
pub(crate) struct RootView {
    /// The cluster's trust root and the CA that currently issues certificates.
    pub(crate) tls: TlsInfo,
    /// Whether some node may still accept certificates of a previous root.
    pub(crate) is_rotating: bool,
    /// Last `ForceRotate` value that a client sent. A different value triggers a CA rotation.
    pub(crate) forced: u64,
    state: State,
    /// The combination of trusted roots and issuer that most nodes have, with its precomputed TLS
    /// info.
    usual: Option<(NodeTrust, TlsInfo)>,
}

impl RootView {
    pub(crate) fn of(state: &State) -> Self {
        let Some(cluster) = state.cluster() else { return Self::default() };
        let present = &cluster.root_ca.cert_der;
        let Some(rotation) = state.root_rotation() else {
            return Self { tls: tls_info([&present[..]], present), ..Self::default() };
        };
        let signs = rotation.next.as_ref().map_or(present, |next| &next.ca.cert_der);
        let wanted = rotation.wanted();
        let usual = node_tls(cluster, rotation, &wanted);
        Self {
            tls: tls_info([&present[..]], signs),
            is_rotating: rotation.stage() != RotationStage::Finished,
            forced: rotation.forced,
            state: state.clone(),
            usual: Some((wanted, usual)),
        }
    }

    /// Returns a node's trusted roots and certificate issuer.
    pub(crate) fn of_node(&self, node: NodeId) -> TlsInfo {
        let Some((usual, tls)) = &self.usual else { return self.tls.clone() };
        let trust = self.state.trust_of(node).filter(|trust| trust != usual);
        let parts = self.state.cluster().zip(self.state.root_rotation()).zip(trust);
        parts.map_or_else(|| tls.clone(), |((cluster, rotation), trust)| node_tls(cluster, rotation, &trust))
    }

    /// Returns whether `node` is disconnected and the rotation is waiting for it.
    pub(crate) fn waits_for(&self, node: &Node) -> bool {
        !node.status.is_connected() && awaited(&self.state).any(|awaited| awaited.id == node.id)
    }
}

/// Builds a node's TLS info. Roots whose certificates are no longer stored are omitted.
fn node_tls(cluster: &Cluster, rotation: &RootRotation, trust: &NodeTrust) -> TlsInfo {
    let certificate = |digest: &RootDigest| {
        let next = rotation.next.as_ref().filter(|next| next.digest == *digest);
        let former = || rotation.former.iter().find(|former| former.digest == *digest);
        match next {
            _ if rotation.present == *digest => Some(&cluster.root_ca.cert_der[..]),
            Some(next) => Some(&next.ca.cert_der[..]),
            None => former().map(|former| &former.cert_der[..]),
        }
    };
    let issuer = certificate(&trust.issuer).unwrap_or_default();
    tls_info(trust.roots.iter().filter_map(certificate), issuer)
}

fn tls_info<'a>(roots: impl IntoIterator<Item = &'a [u8]>, issuer: &[u8]) -> TlsInfo {
    let trust_root = Some(roots.into_iter().map(pem).collect());
    match X509Certificate::from_der(issuer) {
        Ok((_, issuer)) => TlsInfo {
            trust_root,
            cert_issuer_subject: Some(STANDARD.encode(issuer.tbs_certificate.subject.as_raw())),
            cert_issuer_public_key: Some(STANDARD.encode(issuer.tbs_certificate.subject_pki.raw)),
        },
        Err(_) => TlsInfo { trust_root, ..TlsInfo::default() },
    }
}

/// Rejects a user-supplied CA in a request to initialize a cluster.
///
/// # Errors
/// Returns 400 with the invalid field and a remedy.
pub(crate) fn reject_custom_ca(json: Option<&CaConfig>) -> Result<(), HttpError> {
    let given = |json: &CaConfig| {
        let key = json.signing_ca_key.as_ref().map_or("", |key| &key.0);
        !key.is_empty() || json.signing_ca_cert.as_ref().is_some_and(|cert| !cert.is_empty())
    };
    if json.is_some_and(given) {
        let remedy = "a new swarm generates its own root CA: replace it afterwards with `docker swarm ca \
             --rotate --ca-cert … --ca-key …`";
        return Err(HttpError::field(CERT, remedy));
    }
    Ok(())
}

/// Returns the CA rotation that an update requests, if any.
///
/// # Errors
/// Returns 400 with the invalid field and a remedy.
pub(crate) fn root_change(
    json: Option<&CaConfig>,
    cluster: &Cluster,
    rotation: Option<&RootRotation>,
    now: Timestamp,
) -> Result<Option<RootChange>, HttpError> {
    let Some(json) = json else { return Ok(None) };
    let cert = json.signing_ca_cert.as_deref().unwrap_or_default();
    let key = json.signing_ca_key.as_ref().map_or("", |key| &key.0);
    let before = rotation.map_or(0, |rotation| rotation.forced);
    // Clients that are unaware of `ForceRotate` send zero.
    let forced = json.force_rotate.filter(|forced| *forced != 0).unwrap_or(before);
    let given = match (cert.is_empty(), key.is_empty()) {
        (true, true) if forced == before => return Ok(None),
        (true, true) => None,
        (true, false) => {
            return Err(HttpError::field(
                CERT,
                "missing value: a CA key requires its certificate (--ca-cert)",
            ));
        }
        (false, true) => {
            let remedy =
                "missing value: the swarm signs its own certificates and requires the CA key (--ca-key)";
            return Err(HttpError::field(KEY, remedy));
        }
        (false, false) => Some(SuppliedRoot { cert, key }),
    };
    let change = next_root(&cluster.root_ca, cluster.id, given, now, forced);
    change.map(Some).map_err(|error| match error {
        NextRootError::Certificate(why) => HttpError::field(CERT, why),
        NextRootError::Key(why) => HttpError::field(KEY, why),
        NextRootError::Make(_) => HttpError::internal(error.to_string()),
    })
}

/// Returns warnings about the root CA and the backup key that protects it, each with a remedy.
pub(crate) fn root_warnings(state: &State) -> Vec<String> {
    let mut warnings = Vec::new();
    let away: Vec<&str> =
        awaited(state).filter(|node| !node.status.is_connected()).map(|node| node.name()).collect();
    if !away.is_empty() {
        let more = if away.len() > NAMED_MAX { " and others" } else { "" };
        let names = away[..away.len().min(NAMED_MAX)].join(", ");
        warnings.push(format!(
            "CA rotation is waiting for {names}{more}: start the nodes that are down, or remove \
             them with `node rm`"
        ));
    }
    let runs = state.root_rotation().is_some_and(|rotation| rotation.stage() != RotationStage::Finished);
    let is_automatic =
        state.cluster().is_some_and(|cluster| ROTATE_CA.stored_or_default(&cluster.spec.labels));
    if let Some(since) = state.root_key_exposed().filter(|_| !runs && !is_automatic) {
        let since = clock::text(since);
        warnings.push(format!(
            "each manager that was demoted or removed since {since} knows the root CA key: run \
             `shoal cluster ca --rotate` to replace the key"
        ));
    }
    if let Some(since) = state.backup_key_exposed() {
        let since = clock::text(since);
        warnings.push(format!(
            "each manager that was demoted or removed since {since} knows the backup key, which opens \
             all later backups: run `shoal cluster backup key --rotate`, and store the new key"
        ));
    }
    warnings
}
