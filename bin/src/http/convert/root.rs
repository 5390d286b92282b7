//! The swarm's root certificate: what users ask of it, and how it is shown.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_core::model::{
    Cluster, Node, NodeId, NodeTrust, RootDigest, RootRotation, RotationStage, Timestamp,
};
use shoal_core::root_rotation::{ROTATE_LABEL, ROTATES, awaited};
use shoal_core::store::{RootChange, State};
use shoal_net::next_root::{GivenRoot, NextRootError, next_root};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::super::clock;
use super::super::error::HttpError;
use super::super::types::{CaConfig, TlsInfo};

const CERT: &str = "Spec.CAConfig.SigningCACert";
const KEY: &str = "Spec.CAConfig.SigningCAKey";
/// Nodes that a warning names.
const NAMED_MAX: usize = 5;

/// The root as the swarm and its nodes have it.
#[derive(Debug, Clone, Default)]
pub(in crate::http) struct RootView {
    /// The root that all nodes trust, and the one that signs.
    pub(in crate::http) tls: TlsInfo,
    /// Whether some node has no certificate of the root that signs.
    pub(in crate::http) is_rotating: bool,
    /// The `ForceRotate` that was given last.
    pub(in crate::http) forced: u64,
    state: State,
    /// What most nodes have.
    usual: Option<(NodeTrust, TlsInfo)>,
}

impl RootView {
    pub(in crate::http) fn of(state: &State) -> Self {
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
            is_rotating: rotation.next.is_some(),
            forced: rotation.forced,
            state: state.clone(),
            usual: Some((wanted, usual)),
        }
    }

    /// What a node has.
    pub(in crate::http) fn of_node(&self, node: NodeId) -> TlsInfo {
        let Some((usual, tls)) = &self.usual else { return self.tls.clone() };
        let trust = self.state.trust_of(node).filter(|trust| trust != usual);
        let parts = self.state.cluster().zip(self.state.root_rotation()).zip(trust);
        parts.map_or_else(|| tls.clone(), |((cluster, rotation), trust)| node_tls(cluster, rotation, &trust))
    }

    /// Whether the rotation waits for a node that cannot be asked.
    pub(in crate::http) fn waits_for(&self, node: &Node) -> bool {
        !node.status.is_connected() && awaited(&self.state).any(|awaited| awaited.id == node.id)
    }
}

/// Certificates of roots that are not remembered any more are left out.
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

fn pem(der: &[u8]) -> String {
    let mut text = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in STANDARD.encode(der).as_bytes().chunks(64) {
        text.push_str(&String::from_utf8_lossy(line));
        text.push('\n');
    }
    text + "-----END CERTIFICATE-----\n"
}

/// Refuse a root for a swarm that is only being made.
///
/// # Errors
/// 400 that names the field and the remedy.
pub(in crate::http) fn refuse_root(json: Option<&CaConfig>) -> Result<(), HttpError> {
    let given = |json: &CaConfig| {
        let key = json.signing_ca_key.as_ref().map_or("", |key| &key.0);
        !key.is_empty() || json.signing_ca_cert.as_ref().is_some_and(|cert| !cert.is_empty())
    };
    if json.is_some_and(given) {
        let remedy = "the swarm makes a root for its beginning: docker swarm ca --rotate --ca-cert … --ca-key … replaces it by yours";
        return Err(HttpError::field(CERT, remedy));
    }
    Ok(())
}

/// The other root that a user asks for, if one does.
///
/// # Errors
/// 400 that names the field and the remedy.
pub(in crate::http) fn root_change(
    json: Option<&CaConfig>,
    cluster: &Cluster,
    rotation: Option<&RootRotation>,
    now: Timestamp,
) -> Result<Option<RootChange>, HttpError> {
    let Some(json) = json else { return Ok(None) };
    let cert = json.signing_ca_cert.as_deref().unwrap_or_default();
    let key = json.signing_ca_key.as_ref().map_or("", |key| &key.0);
    let before = rotation.map_or(0, |rotation| rotation.forced);
    // Zero is what clients send that know nothing of it.
    let forced = json.force_rotate.filter(|forced| *forced != 0).unwrap_or(before);
    let given = match (cert.is_empty(), key.is_empty()) {
        (true, true) if forced == before => return Ok(None),
        (true, true) => None,
        (true, false) => {
            return Err(HttpError::field(CERT, "it is missing: a key without its certificate signs nothing"));
        }
        (false, true) => {
            let remedy = "it is missing: the swarm signs its certificates itself, and needs the authority's key (--ca-key)";
            return Err(HttpError::field(KEY, remedy));
        }
        (false, false) => Some(GivenRoot { cert, key }),
    };
    let change = next_root(&cluster.root_ca, cluster.id, given, now, forced);
    change.map(Some).map_err(|error| match error {
        NextRootError::Certificate(why) => HttpError::field(CERT, why),
        NextRootError::Key(why) => HttpError::field(KEY, why),
        NextRootError::Make(_) => HttpError::internal(error.to_string()),
    })
}

/// What users should know of the root, and do.
pub(in crate::http) fn root_warnings(state: &State) -> Vec<String> {
    let mut warnings = Vec::new();
    let away: Vec<&str> =
        awaited(state).filter(|node| !node.status.is_connected()).map(|node| node.name()).collect();
    if !away.is_empty() {
        let more = if away.len() > NAMED_MAX { " and others" } else { "" };
        let names = away[..away.len().min(NAMED_MAX)].join(", ");
        warnings.push(format!(
            "the rotation of the swarm's root waits for {names}{more}: start what is down, or remove it with node rm"
        ));
    }
    let runs = state.root_rotation().is_some_and(|rotation| rotation.stage() != RotationStage::Over);
    let label = state.cluster().and_then(|cluster| cluster.spec.labels.get(ROTATE_LABEL));
    if let Some(since) =
        state.root_key_exposed().filter(|_| !runs && label.is_none_or(|value| value != ROTATES))
    {
        let since = clock::text(since);
        warnings.push(format!(
            "a node that managed the swarm until {since} knows the key of its root: swarm ca --rotate makes that worthless"
        ));
    }
    warnings
}
