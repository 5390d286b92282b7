//! Generates `docs/reference/openapi.json` and checks that it is up to date.

use serde_json::{Value, json};
use utoipa::ToSchema;
use utoipa::openapi::{Components, ComponentsBuilder};

use super::{
    AddPeerRequest, ApiToken, ApplyResponse, CancelMovesResponse, Certificate, CertificateRequest, Container,
    ContainerExplanation, CreateTokenRequest, CreateTokenResponse, Diagnosis, ErrorResponse, Explanation,
    History, HttpRoute, Ingress, IngressRequest, IngressResponse, ManagersRequest, MoveRequest, MoveResponse,
    Overview, PeerDatacenter, PeerExportsRequest, PeerTokenRequest, PeerTokenResponse, PinRequest,
    PinResponse, Plan, PlanRequest, PlanResponse, PublishedPorts, Schedule, ServiceAddresses, UnpinResponse,
    Volume, VolumeMove,
};
use crate::Peer;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/openapi.json");

const INVALID: (u16, &str) = (400, "The request is invalid.");
const NOT_A_MANAGER: (u16, &str) = (503, "The node is not a manager, or the cluster is unavailable.");
const NO_SERVICE: (u16, &str) = (404, "The service does not exist.");
const NO_VOLUME: (u16, &str) = (404, "The volume does not exist.");

/// Collects the schemas that the operations refer to.
#[derive(Default)]
struct Schemas(Vec<(String, utoipa::openapi::RefOr<utoipa::openapi::Schema>)>);

impl Schemas {
    /// Registers `T` and the types that it contains, and returns a reference to it.
    fn one<T: ToSchema>(&mut self) -> Value {
        self.0.push((T::name().into_owned(), T::schema()));
        T::schemas(&mut self.0);
        json!({"$ref": format!("#/components/schemas/{}", T::name())})
    }

    fn list<T: ToSchema>(&mut self) -> Value {
        json!({"type": "array", "items": self.one::<T>()})
    }

    fn into_components(self) -> Components {
        ComponentsBuilder::new().schemas_from_iter(self.0).build()
    }
}

struct Operation {
    method: &'static str,
    path: &'static str,
    id: &'static str,
    summary: &'static str,
    parameters: Vec<Value>,
    request: Option<Value>,
    response: Value,
    errors: &'static [(u16, &'static str)],
}

impl Operation {
    /// Returns an operation of a manager that has no parameters and no request body.
    fn new(
        method: &'static str,
        path: &'static str,
        id: &'static str,
        summary: &'static str,
        response: Value,
    ) -> Self {
        Self {
            method,
            path,
            id,
            summary,
            parameters: Vec::new(),
            request: None,
            response,
            errors: &[NOT_A_MANAGER],
        }
    }
}

impl Operation {
    fn to_json(&self, error: &Value) -> Value {
        let content = |schema: &Value| match schema["format"].as_str() {
            Some("binary") => json!({"application/octet-stream": {"schema": schema}}),
            _ => json!({"application/json": {"schema": schema}}),
        };
        let response = |text: &str, schema| json!({"description": text, "content": content(schema)});
        let mut operation = json!({
            "operationId": self.id,
            "summary": self.summary,
            "parameters": self.parameters,
            "responses": {
                "200": response("Success.", &self.response),
                "default": response("Any other error.", error),
            },
        });
        for (status, description) in self.errors {
            operation["responses"][status.to_string()] = response(description, error);
        }
        if let Some(schema) = &self.request {
            operation["requestBody"] = json!({"required": true, "content": content(schema)});
        }
        operation
    }
}

fn query(name: &str, kind: &str, description: &str) -> Value {
    json!({"name": name, "in": "query", "description": description, "schema": {"type": kind}})
}

fn required(mut parameter: Value) -> Value {
    parameter["required"] = true.into();
    parameter
}

fn operations(schemas: &mut Schemas) -> Vec<Operation> {
    let service_filter = query("service", "string", "Filter by service name or ID.");
    let volume = required(json!({
        "name": "name", "in": "path", "description": "The volume's name.", "schema": {"type": "string"},
    }));
    let mut points = query("points", "integer", "Maximum number of points per metric.");
    points["schema"] = json!({"type": "integer", "minimum": 1, "maximum": 1000, "default": 60});
    vec![
        Operation {
            method: "get",
            path: "/overview",
            id: "getOverview",
            summary: "Summarize the cluster's problems, nodes and services",
            parameters: Vec::new(),
            request: None,
            response: schemas.one::<Overview>(),
            errors: &[NOT_A_MANAGER],
        },
        Operation {
            method: "get",
            path: "/doctor",
            id: "diagnose",
            summary: "Check this node and, on a manager, all other nodes",
            parameters: vec![query("local", "boolean", "Check only this node.")],
            request: None,
            response: schemas.one::<Diagnosis>(),
            errors: &[],
        },
        Operation {
            method: "get",
            path: "/history",
            id: "getHistory",
            summary: "Get the metrics and changes of one object, or the changes of all objects",
            parameters: vec![
                query("service", "string", "Name or ID of a service."),
                query("node", "string", "Name or ID of a node."),
                query("task", "string", "Name or ID of a task."),
                query("since", "string", "Start, as a time or a duration before now. Defaults to `1h`."),
                query("until", "string", "End, in the same format as `since`. Defaults to now."),
                points,
            ],
            request: None,
            response: schemas.one::<History>(),
            errors: &[(400, "A parameter is invalid."), (404, "The object does not exist."), NOT_A_MANAGER],
        },
        Operation {
            method: "get",
            path: "/names",
            id: "listServiceAddresses",
            summary: "List the addresses and tasks of services that have a network or a published port",
            parameters: vec![service_filter.clone()],
            request: None,
            response: schemas.list::<ServiceAddresses>(),
            errors: &[NO_SERVICE, NOT_A_MANAGER],
        },
        Operation {
            method: "get",
            path: "/ports",
            id: "listPorts",
            summary: "Get statistics of the published ports on this node",
            parameters: vec![query("service", "string", "Filter by service name.")],
            request: None,
            response: schemas.one::<PublishedPorts>(),
            errors: &[],
        },
        Operation {
            method: "get",
            path: "/explain",
            id: "explainScheduling",
            summary: "Evaluate every node for a service's pending tasks, or for a cluster container",
            parameters: vec![
                query("service", "string", "Name or ID of a service."),
                query("container", "string", "Name or ID of a cluster container, instead of `service`."),
            ],
            request: None,
            response: json!({"oneOf": [schemas.one::<Explanation>(), schemas.one::<ContainerExplanation>()]}),
            errors: &[
                (400, "Both parameters are missing."),
                (404, "The object does not exist."),
                NOT_A_MANAGER,
            ],
        },
        Operation {
            method: "post",
            path: "/explain/container",
            id: "explainContainer",
            summary: "Evaluate every node for a container without creating it",
            parameters: vec![query("name", "string", "The container's name.")],
            request: Some(json!({"type": "object", "description": "The body of `POST /containers/create`."})),
            response: schemas.one::<ContainerExplanation>(),
            errors: &[
                (400, "The request is invalid."),
                (403, "The cluster does not allow the requested host access."),
                (404, "A network or container that the request refers to does not exist."),
                (409, "The name is in use."),
                NOT_A_MANAGER,
            ],
        },
        Operation {
            method: "get",
            path: "/containers",
            id: "listContainers",
            summary: "List the containers that were created through the cluster endpoint",
            parameters: vec![query("node", "string", "Filter by node name or ID.")],
            request: None,
            response: schemas.list::<Container>(),
            errors: &[(404, "The node does not exist."), NOT_A_MANAGER],
        },
        Operation {
            method: "get",
            path: "/engines",
            id: "listEngines",
            summary: "List the services and networks on every node's engine, including Docker Swarm's",
            parameters: Vec::new(),
            request: None,
            response: schemas.list::<super::Engine>(),
            errors: &[NOT_A_MANAGER],
        },
        Operation {
            method: "get",
            path: "/schedules",
            id: "listSchedules",
            summary: "List cron jobs and their runs",
            parameters: vec![service_filter],
            request: None,
            response: schemas.list::<Schedule>(),
            errors: &[NO_SERVICE, NOT_A_MANAGER],
        },
        Operation {
            method: "post",
            path: "/plan",
            id: "createPlan",
            summary: "Evaluate API requests without changing anything (dry run)",
            parameters: vec![
                query("forecast", "boolean", "Also predict the effect on tasks, and return a plan."),
                query("validate", "boolean", "Skip registry lookups. Ignored with `forecast`."),
            ],
            request: Some(schemas.one::<PlanRequest>()),
            response: schemas.one::<PlanResponse>(),
            errors: &[
                (400, "The request is invalid."),
                (404, "A node in `Lost` does not exist."),
                (409, "The saved plan is out of date."),
                NOT_A_MANAGER,
            ],
        },
        Operation {
            method: "post",
            path: "/apply",
            id: "applyPlan",
            summary: "Apply a saved plan atomically",
            parameters: Vec::new(),
            request: Some(schemas.one::<Plan>()),
            response: schemas.one::<ApplyResponse>(),
            errors: &[
                (400, "The plan is invalid, was modified or belongs to another cluster."),
                (409, "An object that the plan depends on has changed. Nothing was applied."),
                NOT_A_MANAGER,
            ],
        },
        Operation {
            method: "get",
            path: "/volumes",
            id: "listVolumes",
            summary: "List the named volumes of all nodes",
            parameters: Vec::new(),
            request: None,
            response: schemas.list::<Volume>(),
            errors: &[NOT_A_MANAGER],
        },
        Operation {
            method: "get",
            path: "/volumes/{name}",
            id: "inspectVolume",
            summary: "Inspect a volume",
            parameters: vec![volume.clone()],
            request: None,
            response: schemas.one::<Volume>(),
            errors: &[NO_VOLUME, NOT_A_MANAGER],
        },
        Operation {
            method: "post",
            path: "/volumes/{name}/pin",
            id: "pinVolume",
            summary: "Pin a volume to a node, without copying data",
            parameters: vec![volume.clone()],
            request: Some(schemas.one::<PinRequest>()),
            response: schemas.one::<PinResponse>(),
            errors: &[
                (400, "The request is invalid."),
                (404, "The volume or the node does not exist."),
                (409, "The volume cannot be pinned, for example because the node has no copy."),
                NOT_A_MANAGER,
            ],
        },
        Operation {
            method: "get",
            path: "/volume-moves",
            id: "listVolumeMoves",
            summary: "List the unfinished and recent volume moves, oldest first",
            parameters: Vec::new(),
            request: None,
            response: schemas.list::<VolumeMove>(),
            errors: &[NOT_A_MANAGER],
        },
        Operation {
            method: "post",
            path: "/volume-moves",
            id: "moveVolumes",
            summary: "Start moving volumes and their tasks to another node",
            parameters: Vec::new(),
            request: Some(schemas.one::<MoveRequest>()),
            response: schemas.one::<MoveResponse>(),
            errors: &[
                (400, "The request is invalid."),
                (404, "The volume, the service or a node does not exist."),
                (409, "A volume cannot be moved, for example because the target already has it."),
                NOT_A_MANAGER,
            ],
        },
        Operation {
            method: "post",
            path: "/volumes/{name}/cancel",
            id: "cancelVolumeMoves",
            summary: "Cancel the moves of a volume or a service",
            parameters: vec![volume.clone(), query("force", "boolean", "Discard the writes on the target.")],
            request: None,
            response: schemas.one::<CancelMovesResponse>(),
            errors: &[(409, "No move can be cancelled, or writes would be lost."), NOT_A_MANAGER],
        },
        Operation {
            method: "post",
            path: "/volumes/{name}/unpin",
            id: "unpinVolume",
            summary: "Remove a volume's pins, without deleting data",
            parameters: vec![volume],
            request: None,
            response: schemas.one::<UnpinResponse>(),
            errors: &[NO_VOLUME, (409, "A task uses the volume."), NOT_A_MANAGER],
        },
        Operation {
            method: "post",
            path: "/managers",
            id: "setManagers",
            summary: "Give this node the new addresses of managers that have moved",
            parameters: Vec::new(),
            request: Some(schemas.one::<ManagersRequest>()),
            response: schemas.list::<Peer>(),
            errors: &[(400, "The request is invalid.")],
        },
    ]
}

fn peer_operations(schemas: &mut Schemas) -> Vec<Operation> {
    const NO_PEER: (u16, &str) = (404, "The peer does not exist.");
    let name = required(json!({
        "name": "name", "in": "path", "description": "The peer's datacenter name.", "schema": {"type": "string"},
    }));
    let peer = schemas.one::<PeerDatacenter>();
    let operation = |method, path, id, summary, errors| Operation {
        method,
        path,
        id,
        summary,
        parameters: vec![name.clone()],
        request: None,
        response: peer.clone(),
        errors,
    };
    vec![
        Operation {
            parameters: Vec::new(),
            response: schemas.list::<PeerDatacenter>(),
            ..operation("get", "/peers", "listPeers", "List the peer datacenters", &[NOT_A_MANAGER][..])
        },
        operation(
            "get",
            "/peers/{name}",
            "inspectPeer",
            "Inspect a peer datacenter",
            &[NO_PEER, NOT_A_MANAGER],
        ),
        Operation {
            request: Some(schemas.one::<PeerTokenRequest>()),
            response: schemas.one::<PeerTokenResponse>(),
            ..operation(
                "post",
                "/peers/{name}/token",
                "createPeerToken",
                "Create a single-use token with which a datacenter becomes a peer",
                &[INVALID, (409, "The name is this cluster's, or there are too many tokens."), NOT_A_MANAGER],
            )
        },
        Operation {
            request: Some(schemas.one::<AddPeerRequest>()),
            ..operation(
                "post",
                "/peers/{name}",
                "addPeer",
                "Peer with the datacenter that created a token",
                &[INVALID, (409, "One of the clusters rejected the peering."), NOT_A_MANAGER],
            )
        },
        Operation {
            request: Some(schemas.one::<PeerExportsRequest>()),
            ..operation(
                "post",
                "/peers/{name}/exports",
                "setPeerExports",
                "Replace the services and keys that a peer may access",
                &[INVALID, NO_PEER, NOT_A_MANAGER],
            )
        },
        Operation {
            response: json!({"type": "object"}),
            ..operation(
                "delete",
                "/peers/{name}",
                "removePeer",
                "Remove a peer and its unused token",
                &[NO_PEER, NOT_A_MANAGER],
            )
        },
    ]
}

fn token_operations(schemas: &mut Schemas) -> Vec<Operation> {
    const MISSING: &[(u16, &str)] = &[(404, "The token does not exist."), NOT_A_MANAGER];
    let name = required(json!({
        "name": "name", "in": "path", "description": "The token's name.", "schema": {"type": "string"},
    }));
    let named = |method, id, summary, response| Operation {
        method,
        path: "/tokens/{name}",
        id,
        summary,
        parameters: vec![name.clone()],
        request: None,
        response,
        errors: MISSING,
    };
    vec![
        Operation {
            path: "/tokens",
            parameters: Vec::new(),
            errors: &[NOT_A_MANAGER],
            ..named("get", "listTokens", "List the tokens for the Consul API", schemas.list::<ApiToken>())
        },
        Operation {
            path: "/tokens",
            parameters: Vec::new(),
            request: Some(schemas.one::<CreateTokenRequest>()),
            errors: &[
                (400, "The request is invalid."),
                (409, "The name is taken, there are too many tokens, or a node is too old."),
                NOT_A_MANAGER,
            ],
            ..named("post", "createToken", "Create a token", schemas.one::<CreateTokenResponse>())
        },
        named("get", "inspectToken", "Inspect a token", schemas.one::<ApiToken>()),
        named("delete", "removeToken", "Revoke a token", json!({"type": "object"})),
    ]
}

fn access_operations(schemas: &mut Schemas) -> Vec<Operation> {
    use super::{
        AuditRecord, CreateUserRequest, CreateUserResponse, EnableRemoteRequest, RemoteAccess,
        RenewUserRequest, UpdateUserRequest, User,
    };
    const CHANGE_ERRORS: &[(u16, &str)] = &[
        INVALID,
        (404, "The user does not exist."),
        (409, "The user was changed at the same time."),
        NOT_A_MANAGER,
    ];
    let named = |method, id, summary, response| Operation {
        parameters: vec![required(json!({
            "name": "name", "in": "path", "description": "The user's name.", "schema": {"type": "string"},
        }))],
        errors: &[(404, "The user does not exist."), NOT_A_MANAGER],
        ..Operation::new(method, "/users/{name}", id, summary, response)
    };
    let remote = schemas.one::<RemoteAccess>();
    vec![
        Operation::new("get", "/remote", "inspectRemote", "Show the settings of the TLS API", remote.clone()),
        Operation {
            request: Some(schemas.one::<EnableRemoteRequest>()),
            errors: &[INVALID, (409, "A port is in use, or a manager is too old."), NOT_A_MANAGER],
            ..Operation::new(
                "post",
                "/remote",
                "enableRemote",
                "Enable or change the TLS API",
                remote.clone(),
            )
        },
        Operation::new("delete", "/remote", "disableRemote", "Disable the TLS API", remote),
        Operation::new("get", "/users", "listUsers", "List the users", schemas.list::<User>()),
        Operation {
            request: Some(schemas.one::<CreateUserRequest>()),
            errors: &[
                INVALID,
                (409, "The name is taken, the tenant has obstacles, or the TLS API is disabled."),
                NOT_A_MANAGER,
            ],
            ..Operation::new(
                "post",
                "/users",
                "createUser",
                "Create a user",
                schemas.one::<CreateUserResponse>(),
            )
        },
        named("get", "inspectUser", "Inspect a user", schemas.one::<User>()),
        named("delete", "removeUser", "Remove a user and close its connections", json!({"type": "object"})),
        Operation {
            path: "/users/{name}/update",
            request: Some(schemas.one::<UpdateUserRequest>()),
            errors: CHANGE_ERRORS,
            ..named("post", "updateUser", "Change a user", schemas.one::<User>())
        },
        Operation {
            path: "/users/{name}/renew",
            request: Some(schemas.one::<RenewUserRequest>()),
            errors: CHANGE_ERRORS,
            ..named("post", "renewUser", "Issue new credentials", schemas.one::<CreateUserResponse>())
        },
        Operation::new("get", "/whoami", "whoami", "Show the client's name and role", schemas.one::<User>()),
        Operation {
            parameters: vec![
                query("user", "string", "Filter by user. Only administrators can name another user."),
                query("kind", "string", "Filter by kind: change, exec, access, login or denial."),
                query("since", "string", "Omit older records. A Unix timestamp or an RFC 3339 time."),
                query("limit", "integer", "Number of the newest records to return. The default is 100."),
            ],
            errors: &[INVALID, NOT_A_MANAGER],
            ..Operation::new(
                "get",
                "/audit",
                "listAuditRecords",
                "List audit records, oldest first",
                schemas.list::<AuditRecord>(),
            )
        },
    ]
}

fn tenant_operations(schemas: &mut Schemas) -> Vec<Operation> {
    use super::{Tenant, TenantRequest, TenantResponse};
    const ERRORS: &[(u16, &str)] = &[
        (400, "The request is invalid."),
        (404, "The tenant does not exist."),
        (409, "The message lists the obstacles and their remedies."),
        NOT_A_MANAGER,
    ];
    let named = |method, id, summary, response| Operation {
        parameters: vec![required(json!({
            "name": "name", "in": "path", "description": "The tenant's name.", "schema": {"type": "string"},
        }))],
        errors: ERRORS,
        ..Operation::new(method, "/tenants/{name}", id, summary, response)
    };
    let (request, changed) = (schemas.one::<TenantRequest>(), schemas.one::<TenantResponse>());
    vec![
        Operation::new("get", "/tenants", "listTenants", "List the tenants", schemas.list::<Tenant>()),
        Operation {
            request: Some(request.clone()),
            errors: ERRORS,
            ..Operation::new("post", "/tenants", "createTenant", "Create a tenant", changed.clone())
        },
        named("get", "inspectTenant", "Inspect a tenant", schemas.one::<Tenant>()),
        named("delete", "removeTenant", "Remove a tenant without users", json!({"type": "object"})),
        Operation {
            path: "/tenants/{name}/update",
            request: Some(request),
            ..named("post", "updateTenant", "Change a tenant", changed)
        },
    ]
}

fn ingress_operations(schemas: &mut Schemas) -> Vec<Operation> {
    const ERRORS: &[(u16, &str)] =
        &[INVALID, (404, "The object does not exist."), (409, "A limit prevents the change."), NOT_A_MANAGER];
    let named = |method, path, id, summary, response| Operation {
        parameters: vec![json!({
            "name": "name",
            "in": "path",
            "required": true,
            "description": "The certificate's name.",
            "schema": {"type": "string"},
        })],
        errors: ERRORS,
        ..Operation::new(method, path, id, summary, response)
    };
    let (changed, certificates) = (schemas.one::<IngressResponse>(), schemas.list::<Certificate>());
    vec![
        Operation::new(
            "get",
            "/ingress",
            "inspectIngress",
            "Show the HTTP ingress",
            schemas.one::<Ingress>(),
        ),
        Operation {
            request: Some(schemas.one::<IngressRequest>()),
            errors: &[INVALID, NOT_A_MANAGER],
            ..Operation::new("post", "/ingress", "updateIngress", "Change the HTTP ingress", changed)
        },
        Operation::new("get", "/routes", "listRoutes", "List the HTTP routes", schemas.list::<HttpRoute>()),
        Operation::new(
            "get",
            "/certificates",
            "listCertificates",
            "List the certificates",
            certificates.clone(),
        ),
        Operation {
            request: Some(schemas.one::<CertificateRequest>()),
            errors: ERRORS,
            ..Operation::new("post", "/certificates", "addCertificate", "Add a certificate", certificates)
        },
        named(
            "post",
            "/certificates/{name}/renew",
            "renewCertificate",
            "Renew a certificate now",
            json!({"type": "object"}),
        ),
        named(
            "delete",
            "/certificates/{name}",
            "removeCertificate",
            "Remove a certificate",
            json!({"type": "object"}),
        ),
    ]
}

fn protection_operations(schemas: &mut Schemas) -> Vec<Operation> {
    use super::{
        BackupDestination, DestinationRequest, PromoteRequest, PromoteResponse, VolumeBackup, VolumeRestore,
        VolumeRestoreRequest,
    };
    const ERRORS: &[(u16, &str)] = &[
        (400, "The request is invalid, or the destination cannot be used."),
        (404, "The volume, the node or the backup does not exist."),
        (409, "The volume or the cluster lacks a requirement, such as a replica or a destination."),
        NOT_A_MANAGER,
    ];
    let parameter = |name: &str, place: &str, description: &str| json!({"name": name, "in": place, "description": description, "schema": {"type": "string"}});
    let operation = |method, path, id, summary, response| Operation {
        errors: ERRORS,
        ..Operation::new(method, path, id, summary, response)
    };
    let of_volume = |path, id, summary, request, response| Operation {
        parameters: vec![required(parameter("name", "path", "The volume's name."))],
        request,
        ..operation("post", path, id, summary, response)
    };
    let (status, request) = (schemas.one::<BackupDestination>(), Some(schemas.one::<DestinationRequest>()));
    let destination = |method, path, id, summary| operation(method, path, id, summary, status.clone());
    vec![
        destination("get", "/backup-destination", "getBackupDestination", "Get the destination of backups"),
        Operation {
            request: request.clone(),
            ..destination(
                "post",
                "/backup-destination",
                "setBackupDestination",
                "Check and set the destination",
            )
        },
        destination("delete", "/backup-destination", "removeBackupDestination", "Stop using the destination"),
        destination(
            "post",
            "/backup-destination/upload",
            "uploadBackup",
            "Request an upload of a new cluster backup",
        ),
        destination(
            "post",
            "/backup-destination/verify",
            "verifyBackups",
            "Request a verification of all data",
        ),
        Operation {
            parameters: vec![required(parameter(super::BACKUP_KEY_HEADER, "header", "The backup key."))],
            request,
            ..operation(
                "post",
                "/restore/download",
                "downloadOffsiteBackup",
                "Download the newest cluster backup from a destination, on any node",
                json!({"type": "string", "format": "binary"}),
            )
        },
        Operation {
            parameters: vec![parameter("volume", "query", "Lists only the backups of this volume.")],
            ..operation(
                "get",
                "/volume-backups",
                "listVolumeBackups",
                "List the backups of volumes",
                schemas.list::<VolumeBackup>(),
            )
        },
        of_volume(
            "/volumes/{name}/backup",
            "backUpVolume",
            "Request a backup of a volume",
            None,
            json!({"type": "object"}),
        ),
        of_volume(
            "/volumes/{name}/promote",
            "promoteReplica",
            "Start a volume's services on a replica",
            Some(schemas.one::<PromoteRequest>()),
            schemas.one::<PromoteResponse>(),
        ),
        of_volume(
            "/volumes/{name}/restore",
            "restoreVolume",
            "Restore a backup of a volume, with one line of JSON each second",
            Some(schemas.one::<VolumeRestoreRequest>()),
            schemas.one::<VolumeRestore>(),
        ),
    ]
}

fn monitoring_operations(schemas: &mut Schemas) -> Vec<Operation> {
    use super::{LogRecord, NotificationTarget, NotificationTargetRequest};
    const ERRORS: &[(u16, &str)] = &[
        (400, "The request is invalid, or the test message was not delivered."),
        (404, "The target does not exist."),
        (409, "The target already exists."),
        NOT_A_MANAGER,
    ];
    let target = schemas.one::<NotificationTarget>();
    let name = required(json!({"name": "name", "in": "path", "schema": {"type": "string"}}));
    let named = |method, path, id, summary| Operation {
        parameters: vec![name.clone()],
        errors: ERRORS,
        ..Operation::new(method, path, id, summary, target.clone())
    };
    let (targets, record) = (schemas.list::<NotificationTarget>(), schemas.one::<LogRecord>());
    vec![
        Operation::new("get", "/notifications", "listNotificationTargets", "List the targets", targets),
        Operation {
            parameters: Vec::new(),
            request: Some(schemas.one::<NotificationTargetRequest>()),
            ..named("post", "/notifications", "addNotificationTarget", "Test and add a target")
        },
        named("delete", "/notifications/{name}", "removeNotificationTarget", "Remove a target"),
        named("post", "/notifications/{name}/test", "testNotificationTarget", "Send a test message"),
        Operation {
            parameters: vec![
                query("service", "string", "Names of services, separated by commas."),
                query("stack", "string", "The name of a stack."),
                query("task", "string", "The name of a slot such as `web.1`, or a prefix of a task's ID."),
                query("stream", "string", "Names of streams, separated by commas."),
                query("since", "string", "A time, or a duration before now."),
                query("until", "string", "A time, or a duration before now."),
                query("text", "string", "Text that a line contains, ignoring the case of ASCII letters."),
                query("regex", "string", "A regular expression that matches a part of a line."),
                query("reverse", "boolean", "Returns the newest line first."),
                query("limit", "integer", "The maximum number of lines."),
            ],
            errors: &[INVALID, NOT_A_MANAGER],
            ..Operation::new("get", "/logs", "searchLogs", "Search the retained logs, as JSON Lines", record)
        },
    ]
}

fn backup_operations(schemas: &mut Schemas) -> Vec<Operation> {
    use super::{
        Backup, BackupContents, BackupKey, BackupKeyRequest, BackupList, RestoreStatus, ResumeRequest,
    };
    const INVALID: (u16, &str) = (400, "The backup is damaged, or the key is wrong.");
    let file = json!({"type": "string", "format": "binary"});
    let text = |name: &str, place: &str, description: &str| {
        required(json!({"name": name, "in": place, "description": description, "schema": {"type": "string"}}))
    };
    let key = text(super::BACKUP_KEY_HEADER, "header", "The backup key.");
    let (contents, status) = (schemas.one::<BackupContents>(), schemas.one::<RestoreStatus>());
    vec![
        Operation::new(
            "get",
            "/backups",
            "listBackups",
            "List this manager's backups",
            schemas.one::<BackupList>(),
        ),
        Operation {
            errors: &[(409, "The cluster has no backup key."), NOT_A_MANAGER],
            ..Operation::new("post", "/backups", "createBackup", "Take a backup", schemas.one::<Backup>())
        },
        Operation {
            parameters: vec![text("name", "path", "The backup's name.")],
            errors: &[(404, "The backup does not exist."), NOT_A_MANAGER],
            ..Operation::new("get", "/backups/{name}", "downloadBackup", "Download a backup", file.clone())
        },
        Operation {
            request: Some(schemas.one::<BackupKeyRequest>()),
            ..Operation::new(
                "post",
                "/backup-key",
                "getBackupKey",
                "Get, create or rotate the backup key",
                schemas.one::<BackupKey>(),
            )
        },
        Operation {
            parameters: vec![key.clone()],
            request: Some(file.clone()),
            errors: &[INVALID],
            ..Operation::new("post", "/restore/verify", "verifyBackup", "Verify a backup", contents.clone())
        },
        Operation {
            parameters: vec![
                key,
                query("advertise", "string", "The address of a node that is in no cluster."),
            ],
            request: Some(file),
            errors: &[INVALID, (409, "The cluster has a leader, or this node cannot become its manager.")],
            ..Operation::new("post", "/restore", "restoreBackup", "Restore a cluster on this node", contents)
        },
        Operation::new(
            "get",
            "/restore",
            "getRestoreStatus",
            "Get the progress of the last restore",
            status.clone(),
        ),
        Operation {
            errors: &[
                (409, "No restored cluster is waiting for this node."),
                (503, "The node is in no cluster."),
            ],
            ..Operation::new(
                "post",
                "/restore/follow",
                "followRestore",
                "Follow a restored cluster",
                json!({ "type": "object" }),
            )
        },
        Operation {
            request: Some(schemas.one::<ResumeRequest>()),
            errors: &[(409, "An object is not held."), NOT_A_MANAGER],
            ..Operation::new(
                "post",
                "/restore/resume",
                "resumeAfterRestore",
                "Release held services and nodes",
                status,
            )
        },
    ]
}

fn document() -> Value {
    let mut schemas = Schemas::default();
    let error = schemas.one::<ErrorResponse>();
    let mut paths = json!({});
    let groups = [
        operations,
        peer_operations,
        token_operations,
        access_operations,
        tenant_operations,
        ingress_operations,
        backup_operations,
        protection_operations,
        monitoring_operations,
    ];
    for operation in groups.into_iter().flat_map(|group| group(&mut schemas)) {
        paths[format!("/shoal/v1{}", operation.path)][operation.method] = operation.to_json(&error);
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Shoal API",
            "version": "1",
            "description": "The endpoints that Shoal adds to the Docker API. Times use RFC 3339.",
            "license": {"name": env!("CARGO_PKG_LICENSE"), "identifier": env!("CARGO_PKG_LICENSE")},
        },
        "paths": paths,
        "components": schemas.into_components(),
    })
}

#[test]
fn openapi_file_is_up_to_date() {
    let mut document = document();
    // Makes the output independent of serde_json's `preserve_order` feature.
    document.sort_all_objects();
    let generated = format!("{document:#}\n");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(FILE, &generated).unwrap();
    }
    assert!(
        std::fs::read_to_string(FILE).unwrap() == generated,
        "docs/reference/openapi.json is out of date: run `UPDATE_DOCS=1 cargo test --workspace openapi_file`"
    );
}

#[test]
fn every_schema_reference_resolves() {
    let document = document();
    for rest in document.to_string().split("\"$ref\":\"#").skip(1) {
        let pointer = rest.split('"').next().unwrap();
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
}
