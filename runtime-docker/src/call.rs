//! Timeouts for engine calls, and classification of failures as the task's fault
//! (`ControllerError::Task`) or as a temporary engine problem (`ControllerError::Unavailable`).

use std::time::Duration;

use bollard::errors::Error;
use shoal_agent::task::ControllerError;
use shoal_model::TaskId;

/// Timeout for inspect and list calls.
pub(crate) const INSPECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for create, start and remove calls, which are slow on a busy engine.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Length at which engine error messages are truncated.
const MESSAGE_CHARS_MAX: usize = 1024;

/// Substrings of the transient errors that the engine returns while it starts, stops or has lost
/// containerd. Any other 500 from a create or start, such as a port conflict or a missing binary,
/// is the task's fault.
const TRANSIENT_ERRORS: [&str; 11] = [
    "shutting down",
    "context canceled",
    "context deadline exceeded",
    "connection refused",
    "connection reset",
    "transport is closing",
    "code = unavailable",
    "containerd.sock",
    "grpc: the client connection is closing",
    "eof",
    "daemon is not running",
];

/// Runs an engine call with a timeout. The call's future is several kilobytes large, so it is boxed
/// to keep the caller's future small.
pub(crate) fn within<T>(
    time: Duration,
    call: impl Future<Output = Result<T, Error>>,
) -> impl Future<Output = Result<T, Failure>> {
    let call = Box::pin(call);
    async move {
        match tokio::time::timeout(time, call).await {
            Ok(result) => result.map_err(Failure::Engine),
            Err(_) => Err(Failure::Timeout(time)),
        }
    }
}

/// Failure of an engine call.
#[derive(Debug)]
pub(crate) enum Failure {
    Engine(Error),
    Timeout(Duration),
}

impl Failure {
    /// Returns the HTTP status if the engine responded.
    pub(crate) fn status(&self) -> Option<u16> {
        match self {
            Self::Engine(Error::DockerResponseServerError { status_code, .. }) => Some(*status_code),
            _ => None,
        }
    }

    pub(crate) fn message(&self) -> String {
        let message = match self {
            Self::Engine(Error::DockerResponseServerError { message, .. }) => message.trim().to_string(),
            Self::Engine(Error::DockerStreamError { error }) => error.trim().to_string(),
            // The outer errors name only the HTTP library.
            Self::Engine(Error::HyperLegacyError { err }) => {
                let first: &dyn std::error::Error = err;
                let cause = std::iter::successors(Some(first), |&error| error.source()).last();
                format!("failed to reach the engine: {}", cause.unwrap_or(first))
            }
            Self::Engine(error) => with_causes(error),
            Self::Timeout(time) => format!("no response within {} s", time.as_secs()),
        };
        without_driver_options(&message).chars().take(MESSAGE_CHARS_MAX).collect()
    }

    /// Classifies the failure of a create or start call.
    pub(crate) fn into_change_error(self, task: TaskId) -> ControllerError {
        let message = self.message();
        match self.status() {
            Some(404) => ControllerError::NotFound(task),
            Some(status) if status < 500 => ControllerError::Task(message),
            Some(500) if !is_transient(&message) => ControllerError::Task(message),
            _ => ControllerError::Unavailable(message),
        }
    }

    /// Classifies the failure of an inspect, stop or remove call. Only a 400 counts as a task
    /// error.
    pub(crate) fn into_inspect_error(self, task: TaskId) -> ControllerError {
        match self.status() {
            Some(404) => ControllerError::NotFound(task),
            Some(400) => ControllerError::Task(self.message()),
            _ => ControllerError::Unavailable(self.message()),
        }
    }

    /// Converts the failure of a call that is not tied to a task.
    pub(crate) fn unavailable(self) -> ControllerError {
        ControllerError::Unavailable(self.message())
    }
}

fn is_transient(message: &str) -> bool {
    let message = message.to_lowercase();
    TRANSIENT_ERRORS.iter().any(|sign| message.contains(sign))
}

fn with_causes(error: &dyn std::error::Error) -> String {
    let mut message = error.to_string();
    let mut cause = error.source();
    for _ in 0..4 {
        let Some(inner) = cause else { break };
        let inner_message = inner.to_string();
        if !message.contains(&inner_message) {
            message.push_str(": ");
            message.push_str(&inner_message);
        }
        cause = inner.source();
    }
    message
}

/// Keeps only the last cause of a volume or log driver's failure. The others quote its options,
/// which can contain credentials, and every user can read a task's error.
fn without_driver_options(message: &str) -> String {
    const FAILURES: [&str; 4] = [
        "error resolving passed in network volume address",
        "failed to initialize logging driver",
        "failed to mount local volume",
        // The options in a mount error of a volume plugin.
        ", data",
    ];
    let shortened = FAILURES.iter().find_map(|failure| {
        let (start, rest) = message.split_once(failure).filter(|(_, rest)| rest.starts_with(':'))?;
        Some(format!("{start}{failure}: {}", rest.rsplit_once(": ").unwrap_or_default().1))
    });
    shortened.unwrap_or_else(|| message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_driver_error_omits_the_options() {
        let message = "failed to initialize logging driver: dial unix /run/secret: connect: no such file";
        assert_eq!(response(500, message).message(), "failed to initialize logging driver: no such file");
    }

    #[test]
    fn mount_error_omits_the_volume_options() {
        assert_eq!(response(500, "mount a:b, data: pass=c: busy").message(), "mount a:b, data: busy");
        for mount in ["mount //nas/x:/v, data: user=u,pass=a: b", "mount //nas/x:/v"] {
            let message = format!("failed to mount local volume: {mount}: permission denied");
            assert_eq!(response(500, &message).message(), "failed to mount local volume: permission denied");
        }
    }

    fn response(status_code: u16, message: &str) -> Failure {
        Failure::Engine(Error::DockerResponseServerError { status_code, message: message.into() })
    }

    #[test]
    fn failures_are_classified_as_task_or_engine_errors() {
        let task = TaskId::from_u128(1);
        let task_errors = [(400, "bad mount"), (409, "conflict"), (500, "port is already allocated")];
        for (status, message) in task_errors {
            assert_eq!(
                response(status, message).into_change_error(task),
                ControllerError::Task(message.into())
            );
        }
        let engine_errors =
            [(500, "rpc error: code = Unavailable desc = transport is closing"), (503, "x"), (502, "y")];
        for (status, message) in engine_errors {
            assert_eq!(
                response(status, message).into_change_error(task),
                ControllerError::Unavailable(message.into())
            );
        }
        assert_eq!(response(404, "none").into_inspect_error(task), ControllerError::NotFound(task));
        assert_eq!(response(500, "any").into_inspect_error(task), ControllerError::Unavailable("any".into()));
    }

    #[tokio::test(start_paused = true)]
    async fn hung_engine_call_times_out_as_unavailable() {
        let hang = std::future::pending::<Result<(), Error>>();
        let failure = within(INSPECT_TIMEOUT, hang).await.unwrap_err();
        assert_eq!(failure.unavailable(), ControllerError::Unavailable("no response within 10 s".into()));
    }
}
