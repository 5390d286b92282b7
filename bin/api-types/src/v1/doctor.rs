//! Types for `GET /shoal/v1/doctor`.

use super::responses;

responses! {
    /// The results of `shoal doctor`.
    pub struct Diagnosis {
        /// The node that served the request, followed by the other nodes that it checked.
        pub nodes: Vec<NodeDiagnosis>,
    }

    /// The results for one node.
    pub struct NodeDiagnosis {
        /// The node's name.
        pub name: String,
        /// For each check, either its problems or one result without a problem.
        pub findings: Vec<Finding>,
    }

    /// One result of a check.
    pub struct Finding {
        /// The check's name, such as `disk`.
        pub check: String,
        /// `ok`, `skipped`, `notice`, `warning` or `error`.
        pub status: String,
        /// What was observed.
        pub message: String,
        /// What to do about a notice, a warning or an error. Otherwise empty.
        pub remedy: String,
    }
}
