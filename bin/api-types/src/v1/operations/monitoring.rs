//! Notification targets, retained logs and live traffic.

use super::{Failure, INVALID, NOT_A_MANAGER, failure};
use crate::v1::operation::operations;
use crate::v1::{
    Connections, Integer, Lines, LogRecord, NotificationTarget, NotificationTargetRequest, RequestPaths,
};

const UNDELIVERED: Failure = failure(400, "The request is invalid, or the test message was not delivered.");
const NO_TARGET: Failure = failure(404, "The target does not exist.");
const NO_STACK: Failure = failure(404, "The stack has no services.");
const TARGET_EXISTS: Failure = failure(409, "The target already exists.");

operations! {
    const MONITORING;

    /// List the targets.
    ListNotificationTargets: Get "/notifications" {
        access: Administer,
        response: Vec<NotificationTarget>,
        errors: [NOT_A_MANAGER],
    }

    /// Test and add a target.
    AddNotificationTarget: Post "/notifications" {
        access: Administer,
        request: NotificationTargetRequest,
        response: NotificationTarget,
        errors: [UNDELIVERED, NO_TARGET, TARGET_EXISTS, NOT_A_MANAGER],
    }

    /// Remove a target.
    RemoveNotificationTarget: Delete "/notifications/{name}" {
        access: Administer,
        path: {
            /// The target's name.
            name,
        },
        response: NotificationTarget,
        errors: [UNDELIVERED, NO_TARGET, TARGET_EXISTS, NOT_A_MANAGER],
    }

    /// Send a test message.
    TestNotificationTarget: Post "/notifications/{name}/test" {
        access: Administer,
        path: {
            /// The target's name.
            name,
        },
        response: NotificationTarget,
        errors: [UNDELIVERED, NO_TARGET, TARGET_EXISTS, NOT_A_MANAGER],
    }

    /// List the connections of services. Refused ones are only seen while this is called every 10 seconds.
    ListConnections: Get "/connections" {
        access: View,
        query: {
            /// Lists only the connections from and to the services of this stack.
            stack: Option<String>,
        },
        response: Connections,
        errors: [NO_STACK, NOT_A_MANAGER],
    }

    /// List the slowest and most failing paths of a stack's routes.
    ListRequestPaths: Get "/stacks/{name}/paths" {
        access: View,
        path: {
            /// The stack's name.
            name,
        },
        response: RequestPaths,
        errors: [NO_STACK, NOT_A_MANAGER],
    }

    /// Search the retained logs, as JSON Lines.
    SearchLogs: Get "/logs" {
        access: View,
        query: {
            /// Names of services, separated by commas.
            service: Option<String>,
            /// The name of a stack.
            stack: Option<String>,
            /// The name of a slot such as `web.1`, or a prefix of a task's ID.
            task: Option<String>,
            /// Names of streams, separated by commas.
            stream: Option<String>,
            /// A time, or a duration before now.
            since: Option<String>,
            /// A time, or a duration before now.
            until: Option<String>,
            /// Text that a line contains, ignoring the case of ASCII letters.
            text: Option<String>,
            /// A regular expression that matches a part of a line.
            regex: Option<String>,
            /// Returns the newest line first.
            reverse: bool,
            /// The maximum number of lines.
            limit: Option<Integer>,
        },
        response: Lines<LogRecord>,
        errors: [INVALID, NOT_A_MANAGER],
    }
}
