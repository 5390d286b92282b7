//! `/shoal/v1/volumes`

use super::object;

object! {
    /// `POST /shoal/v1/volumes/{name}/pin`
    PinRequest {
        /// ID or name.
        node: String,
        /// Changes the pin of this service only.
        service: String,
        /// Accepts a node that does not have the volume.
        allow_empty: bool,
    }
}
