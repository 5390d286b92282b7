//! The uploads of all stacks. The state has only their descriptions, and the holders their content.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use shoal_model::fields::VariantSince;
use shoal_model::version::ShoalVersion;
use shoal_model::{Digest, NodeId, Timestamp, Upload, UploadLayer};

use crate::difference::Difference;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UploadWrite {
    /// Records a verified upload. An existing one is renewed, and keeps its other holders.
    Add(Upload),
    /// Records whether a node has an image, for all stacks that have uploaded it.
    Holder { id: Digest, node: NodeId, has_copy: bool },
    /// Removes the uploads that nothing uses, unless they were renewed after this time.
    Expire { renewed_until: Timestamp },
    /// Removes an upload together with the releases and revisions that use it. Ignored unless it is
    /// part of the [history](crate::uploads::history).
    Evict(#[serde(with = "VariantSince::<5>")] UploadKey),
}

/// Identifies the record of an upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadKey {
    pub stack: String,
    pub id: Digest,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Uploads {
    by_stack: OrdMap<(String, Digest), Arc<Upload>>,
}

impl Uploads {
    /// The first version that has uploads.
    pub const SINCE: ShoalVersion = ShoalVersion::new(0, 4);
    /// The first version that has [`UploadWrite::Evict`].
    pub const EVICTION_SINCE: ShoalVersion = ShoalVersion::new(0, 5);

    /// Returns all uploads, ordered by stack. Several stacks can have the same image.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Upload>> {
        self.by_stack.values()
    }

    #[must_use]
    pub fn get(&self, stack: &str, id: Digest) -> Option<&Arc<Upload>> {
        self.by_stack.get(&(stack.to_owned(), id))
    }

    /// Returns the upload of any stack that has this ID.
    #[must_use]
    pub fn find(&self, id: Digest) -> Option<&Arc<Upload>> {
        self.iter().find(|upload| upload.image.id == id)
    }

    pub fn of_stack<'a>(&'a self, stack: &str) -> impl Iterator<Item = &'a Arc<Upload>> + use<'a> {
        let key = |byte| (stack.to_owned(), Digest([byte; 32]));
        self.by_stack.range(key(u8::MIN)..=key(u8::MAX)).map(|(_, upload)| upload)
    }

    pub(crate) fn put(&mut self, upload: Arc<Upload>) {
        self.by_stack.insert((upload.stack.clone(), upload.image.id), upload);
    }

    pub(crate) fn remove(&mut self, upload: &Upload) {
        self.by_stack.remove(&(upload.stack.clone(), upload.image.id));
    }

    /// Records whether `node` has the selected uploads.
    pub(crate) fn set_holder(&mut self, node: NodeId, has_copy: bool, is_selected: impl Fn(&Upload) -> bool) {
        let changed = self.iter().filter(|it| is_selected(it) && it.holders.contains(&node) != has_copy);
        let changed: Vec<_> = changed.cloned().collect();

        for mut upload in changed {
            let holders = &mut Arc::make_mut(&mut upload).holders;
            if has_copy {
                holders.insert(node);
            } else {
                holders.remove(&node);
            }
            self.put(upload);
        }
    }

    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, Arc<Upload>> {
        let Self { by_stack } = self;

        let mut list = Difference::new();
        list.map(by_stack, &other.by_stack, |_, upload| Arc::clone(upload));
        list
    }
}

/// Returns the bytes that an engine needs for `uploads`. It shares a layer only between images that
/// also share all layers below it.
pub fn stored_bytes<'a>(uploads: impl Iterator<Item = &'a Arc<Upload>>) -> u64 {
    let mut images: Vec<&[UploadLayer]> = uploads.map(|upload| upload.layers.as_slice()).collect();
    // In this order, no earlier image shares more layers with an image than its predecessor does.
    images.sort_unstable();

    let mut bytes = 0;
    let mut previous: &[UploadLayer] = &[];
    for layers in images {
        let shared = layers.iter().zip(previous).take_while(|(a, b)| a == b).count();
        bytes = layers.iter().skip(shared).map(|layer| layer.size).fold(bytes, u64::saturating_add);
        previous = layers;
    }
    bytes
}
