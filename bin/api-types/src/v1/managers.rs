//! Types for `POST /shoal/v1/managers`.

use crate::object;

object! {
    /// New manager addresses for the node that receives the request.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    ManagersRequest {
        /// 1 to 64 addresses, such as `10.0.1.11:2377`.
        remote_addrs: Vec<String>,
    }
}
