//! Resolves `user[:group]`, given as names or numbers, against the host's accounts.

use nix::unistd::{Group, User as Account};

/// The user and group IDs to run as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// Resolves a `user[:group]` string.
pub(crate) fn find(text: &str) -> Result<User, String> {
    let (user, group) = text.split_once(':').map_or((text, None), |(user, group)| (user, Some(group)));
    let number = user.parse::<u32>().ok();
    let by_number = || number.and_then(|uid| Account::from_uid(uid.into()).ok().flatten());
    let account = Account::from_name(user).ok().flatten().or_else(by_number);
    let (uid, own_gid) = match (account, number) {
        (Some(account), _) => (account.uid.as_raw(), account.gid.as_raw()),
        // As in containers, a numeric UID does not need an account.
        (None, Some(uid)) => (uid, 0),
        (None, None) => return Err(format!("unknown user {user:?} on this host")),
    };
    let gid = match group {
        None => own_gid,
        Some(group) => find_group(group)?,
    };
    Ok(User { uid, gid })
}

fn find_group(group: &str) -> Result<u32, String> {
    if let Ok(gid) = group.parse() {
        return Ok(gid);
    }
    let found = Group::from_name(group).ok().flatten().map(|found| found.gid.as_raw());
    found.ok_or_else(|| format!("unknown group {group:?} on this host"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_found_by_name_and_number() {
        assert_eq!(find("root"), Ok(User { uid: 0, gid: 0 }));
        assert_eq!(find("root:7"), Ok(User { uid: 0, gid: 7 }));
        assert_eq!(find("root:root"), Ok(User { uid: 0, gid: 0 }));
        assert_eq!(find("54321"), Ok(User { uid: 54321, gid: 0 }));
        assert!(find("no-such-user").unwrap_err().contains("no-such-user"));
        assert!(find("root:no-such-group").unwrap_err().contains("no-such-group"));
    }
}
