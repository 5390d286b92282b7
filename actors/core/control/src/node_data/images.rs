//! Finds the images and project files that no registry and no remaining node has.

use shoal_model::{Node, TaskState, Upload};
use shoal_state::uploads::{holders, in_use};

use super::{Leaving, NodeData, Rescue};
use crate::uploads::{COPIES, is_manager};
use crate::volume_protection::images::built_image;
use crate::volume_protection::is_ready;

impl Leaving<'_> {
    pub(super) fn uploads(&self) -> Vec<NodeData> {
        let mut found = Vec::new();
        for upload in in_use(self.state) {
            let Some(&node) = upload.holders.iter().find(|node| !self.stays(**node)) else { continue };
            if holders(self.state, upload).any(|holder| self.stays(holder)) {
                continue;
            }

            let what = format!("the uploaded images and files of stack {}", upload.stack);
            let data = self.data(node, &what, self.upload_rescue(upload));
            if !found.contains(&data) {
                found.push(data);
            }
        }
        found
    }

    /// The leader copies an upload only while too few managers have it.
    fn upload_rescue(&self, upload: &Upload) -> Rescue {
        let state = self.state;
        if holders(state, upload).next().is_none() {
            Rescue::Impossible("no ready node has them: deploy the stack again".to_owned())
        } else if holders(state, upload).filter(|node| is_manager(state, *node)).count() >= COPIES {
            Rescue::Impossible("no other manager has them: remove one manager at a time".to_owned())
        } else if self.remaining().any(|node| is_manager(state, node.id) && is_ready(state, node.id)) {
            Rescue::InProgress("another manager is copying them".to_owned())
        } else {
            Rescue::NeedsNode("no other manager can take them: run `shoal node promote`".to_owned())
        }
    }

    pub(super) fn built_images(&self, node: &Node) -> Vec<NodeData> {
        let state = self.state;
        let mut found = Vec::new();
        for service in state.regular_services() {
            let container = &service.spec.task.container;
            let Some(image) = built_image(container).filter(|it| it.node == node.id) else { continue };

            // The replacement of a running task takes the image to its own node.
            let is_saved = state.tasks().any(|task| {
                built_image(&task.spec.container).is_some_and(|it| it.id == image.id)
                    && matches!(task.status.state, TaskState::Running | TaskState::Complete)
                    && task
                        .node_id
                        .is_some_and(|id| is_ready(state, id) && (self.stays(id) || task.is_live()))
            });
            if !is_saved {
                let what = format!("image {} of service {}", container.image, service.spec.name);
                let cause = "no other node has run it: push it to a registry, and update the service";
                found.push(self.data(node.id, &what, Rescue::Impossible(cause.to_owned())));
            }
        }
        found
    }
}
