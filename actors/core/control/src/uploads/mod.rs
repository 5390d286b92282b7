//! Decides which layers of an upload a client sends, which managers keep it, and when it expires.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use shoal_model::disk_limits::history_bytes;
use shoal_model::host::DiskSpace;
use shoal_model::labels::stack_of;
use shoal_model::{Backoff, Digest, NodeId, NodeState, Role, ServiceSpec, Timestamp, Upload, UploadRef};
use shoal_state::store::{State, Write};
use shoal_state::tenancy::Quota;
use shoal_state::uploads::{self, UploadKey, UploadWrite, Uploads};

/// The number of managers that keep each upload.
pub const COPIES: usize = 2;
/// How long an upload waits for its release, which follows the other uploads and imports of data.
const GRACE: Duration = Duration::from_secs(60 * 60);
/// The time between the attempts to repair one upload.
const RETRY: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(120));
/// Maximum number of evictions in one command. `apply` searches the state for each of them.
const EVICTIONS_MAX: usize = 16;
/// Maximum size of an upload to a stack that has no quota.
const BYTES_MAX: u64 = 100 << 30;
/// Room for the configuration and the headers of an archive, which count against no quota.
const OVERHEAD_BYTES: u64 = 1 << 20;

/// An upload whose leading layers another image shares.
#[derive(Debug)]
pub struct Base<'a> {
    pub upload: &'a Upload,
    pub shared_layers: usize,
}

/// Returns the uploads of the stack's owner that an image can build on, best first.
#[must_use]
pub fn bases<'a>(state: &'a State, stack: &str, layers: &[Digest]) -> Vec<Base<'a>> {
    let all = uploads::of_owner(state, stack)
        .map(|upload| Base { upload, shared_layers: shared_layers(upload, layers) });

    let mut bases: Vec<_> = all.filter(|base| base.shared_layers > 0).collect();
    bases.sort_by_key(|base| Reverse((base.shared_layers, base.upload.renewed_at)));
    bases
}

fn shared_layers(upload: &Upload, layers: &[Digest]) -> usize {
    upload.layers.iter().zip(layers).take_while(|(own, other)| own.digest == **other).count()
}

/// Returns the size at which a manager stops reading an upload. The exact quota is checked
/// afterwards, because the archive can repeat layers that are already counted.
#[must_use]
pub fn bytes_max(state: &State, stack: &str) -> u64 {
    let Some(tenant) = state.tenants().of_stack(stack) else { return BYTES_MAX };

    let used = uploads::stored_bytes(uploads::of_owner(state, stack));
    let repeated = uploads::of_owner(state, stack).map(|upload| upload.size()).max().unwrap_or(0);
    tenant.limit(Quota::Uploads).saturating_sub(used).saturating_add(repeated).saturating_add(OVERHEAD_BYTES)
}

/// Returns the write that removes unused uploads, if any are due.
#[must_use]
pub fn expiry(state: &State, now: Timestamp) -> Option<Write> {
    // Nodes may still report services that the backup does not have.
    if state.uploads().iter().len() == 0 || state.is_collecting_reports() {
        return None;
    }

    let renewed_until = now.minus(GRACE);
    let is_due = !uploads::expired(state, renewed_until).is_empty();
    is_due.then(|| UploadWrite::Expire { renewed_until }.into())
}

/// Returns the writes that shorten the history until the uploads that `manager` holds fit its disk.
#[must_use]
pub fn evictions(state: &State, manager: NodeId, disk: &DiskSpace) -> Vec<Write> {
    // The write would end the possibility of a downgrade.
    if state.needs() < Uploads::EVICTION_SINCE || state.is_collecting_reports() {
        return Vec::new();
    }

    let is_held = |upload: &Upload| upload.holders.contains(&manager);
    let excess = uploads::excess(state, uploads::history(state), history_bytes(disk), is_held);
    let keys = excess.iter().map(|upload| UploadKey { stack: upload.stack.clone(), id: upload.image.id });
    keys.rev().take(EVICTIONS_MAX).map(|key| UploadWrite::Evict(key).into()).collect()
}

/// Describes an upload of `spec` that has no ready holder, such as `image shop-web:latest`.
pub(crate) fn unavailable(state: &State, spec: &ServiceSpec) -> Option<String> {
    let stack = stack_of(&spec.labels)?;
    let is_lost = |image: &UploadRef| {
        state
            .uploads()
            .get(stack, image.id)
            .is_none_or(|upload| uploads::holders(state, upload).next().is_none())
    };

    let container = &spec.task.container;
    let lost = container.uploads().find(is_lost)?;
    let mut paths = container.mounts.iter().filter_map(|mount| mount.project_path());
    Some(match paths.find(|(upload, _)| *upload == lost) {
        Some((_, path)) => format!("project files {path}"),
        None => format!("image {}", container.image),
    })
}

pub(crate) fn is_manager(state: &State, id: NodeId) -> bool {
    state.node(id).is_some_and(|node| node.manager.is_some() && node.spec.role == Role::Manager)
}

/// The recorded state of an upload that needs another copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shortage {
    TooFewCopies,
    /// No holder is ready, but an engine or a backup may have it.
    NoCopy,
}

/// Returns the uploads in use that have this shortage, newest first.
fn lacking(state: &State, shortage: Shortage) -> Vec<Arc<Upload>> {
    if state.uploads().iter().len() == 0 {
        return Vec::new();
    }

    let wanted = Survey::nodes(state, &[]).len().min(COPIES);
    let shortage_of = |upload: &Upload| {
        if uploads::holders(state, upload).next().is_none() {
            return Some(Shortage::NoCopy);
        }
        let copies = uploads::holders(state, upload).filter(|node| is_manager(state, *node)).count();
        (copies < wanted).then_some(Shortage::TooFewCopies)
    };

    // The manager that receives an upload makes its first copies, before any release uses it.
    let mut lacking: Vec<_> =
        uploads::in_use(state).into_iter().filter(|it| shortage_of(it) == Some(shortage)).cloned().collect();
    lacking.sort_by_key(|upload| Reverse(upload.renewed_at));
    lacking
}

/// The attempts to end one kind of [`Shortage`]. Each upload has its own backoff.
#[derive(Debug, Default)]
pub struct Repairs(BTreeMap<UploadRef, Retry>);

#[derive(Debug)]
struct Retry {
    at: Timestamp,
    backoff: Backoff,
}

impl Repairs {
    /// Returns the uploads to repair now, and counts an attempt for each.
    pub fn start_due(&mut self, state: &State, shortage: Shortage, now: Timestamp) -> Vec<Arc<Upload>> {
        let lacking = lacking(state, shortage);
        let images: BTreeSet<_> = lacking.iter().map(|upload| upload.image).collect();
        self.0.retain(|image, _| images.contains(image));

        let mut due = Vec::new();
        for upload in lacking {
            let retry = self.0.entry(upload.image).or_insert(Retry { at: now, backoff: RETRY });
            if retry.at <= now {
                retry.at = now.plus(retry.backoff.next_delay());
                due.push(upload);
            }
        }
        due
    }
}

/// The uploads that the nodes really hold. Their files can be damaged or deleted.
#[derive(Debug, Default)]
pub struct Survey {
    /// Has only the nodes that have answered.
    pub found: BTreeMap<NodeId, BTreeSet<UploadRef>>,
}

impl Survey {
    /// Returns the nodes to ask: the managers, and the former ones that still hold one of `uploads`.
    #[must_use]
    pub fn nodes(state: &State, uploads: &[Arc<Upload>]) -> Vec<NodeId> {
        let holders: BTreeSet<_> = uploads.iter().flat_map(|upload| &upload.holders).collect();
        let ready = state.nodes().filter(|node| node.status.state == NodeState::Ready).map(|node| node.id);
        ready.filter(|id| is_manager(state, *id) || holders.contains(id)).collect()
    }

    /// Returns the number of managers that have an image.
    #[must_use]
    pub fn copies(&self, state: &State, image: UploadRef) -> usize {
        self.found.iter().filter(|(node, found)| found.contains(&image) && is_manager(state, **node)).count()
    }

    /// Returns the writes that correct the holders of an upload. A former manager stays a holder
    /// until its copy is replaced.
    #[must_use]
    pub fn corrections(&self, state: &State, upload: &Upload) -> Vec<Write> {
        let lacks_copies = self.copies(state, upload.image) < COPIES;

        let mut writes = Vec::new();
        for (&node, found) in &self.found {
            let is_recorded = upload.holders.contains(&node);
            let may_hold = is_manager(state, node) || is_recorded && lacks_copies;

            let has_copy = may_hold && found.contains(&upload.image);
            if has_copy != is_recorded {
                writes.push(UploadWrite::Holder { id: upload.image.id, node, has_copy }.into());
            }
        }
        writes
    }

    /// Returns the managers that could get a missing copy, starting with the one that needs the
    /// fewest layers. Empty if the upload has enough copies.
    #[must_use]
    pub fn targets(&self, state: &State, upload: &Upload) -> Vec<NodeId> {
        if self.copies(state, upload.image) >= COPIES {
            return Vec::new();
        }

        let layers: Vec<_> = upload.layers.iter().map(|layer| layer.digest).collect();
        let bases = bases(state, &upload.stack, &layers);
        let layers_on = |node: &NodeId| {
            bases.iter().find(|it| it.upload.holders.contains(node)).map(|it| it.shared_layers)
        };

        let lacking = self.found.iter().filter(|(_, found)| !found.contains(&upload.image));
        let mut targets: Vec<_> =
            lacking.map(|(node, _)| *node).filter(|it| is_manager(state, *it)).collect();
        targets.sort_by_cached_key(|node| Reverse(layers_on(node)));
        targets
    }
}
