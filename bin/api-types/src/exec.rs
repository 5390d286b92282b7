//! Exec requests and responses. The node forwards them to the container engine, so only the fields
//! that the CLI uses are declared.

use super::object;

object! {
    /// Body of `POST /containers/{id}/exec`.
    ExecCreate {
        attach_stdin: bool,
        attach_stdout: bool,
        attach_stderr: bool,
        tty: bool,
        cmd: Vec<String>,
        env: Vec<String>,
        user: String,
        working_dir: String,
        privileged: bool,
    }
}

object! {
    /// Response to `POST /containers/{id}/exec`.
    ExecCreated {
        id: String,
    }
}

object! {
    /// Body of `POST /exec/{id}/start`.
    ExecStart {
        detach: bool,
        tty: bool,
    }
}

object! {
    /// Response to `GET /exec/{id}/json`.
    ExecInspect {
        exit_code: i64,
    }
}
