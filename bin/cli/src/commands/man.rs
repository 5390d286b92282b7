//! Generates man pages from the clap definitions.

use std::io;
use std::path::Path;

use clap_mangen::Man;

use crate::args;

/// Writes man pages for `shoal`, each subcommand and the daemon. The daemon's page is named
/// `shoal-node`, after its systemd service, because another program already has the page `node`.
pub(crate) fn write(dir: &Path) -> io::Result<()> {
    clap_mangen::generate_to(args::command(), dir.join("man1"))?;
    let mut page = Vec::new();
    Man::new(shoal_config::command()).title("shoal-node").section("8").render(&mut page)?;
    std::fs::write(dir.join("man8/shoal-node.8"), page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_written_for_commands_and_daemon() {
        let dir = tempfile::tempdir().unwrap();
        for section in ["man1", "man8"] {
            std::fs::create_dir(dir.path().join(section)).unwrap();
        }
        write(dir.path()).unwrap();
        for (page, expected) in [
            ("man1/shoal.1", "SUBCOMMANDS"),
            ("man1/shoal-service-create.1", "replicas"),
            ("man8/shoal-node.8", "SHOAL_ADVERTISE"),
        ] {
            let text = std::fs::read_to_string(dir.path().join(page)).unwrap();
            assert!(text.contains(expected), "{page}: {text}");
        }
    }
}
