//! Recognizes a backup repository that is stored on a node.

use shoal_model::Node;

use super::{Leaving, NodeData, Rescue};

const REMEDY: &str = "copy it elsewhere, and run `shoal cluster backup destination set`";

impl Leaving<'_> {
    pub(super) fn repository(&self, node: &Node) -> Option<NodeData> {
        let url = &self.state.protection().offsite.as_ref()?.destination.url;
        let address = node.description.as_ref().and_then(|it| without_port(&it.addr));

        let rescue = match host_of(url) {
            Some(host) if host == node.hostname() || Some(host) == address => {
                Rescue::Impossible(REMEDY.to_owned())
            }
            None if node.manager.is_some() => {
                let text = format!("unless {url} is on a network file system, {REMEDY}");
                let has_manager = self.remaining().any(|other| other.manager.is_some());
                if has_manager { Rescue::Optional(text) } else { Rescue::Impossible(text) }
            }
            _ => return None,
        };
        Some(self.data(node.id, "the backup repository", rescue))
    }
}

/// Returns the host in restic's notation for S3 or SFTP, or `None` for a directory.
fn host_of(url: &str) -> Option<&str> {
    let (_, rest) =
        url.split_once("://").or_else(|| url.split_once(':')).filter(|_| !url.starts_with('/'))?;
    without_port(rest.split('/').next()?.rsplit('@').next()?)
}

fn without_port(address: &str) -> Option<&str> {
    match address.strip_prefix('[') {
        Some(ipv6) => ipv6.split(']').next(),
        None => address.split(':').next(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_found_in_each_notation() {
        for url in ["s3:https://h2:9000/a", "s3:h2/a", "sftp:me@h2:/a@b", "sftp://me@h2:22//a"] {
            assert_eq!(host_of(url), Some("h2"), "{url}");
        }
        assert_eq!(host_of("s3:http://[fd00::2]:9000/a"), Some("fd00::2"));
        assert_eq!(host_of("/mnt/a:b"), None);
    }
}
