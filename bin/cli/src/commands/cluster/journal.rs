//! Records unfinished removals on the client, because the cluster forgets a node before the last steps.
//!
//! A removal also works without its record, so no function here fails.

use std::fs;
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use shoal_api_types::{Node, SystemInfo};

use super::membership::is_named;
use crate::client::Client;
use crate::connection::docker_config_dir;

/// The unfinished removal of one node.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) node: Node,
    pub(super) needs_uninstall: bool,
}

/// The entries of one cluster, with a file for each node.
pub(super) struct Journal {
    dir: Option<PathBuf>,
}

impl Journal {
    pub(super) async fn open(client: &Client) -> Self {
        let info: SystemInfo = client.get_as("/info").await.unwrap_or_default();
        let config = docker_config_dir().filter(|_| is_id(info.cluster_id()));

        Self { dir: config.map(|dir| dir.join("shoal-removals").join(info.cluster_id())) }
    }

    pub(super) fn record(&self, node: &Node, needs_uninstall: bool) {
        if let Err(error) = self.write(&Entry { node: node.clone(), needs_uninstall }) {
            print_status!("warning: failed to record the removal for a repeated command: {error}");
        }
    }

    /// Returns the entry of a node that has been removed, unless one of the `members` has its name.
    pub(super) fn find(&self, name: &str, members: &[Node]) -> Option<Entry> {
        if members.iter().any(|node| is_named(node, name)) {
            return None;
        }

        let files = fs::read_dir(self.dir.as_ref()?).ok()?.flatten();
        let mut entries =
            files.filter_map(|file| serde_json::from_slice::<Entry>(&fs::read(file.path()).ok()?).ok());
        entries.find(|it| is_named(&it.node, name) && members.iter().all(|node| node.id() != it.node.id()))
    }

    pub(super) fn forget(&self, node: &Node) {
        if let Some((dir, path)) = self.dir.as_ref().zip(self.path(node)) {
            let _ = fs::remove_file(path).and_then(|()| fs::remove_dir(dir));
        }
    }

    fn write(&self, entry: &Entry) -> io::Result<()> {
        let Some((dir, path)) = self.dir.as_ref().zip(self.path(&entry.node)) else { return Ok(()) };

        fs::create_dir_all(dir)?;
        fs::write(path, serde_json::to_vec(entry)?)
    }

    fn path(&self, node: &Node) -> Option<PathBuf> {
        self.dir.as_ref().filter(|_| is_id(node.id())).map(|dir| dir.join(node.id()))
    }
}

/// Returns whether an ID from a server is safe as part of a path.
pub(super) fn is_id(id: &str) -> bool {
    !id.is_empty() && id.chars().all(|c| c.is_ascii_alphanumeric())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixture;

    fn node(id: &str, hostname: &str) -> Node {
        fixture(json!({"ID": id, "Description": {"Hostname": hostname}}))
    }

    #[test]
    fn only_an_unfinished_removal_of_a_former_member_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal { dir: Some(dir.path().join("cluster")) };
        journal.record(&node("old", "h2"), true);

        assert!(journal.find("h2", &[node("other", "h1")]).unwrap().needs_uninstall);
        assert!(journal.find("h3", &[]).is_none());
        assert!(journal.find("h2", &[node("new", "h2")]).is_none());
        assert!(journal.find("h2", &[node("old", "renamed")]).is_none());

        journal.forget(&node("old", "h2"));
        assert!(journal.find("h2", &[]).is_none());
    }
}
