//! The service catalog: nodes, service instances and their health checks.

mod model;

pub use model::{
    CatalogNode, Check, CheckKind, CheckSpec, CheckStatus, Health, HttpCheck, Indexes, Instance, Origin,
    OverlayAddress, Registration, ServiceDefinition, ServiceEntry, TaggedAddress, Weights,
};
