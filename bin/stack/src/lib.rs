//! Loads stack files and turns them into API requests. The CLI and the dashboard share this package.
//!
//! [`compose`] converts a file into a project, and [`submission`] turns that into a release.
//! Requests go through an [`api::Transport`], which the caller implements. Nothing here prints.
//!
//! # Layers
//!
//! A module imports only from its own layer, without cycles, and from the layers before it:
//!
//! 1. `json`, `parse`, `placement`, `ports` and `references` edit specifications.
//! 2. `compose` loads stack files.
//! 3. `error` and `api` send requests, which `objects`, `versions` and `named` use.
//! 4. `submission` builds the request for a release, and `deploy` has the stages of `shoal deploy`.
//!    `traefik` converts Traefik's configuration into settings of the ingress.
//!
//! # Example
//!
//! ```
//! use shoal_stack::compose::{load_untrusted, project};
//!
//! let mut loaded = load_untrusted("services: {web: {image: nginx}}")?;
//! let project = project(&mut loaded, "shop", &Default::default())?;
//! assert_eq!(project.services[0].name, "shop_web");
//! # Ok::<(), shoal_stack::compose::ComposeErrors>(())
//! ```

#![forbid(unsafe_code)]

pub mod api;
pub mod compose;
pub mod deploy;
mod error;
pub mod json;
mod named;
pub mod objects;
pub mod parse;
pub mod placement;
pub mod ports;
pub mod references;
pub mod submission;
pub mod traefik;
pub mod versions;

pub use error::{Cause, Error, Result};
