//! The HTTP routes that a service declares, in Shoal's labels or in Traefik's.
//!
//! Both notations produce a [`Declaration`], which depends on no other object. The state resolves
//! its references to other services and to shared middlewares.
//!
//! ```
//! use shoal_model::ingress::Declaration;
//! use shoal_model::labels::Labels;
//!
//! let labels = Labels::from([("shoal.route".into(), "app.example.com/api:8000/https".into())]);
//! let declaration = Declaration::of(&labels, None);
//! assert_eq!(declaration.routers[0].rule.to_string(), "Host(`app.example.com`) && PathPrefix(`/api`)");
//! ```

mod declaration;
mod error;
mod fields;
mod imported;
mod limit_labels;
mod middleware;
mod middleware_labels;
mod regex;
mod router;
mod rule;
mod rule_parser;
#[cfg(test)]
mod tests;
mod traefik;
mod traefik_router;
mod traefik_tcp;
mod work;

pub use declaration::{Declaration, count_routes, traefik_bytes};
pub use error::{InvalidRange, InvalidRegex, RuleError};
pub use imported::{EntryPoint, Imported, LabelConstraint, default_rule};
pub use middleware::{
    BodyLimit, Cors, Criterion, Definition, ErrorPages, ForwardAuth, Headers, InFlight, Middleware,
    PageServer, RateLimit,
};
pub use middleware_labels::{parse_middlewares, parse_users};
pub use regex::Regex;
pub use router::{Backend, BackendRef, External, Plain, Router, RouterIndex, Scheme, StickyCookie};
pub use rule::{HostClaim, RequestView, Rule};
pub use rule_parser::parse_range;
pub use traefik::{TraefikSettings, traefik_hosts};
pub use traefik_router::PART_OF_TRAEFIK;
pub use work::Work;
