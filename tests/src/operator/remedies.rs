//! Finds the commands that a message tells its reader to run.

/// Arguments that give up data or remove something. An operator does not paste these unread.
const DESTRUCTIVE: [&str; 8] = ["--force", "rm", "leave", "restore", "failover", "unpin", "pin", "replace"];
/// Arguments that undo what the operator is trying to do.
const UNDOING: [&str; 1] = ["rollback"];

/// Parts of the names under which Shoal sets earlier data aside. The operator needs none of it.
const SET_ASIDE: [&str; 3] = [".moved-", ".replaced-", ".replica-"];

/// Returns the `shoal` commands in backticks that can be pasted, without repetitions.
pub(super) fn pasteable(message: &str) -> Vec<String> {
    let is_usable = |word: &str| !DESTRUCTIVE.contains(&word) && !UNDOING.contains(&word);
    let is_placeholder = |word: &str| word.len() > 1 && word.chars().all(|it| it.is_ascii_uppercase());
    let keeps_data = |command: &str| message.contains(&format!("`{command}`, which keeps that data"));

    let mut commands = Vec::new();
    for quoted in message.split('`').skip(1).step_by(2).filter(|it| it.starts_with("shoal ")) {
        let command =
            if quoted.starts_with("shoal volume rm ") && SET_ASIDE.iter().any(|it| quoted.contains(it)) {
                format!("{quoted} --yes")
            } else if keeps_data(quoted)
                || quoted.split([' ', '=']).all(|word| is_usable(word) && !is_placeholder(word))
            {
                quoted.to_owned()
            } else {
                continue;
            };

        if !commands.contains(&command) {
            commands.push(command);
        }
    }
    commands
}

/// Returns the commands that recover the volumes of a lost node from the copies that their moves have left.
pub(super) fn restores_of_moved_copies(message: &str) -> Vec<&str> {
    let quoted = message.split('`').skip(1).step_by(2);
    quoted.filter(|it| it.starts_with("shoal volume restore ") && it.contains(".moved-")).collect()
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

    #[test]
    fn service_is_removed_only_if_its_data_is_said_to_stay() {
        assert!(pasteable("run `shoal service rm web`").is_empty());
        assert_eq!(pasteable("run `shoal service rm web`, which keeps that data"), ["shoal service rm web"]);
    }

    #[test]
    fn only_data_that_was_set_aside_is_deleted() {
        let message = "Run `shoal volume rm app_data`, and `shoal volume rm app_data.moved-1 --node h2`.";

        assert_eq!(pasteable(message), ["shoal volume rm app_data.moved-1 --node h2 --yes"]);
    }
}
