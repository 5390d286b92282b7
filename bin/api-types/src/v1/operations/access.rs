//! Remote access, users, tenants, tokens and the audit log.

use super::{Failure, INVALID, NOT_A_MANAGER, failure};
use crate::Empty;
use crate::v1::operation::operations;
use crate::v1::{
    ApiToken, AuditRecord, CreateTokenRequest, CreateTokenResponse, CreateUserRequest, CreateUserResponse,
    EnablePreviewsRequest, EnableRemoteRequest, Integer, RemoteAccess, RenewUserRequest, StackPreviews,
    Tenant, TenantRequest, TenantResponse, UpdateUserRequest, User,
};

const NO_USER: Failure = failure(404, "The user does not exist.");
const NO_TENANT: Failure = failure(404, "The tenant does not exist.");
const NO_TOKEN: Failure = failure(404, "The token does not exist.");
const USER_CHANGED: Failure = failure(409, "The user was changed at the same time, or belongs to a source.");
const OBSTACLES: Failure = failure(409, "The message lists the obstacles and their remedies.");

operations! {
    const ACCESS;

    /// Show the settings of the TLS API.
    InspectRemote: Get "/remote" {
        access: View,
        response: RemoteAccess,
        errors: [NOT_A_MANAGER],
    }

    /// Enable or change the TLS API.
    EnableRemote: Post "/remote" {
        access: Administer,
        request: EnableRemoteRequest,
        response: RemoteAccess,
        errors: [INVALID, failure(409, "A port is in use, or a manager is too old."), NOT_A_MANAGER],
    }

    /// Disable the TLS API.
    DisableRemote: Delete "/remote" {
        access: Administer,
        response: RemoteAccess,
        errors: [NOT_A_MANAGER],
    }

    /// List the users.
    ListUsers: Get "/users" {
        access: Administer,
        response: Vec<User>,
        errors: [NOT_A_MANAGER],
    }

    /// Create a user.
    CreateUser: Post "/users" {
        access: Administer,
        request: CreateUserRequest,
        response: CreateUserResponse,
        errors: [
            INVALID,
            failure(409, "The name is taken, the tenant has obstacles, or the TLS API is disabled."),
            NOT_A_MANAGER,
        ],
    }

    /// Inspect a user.
    InspectUser: Get "/users/{name}" {
        access: Administer,
        path: {
            /// The user's name.
            name,
        },
        response: User,
        errors: [NO_USER, NOT_A_MANAGER],
    }

    /// Remove a user and close its connections.
    RemoveUser: Delete "/users/{name}" {
        access: Administer,
        path: {
            /// The user's name.
            name,
        },
        response: Empty,
        errors: [NO_USER, failure(409, "The user belongs to a Git source."), NOT_A_MANAGER],
    }

    /// Change a user.
    UpdateUser: Post "/users/{name}/update" {
        access: Administer,
        path: {
            /// The user's name.
            name,
        },
        request: UpdateUserRequest,
        response: User,
        errors: [INVALID, NO_USER, USER_CHANGED, NOT_A_MANAGER],
    }

    /// Issue new credentials.
    RenewUser: Post "/users/{name}/renew" {
        access: Administer,
        path: {
            /// The user's name.
            name,
        },
        request: RenewUserRequest,
        response: CreateUserResponse,
        errors: [INVALID, NO_USER, USER_CHANGED, NOT_A_MANAGER],
    }

    /// Show the client's name and role.
    Whoami: Get "/whoami" {
        access: View,
        response: User,
        errors: [NOT_A_MANAGER],
    }

    /// List audit records, oldest first.
    ListAuditRecords: Get "/audit" {
        access: View,
        query: {
            /// Filter by user. Only administrators can name another user.
            user: Option<String>,
            /// Filter by kind: change, exec, access, login or denial.
            kind: Option<String>,
            /// Omit older records. A Unix timestamp or an RFC 3339 time.
            since: Option<String>,
            /// Number of the newest records to return. The default is 100.
            limit: Option<Integer>,
        },
        response: Vec<AuditRecord>,
        errors: [INVALID, NOT_A_MANAGER],
    }

    /// List the stacks that have previews enabled, with their previews.
    ListPreviews: Get "/previews" {
        access: View,
        response: Vec<StackPreviews>,
        errors: [NOT_A_MANAGER],
    }

    /// Create or change the tenant of a stack's previews.
    EnablePreviews: Post "/stacks/{name}/previews" {
        access: Administer,
        path: {
            /// The stack's name.
            name,
        },
        request: EnablePreviewsRequest,
        response: TenantResponse,
        errors: [INVALID, OBSTACLES, NOT_A_MANAGER],
    }

    /// List the tenants.
    ListTenants: Get "/tenants" {
        access: View,
        response: Vec<Tenant>,
        errors: [NOT_A_MANAGER],
    }

    /// Create a tenant.
    CreateTenant: Post "/tenants" {
        access: Administer,
        request: TenantRequest,
        response: TenantResponse,
        errors: [INVALID, NO_TENANT, OBSTACLES, NOT_A_MANAGER],
    }

    /// Inspect a tenant.
    InspectTenant: Get "/tenants/{name}" {
        access: View,
        path: {
            /// The tenant's name.
            name,
        },
        response: Tenant,
        errors: [INVALID, NO_TENANT, OBSTACLES, NOT_A_MANAGER],
    }

    /// Remove a tenant without users.
    RemoveTenant: Delete "/tenants/{name}" {
        access: Administer,
        path: {
            /// The tenant's name.
            name,
        },
        response: Empty,
        errors: [INVALID, NO_TENANT, OBSTACLES, NOT_A_MANAGER],
    }

    /// Change a tenant.
    UpdateTenant: Post "/tenants/{name}/update" {
        access: Administer,
        path: {
            /// The tenant's name.
            name,
        },
        request: TenantRequest,
        response: TenantResponse,
        errors: [INVALID, NO_TENANT, OBSTACLES, NOT_A_MANAGER],
    }

    /// List the tokens for the Consul API.
    ListTokens: Get "/tokens" {
        access: Administer,
        response: Vec<ApiToken>,
        errors: [NOT_A_MANAGER],
    }

    /// Create a token.
    CreateToken: Post "/tokens" {
        access: Administer,
        request: CreateTokenRequest,
        response: CreateTokenResponse,
        errors: [
            INVALID,
            failure(409, "The name is taken, there are too many tokens, or a node is too old."),
            NOT_A_MANAGER,
        ],
    }

    /// Inspect a token.
    InspectToken: Get "/tokens/{name}" {
        access: Administer,
        path: {
            /// The token's name.
            name,
        },
        response: ApiToken,
        errors: [NO_TOKEN, NOT_A_MANAGER],
    }

    /// Revoke a token.
    RemoveToken: Delete "/tokens/{name}" {
        access: Administer,
        path: {
            /// The token's name.
            name,
        },
        response: Empty,
        errors: [NO_TOKEN, NOT_A_MANAGER],
    }
}
