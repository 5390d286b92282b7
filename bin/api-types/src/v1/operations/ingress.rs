//! The HTTP ingress and its certificates.

use super::{Failure, INVALID, NOT_A_MANAGER, failure};
use crate::Empty;
use crate::v1::operation::operations;
use crate::v1::{Certificate, CertificateRequest, HttpRoute, Ingress, IngressRequest, IngressResponse};

const NO_OBJECT: Failure = failure(404, "The object does not exist.");
const LIMIT: Failure = failure(409, "A limit prevents the change.");

operations! {
    const INGRESS;

    /// Show the HTTP ingress.
    InspectIngress: Get "/ingress" {
        access: View,
        response: Ingress,
        errors: [NOT_A_MANAGER],
    }

    /// Change the HTTP ingress.
    UpdateIngress: Post "/ingress" {
        access: Administer,
        request: IngressRequest,
        response: IngressResponse,
        errors: [INVALID, NO_OBJECT, NOT_A_MANAGER],
    }

    /// List the HTTP routes.
    ListRoutes: Get "/routes" {
        access: View,
        response: Vec<HttpRoute>,
        errors: [NOT_A_MANAGER],
    }

    /// List the certificates.
    ListCertificates: Get "/certificates" {
        access: View,
        response: Vec<Certificate>,
        errors: [NOT_A_MANAGER],
    }

    /// Add a certificate.
    AddCertificate: Post "/certificates" {
        access: Administer,
        request: CertificateRequest,
        response: Vec<Certificate>,
        errors: [INVALID, NO_OBJECT, LIMIT, NOT_A_MANAGER],
    }

    /// Renew a certificate now.
    RenewCertificate: Post "/certificates/{name}/renew" {
        access: Administer,
        path: {
            /// The certificate's name.
            name,
        },
        response: Empty,
        errors: [INVALID, NO_OBJECT, LIMIT, NOT_A_MANAGER],
    }

    /// Remove a certificate.
    RemoveCertificate: Delete "/certificates/{name}" {
        access: Administer,
        path: {
            /// The certificate's name.
            name,
        },
        response: Empty,
        errors: [INVALID, NO_OBJECT, LIMIT, NOT_A_MANAGER],
    }
}
