//! Binds sockets whose address may be in use.

use parking_lot::Mutex;
use std::io;
use std::time::Duration;

/// Retries `bind` until it succeeds, with exponential backoff between the (initial, maximum) delays
/// in `apart`.
///
/// `describe` formats each failure, given the delay until the next attempt. `error` holds the
/// latest such message and is cleared on success.
pub(crate) async fn bind_with_retry<T>(
    apart: (Duration, Duration),
    error: &Mutex<String>,
    bind: impl Fn() -> io::Result<T>,
    describe: impl Fn(&io::Error, Duration) -> String,
) -> T {
    let set_error = |text: String| *error.lock() = text;
    let mut delay = apart.0;
    loop {
        match bind() {
            Ok(bound) => {
                set_error(String::new());
                return bound;
            }
            Err(cause) => set_error(describe(&cause, delay)),
        }
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(apart.1);
    }
}
