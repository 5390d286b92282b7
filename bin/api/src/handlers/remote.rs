//! `/shoal/v1/remote`: the settings of the TLS API.

use shoal_actors::api::ApiError;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{DisableRemote, EnableRemote, InspectRemote};
use shoal_model::{ObjectId, PortConfig};
use shoal_net::pki::web::{self, pem};
use shoal_state::auth::RemoteApi;
use shoal_state::store::{Expect, State, Write};

use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::http::tls::{CA_NAME, is_host};

/// The port that Docker uses for TLS.
const DEFAULT_PORT: u16 = 2376;
const NAMES_MAX: usize = 32;

pub(crate) async fn inspect(context: &Context, _: InspectRemote) -> Handled<v1::RemoteAccess> {
    let snapshot = context.read().await?;
    Ok(snapshot.mark(Reply::json(&remote_json(&snapshot.state))))
}

pub(crate) async fn enable(
    context: &Context,
    EnableRemote { request }: EnableRemote,
) -> Handled<v1::RemoteAccess> {
    let state = context.read().await?.state;
    let (old, rotates) = (state.remote_api(), request.rotate_ca == Some(true));
    let settings = RemoteApi {
        is_enabled: true,
        port: request.port.or_else(|| old.map(|it| it.port)).unwrap_or(DEFAULT_PORT),
        cluster_port: request.cluster_port.or_else(|| old?.cluster_port).filter(|port| *port != 0),
        names: request.names.or_else(|| old.map(|it| it.names.clone())).unwrap_or_default(),
        ca: match old.filter(|_| !rotates) {
            Some(old) => old.ca.clone(),
            None => web::create_ca(CA_NAME, state.cluster().ok_or(ApiError::NotInCluster)?.id)
                .map_err(|error| HttpError::internal(error.to_string()))?,
        },
    };
    validate(&settings)?;
    for (field, port) in [("Port", Some(settings.port)), ("ClusterPort", settings.cluster_port)] {
        port.map_or(Ok(()), |port| check_free(context, &state, field, port))?;
    }
    let ca = if rotates && old.is_some() { " with a new CA" } else { "" };
    let description = format!("enabled remote access on port {}{ca}", settings.port);
    store(context, &state, settings, description).await
}

pub(crate) async fn disable(context: &Context, _: DisableRemote) -> Handled<v1::RemoteAccess> {
    let snapshot = context.read().await?;
    let Some(old) = snapshot.state.remote_api() else {
        return Ok(snapshot.mark(Reply::json(&remote_json(&snapshot.state))));
    };
    let settings = RemoteApi { is_enabled: false, ..RemoteApi::clone(old) };
    store(context, &snapshot.state, settings, "disabled remote access".to_owned()).await
}

async fn store(
    context: &Context,
    state: &State,
    settings: RemoteApi,
    description: String,
) -> Handled<v1::RemoteAccess> {
    let version = state.cluster().ok_or(ApiError::NotInCluster)?.meta.spec_version;
    let (unchanged, write) =
        (Expect::SpecVersion(ObjectId::Cluster, version), Write::RemoteApi(Box::new(settings)));
    context.propose_described_if(vec![unchanged], vec![write], ObjectId::Cluster, description).await?;
    Ok(Reply::json(&remote_json(&context.api.state()?)))
}

fn validate(settings: &RemoteApi) -> Result<(), HttpError> {
    if settings.port == 0 {
        return Err(HttpError::field("Port", "invalid port 0: expected 1 to 65535"));
    }
    if settings.cluster_port == Some(settings.port) {
        let problem = format!("invalid port {}: expected another port than that of the API", settings.port);
        return Err(HttpError::field("ClusterPort", problem));
    }
    if settings.names.len() > NAMES_MAX {
        return Err(HttpError::field("Names", format!("too many names: the maximum is {NAMES_MAX}")));
    }
    match settings.names.iter().find(|name| !is_host(name)) {
        Some(name) => Err(HttpError::field(
            "Names",
            format!("invalid name {name:?}: expected a host name or an IP address"),
        )),
        None => Ok(()),
    }
}

/// Rejects a new port that a service publishes, or that is in use on this manager.
fn check_free(context: &Context, state: &State, field: &str, port: u16) -> Result<(), HttpError> {
    let current = state.remote_api();
    if current.is_some_and(|it| it.port == port || it.cluster_port == Some(port)) {
        return Ok(());
    }
    let is_same = |it: &PortConfig| it.published_port == port && it.protocol == Default::default();
    let cause = match state.services().find(|service| service.spec.endpoint.ports.iter().any(is_same)) {
        Some(service) => Some(format!("service {} publishes it", service.spec.name)),
        None => context
            .server
            .remote_ip
            .and_then(|ip| Some(std::net::TcpListener::bind((ip, port)).err()?.to_string())),
    };
    let error = |cause| {
        HttpError::conflict(format!("{field}: failed to use port {port}: {cause}; choose another port"))
    };
    cause.map(error).map_or(Ok(()), Err)
}

pub(super) fn remote_json(state: &State) -> v1::RemoteAccess {
    let Some(settings) = state.remote_api() else { return v1::RemoteAccess::default() };
    v1::RemoteAccess {
        enabled: settings.is_enabled,
        port: settings.port,
        cluster_port: settings.cluster_port,
        names: settings.names.clone(),
        ca_certificate: pem(&settings.ca.cert_der),
        endpoints: state.api_endpoints().iter().map(ToString::to_string).collect(),
    }
}
