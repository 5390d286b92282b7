//! Applies writes for networks and standalone container attachments.

use std::net::IpAddr;
use std::sync::Arc;

use shoal_model::{
    Attachment, AttachmentId, ContainerId, Network, NetworkAttachment, NetworkId, NodeId, ObjectId,
};

use super::{ApplyError, Applying};
use crate::store::EventKind;
use crate::store::addresses::attachment_addresses;
use crate::{releases, tenancy};

impl Applying<'_> {
    pub(super) fn network_create(&mut self, mut network: Network) -> Result<(), ApplyError> {
        let id = network.id;
        if self.state.networks.contains_key(&id) {
            return Err(ApplyError::Exists(ObjectId::Network(id)));
        }
        if self.state.network_named(&network.spec.name).is_some() {
            return Err(ApplyError::NetworkNameTaken(network.spec.name));
        }
        if network.spec.kind.local().is_none() {
            self.state.allocate_pools(id, &mut network.spec)?;
        }
        network.meta = self.fresh();
        self.state.networks.insert(id, Arc::new(network));
        tenancy::assign_owner(self.state, ObjectId::Network(id));
        self.event(ObjectId::Network(id), EventKind::Created);
        Ok(())
    }

    pub(super) fn network_remove(&mut self, id: NetworkId) -> Result<(), ApplyError> {
        let object = ObjectId::Network(id);
        let network = self.state.networks.get(&id).ok_or(ApplyError::NotFound(object))?;
        let user = self.state.user_of(id).or_else(|| releases::user_of(self.state, object));
        if let Some(user) = user.or_else(|| releases::updating_user_of(self.state, object)) {
            return Err(ApplyError::NetworkInUse { network: network.spec.name.clone(), user });
        }
        if let Some(network) = self.state.networks.remove(&id) {
            self.state.retire(&network);
        }
        self.event(object, EventKind::Removed);
        Ok(())
    }

    pub(super) fn attachment(&self, id: AttachmentId) -> Result<Arc<Attachment>, ApplyError> {
        self.state.attachments.get(&id).cloned().ok_or(ApplyError::NotFound(ObjectId::Attachment(id)))
    }

    pub(super) fn attach(
        &mut self,
        id: AttachmentId,
        node: NodeId,
        networks: &[NetworkAttachment],
        mut fixed: Vec<IpAddr>,
    ) -> Result<(), ApplyError> {
        if self.state.is_removed(node) {
            return Err(ApplyError::NodeRemoved(node));
        }
        self.state.node(node).ok_or(ApplyError::NotFound(ObjectId::Node(node)))?;
        for attachment in networks {
            let network = self
                .state
                .network(attachment.network)
                .ok_or(ApplyError::NoSuchNetwork(attachment.network))?;
            if !network.spec.attachable {
                return Err(ApplyError::NotAttachable(network.spec.name.clone()));
            }
        }
        let (mut attachment, kind) = match self.attachment(id) {
            Ok(known) if known.node != node => return Err(ApplyError::Exists(ObjectId::Attachment(id))),
            Ok(known) => (known, EventKind::SpecChanged),
            Err(_) => {
                let new = Attachment { meta: self.fresh(), id, node, ..Attachment::default() };
                (Arc::new(new), EventKind::Created)
            }
        };
        let container = self.state.container(ContainerId::of_attachment(id));
        fixed.extend(container.into_iter().flat_map(|container| &container.spec.addresses));
        let memberships = self.state.allocate_addresses(&attachment.networks, networks, &fixed)?;
        if memberships.len() == attachment.networks.len() {
            return Ok(());
        }
        self.state.record_bridges(node, &memberships);
        Arc::make_mut(&mut attachment).networks = memberships;
        self.put_attachment(attachment, kind);
        Ok(())
    }

    pub(super) fn attachment_state(&mut self, id: AttachmentId, has_exited: bool) {
        let Ok(mut attachment) = self.attachment(id) else { return };
        Arc::make_mut(&mut attachment).has_exited = has_exited;
        self.put_attachment(attachment, EventKind::StatusChanged);
    }

    pub(super) fn put_attachment(&mut self, mut attachment: Arc<Attachment>, kind: EventKind) {
        let id = attachment.id;
        self.touch(&mut Arc::make_mut(&mut attachment).meta, kind != EventKind::StatusChanged);
        self.state.attachments.insert(id, attachment);
        self.event(ObjectId::Attachment(id), kind);
    }

    /// Detaches a container from one network, or from all if `network` is `None`. The attachment is
    /// removed with its last network.
    pub(super) fn detach(&mut self, id: AttachmentId, network: Option<NetworkId>) {
        let Ok(mut attachment) = self.attachment(id) else { return };
        let (left, stays): (Vec<_>, Vec<_>) = std::mem::take(&mut Arc::make_mut(&mut attachment).networks)
            .into_iter()
            .partition(|membership| network.is_none_or(|network| network == membership.network.id));
        self.state.release(attachment_addresses(&left));
        if stays.is_empty() {
            self.state.attachments.remove(&id);
            self.event(ObjectId::Attachment(id), EventKind::Removed);
        } else if !left.is_empty() {
            Arc::make_mut(&mut attachment).networks = stays;
            self.put_attachment(attachment, EventKind::SpecChanged);
        }
    }
}
