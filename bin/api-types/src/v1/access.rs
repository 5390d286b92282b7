//! Types for `/shoal/v1/remote`, `/shoal/v1/users`, `/shoal/v1/tenants`, `/shoal/v1/whoami` and
//! `/shoal/v1/audit`.

use super::responses;
use crate::object;

/// The response header that warns a user whose credentials expire within 14 days.
pub const EXPIRY_HEADER: &str = "shoal-credentials-warning";

responses! {
    /// The settings of the TLS API that managers serve.
    pub struct RemoteAccess {
        /// Whether managers serve the API.
        pub enabled: bool,
        /// The TCP port of the node endpoint and the dashboard. 0 if it was never enabled.
        pub port: u16,
        /// The TCP port of the cluster endpoint, if it is served.
        pub cluster_port: Option<u16>,
        /// Additional host names and addresses in the managers' certificates.
        pub names: Vec<String>,
        /// The certificate with which clients verify managers, in PEM format.
        #[serde(rename = "CACertificate")]
        pub ca_certificate: String,
        /// The advertised address of each manager with the port, as `HOST:PORT`.
        pub endpoints: Vec<String>,
    }

    /// A user or CI job, without its credentials.
    pub struct User {
        /// The user's name.
        pub name: String,
        /// `viewer`, `deployer` or `administrator`.
        pub role: String,
        /// The first of `Tenants`.
        pub tenant: Option<String>,
        /// The tenants of a deployer, in alphabetical order.
        pub tenants: Vec<String>,
        /// The user's grants in the Consul API, including those of the role.
        pub grants: Vec<String>,
        /// When the credentials were issued. Null for a local user or an external certificate.
        pub created_at: Option<String>,
        /// When the credentials expire. Null for a local user or an external certificate.
        pub expires_at: Option<String>,
        /// Whether the credentials have expired.
        pub expired: bool,
    }

    /// A user with its new credentials, which cannot be shown again.
    pub struct CreateUserResponse {
        /// The user.
        pub user: User,
        /// The token for the dashboard, the Consul API and `Authorization: Bearer`.
        pub token: String,
        /// The client certificate, in PEM format.
        pub certificate: String,
        /// The certificate's private key, in PEM format.
        pub key: String,
        /// The addresses and the CA certificate of the API.
        pub remote: RemoteAccess,
        /// The only tenant of a new deployer, or the one that has adopted its stacks.
        pub tenant: Option<Tenant>,
        /// Consequences of creating or changing the tenant.
        pub warnings: Vec<String>,
        /// When the credentials that a renewal has replaced expire. Null for a new user.
        pub previous_expires_at: Option<String>,
    }

    /// The owner of some stacks.
    pub struct Tenant {
        /// The tenant's name.
        pub name: String,
        /// Its stacks. Each reserves the names that start with `STACK_`.
        pub stacks: Vec<String>,
        /// The names of its deployers.
        pub users: Vec<String>,
        /// The shared things that it may use, as `KIND:VALUE`.
        pub grants: Vec<String>,
        /// Its limits and usage.
        pub quotas: Vec<Quota>,
    }

    /// A limit of a tenant. Amounts are counts, bytes or, for `cpu`, billionths of a core.
    pub struct Quota {
        /// The quantity, such as `tasks` or `memory`.
        pub name: String,
        /// The maximum amount.
        pub limit: u64,
        /// The amount in use.
        pub usage: u64,
        /// The usage and the limit with their units, such as `1GiB/8GiB`.
        pub summary: String,
    }

    /// The result of creating or changing a tenant.
    pub struct TenantResponse {
        /// The existing stacks that it gains.
        pub adopted_stacks: Vec<String>,
        /// The tenant after the change.
        pub tenant: Tenant,
        /// Consequences of the change.
        pub warnings: Vec<String>,
    }

    /// A record in the audit log.
    pub struct AuditRecord {
        /// When the action took place.
        pub time: String,
        /// A user, a local account or the name in an external certificate.
        pub user: String,
        /// The manager that received the request.
        pub node: String,
        /// `change`, `exec`, `access`, `login` or `denial`.
        pub kind: String,
        /// The affected object, such as `service web`. Empty if there is none.
        pub object: String,
        /// What the user did, or why it was denied.
        pub description: String,
    }
}

object! {
    /// Enables the TLS API or changes its settings. Omitted fields keep their values.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    EnableRemoteRequest {
        /// The TCP port of the node endpoint and the dashboard. Initially 2376.
        port: u16,
        /// The TCP port of the cluster endpoint. 0 turns it off, which is the initial setting.
        cluster_port: u16,
        /// Additional host names and addresses for the managers' certificates. At most 32.
        names: Vec<String>,
        /// Replaces the CA. Clients then need the new CA certificate, but keep their credentials.
        #[serde(rename = "RotateCA")]
        rotate_ca: bool,
    }
}

object! {
    /// The settings of a new user.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    CreateUserRequest {
        /// A name that no other user or token has.
        name: String,
        /// `viewer`, `deployer` or `administrator`.
        role: String,
        /// The tenant of a deployer. By default, that of `Stacks`, or a new one that is named after
        /// the first stack.
        tenant: String,
        /// Tenants in addition to `Tenant`.
        tenants: Vec<String>,
        /// Stacks whose tenants the user joins. `Tenant` adopts those that have none.
        stacks: Vec<String>,
        /// Grants to add to the tenant, as `KIND:VALUE`.
        tenant_grants: Vec<String>,
        /// Shared networks to grant to the tenant.
        networks: Vec<String>,
        /// Additional grants in the Consul API, of the form `KIND:PATTERN:ACCESS`.
        grants: Vec<String>,
        /// The lifetime of the credentials, such as `12h`. By default, `90d`.
        expires_in: String,
    }
}

object! {
    /// Changes to a user. Its credentials stay the same.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    UpdateUserRequest {
        /// `viewer`, `deployer` or `administrator`. By default, the current role.
        role: String,
        /// The tenant of a deployer. Without it and `Tenants`, the current ones stay.
        tenant: String,
        /// Tenants in addition to `Tenant`.
        tenants: Vec<String>,
        /// Grants in the Consul API to add.
        grants_add: Vec<String>,
        /// Grants to remove. Those of the role cannot be removed.
        grants_remove: Vec<String>,
    }
}

object! {
    /// The settings of a user's new credentials.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    RenewUserRequest {
        /// The lifetime of the new credentials, such as `12h`. By default, `90d`.
        expires_in: String,
        /// How long the earlier credentials still work at most. By default, `7d`. `0` revokes them.
        overlap: String,
    }
}

object! {
    /// The settings of a new tenant, or changes to an existing one.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    TenantRequest {
        /// The name of a new tenant.
        name: String,
        /// Stacks to adopt. They need not exist yet. A tenant has from 1 to 64.
        stacks_add: Vec<String>,
        /// Stacks to return to the administrators.
        stacks_remove: Vec<String>,
        /// Grants to add, as `KIND:VALUE`. A tenant has at most 1,024.
        grants_add: Vec<String>,
        /// Grants to remove.
        grants_remove: Vec<String>,
        /// Limits to set, as `NAME=LIMIT`, such as `memory=16g`.
        quotas: Vec<String>,
        /// Only checks the request, and returns its result.
        dry_run: bool,
    }
}
