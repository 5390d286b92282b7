//! Settings that are stored in `shoal.*` labels, because Docker's specs have no fields for them.
//!
//! The [`REGISTRY`] defines every label once. Validation, typo suggestions, the [`Rules`] of other
//! features and the [`reference_page`] derive from it. Each label is also a typed constant, such as
//! [`PRIORITY`].
//! [`ServiceSettings`] combines the labels of a service.
//!
//! ```
//! use shoal_model::labels::{Labels, PRIORITY};
//!
//! let labels = Labels::from([("shoal.priority".into(), "high".into())]);
//! assert!(PRIORITY.get(&labels).is_err());
//! assert_eq!(PRIORITY.stored_or_default(&labels), 0);
//! assert_eq!(PRIORITY.parse("-5"), Ok(-5));
//! ```

mod bind_addresses;
mod failure;
mod heal;
mod host_access;
mod image_update;
mod job;
mod label;
mod mounts;
mod network;
mod protection;
mod reference;
mod registry;
mod retention;
mod rollout;
mod rules;
mod scale;
mod service;
mod stack;
#[cfg(test)]
mod tests;
mod validate;
mod values;

pub use bind_addresses::{
    addresses_to_bind, apply_bind_address_labels, bind_address, bind_addresses_overlap, format_bind_address,
};
pub use failure::{FailureDelay, SINGLE_DELAY, lease, start_first_warning};
pub use failure::{overlap_conflict, starts_first};
pub use host_access::{
    Device, ENGINE_SOCKETS, Gpus, HostAccess, LOCAL_URLS, MOVED_ENGINE_EXTENSION, NotAllowed, PERMISSIONS,
    Permissions, is_engine_socket, read_only_socket_warning,
};
pub use image_update::{ImageUpdateMode, applies_image_updates, image_update_schedule};
pub use job::COUNTED_MAX;
pub use job::{JobOptions, Overlap, Schedule};
pub use label::{Entry, Label, LabelError, Labels, Scope};
pub use mounts::{
    Storage, VolumeMount, exclusive_directory, exclusive_volume, files_volumes, has_one_writer,
    is_disposable, is_disposable_at, is_system_path, paths_overlap, unconverted_mounts, written_volumes,
};
pub use network::apply_network_labels;
pub use protection::{BackupPolicy, PointCommands, ProtectionPolicy};
pub use reference::{reference_page, reference_text};
pub use registry::*;
pub use retention::{Period, Retention};
pub use rollout::Strategy;
pub use rollout::{RolloutSettings, StepSize, StrategyKind, rollout_label_warning};
pub use rules::{CopyRule, JobRule, PreviewRule, ReaderRule, RollbackRule, Rules, TenantRule};
pub use scale::{ExternalMetric, ScaleOptions};
pub use scale::{has_routes, is_published};
pub use service::ServiceSettings;
pub use stack::{BUILD_REPOSITORY, BUILD_STACK_LABEL, STACK_LABEL, stack_of};
pub use validate::{
    allows_domain_aliases, container_label_warning, validate_cluster, validate_cluster_container,
    validate_network, validate_node,
};
