//! Finds the commands that a message tells its reader to run.

/// Arguments that give up data or remove something. An operator does not paste these unread.
const DESTRUCTIVE: [&str; 8] = ["--force", "rm", "leave", "restore", "failover", "unpin", "pin", "replace"];
/// Arguments that undo what the operator is trying to do.
const UNDOING: [&str; 1] = ["rollback"];

/// Returns the `shoal` commands in backticks that can be pasted as they are, without repetitions.
pub(super) fn pasteable(message: &str) -> Vec<&str> {
    let mut commands = Vec::new();

    for command in message.split('`').skip(1).step_by(2) {
        let is_usable = |word: &str| !DESTRUCTIVE.contains(&word) && !UNDOING.contains(&word);
        let is_placeholder = |word: &str| word.len() > 1 && word.chars().all(|it| it.is_ascii_uppercase());

        if command.starts_with("shoal ")
            && command.split([' ', '=']).all(|word| is_usable(word) && !is_placeholder(word))
            && !commands.contains(&command)
        {
            commands.push(command);
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remedies_exclude_placeholders_and_destructive_commands() {
        let message = "Run `shoal volume cancel app_data`, `docker ps` or `shoal node rm --force h2`. \
            See `shoal service ps SERVICE`, and repeat `shoal volume cancel app_data`.";

        assert_eq!(pasteable(message), ["shoal volume cancel app_data"]);
    }
}
