//! The plan file format: the planned command, encrypted with a key derived from the cluster's CA
//! key.
//!
//! A plan can be stored anywhere. Only managers can read the credentials and secrets in it, and
//! tampering is detected.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use serde::{Deserialize, Serialize};
use shoal_model::{Cluster, ObjectId};
use shoal_state::store::{Command, State};
use shoal_wire::tagged;

use crate::http::error::HttpError;
use shoal_api_types::v1::Plan;

const FORMAT: &str = "shoal-plan/1";
const SALT_BYTES: usize = 32;
/// Upper bound on the size of a plan file without its encrypted content.
const OTHER_FIELDS_BYTES: usize = 1 << 10;

/// The encrypted contents of a plan.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Content {
    pub(crate) command: Command,
    /// Names of the objects that the plan depends on, for error messages if they have been removed.
    pub(crate) names: BTreeMap<ObjectId, String>,
}

fn cluster(state: &State) -> Result<&Cluster, HttpError> {
    state
        .cluster()
        .map(AsRef::as_ref)
        .ok_or_else(|| HttpError::unavailable("the cluster is not initialized yet"))
}

/// Derives the plan's key from `salt`. Each plan has a unique key, so a zero nonce is safe.
fn key(cluster: &Cluster, salt: &[u8]) -> Result<LessSafeKey, HttpError> {
    let to_error = |_| HttpError::internal("failed to derive the plan's encryption key");
    let secret = Salt::new(HKDF_SHA256, salt).extract(&cluster.root_ca.key_der.0);
    let info = [&b"shoal plan v1"[..]];
    let key = secret.expand(&info, &AES_256_GCM).map_err(to_error)?;
    Ok(LessSafeKey::new(UnboundKey::from(key)))
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

/// Returns the plan's plaintext fields as associated data, which protects them from tampering.
fn readable(plan: &Plan) -> Aad<Vec<u8>> {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    Aad::from(
        format!("{}\n{}\n{}", text(&plan.format), text(&plan.cluster), text(&plan.made_at)).into_bytes(),
    )
}

/// Encrypts `content` into a plan. `salt` must be random.
pub(crate) fn seal(
    state: &State,
    content: &Content,
    made_at: String,
    salt: [u8; SALT_BYTES],
) -> Result<Plan, HttpError> {
    let cluster = cluster(state)?;
    let mut plan = Plan {
        format: Some(FORMAT.to_owned()),
        cluster: Some(cluster.id.to_string()),
        made_at: Some(made_at),
        sealed: None,
    };
    let mut bytes = tagged::encode_oldest(content).map_err(|error| HttpError::internal(error.to_string()))?;
    let done = key(cluster, &salt)?.seal_in_place_append_tag(nonce(), readable(&plan), &mut bytes);
    done.map_err(|_| HttpError::internal("failed to encrypt the plan"))?;
    let sealed = STANDARD.encode([&salt[..], &bytes].concat());
    if sealed.len() + OTHER_FIELDS_BYTES > shoal_api_types::v1::PLAN_BYTES_MAX {
        return Err(HttpError::invalid("the plan is too large to be applied: split it into smaller plans"));
    }
    plan.sealed = Some(sealed);
    Ok(plan)
}

/// Verifies and decrypts a plan.
///
/// # Errors
/// 400 if the format is unknown, or the plan belongs to another cluster or was altered.
pub(crate) fn open(state: &State, plan: &Plan) -> Result<Content, HttpError> {
    let cluster = cluster(state)?;
    let format = plan.format.as_deref().unwrap_or_default();
    if format != FORMAT {
        return Err(HttpError::field("Format", format!("unknown plan format {format:?}: expected {FORMAT}")));
    }
    let made_for = plan.cluster.as_deref().unwrap_or_default();
    if made_for != cluster.id.to_string() {
        let problem =
            format!("the plan was created for cluster {made_for}, but this is cluster {}", cluster.id);
        return Err(HttpError::field("Cluster", problem));
    }
    let altered = || {
        let problem = "the plan was modified or predates the cluster's current CA: create a new plan";
        HttpError::field("Sealed", problem)
    };
    let sealed = STANDARD.decode(plan.sealed.as_deref().unwrap_or_default()).map_err(|_| altered())?;
    let (salt, sealed) = sealed.split_at_checked(SALT_BYTES).ok_or_else(altered)?;
    let mut sealed = sealed.to_vec();
    let bytes =
        key(cluster, salt)?.open_in_place(nonce(), readable(plan), &mut sealed).map_err(|_| altered())?;
    tagged::decode(bytes).map_err(|error| {
        HttpError::field(
            "Sealed",
            format!("the plan was created by a different version of Shoal: create a new plan ({error})"),
        )
    })
}
