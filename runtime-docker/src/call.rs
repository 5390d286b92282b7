//! Bounds each call to the engine in time, and tells whose fault a failure is.

use std::time::Duration;

use bollard::errors::Error;
use shoal_core::model::TaskId;
use shoal_core::task::ControllerError;

/// Looking at a container.
pub(crate) const LOOK_TIME_MAX: Duration = Duration::from_secs(10);
/// Making, starting or removing one, which a busy engine takes long for.
pub(crate) const CHANGE_TIME_MAX: Duration = Duration::from_secs(120);

/// Longer messages of the engine are cut.
const MESSAGE_CHARS_MAX: usize = 1024;

/// Parts of the engine's 5xx errors while it starts, stops or has lost containerd. Every other 500 to a
/// create or a start (a port that is taken, a program that is not there) is about the container.
const PASSING: [&str; 11] = [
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

/// A call within its time. It is on the heap while it lasts: else whoever makes one now and then would keep its kilobytes in between.
pub(crate) fn within<T>(
    time: Duration,
    call: impl Future<Output = Result<T, Error>>,
) -> impl Future<Output = Result<T, Failure>> {
    let call = Box::pin(call);
    async move {
        match tokio::time::timeout(time, call).await {
            Ok(result) => result.map_err(Failure::Engine),
            Err(_) => Err(Failure::TimeOut(time)),
        }
    }
}

/// Why a call failed.
#[derive(Debug)]
pub(crate) enum Failure {
    Engine(Error),
    TimeOut(Duration),
}

impl Failure {
    /// The HTTP status, if the engine answered.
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
            Self::Engine(error) => with_causes(error),
            Self::TimeOut(time) => format!("no answer within {} s", time.as_secs()),
        };
        message.chars().take(MESSAGE_CHARS_MAX).collect()
    }

    /// The error for a call that makes or starts a container.
    pub(crate) fn of_change(self, task: TaskId) -> ControllerError {
        let message = self.message();
        match self.status() {
            Some(404) => ControllerError::NotFound(task),
            Some(status) if status < 500 => ControllerError::Task(message),
            Some(500) if !passing(&message) => ControllerError::Task(message),
            _ => ControllerError::Unavailable(message),
        }
    }

    /// The error for a call that looks at, stops or removes a container: never the task's fault, but for a request that is wrong.
    pub(crate) fn of_look(self, task: TaskId) -> ControllerError {
        match self.status() {
            Some(404) => ControllerError::NotFound(task),
            Some(400) => ControllerError::Task(self.message()),
            _ => ControllerError::Unavailable(self.message()),
        }
    }

    /// The error for a call about no task in particular.
    pub(crate) fn unavailable(self) -> ControllerError {
        ControllerError::Unavailable(self.message())
    }
}

fn passing(message: &str) -> bool {
    let message = message.to_lowercase();
    PASSING.iter().any(|sign| message.contains(sign))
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

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(status_code: u16, message: &str) -> Failure {
        Failure::Engine(Error::DockerResponseServerError { status_code, message: message.into() })
    }

    #[test]
    fn an_engine_that_answers_blames_the_task_and_one_that_restarts_does_not() {
        let task = TaskId::from_u128(1);
        let blamed = [(400, "bad mount"), (409, "conflict"), (500, "port is already allocated")];
        for (status, message) in blamed {
            assert_eq!(answer(status, message).of_change(task), ControllerError::Task(message.into()));
        }
        let forgiven =
            [(500, "rpc error: code = Unavailable desc = transport is closing"), (503, "x"), (502, "y")];
        for (status, message) in forgiven {
            assert_eq!(answer(status, message).of_change(task), ControllerError::Unavailable(message.into()));
        }
        assert_eq!(answer(404, "none").of_look(task), ControllerError::NotFound(task));
        assert_eq!(answer(500, "any").of_look(task), ControllerError::Unavailable("any".into()));
    }

    #[tokio::test(start_paused = true)]
    async fn an_engine_that_hangs_is_unavailable_after_its_time() {
        let hang = std::future::pending::<Result<(), Error>>();
        let failure = within(LOOK_TIME_MAX, hang).await.unwrap_err();
        assert_eq!(failure.unavailable(), ControllerError::Unavailable("no answer within 10 s".into()));
    }
}
