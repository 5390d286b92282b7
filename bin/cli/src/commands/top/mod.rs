//! `shoal top`: a live view of the cluster in the terminal.

mod nodes;
pub(crate) mod overview;
mod tasks;
#[cfg(test)]
mod tests;
mod text;
mod view;

use std::io::{IsTerminal as _, stdin, stdout};
use std::mem::ManuallyDrop;
use std::ops::ControlFlow;
use std::time::Duration;

use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event};
use ratatui::crossterm::{cursor, execute};
use shoal_api_types::v1::Overview;
use shoal_api_types::v1::operations::GetOverview;
use tokio::sync::mpsc;
use tokio::time::sleep;

use self::view::View;
use crate::args::TopArgs;
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::output::{print, terminal_size};
use crate::platform::{self, Signal, Signals};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Output width if stdout is not a terminal.
const COLUMNS_DEFAULT: usize = 100;

pub(crate) async fn run(client: &Client, args: TopArgs) -> Outcome {
    // Fetch first, so that errors are reported before switching to the alternate screen.
    let overview = client.call(GetOverview {}).await?;
    if args.once || !stdout().is_terminal() || !stdin().is_terminal() {
        let columns = terminal_size(stdout()).map_or(COLUMNS_DEFAULT, |size| size.0.into());
        print(&overview::plain_text(&overview, columns));
        return Ok(());
    }
    watch(client, overview).await
}

/// Refreshes the view until the user quits or a signal arrives.
async fn watch(client: &Client, overview: Overview) -> Outcome {
    let mut signals = Signals::new().map_err(CliError::failed)?;
    let mut hangups = platform::hangups().map_err(CliError::failed)?;
    let fetch = async || {
        sleep(REFRESH_INTERVAL).await;
        client.call(GetOverview {}).await
    };
    let failed = |error| CliError::Failed(format!("failed to use the terminal: {error}"));
    let mut screen = Screen::enter().map_err(failed)?;
    let mut events = terminal_events();
    let mut refresh = Box::pin(fetch());
    let mut view = View::new(overview, std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()));
    loop {
        screen.0.draw(|frame| view.draw(frame)).map_err(failed)?;
        tokio::select! {
            result = &mut refresh => {
                refresh = Box::pin(fetch());
                view.update(result);
            }
            event = events.recv() => match event {
                // Windows also reports the release of a key.
                Some(Event::Key(key)) if !key.is_release() => {
                    if view.handle_key(key) == ControlFlow::Break(()) {
                        return Ok(());
                    }
                }
                // A resize only needs a redraw.
                Some(_) => {}
                None => return Ok(()),
            },
            signal = signals.next() => return Err(CliError::Exited(signal.exit_code())),
            _ = hangups.recv() => return Err(CliError::Exited(Signal::Hangup.exit_code())),
        }
    }
}

/// Returns a channel of key presses and resizes. The blocking read cannot be cancelled, so it runs
/// on a detached thread.
fn terminal_events() -> mpsc::Receiver<Event> {
    let (sender, receiver) = mpsc::channel(16);
    std::thread::spawn(move || while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {});
    receiver
}

/// The terminal in full-screen mode. It is restored on drop and on panic.
// ratatui's own destructor must not run: after a hangup it fails to show the cursor, and then
// panics while reporting that on the closed terminal.
struct Screen(ManuallyDrop<DefaultTerminal>);

impl Screen {
    fn enter() -> std::io::Result<Self> {
        // ratatui's panic hook leaves the cursor hidden, and release builds abort without unwinding.
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let _ = execute!(stdout(), cursor::Show);
            previous_hook(info);
        }));
        let terminal = ratatui::try_init().inspect_err(|_| restore_terminal())?;
        Ok(Self(ManuallyDrop::new(terminal)))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        restore_terminal();
    }
}

/// Ignores errors, because the terminal may already be closed.
fn restore_terminal() {
    let _ = ratatui::try_restore();
    let _ = execute!(stdout(), cursor::Show);
}
