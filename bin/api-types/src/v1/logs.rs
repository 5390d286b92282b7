//! Types for `/shoal/v1/logs`.

use super::responses;

responses! {
    /// A line of a task's log, or the report of a node whose lines are missing. The response has one
    /// record per line, in the order of time.
    pub struct LogRecord {
        /// The time on the task's host, with nine decimals.
        pub time: String,
        /// The node's name.
        pub node: String,
        pub service: String,
        /// The name of the task's slot, such as `web.1`.
        pub task: String,
        #[serde(rename = "TaskID")]
        pub task_id: String,
        /// `stdout`, `stderr`, `health` for a failed health check, or `notice` for a gap in the log.
        pub stream: String,
        /// The line without its terminator. It can contain control characters.
        pub text: String,
        /// If this is not empty, the results are incomplete, and only `Node` can be set too.
        pub error: String,
    }
}
